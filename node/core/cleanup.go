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
	"github.com/starling-kv/starling/merkle/segment"
	"github.com/starling-kv/starling/node/storage"
)

// cleanupAdapter connects the cleanup after a rebalancing to the store and to the other nodes. That cleanup
// removes the records that this node does not own anymore. cleanupAdapter implements [cleanup.Local] and
// [cleanup.Peers].
type cleanupAdapter struct{ repairAdapter }

// Count returns the number of the partition's records with a replication factor n < below.
func (s cleanupAdapter) Count(partition uint16, below uint8) uint64 {
	return s.store.CountBelow(partition, below)
}

// Scan calls fn with the records of a partition. If it finds damaged records, it asks anti-entropy to check
// their Merkle tree leaves. Anti-entropy can replace only the records that this node owns, and deletes any
// other damaged record.
func (s cleanupAdapter) Scan(partition uint16, after kv.Key, fn func(key kv.Key, r kv.Record, digest uint64) error) error {
	err := s.repairAdapter.Scan(partition, after, fn)
	for _, leaf := range storage.DamagedLeaves(err) {
		s.repairs.exchanger.ScheduleCheck(partition, leaf)
	}
	return err
}

// Remove deletes records that this node does not own, and returns how many it deleted.
func (s cleanupAdapter) Remove(ctx context.Context, view uint64, records []cleanup.Record) (int, error) {
	return s.replica.GiveUp(ctx, view, records)
}

// Connected reports whether this node has a connection to the given node.
func (s cleanupAdapter) Connected(id kv.NodeID) bool { return s.client.Connected(id) }

// Holds asks another node which of the records it holds, by their digests. The result has one element for
// each record.
func (s cleanupAdapter) Holds(ctx context.Context, to kv.NodeID, view uint64, records []cleanup.Record) ([]bool, error) {
	parts, positions := groupByLeaf(records)
	for i := range parts { // without a span, the node would read the whole leaf for each batch
		parts[i].Part.Span = findSpan(records, positions[i])
	}
	reply, err := s.client.Keys(ctx, to, antientropy.KeysRequest{
		Fence: antientropy.Fence{View: view, HashVersion: merkle.HashVersion}, ProbeOnly: true, Parts: parts,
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

// findSpan returns the smallest span that contains the records with the given indexes, which are in one leaf.
func findSpan(records []cleanup.Record, indexes []int) segment.Span {
	all := make([]string, len(indexes))
	for i, at := range indexes {
		all[i] = storage.PositionOf(records[at].Key)
	}
	return segment.Span{From: slices.Min(all), To: slices.Max(all) + "\x00"}
}

// groupByLeaf groups the digests of the records by Merkle tree leaf. positions[i][j] is the index in records
// of the digest parts[i].Digests[j].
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

// Take asks another node to fetch the keys from this node, and reports for each key whether that node now
// holds it.
func (s cleanupAdapter) Take(ctx context.Context, to kv.NodeID, keys []kv.Key) ([]bool, error) {
	held, _, _, err := s.client.RequestRepair(ctx, to, s.id, keys, false)
	return held, err
}

// countHeldForOthers returns the number of records that this node must hand off before it may leave the
// cluster. It counts:
//
//   - quarantined records;
//   - records held as a fallback node in a sloppy quorum;
//   - on a leaving node, records left over from an earlier rebalancing, which may be the last copies.
//
// Hints do not count. They only point to this node's own records, which the other replicas copy before the
// node leaves.
//
// A leaving node verifies a count of zero by scanning its disk. Other nodes skip this scan, which is slow
// after many deletions.
func (c *Core) countHeldForOthers() uint64 {
	count := c.repairs.quarantine.Len()
	for _, o := range c.repairs.replayer.Stats().Backlogs {
		count += uint64(o.Fallback.Count)
	}
	if !cleanup.IsLeaving(c.pendingLayouts.PendingView(), c.id) {
		return count
	}
	if count += c.repairs.cleaner.Unowned(); count > 0 {
		return count
	}
	errFound := errors.New("found a record")
	targets, err := c.store.HintTargets()
	if err == nil {
		err = c.store.ScanQuarantineAfter(0, kv.Key{}, func(kv.Slot, kv.Record) error { return errFound })
	}
	if err != nil { // either the scan found a record (errFound), or the disk is unreadable and may hold one
		count = 1
	}
	return count + uint64(len(targets))
}
