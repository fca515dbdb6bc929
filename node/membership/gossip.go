package membership

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/memberlist"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/base/notify"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Gossip runs the gossip protocol for one node. It is safe for concurrent use, and its query methods never
// wait for the network or the disk.
type Gossip struct {
	cfg       Config
	log       *zap.Logger
	views     *Views
	table     *peerTable // every node seen so far, including this one
	list      *memberlist.Memberlist
	transport *guardedTransport
	keys      *memberlist.Keyring
	address   string // advertised gossip address, host:port

	fatal           chan error
	failure         atomic.Pointer[error]  // first fatal error, or nil
	isolation       atomic.Pointer[string] // explains why no other node is reachable, or nil
	bootstrapStatus atomic.Pointer[string] // explains what bootstrap is waiting for
	leaving         atomic.Bool

	// announcing is a lock for memberlist's UpdateNode, which is not safe for concurrent use. It is a channel
	// because UpdateNode waits for a timer, and the tests' virtual time stops while a goroutine waits for a mutex.
	announcing chan struct{}

	announced atomic.Pointer[string] // encoded metadata that was last given to memberlist
	encoded   atomic.Pointer[encodedView]
	inbox     viewInbox // received ring layouts that are waiting to be stored
	stale     staleTracker
	refusals  refusalLog
	stats     counters
	callbacks callbackRegistry
	pings     pingTracker
	move      moveGuard

	metadataChanged, contactsChanged, peersChanged chan struct{}

	ctx     context.Context // canceled by Close to stop the background goroutines
	cancel  context.CancelFunc
	running sync.WaitGroup
	closing atomic.Bool
	closed  chan struct{}
}

// Start starts gossiping, and returns without waiting for other nodes. It fails if the configuration is
// invalid or the address is in use. It returns an [*IdentityError] if the stored layout assigns this node's
// name or id to another node.
func Start(cfg Config, views *Views) (*Gossip, error) {
	g, err := newGossip(cfg, views)
	if err != nil {
		if cfg.Transport != nil {
			err = errors.Join(err, cfg.Transport.Shutdown())
		}
		return nil, err
	}
	if err := g.startMemberlist(); err != nil {
		g.cancel()
		return nil, err
	}
	views.OnChange(func(ring.View) { g.viewChanged() })
	g.viewChanged()
	g.running.Go(g.runAnnouncer)
	g.running.Go(g.learnViews)
	g.running.Go(g.runContacts)
	g.running.Go(g.runPeerSaver)
	g.running.Go(g.move.run)
	if cfg.Bootstrap {
		g.running.Go(g.runBootstrap)
	}
	return g, nil
}

func newGossip(cfg Config, views *Views) (*Gossip, error) {
	if err := cfg.validate(); err != nil {
		return nil, err
	}
	if err := CheckBootstrap(cfg.Bootstrap && views.Durable().Digest() == 0, cfg.Expect, cfg.Seeds); err != nil {
		return nil, err
	}
	g := &Gossip{
		announcing:      make(chan struct{}, 1),
		cfg:             cfg,
		log:             cfg.Log,
		views:           views,
		fatal:           make(chan error, 1),
		metadataChanged: make(chan struct{}, 1),
		contactsChanged: make(chan struct{}, 1),
		peersChanged:    make(chan struct{}, 1),
		closed:          make(chan struct{}),
	}
	if err := g.currentIdentity().checkAgainstLayout(); err != nil {
		return nil, err
	}
	g.inbox.changed = make(chan struct{}, 1)
	g.table = newPeerTable(g.loadPeers())
	g.move = moveGuard{gossip: g, released: make(chan struct{}), peerSeen: make(chan struct{}, 1), responded: make(chan struct{}, 1)}
	g.ctx, g.cancel = context.WithCancel(context.Background())
	return g, nil
}

