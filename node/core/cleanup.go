package core

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/starling-kv/starling/antientropy"
	"github.com/starling-kv/starling/internal/rebalance/cleanup"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/storage"
)

// cleanupAdapter is what handover needs of the rest of the node. It implements
// [handover.Local] and [handover.Peers].
type cleanupAdapter struct{ repairAdapter }

// Count implements [handover.Local].
func (s cleanupAdapter) Count(partition uint16, below uint8) uint64 {
	return s.store.CountBelow(partition, below)
}

// Scan implements [handover.Local]. What is damaged is repaired as anywhere: the other
// owners of the partition are compared with, and what none of them would replace, since
// this node does not own it, is removed.
func (s cleanupAdapter) Scan(partition uint16, after kv.Key, fn func(key kv.Key, r kv.Record, digest uint64) error) error {
	err := s.repairAdapter.Scan(partition, after, fn)
	for _, leaf := range storage.DamagedLeaves(err) {
		s.repairs.exchanger.Suspect(partition, leaf)
	}
	return err
}

// Remove implements [handover.Local].
func (s cleanupAdapter) Remove(ctx context.Context, view uint64, records []cleanup.Record) (int, error) {
	return s.replica.GiveUp(ctx, view, records)
}

// Connected implements [handover.Peers].
func (s cleanupAdapter) Connected(id kv.NodeID) bool { return s.client.Connected(id) }

// Holds implements [handover.Peers].
func (s cleanupAdapter) Holds(ctx context.Context, to kv.NodeID, view uint64, records []cleanup.Record) ([]bool, error) {
	parts, positions := groupByLeaf(records)
	reply, err := s.client.Keys(ctx, to, antientropy.KeysRequest{
		Fence: antientropy.Fence{View: view, HashVersion: merkle.HashVersion}, Held: true, Parts: parts,
	})
	if err == nil {
		err = reply.Refusal.Err()
	}
	if err != nil || len(reply.Parts) != len(parts) {
		return nil, err
	}
	held := slices.Repeat([]bool{true}, len(records))
	for i, c := range reply.Parts {
		for _, at := range c.Unknown {
			if int(at) < len(positions[i]) {
				held[positions[i][at]] = false
			}
		}
	}
	return held, nil
}

// groupByLeaf lists the digests of records leaf by leaf, and says for each which record
// it is of.
func groupByLeaf(records []cleanup.Record) (parts []antientropy.Listing, positions [][]int) {
	order := make([]int, len(records))
	for i := range order {
		order[i] = i
	}
	partOf := func(i int) antientropy.Part {
		return antientropy.Part{Partition: records[i].Partition, Leaf: records[i].Key.Leaf()}
	}
	slices.SortFunc(order, func(a, b int) int {
		p, q := partOf(a), partOf(b)
		return cmp.Or(cmp.Compare(p.Partition, q.Partition), cmp.Compare(p.Leaf, q.Leaf), cmp.Compare(records[a].Digest, records[b].Digest))
	})
	for _, i := range order {
		if n := len(parts); n == 0 || parts[n-1].Part != partOf(i) {
			parts, positions = append(parts, antientropy.Listing{Part: partOf(i)}), append(positions, nil)
		}
		last := len(parts) - 1
		parts[last].Digests = append(parts[last].Digests, records[i].Digest)
		positions[last] = append(positions[last], i)
	}
	return parts, positions
}

// Take implements [handover.Peers].
func (s cleanupAdapter) Take(ctx context.Context, to kv.NodeID, keys []kv.Key) ([]bool, error) {
	held, _, _, err := s.client.Nudge(ctx, to, s.id, keys, false)
	return held, err
}

// countHeldForOthers returns how many records this node keeps for others or in quarantine; one that
// leaves also counts what it owned before an earlier change and has not given up yet: it may hold the
// last copy. None of a node that leaves means that there are none at the moment, whatever was counted last: of
// others nobody needs to know, and the disk is slow to say it where many were removed. Hints are left
// out: a hint names a record that this node owns, and before the node may leave, all
// other owners have merged that.
func (c *Core) countHeldForOthers() uint64 {
	count := c.repairs.quarantine.Len()
	for _, o := range c.repairs.replayer.Stats().Owed {
		count += uint64(o.Kept.Count)
	}
	if !cleanup.Leaves(c.pendingLayouts.Ahead(), c.id) {
		return count
	}
	if count += c.repairs.cleaner.Surplus(); count > 0 {
		return count
	}
	errFound := errors.New("there is one")
	targets, err := c.store.HintTargets()
	if err == nil {
		err = c.store.ScanQuarantineAfter(0, kv.Key{}, func(kv.Slot, kv.Record) error { return errFound })
	}
	if err != nil { // also of what cannot be read
		count = 1
	}
	return count + uint64(len(targets))
}
