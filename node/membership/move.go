package membership

import (
	"context"
	"encoding/json"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/base/notify"
	"github.com/starling-kv/starling/kv"
)

const (
	surveyInterval = time.Second // time between two surveys of a held node
	maxProbes      = 32          // limit on concurrent probes
	// copyExitDelay is how long a copy keeps responding to probes before it stops. Another copy, whose own original is
	// down, finds out from these responses that its seeds are copies.
	copyExitDelay = 5 * time.Second
)

var (
	errHeld   = errors.New("a node at a new address is still checking that it is not a copy")
	errUnseen = errors.New("this node has a new address, and may be a copy of a node in that cluster")
)

// moveGuard keeps a node at a new address away from its cluster until it has checked that it is not a copy.
// Without the check, copies would break the original cluster as follows:
//
//  1. The copies contact the originals at the addresses that are stored on their disks.
//  2. An original stops, and gossip gives its name to its copy.
//  3. The other originals dial that copy, which refuses them because it is connected to their own copies.
//  4. Each of them concludes that it is the duplicate, and exits.
//
// DESIGN.md has the rules, and type survey decides.
type moveGuard struct {
	gossip   *Gossip
	held     atomic.Bool   // while it is set, the node exchanges no gossip, and only responds to probes
	released chan struct{} // closed once the node is not held
	// unseen is the set of the ids of the nodes that have not been seen since the move. This node sends them only probes.
	unseen       sync.Map
	otherCluster atomic.Pointer[string]
	waitReason   atomic.Pointer[string]
	peerSeen     chan struct{}
	responded    chan struct{} // signals that a node runs at the address of an unseen one

	// Once gossip has started, only the goroutine in run uses these fields.
	last         location
	saved        string
	waitingSince time.Time
}

