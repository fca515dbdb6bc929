package membership

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/starling-kv/starling/kv"
)

// ErrCopy means that this node must stop, because the node or cluster from which its disk was copied is still in use.
var ErrCopy = errors.New("the data directory is a copy")

func newCopyError(original Peer) error {
	return fmt.Errorf("%w: the original %s is running at %s", ErrCopy, original.Name, original.Address)
}

// A copy of a node that is down looks much like that node after a move. The stronger the signs of a copy, the longer
// a node at a new address waits for its original to return.
const (
	shortMoveDelay = 15 * time.Second
	longMoveDelay  = time.Minute
	forever        = time.Duration(math.MaxInt64)
)

// location records where a data directory was last in use. It is stored as JSON.
type location struct {
	ID      kv.NodeID `json:"id"`
	Address string    `json:"address"` // gossip address; empty if it is unknown
	Seeds   []string  `json:"seeds"`
	Start   uint64    `json:"start"`
	Running bool      `json:"running"` // the process has not shut down: it crashed, or this is a snapshot
	// Outdated is set once another node has shown that this node ran on after the state on this disk.
	Outdated bool `json:"outdated"`
	// Unseen lists the nodes that this node has not seen since it moved. Their stored addresses may lead to originals.
	Unseen []kv.NodeID `json:"unseen"`
	// OtherCluster is the gossip address of a node in a second cluster that runs on copies of the same disks.
	OtherCluster string `json:"other_cluster"`
}

// survey holds the facts from which a node decides whether it has moved or is a copy. Its methods have no side effects.
type survey struct {
	last       location
	live       []Peer        // the nodes that gossip considers alive, including this one
	remembered []probeResult // the addresses from before the move
	seedNames  []string      // the seeds as configured, even if their names do not resolve
	seeds      []probeResult
	suspects   []probeResult // the addresses that listSuspects has returned
}

// listRunning returns the probes that have found a running node.
func listRunning(probes ...[]probeResult) []probeResult {
	return slices.DeleteFunc(slices.Concat(probes...), func(r probeResult) bool { return !r.isRunning() })
}

// listEntries returns all that the running nodes know about other nodes and themselves.
func listEntries(probes ...[]probeResult) (entries []Peer) {
	for _, r := range listRunning(probes...) {
		entries = append(entries, r.listed...)
	}
	return entries
}

// hasNewSeeds reports whether the seeds may have changed with the move. An unchanged name counts only if it leads to another
// node, because the DNS of a staging network may resolve it to other copies.
func (s survey) hasNewSeeds() bool {
	if slices.ContainsFunc(s.seedNames, func(name string) bool { return slices.Contains(s.last.Seeds, name) }) {
		return slices.ContainsFunc(s.seeds, func(r probeResult) bool { return r.err == nil && r.node.ID != s.last.ID })
	}
	return len(s.seedNames) > 0
}

// hasOwnSeeds reports whether a cluster is running at the remembered addresses, but this node was given new seeds that
// do not lead to it.
func (s survey) hasOwnSeeds() bool {
	entries := listEntries(s.remembered)
	return s.hasNewSeeds() && len(entries) > 0 && !slices.ContainsFunc(s.seeds, func(seed probeResult) bool {
		return slices.Contains(s.last.Seeds, seed.address) ||
			slices.ContainsFunc(s.remembered, func(r probeResult) bool { return r.address == seed.address }) ||
			slices.ContainsFunc(entries, func(p Peer) bool { return p.Address == seed.address || p.Address == seed.node.Address })
	})
}

// listCompanions returns this node and the nodes with which it forms, or is about to form, a cluster. If one of them
// is a copy, all are.
func (s survey) listCompanions() []Peer {
	companions := slices.Clone(s.live)
	if s.hasOwnSeeds() {
		for _, seed := range s.seeds {
			if seed.err == nil {
				companions = append(companions, seed.node)
			}
		}
	}
	return companions
}

// isDuplicate reports whether p has the id of one of the nodes, but another address.
func isDuplicate(p Peer, nodes []Peer) bool {
	return slices.ContainsFunc(nodes, func(n Peer) bool { return n.ID == p.ID && n.Address != p.Address })
}

// listSuspects returns the other addresses at which a companion is said to be alive. That does not prove a copy,
// because gossip takes several seconds to notice a crash.
func (s survey) listSuspects() (addresses []string) {
	companions := s.listCompanions()
	for _, p := range listEntries(s.remembered, s.seeds) {
		if p.State == Alive && isDuplicate(p, companions) && !slices.Contains(addresses, p.Address) {
			addresses = append(addresses, p.Address)
		}
	}
	return addresses
}

// findOriginal returns a running process that has the id of a companion, which proves that a disk was copied.
func (s survey) findOriginal() (Peer, bool) {
	companions := s.listCompanions()
	for _, r := range listRunning(s.suspects) {
		if isDuplicate(r.node, companions) {
			return r.node, true
		}
	}
	return Peer{}, false
}

// isOutdated reports whether other nodes have seen a start or a shutdown of this node that its disk does not record.
func (s survey) isOutdated() bool {
	return s.last.Outdated || slices.ContainsFunc(listEntries(s.remembered, s.seeds), func(p Peer) bool {
		missedShutdown := p.Start == s.last.Start && p.State == Left && s.last.Running
		return p.ID == s.last.ID && (p.Start > s.last.Start || missedShutdown)
	})
}

// chooseDelay returns how long a node that has found no original must keep looking for one, and the reason.
func (s survey) chooseDelay() (delay time.Duration, why string) {
	const seeds = "none of its seeds belongs to the running cluster: if the node has moved, add a running member to its seeds"
	switch ownSeeds := s.hasOwnSeeds(); {
	case slices.ContainsFunc(s.suspects, func(r probeResult) bool { return r.silent }):
		return forever, "the members have not yet declared the process at the previous address dead"
	case ownSeeds && s.isOutdated():
		return forever, "its disk is a snapshot, and " + seeds
	case ownSeeds && s.last.Running && len(s.live) == 1:
		return longMoveDelay, seeds
	case ownSeeds:
		return shortMoveDelay, seeds
	case s.isOutdated():
		return shortMoveDelay, "its disk is a snapshot, and the original may be restarting"
	}
	return 0, ""
}