// startMemberlist sets up the transport and starts memberlist on it.
func (g *Gossip) startMemberlist() error {
	lc, err := g.cfg.memberlistConfig()
	if err != nil {
		return err
	}
	lc.Logger, g.keys = newMemberlistLogger(g.log), lc.Keyring
	d := delegate{g}
	lc.Delegate, lc.Events, lc.Alive, lc.Merge, lc.Ping = d, d, d, d, &g.pings
	inner := g.cfg.Transport
	if inner == nil {
		if err := g.checkAdvertisedAddress(); err != nil {
			return err
		}
		if inner, err = g.cfg.openSockets(lc); err != nil {
			return err
		}
	}
	if g.cfg.IsCut != nil {
		inner = partitionedTransport{inner, g.cfg.IsCut}
	}
	g.transport = newGuardedTransport(inner)
	lc.Transport = g.transport
	ip, port, err := inner.FinalAdvertiseAddr(lc.AdvertiseAddr, lc.AdvertisePort)
	if err != nil {
		return errors.Join(fmt.Errorf("gossip cannot determine an address to advertise: set one explicitly: %w", err), g.transport.Shutdown())
	}
	g.address = net.JoinHostPort(ip.String(), strconv.Itoa(port))
	g.move.loadLocation()
	if g.list, err = memberlist.Create(lc); err != nil {
		return errors.Join(fmt.Errorf("start gossip: %w", err), g.transport.Shutdown())
	}
	g.transport.startAccepting()
	return nil
}

// Address returns this node's advertised gossip address, as host:port.
func (g *Gossip) Address() string { return g.address }

// Alive reports whether gossip considers a node alive. This node itself counts as alive. The result may be
// wrong, so callers should not give up on a node only because it is false.
func (g *Gossip) Alive(id kv.NodeID) bool {
	p, ok := g.table.snapshot().findByID(id)
	return ok && p.State == Alive
}

// Peers returns every node seen so far, including this one, sorted by name. A node that first gossiped under
// the alias name.id, while it replaced a member of the same name, is listed only once.
//
// A node that has not been seen since this node moved has no client URL, because it could lead clients to another cluster.
func (g *Gossip) Peers() []Peer {
	r := g.table.snapshot()
	peers := slices.Clone(r.peers)
	for i := range peers {
		if g.move.isUnseen(peers[i].ID) {
			peers[i].ClientURL = ""
		}
	}
	return slices.DeleteFunc(peers, func(p Peer) bool {
		now, _ := r.findByID(p.ID)
		return p.alias && !now.alias
	})
}

// Resolve returns the address (host:port) of a node's peer transport. It uses the node's latest announcement
// or, if gossip has never seen the node, the newest layout that contains it. It returns false if the node is
// unknown, or must not be dialed because it has not been seen since this node moved.
func (g *Gossip) Resolve(id kv.NodeID) (address string, ok bool) {
	allowed := !g.move.held.Load() && !g.move.isUnseen(id) // read first, because a node is marked as seen after its address is updated
	if p, ok := g.table.snapshot().findByID(id); ok {
		return p.PeerAddress, allowed
	}
	m, ok := g.views.Current().Member(id)
	return m.Address, ok && allowed
}

// Ready reports whether this node can serve requests, and gives the reason if it cannot. The node must have
// stored a cluster id and a ring layout, but need not be a member of that layout.
func (g *Gossip) Ready() (ready bool, reason string) {
	if err := g.failure.Load(); err != nil {
		return false, (*err).Error()
	}
	if g.views.failed.Load() {
		return false, ErrViewNotDurable.Error()
	}
	if g.views.Durable().Newest() != nil {
		return true, ""
	}
	if waitReason := g.bootstrapStatus.Load(); waitReason != nil && *waitReason != "" {
		return false, *waitReason
	}
	if why := g.isolation.Load(); why != nil && g.isAlone() {
		return false, *why
	}
	if cluster, bound := g.views.Cluster(); bound {
		return false, fmt.Sprintf("this node belongs to cluster %s, but has not yet reached a node that has its layout; "+
			"if this node was creating the cluster, restart it with --bootstrap", cluster)
	}
	return false, "this node has not joined a cluster yet: start exactly one node with --bootstrap, and make sure the others can reach it"
}

// Alone reports whether no other node seems alive.
func (g *Gossip) Alone() bool { return g.isAlone() }

func (g *Gossip) isAlone() bool { return len(g.table.snapshot().livePeers()) == 1 }

// Fatal returns a channel that receives one error if this node must stop. The error is an [*IdentityError],
// [ErrCopy], or the error passed to [Gossip.Yield].
func (g *Gossip) Fatal() <-chan error { return g.fatal }

// reportFatal marks this node as not ready, and sends err to the Fatal channel. Only the first call has an
// effect.
func (g *Gossip) reportFatal(err error) {
	if g.failure.CompareAndSwap(nil, &err) {
		g.log.Info("this node must stop", zap.Error(err)) // only Info, because whoever reads the Fatal channel decides how severe this is
		g.fatal <- err
	}
}