// AwaitCopyCheck returns once this node may contact the others, which is immediately unless its address has changed.
// If the node turns out to be a copy, the error matches [ErrCopy].
func (g *Gossip) AwaitCopyCheck(ctx context.Context) error {
	if !g.move.held.Load() {
		return nil
	}
	select {
	case <-g.move.released:
		return nil
	case err := <-g.fatal:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// DescribeCopyCheck says why [Gossip.AwaitCopyCheck] has not returned. The text has no names or addresses, so anyone may see it.
func (g *Gossip) DescribeCopyCheck() string {
	const text = "this node is checking that it is not a copy"
	if why := g.move.waitReason.Load(); why != nil {
		return text + ": " + *why
	}
	return text
}

// OtherCluster returns the gossip address at which this node has found a second cluster that runs on copies of the same
// disks. It returns "" if there is none, or if no member is missing that this node would look for there.
func (g *Gossip) OtherCluster() string {
	if address := g.move.otherCluster.Load(); address != nil {
		for _, m := range g.views.Current().Members() {
			if g.move.isUnseen(m.ID) {
				return *address
			}
		}
	}
	return ""
}

// checkAdvertisedAddress detects a copy that has kept its original's advertised address, and so does not seem to have
// moved. It must run before this node listens.
func (g *Gossip) checkAdvertisedAddress() error {
	if g.cfg.Advertise == "" || g.cfg.Advertise == g.cfg.Bind || len(g.move.listOthers()) == 0 {
		return nil
	}
	if r := g.probeAddress(g.cfg.Advertise); r.isRunning() && r.node.ID == g.cfg.ID {
		return newCopyError(r.node)
	}
	return nil
}

// listOthers returns the other nodes that this node knows, with their gossip addresses. Layouts have no such addresses.
func (m *moveGuard) listOthers() map[kv.NodeID]string {
	others := make(map[kv.NodeID]string)
	for _, member := range m.gossip.views.Current().Members() {
		others[member.ID] = ""
	}
	for _, p := range m.gossip.table.snapshot().peers {
		others[p.ID] = p.Address
	}
	delete(others, m.gossip.cfg.ID)
	return others
}

// loadLocation reads the stored location, and holds the node if its address has changed.
func (m *moveGuard) loadLocation() {
	g, others := m.gossip, m.listOthers()
	stored, err := g.cfg.Peers.LoadLocation()
	if err != nil || json.Unmarshal(stored, &m.last) != nil {
		// Releases up to 0.5 store no location. The layout may have an older address, which only costs a needless check.
		m.last = location{ID: g.cfg.ID, Start: g.cfg.Start - 1}
		if own, _ := g.views.Current().Member(g.cfg.ID); own.Address == g.cfg.PeerAddress {
			m.last.Address = g.address
		}
	}
	for _, id := range m.last.Unseen {
		if _, known := others[id]; known {
			m.unseen.Store(id, true)
		}
	}
	_, bound := g.views.Cluster()
	if m.last.Address == g.address || m.last.ID != g.cfg.ID || len(others) == 0 || !bound {
		m.adoptAddress()
	}
	m.held.Store(m.isMoving() || g.cfg.KnownCopy)
}

// isMoving reports whether the node has yet to meet another one at its new address.
func (m *moveGuard) isMoving() bool { return m.last.Address != m.gossip.address }

func (m *moveGuard) adoptAddress() {
	cfg := &m.gossip.cfg
	m.last = location{
		ID: cfg.ID, Address: m.gossip.address, Seeds: cfg.Seeds, Start: cfg.Start, Running: true, OtherCluster: m.last.OtherCluster,
	}
}

// saveLocation stores the location if it has changed. The previous address stays on disk until the node has met another
// node, so that a copy cannot escape the check by restarting.
func (m *moveGuard) saveLocation() {
	if m.isMoving() && len(m.gossip.table.snapshot().livePeers()) > 1 {
		m.adoptAddress()
	}
	if !m.isMoving() {
		m.last.Unseen = nil
		for id := range m.listOthers() {
			if m.isUnseen(id) {
				m.last.Unseen = append(m.last.Unseen, id)
			}
		}
		if slices.Sort(m.last.Unseen); len(m.last.Unseen) == 0 {
			m.last.OtherCluster = ""
		}
	}
	m.otherCluster.Store(new(m.last.OtherCluster))
	text, err := json.Marshal(m.last)
	if err == nil && string(text) != m.saved {
		err = m.gossip.cfg.Peers.SaveLocation(text)
	}
	if err != nil {
		m.gossip.log.Warn("could not save this node's address", zap.Error(err))
		return
	}
	m.saved = string(text)
}

// run checks a held node, and then looks after the unseen nodes and the stored location until Close.
func (m *moveGuard) run() {
	g := m.gossip
	if m.held.Load() {
		if err := m.checkMove(); err != nil {
			if deadline.Sleep(g.ctx, copyExitDelay) == nil {
				g.reportFatal(err)
			}
			return
		}
		m.held.Store(false)
		g.announceMetadata(announceTimeout)
	}
	close(m.released)
	for {
		m.saveLocation()
		select {
		case <-m.peerSeen:
		case <-m.responded:
			m.checkUnseen()
		case <-g.ctx.Done():
			m.last.Running = m.last.Running && m.isMoving()
			m.saveLocation()
			return
		}
	}
}

// checkMove repeats the survey until the node may gossip. It fails if the node is a copy, or is closed.
func (m *moveGuard) checkMove() error {
	if m.gossip.cfg.KnownCopy {
		return ErrCopy
	}
	others, addresses := m.listOthers(), []string{m.last.Address}
	for id, address := range others {
		if !m.isUnseen(id) {
			addresses = append(addresses, address)
		}
	}
	for ctx := m.gossip.ctx; ctx.Err() == nil; _ = deadline.Sleep(ctx, surveyInterval) {
		s := m.takeSurvey(addresses)
		if original, found := s.findOriginal(); found {
			return newCopyError(original)
		}
		if ctx.Err() != nil || m.shouldWait(s) { // Close makes probes fail, which proves nothing
			continue
		}
		if len(listRunning(s.remembered)) == 0 {
			// Either the whole cluster has moved, or the originals are down or unreachable for the moment.
			for id := range others {
				m.unseen.Store(id, true)
			}
		}
		return nil
	}
	return errClosed
}

// checkUnseen decides whether the nodes that have appeared at addresses from before the move belong with this one.
func (m *moveGuard) checkUnseen() {
	if m.last.OtherCluster != "" || m.gossip.failure.Load() != nil {
		return
	}
	s := m.takeSurvey(m.listBlocked())
	switch original, found := s.findOriginal(); {
	case found && m.isMoving():
		m.gossip.reportFatal(newCopyError(original))
	case found:
		// Neither side may stop: this may be a cluster that has moved, and whose old machines were started by mistake.
		m.last.OtherCluster = original.Address
		m.gossip.log.Warn("a second cluster runs on copies of this cluster's disks: this node stays away from it",
			zap.String("node", original.Name), zap.String("address", original.Address))
	case len(listRunning(s.remembered)) > 0 && !m.shouldWait(s):
		m.unseen.Clear()
	}
}

// shouldWait reports whether the node must keep looking for an original, and logs each new reason.
func (m *moveGuard) shouldWait(s survey) bool {
	m.last.Outdated = m.isMoving() && s.isOutdated() // stored, because memberlist forgets a dead node after 30 seconds
	m.saveLocation()
	delay, why := s.chooseDelay()
	if m.waitingSince.IsZero() {
		m.waitingSince = time.Now()
	}
	if time.Since(m.waitingSince) >= delay {
		m.waitingSince = time.Time{}
		return false
	}
	if previous := m.waitReason.Swap(&why); previous == nil || *previous != why {
		m.gossip.log.Warn("this node has a new address, and waits in case it is a copy", zap.String("why", why))
	}
	return true
}

// takeSurvey probes the given addresses from before the move, the seeds, and then any address of a possible original.
func (m *moveGuard) takeSurvey(remembered []string) survey {
	g := m.gossip
	remembered = slices.DeleteFunc(slices.Clone(remembered), func(address string) bool { return address == "" || address == g.address })
	var seeds []string
	for _, seed := range g.cfg.Seeds {
		found, _ := g.lookupAddress(seed) // a name that does not resolve leads to no node
		seeds = append(seeds, found...)
	}
	results := m.probeAll(slices.Concat(remembered, seeds))
	s := survey{
		last: m.last, live: g.table.snapshot().livePeers(), seedNames: g.cfg.Seeds,
		remembered: results[:len(remembered)], seeds: results[len(remembered):],
	}
	s.suspects = m.probeAll(s.listSuspects())
	return s
}

func (m *moveGuard) probeAll(addresses []string) []probeResult {
	results := make([]probeResult, len(addresses))
	var probes errgroup.Group
	probes.SetLimit(maxProbes)
	for i, address := range addresses {
		probes.Go(func() error {
			results[i] = m.gossip.probeAddress(address)
			return nil
		})
	}
	_ = probes.Wait() // the goroutines always return nil
	return results
}

func (m *moveGuard) isUnseen(id kv.NodeID) bool {
	_, unseen := m.unseen.Load(id)
	return unseen
}

// markSeen records that gossip has delivered a node's current address.
func (m *moveGuard) markSeen(id kv.NodeID) {
	m.unseen.Delete(id)
	notify.Set(m.peerSeen)
}

// listBlocked returns the stored gossip addresses of the unseen nodes, except those that a live node has taken over.
func (m *moveGuard) listBlocked() (addresses []string) {
	roster := m.gossip.table.snapshot()
	live := roster.livePeers()
	for _, p := range roster.peers {
		if m.isUnseen(p.ID) && !slices.ContainsFunc(live, func(l Peer) bool { return l.Address == p.Address }) {
			addresses = append(addresses, p.Address)
		}
	}
	return addresses
}

// filterContacts returns the addresses with which the node may exchange state, or an error if there are none. It probes
// the other addresses instead, and starts a survey if a node is running there.
func (m *moveGuard) filterContacts(addresses []string) (allowed []string, err error) {
	blocked := m.listBlocked()
	for _, address := range addresses {
		if !slices.Contains(blocked, address) {
			allowed = append(allowed, address)
		} else if err = m.gossip.probeAddress(address).err; err == nil {
			err = errUnseen
			notify.Set(m.responded)
		}
	}
	if len(allowed) > 0 {
		return allowed, nil
	}
	return nil, err
}
