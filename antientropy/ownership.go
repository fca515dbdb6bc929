package antientropy

import (
	"cmp"
	"slices"
	"sync/atomic"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// A record with n_max lives on the first n_max owners of its partition, in
// every active layout. So two nodes share all trees of a partition from some
// n_max on, and none below: that of the one who stands further back.

// ownerRank returns the first place, from 0, that the node has among the owners of
// a partition in any active layout.
func ownerRank(v ring.View, p ring.Partition, id kv.NodeID) (int, bool) {
	first := -1
	for _, l := range v.Active() {
		if i := slices.Index(l.Owners(p), id); i >= 0 && (first < 0 || i < first) {
			first = i
		}
	}
	return first, first >= 0
}

// gainsRecords reports whether a node comes to own records of a partition by the layout that is
// proposed, else by the newest one.
func gainsRecords(v ring.View, p ring.Partition, id kv.NodeID) bool {
	newest := cmp.Or(v.Proposed(), v.Newest())
	next := slices.Index(newest.Owners(p), id)
	return next >= 0 && !slices.ContainsFunc(v.Active(), func(l *ring.Layout) bool {
		i := slices.Index(l.Owners(p), id)
		return l != newest && i >= 0 && i <= next
	})
}

// minSharedNInView returns the smallest n_max of which both nodes hold the records of
// a partition; they hold those of every larger one, too.
func minSharedNInView(v ring.View, p ring.Partition, a, b kv.NodeID) (uint8, bool) {
	i, mine := ownerRank(v, p, a)
	j, theirs := ownerRank(v, p, b)
	return uint8(max(i, j) + 1), mine && theirs && a != b
}

// sharedPartition is a partition that this node shares with a peer.
type sharedPartition struct {
	partition uint16
	minN      uint8 // the smallest n_max whose records both hold
}

// ownedPartition is a partition that this node owns.
type ownedPartition struct {
	partition uint16
	owners    []kv.NodeID // of all active layouts, the newest first, no node twice
}

// ownershipMap is what follows from a view for one node. It never changes.
type ownershipMap struct {
	self   kv.NodeID
	digest uint64
	owned  []ownedPartition // by partition
	peers  []peerShares     // by id
}

// peerShares is a node with which this one shares partitions.
type peerShares struct {
	id     kv.NodeID
	shares []sharedPartition // by partition
}

func newOwnershipMap(v ring.View, self kv.NodeID) *ownershipMap {
	t := &ownershipMap{self: self, digest: v.Digest()}
	for p := range v.Partitions() {
		owners := v.Owners(ring.Partition(p), kv.MaxN)
		if !slices.Contains(owners, self) {
			continue
		}
		t.owned = append(t.owned, ownedPartition{uint16(p), owners})
		for _, id := range owners {
			if least, ok := minSharedNInView(v, ring.Partition(p), self, id); ok {
				t.addShare(id, sharedPartition{uint16(p), least})
			}
		}
	}
	return t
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

// sharedWith returns what this node shares with the peer, by partition.
func (t *ownershipMap) sharedWith(id kv.NodeID) []sharedPartition {
	if i, ok := t.findPeer(id); ok {
		return t.peers[i].shares
	}
	return nil
}

// minSharedN returns the smallest n_max of which this node shares the records of a
// partition with the peer.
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

// ownersOf returns the owners of a partition that this node owns, else none.
func (t *ownershipMap) ownersOf(partition uint16) []kv.NodeID {
	i, ok := slices.BinarySearchFunc(t.owned, partition, func(h ownedPartition, p uint16) int { return cmp.Compare(h.partition, p) })
	if !ok {
		return nil
	}
	return t.owned[i].owners
}

// ownershipCache keeps the territory of the last view that it was asked about.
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
