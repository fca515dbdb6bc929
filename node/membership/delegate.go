package membership

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"sync"

	"github.com/hashicorp/memberlist"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/base/notify"
	"github.com/starling-kv/starling/internal/diagnostics/background"
	"github.com/starling-kv/starling/ring"
)

// delegate implements memberlist's callback interfaces. Memberlist holds its lock while it calls NotifyAlive
// and the event methods, so these must not block or call into memberlist.
type delegate struct{ *Gossip }

var (
	_ memberlist.Delegate      = delegate{}
	_ memberlist.AliveDelegate = delegate{}
	_ memberlist.MergeDelegate = delegate{}
	_ memberlist.EventDelegate = delegate{}
)

// NodeMeta returns this node's encoded metadata, and records it as announced.
func (d delegate) NodeMeta(int) []byte {
	b := d.currentMetadata().encode()
	s := string(b)
	d.announced.Store(&s)
	return b
}

// NotifyMsg handles a user message that another node sent directly to this one.
func (d delegate) NotifyMsg(b []byte) { d.callbacks.handleMessage(b) }

// GetBroadcasts returns nil, because this package broadcasts no user messages.
func (delegate) GetBroadcasts(int, int) [][]byte { return nil }

// NotifyAlive returns an error if the announced node must not be admitted. Memberlist calls it for every
// announcement, whether it comes from the node itself or is relayed.
func (d delegate) NotifyAlive(n *memberlist.Node) error {
	m, err := decodeMetadata(n.Meta)
	if err == nil {
		err = checkAddress(n)
	}
	if err != nil {
		r := newRefusal(BadMetadata, n.Name, "%v", err)
		d.recordRefusal(r)
		return r
	}
	if n.Name != d.cfg.gossipName() && (m.held || d.move.held.Load()) {
		return errHeld
	}
	if n.Name == d.cfg.gossipName() && m.id != d.cfg.ID && n.Address() == d.address {
		// This announcement is from an earlier node that had our name and address. Accept it, so that
		// memberlist refutes it with a higher incarnation number. Otherwise the other nodes would consider
		// the earlier node alive forever, because we answer their probes.
		return nil
	}
	roster := d.table.snapshot()
	if r := d.currentIdentity().checkNode(n.Name, m, roster); r != nil {
		d.recordRefusal(r)
		return r
	}
	// Memberlist's incarnation numbers restart with each process, so it may discard this announcement of a
	// restart as a duplicate of an old one. Schedule a state exchange with the node in case that happens.
	if before, ok := roster.findByName(n.Name); ok && before.State == Alive && before.Start < m.start {
		d.stale.noteAnnouncement(n.Name, announcement{start: m.start, address: n.Address(), outdates: before.ID})
		notify.Set(d.contactsChanged)
	}
	return nil
}

// checkAddress returns an error unless n has a unicast IP address and a port.
func checkAddress(n *memberlist.Node) error {
	ip, ok := netip.AddrFromSlice(n.Addr)
	if !ok || ip.IsUnspecified() || ip.IsMulticast() || n.Port == 0 {
		return fmt.Errorf("gossip address %v port %d is not a valid node address", n.Addr, n.Port)
	}
	return nil
}

// NotifyMerge rejects a whole state exchange if it lists a live node of another cluster. Even its entries for
// dead nodes must not be merged, because their names may match nodes of this cluster.
func (d delegate) NotifyMerge(nodes []*memberlist.Node) error {
	for _, n := range nodes {
		if n.State != memberlist.StateAlive {
			continue
		}
		m, err := decodeMetadata(n.Meta)
		if err != nil {
			continue // skip a node with malformed metadata; NotifyAlive rejects it later
		}
		if m.held {
			return errHeld // the contact must count as failed, so that it is repeated
		}
		if r := d.currentIdentity().checkCluster(n.Name, m.cluster, d.table.snapshot()); r != nil {
			d.recordRefusal(r)
			return r
		}
	}
	return nil
}

// NotifyJoin records a node that is new or has come back.
func (d delegate) NotifyJoin(n *memberlist.Node) { d.recordPeer(n) }