// currentIdentity returns this node's name and id, with its current cluster id and ring layouts.
func (g *Gossip) currentIdentity() identity {
	i := identity{name: g.cfg.Name, sharesName: g.cfg.SharesName, id: g.cfg.ID, gone: g.cfg.IsGone}.withView(g.views.Current())
	i.cluster, _ = g.views.Cluster()
	return i
}

func newestLayout(v ring.View) *ring.Layout {
	if active := v.Active(); len(active) > 0 {
		return active[0]
	}
	return nil
}

// currentMetadata returns the description of this node that gossip should announce. A node must not announce
// ring layouts without a cluster id. A joining node saves the cluster id before the layouts, so
// currentMetadata reads them in the opposite order.
func (g *Gossip) currentMetadata() metadata {
	m := g.cfg.initialMetadata()
	m.digest = g.views.Durable().Digest()
	cluster, bound := g.views.Cluster()
	m.cluster = cluster
	m.bootstraps = g.cfg.Bootstrap && !bound
	m.leaving, m.held = g.leaving.Load(), g.move.held.Load()
	return m
}

// viewChanged is called when new ring layouts have been stored. It checks that they do not give this node's
// name or id to another node, and wakes the goroutines that announce and spread them.
func (g *Gossip) viewChanged() {
	if err := g.currentIdentity().checkAgainstLayout(); err != nil {
		g.reportFatal(err)
	}
	g.refreshSelf()
	notify.Set(g.metadataChanged)
	notify.Set(g.contactsChanged)
}

// selfBinding returns what identifies this process in gossip: its name, node id and restart counter.
func (g *Gossip) selfBinding() binding {
	return binding{name: g.cfg.gossipName(), id: g.cfg.ID, start: g.cfg.Start}
}

func (g *Gossip) refreshSelf() {
	g.table.refreshPeer(g.cfg.gossipName(), func() Peer { return newPeer(g.cfg.gossipName(), g.address, g.currentMetadata()) })
}

// announceTimeout limits the wait for memberlist to broadcast an announcement. After the timeout, the
// announcement stays queued.
const announceTimeout = time.Second

// runAnnouncer broadcasts this node's metadata whenever it changes, until Close.
func (g *Gossip) runAnnouncer() {
	for {
		select {
		case <-g.ctx.Done():
			return
		case <-g.metadataChanged:
		}
		g.announceMetadata(announceTimeout)
	}
}

func (g *Gossip) announceMetadata(timeout time.Duration) {
	g.announcing <- struct{}{}
	defer func() { <-g.announcing }()
	g.refreshSelf()
	now := string(g.currentMetadata().encode())
	if before := g.announced.Load(); before != nil && *before == now {
		return
	}
	if err := g.list.UpdateNode(timeout); err != nil {
		g.log.Debug("announcement is still queued", zap.Error(err))
	}
}

// These timeouts limit the two steps of Close that wait for the network.
const (
	leavingAnnounceTimeout = 500 * time.Millisecond
	leaveTimeout           = time.Second
)

// Close announces that this node is shutting down, and stops gossiping. The node remains a member of the
// layout. Close takes at most about five seconds, unless the disk is slow to store a view. It may be called
// more than once.
//
// When Close returns, all goroutines have ended, except possibly a final memberlist probe. That probe reaches
// no other node, and ends within seconds.
func (g *Gossip) Close() error {
	if !g.closing.CompareAndSwap(false, true) {
		<-g.closed
		return nil
	}
	defer close(g.closed)
	g.cancel()
	// Announce the shutdown only if that is safe. Memberlist identifies nodes by name. After a name conflict,
	// the cluster would therefore think that the other node with this name had left. There are three safe
	// cases:
	//
	//   - This node has had no conflict or other fatal error.
	//   - This node gossips under a unique alias.
	//   - This node has been removed from the cluster, and has not seen another node take its name.
	isNameTaken := slices.Contains(g.NameConflicts(refusalInterval), g.cfg.Name)
	if g.failure.Load() == nil || g.cfg.SharesName || (g.currentIdentity().isGone(g.cfg.ID) && !isNameTaken) {
		g.leaving.Store(true)
		g.announceMetadata(leavingAnnounceTimeout)
		if leave := g.list.Leave(leaveTimeout); leave != nil {
			g.log.Debug("could not announce the shutdown", zap.Error(leave))
		}
	}
	err := g.list.Shutdown()
	g.running.Wait()
	return err
}
