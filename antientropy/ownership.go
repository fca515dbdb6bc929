package antientropy

import (
	"cmp"
	"slices"
	"sync/atomic"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// A record's n_max is the largest replication factor that it was ever written with. The record is stored on
// the first n_max nodes of its partition's preference list, in every active ring layout. For example, the
// first and the third node of a list share exactly the records with n_max >= 3.

// ownerRank returns a node's zero-based position in the partition's preference list, taking the lowest over
// all active ring layouts. It returns false if the node is in none of these lists.
func ownerRank(v ring.View, p ring.Partition, id kv.NodeID) (int, bool) {
	first := -1
	for _, l := range v.Active() {
		if i := slices.Index(l.Owners(p), id); i >= 0 && (first < 0 || i < first) {
			first = i
		}
	}
	return first, first >= 0
}

// gainsRecords reports whether rebalancing assigns a node additional records of a partition. It checks the
// proposed ring layout, or the newest one if none is proposed.
func gainsRecords(v ring.View, p ring.Partition, id kv.NodeID) bool {
	newest := cmp.Or(v.Proposed(), v.Newest())
	next := slices.Index(newest.Owners(p), id)
	return next >= 0 && !slices.ContainsFunc(v.Active(), func(l *ring.Layout) bool {
		i := slices.Index(l.Owners(p), id)
		return l != newest && i >= 0 && i <= next
	})
}

// minSharedNInView returns the smallest replication factor at which both a and b are replicas of a partition.
// Both store all records with at least that factor. It returns false if there is no such factor.
func minSharedNInView(v ring.View, p ring.Partition, a, b kv.NodeID) (uint8, bool) {
	i, mine := ownerRank(v, p, a)
	j, theirs := ownerRank(v, p, b)
	return uint8(max(i, j) + 1), mine && theirs && a != b
}

// sharedPartition is a partition that both this node and a peer own.
type sharedPartition struct {
	partition uint16
	minN      uint8 // this node and the peer share only the records with a replication factor >= minN
}

// ownedPartition is a partition that this node owns.
type ownedPartition struct {
	partition uint16
	owners    []kv.NodeID // the partition's replicas in all active ring layouts, newest layout first, without duplicates
}

// ownershipMap lists the partitions of which one node is a replica under a given set of ring layouts, and the
// peers that also replicate them. It is immutable.
type ownershipMap struct {
	self   kv.NodeID
	digest uint64
	owned  []ownedPartition // sorted by partition
	peers  []peerShares     // sorted by node ID
	absent []kv.NodeID      // see listAbsent
	// restoring is set while a layout still lists a removed node as a replica of one of these partitions.
	restoring bool
}

// peerShares lists the partitions that this node shares with one peer.
type peerShares struct {
	id     kv.NodeID
	shares []sharedPartition // sorted by partition
}

func newOwnershipMap(v ring.View, self kv.NodeID) *ownershipMap {
	t := &ownershipMap{self: self, digest: v.Digest(), absent: listAbsent(v)}
	for p := range v.Partitions() {
		owners := v.Owners(ring.Partition(p), kv.MaxN)
		if !slices.Contains(owners, self) {
			continue
		}
		t.owned = append(t.owned, ownedPartition{uint16(p), owners})
		t.restoring = t.restoring || hasLostReplica(v, ring.Partition(p), owners)
		for _, id := range owners {
			if least, ok := minSharedNInView(v, ring.Partition(p), self, id); ok {
				t.addShare(id, sharedPartition{uint16(p), least})
			}
		}
	}
	return t
}

// hasLostReplica reports whether an active layout lists a replica of p that is not among the remaining owners.
func hasLostReplica(v ring.View, p ring.Partition, remaining []kv.NodeID) bool {
	isLost := func(id kv.NodeID) bool { return !slices.Contains(remaining, id) }
	return slices.ContainsFunc(v.Active(), func(l *ring.Layout) bool { return slices.ContainsFunc(l.Owners(p), isLost) })
}

func (t *ownershipMap) addShare(id kv.NodeID, s sharedPartition) {
	i, known := t.findPeer(id)
	if !known {
		t.peers = slices.Insert(t.peers, i, peerShares{id: id})
	}
	t.peers[i].shares = append(t.peers[i].shares, s)
}

func (t *ownershipMap) findPeer(id kv.NodeID) (int, bool) {
	return slices.BinarySearchFunc(t.peers, id, func(n peerShares, id kv.NodeID) int { return cmp.Compare(n.id, id) })
}

// sharedWith returns the partitions that this node shares with a peer, in ascending order.
func (t *ownershipMap) sharedWith(id kv.NodeID) []sharedPartition {
	if i, ok := t.findPeer(id); ok {
		return t.peers[i].shares
	}
	return nil
}

// minSharedN returns the smallest replication factor at which both this node and a peer are replicas of a
// partition. It returns false if there is no such factor.
func (t *ownershipMap) minSharedN(id kv.NodeID, partition uint16) (uint8, bool) {
	shares := t.sharedWith(id)
	i, ok := findShare(shares, partition)
	if !ok {
		return 0, false
	}
	return shares[i].minN, true
}

func findShare(shares []sharedPartition, partition uint16) (int, bool) {
	return slices.BinarySearchFunc(shares, partition, func(s sharedPartition, p uint16) int { return cmp.Compare(s.partition, p) })
}

// ownersOf returns the owners of a partition, or nil if this node is not one of them.
func (t *ownershipMap) ownersOf(partition uint16) []kv.NodeID {
	i, ok := slices.BinarySearchFunc(t.owned, partition, func(h ownedPartition, p uint16) int { return cmp.Compare(h.partition, p) })
	if !ok {
		return nil
	}
	return t.owned[i].owners
}

// ownershipCache caches the ownershipMap for the most recently used ring layouts.
type ownershipCache struct {
	self kv.NodeID
	last atomic.Pointer[ownershipMap]
}

func (s *ownershipCache) forView(v ring.View) *ownershipMap {
	if t := s.last.Load(); t != nil && t.digest == v.Digest() {
		return t
	}
	t := newOwnershipMap(v, s.self)
	s.last.Store(t)
	return t
}