// NotifyUpdate records a node's changed metadata.
func (d delegate) NotifyUpdate(n *memberlist.Node) { d.recordPeer(n) }

func (d delegate) recordPeer(n *memberlist.Node) {
	m, err := decodeMetadata(n.Meta)
	if err != nil || n.Name == d.cfg.gossipName() {
		return // skip bad metadata (NotifyAlive has rejected it) and this node itself (refreshSelf records it)
	}
	p := newPeer(n.Name, n.Address(), m)
	if before, ok := d.table.snapshot().findByName(n.Name); !ok || before.State != Alive {
		d.log.Info("node is alive", zap.String("node", p.Name), zap.Stringer("id", p.ID), zap.String("address", p.Address))
		d.refusals.clearNameConflict(p.Name)
		d.pings.recordAck(n.Name)
	}
	d.table.putPeer(p)
	d.move.markSeen(p.ID)
	notify.Set(d.contactsChanged)
	notify.Set(d.peersChanged)
}

// NotifyLeave records that a node has left or has stopped responding.
func (d delegate) NotifyLeave(n *memberlist.Node) {
	if n.Name == d.cfg.gossipName() {
		return
	}
	d.table.markDead(n.Name)
	if p, ok := d.table.snapshot().findByName(n.Name); ok {
		d.log.Info("node is down", zap.String("node", p.Name), zap.Stringer("id", p.ID), zap.Stringer("state", p.State))
	}
	notify.Set(d.contactsChanged)
}

// encodedView caches the encoding of this node's ring layouts, because many gossip state exchanges send the
// same ones.
type encodedView struct {
	digest uint64
	bytes  []byte
}

// LocalState returns the data that this node sends in a memberlist state exchange. It includes the full ring
// layouts only if the receiver may need them: during a join, or while some live node announces different
// layouts.
func (d delegate) LocalState(join bool) []byte {
	if d.move.held.Load() {
		return nil
	}
	view, live := d.views.Durable(), d.table.snapshot().livePeers()
	// A removed node may not have been declared dead yet. If it were listed, a new node with its name would stop,
	// because an empty disk has no record of the removal.
	live = slices.DeleteFunc(live, func(p Peer) bool { return d.cfg.IsGone != nil && d.cfg.IsGone(p.ID) })
	s := gossipState{sender: d.selfBinding(), digest: view.Digest(), live: bindingsOf(live)}
	if join || slices.ContainsFunc(live, func(p Peer) bool { return p.ViewDigest != s.digest }) {
		s.view = d.encodeView(view)
	}
	s.cluster, _ = d.views.Cluster()
	return s.encode()
}

// encodeView returns the encoded ring layouts, or nil if they are too large for gossip. Such layouts still
// spread, because a replica sends its own whenever it rejects a request from a node with different layouts.
func (d delegate) encodeView(view ring.View) []byte {
	if e := d.encoded.Load(); e != nil && e.digest == view.Digest() {
		return e.bytes
	}
	e := &encodedView{digest: view.Digest()}
	if e.digest != 0 {
		e.bytes = view.Append(nil)
	}
	if len(e.bytes) > maxViewLen {
		d.log.Error("the active layouts are too large for gossip: let the pending topology changes finish", zap.Int("bytes", len(e.bytes)))
		e.bytes = nil
	}
	d.encoded.Store(e)
	return e.bytes
}

// MergeRemoteState handles the data that another node sent in a memberlist state exchange. It checks for
// conflicts over this node's name or id, and queues any new ring layouts to be stored.
func (d delegate) MergeRemoteState(b []byte, _ bool) {
	if d.move.held.Load() {
		return
	}
	s, err := decodeState(b)
	if err != nil {
		d.recordRefusal(newRefusal(BadMetadata, "", "%v", err))
		return
	}
	own, roster := d.currentIdentity(), d.table.snapshot()
	if s.sender.id == own.id && s.sender.name == d.cfg.gossipName() {
		return
	}
	if r := own.checkCluster(s.sender.name, s.cluster, roster); r != nil {
		d.recordRefusal(r)
		return
	}
	if own.isGone(s.sender.id) {
		// ignore a removed node's state, because it may have created ring layouts on its own
		d.recordRefusal(newGoneRefusal(s.sender.name, s.sender.id))
		return
	}
	view, merged := d.newerView(s)
	if err := own.checkAgainstState(s, len(roster.livePeers())); err != nil &&
		(!d.cfg.LearnLayoutFirst || own.withView(merged).checkAgainstLayout() == nil) {
		d.reportFatal(err)
		return
	}
	if _, known := roster.findByName(s.sender.name); known {
		d.stale.noteListing(s.sender.name, s.listsAlive(d.selfBinding()))
		notify.Set(d.contactsChanged)
	}
	if view.Newest() == nil {
		return
	}
	// Stop this node if the received ring layouts give its name or id to another node. Two kinds of node must
	// store those layouts first. A member needs them to remember that it was replaced. A node that is to
	// replace a member (LearnLayoutFirst) needs them to find that member.
	if err := own.withView(merged).checkAgainstLayout(); err != nil && !own.isMember() && !d.cfg.LearnLayoutFirst {
		d.reportFatal(err)
		return
	}
	d.inbox.addView(view)
}

// newerView returns the ring layouts in the received state s, and the result of merging them with this
// node's. Both are empty if s has no layouts, the same ones as this node, or ones that must be rejected.
func (d delegate) newerView(s gossipState) (view, merged ring.View) {
	if len(s.view) == 0 || s.digest == d.views.Durable().Digest() {
		return ring.View{}, ring.View{}
	}
	view, err := ring.DecodeView(s.view)
	if err == nil && view.Cluster() != s.cluster {
		err = &ring.ClusterError{Want: s.cluster, Got: view.Cluster()}
	}
	if err != nil {
		d.recordRefusal(newRefusal(BadMetadata, s.sender.name, "%v", err))
		return ring.View{}, ring.View{}
	}
	if d.views.isForeign(view) {
		d.recordRefusal(newRefusal(Gone, s.sender.name, "%v", ErrForeign))
		return ring.View{}, ring.View{}
	}
	if merged, err = d.views.Current().Merge(view); background.Layouts.ReportFor(d.log, s.sender.name, err) != nil {
		d.log.Error("could not apply a layout from another node", zap.String("from", s.sender.name), zap.Error(err))
		return ring.View{}, ring.View{}
	}
	return view, merged
}

// viewInbox holds the views (sets of ring layouts) that gossip has received and that are waiting to be
// stored. It merges them into one, so its size stays bounded even if views arrive faster than the disk stores
// them.
type viewInbox struct {
	mu      sync.Mutex
	view    ring.View
	changed chan struct{}
}

// addView merges the ring layouts in v into those that are waiting to be stored. If the merge fails, it drops
// v, because gossip will deliver it again.
func (i *viewInbox) addView(v ring.View) {
	i.mu.Lock()
	defer i.mu.Unlock()
	// A plain merge would hide that one of the views is overruled. The inbox resolves that as a non-member does.
	if merged, err := (ring.Prospect{}).Reconcile(i.view, v, 0, 0); err == nil {
		i.view = merged
	}
	notify.Set(i.changed)
}

func (i *viewInbox) takeView() ring.View {
	i.mu.Lock()
	defer i.mu.Unlock()
	v := i.view
	i.view = ring.View{}
	return v
}

// learnViews stores the ring layouts that gossip receives, until Close. It runs on its own goroutine, because
// memberlist's goroutines must not wait for the disk.
func (g *Gossip) learnViews() {
	for {
		select {
		case <-g.ctx.Done():
			return
		case <-g.inbox.changed:
		}
		if g.failure.Load() != nil {
			continue
		}
		if err := g.views.Learn(g.inbox.takeView()); !errors.Is(err, ring.ErrOverruled) && background.Layouts.Report(g.log, err) != nil {
			g.log.Error("could not apply a layout from another node", zap.Error(err))
		}
	}
}
