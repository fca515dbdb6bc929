package storage

import (
	"context"
	"encoding/binary"
	"slices"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage/keys"
)

// The removal marks cover only the records that this node held. A gap says that other nodes may have garbage-collected
// records that it did not hold. If this node later takes their place, the gap keeps it from assuring a watcher that nothing
// was collected. A gap takes a sequence number of its own, so that a cursor is either before it or past it.

// gapPrefix begins the name of a saved gap, which ends with the bucket's slot and the partition.
const gapPrefix = "gap/"

// gapsPerStep keeps the transactions of [Store.MarkGaps] small.
const gapsPerStep = 256

type gap struct {
	bucket    string
	partition uint16
	at        kv.Moment
}

// slotGaps holds the sequence numbers of the latest gaps of the buckets that share a slot.
type slotGaps struct {
	latest      kv.Moment
	byPartition removalMarks
}

// findGapSlot bounds the saved gaps at 256 for each partition. Buckets that share a slot only cause extra resets.
func findGapSlot(bucket string) uint8 { return uint8(hashBucket(bucket)) }

// MarkGap records that a bucket's records in a partition may be garbage-collected without leaving a removal mark on this node.
func (tx *Tx) MarkGap(bucket string, partition uint16) {
	if g := (gap{bucket: bucket, partition: partition}); tx.round.s.HasSchema(kv.SchemaTimes) && !slices.Contains(tx.gaps, g) {
		tx.gaps = append(tx.gaps, g)
	}
}

// MarkGaps calls [Tx.MarkGap] for each partition. The gaps become durable with the next synced write.
func (s *Store) MarkGaps(ctx context.Context, bucket string, partitions []uint16) error {
	for chunk := range slices.Chunk(partitions, gapsPerStep) {
		step := Step{FreesSpace: true, Run: func(tx *Tx) error {
			for _, p := range chunk {
				tx.MarkGap(bucket, p)
			}
			return nil
		}}
		if err := Wait(ctx, func(done func(error)) error { step.Done = done; return s.SubmitStep(step) }); err != nil {
			return err
		}
	}
	return nil
}

// planGaps numbers the transaction's gaps, and adds them to the write plan.
func (tx *Tx) planGaps() {
	for i := range tx.gaps {
		g := &tx.gaps[i]
		g.at = tx.round.nextSeq()
		name := gapPrefix + string(binary.BigEndian.AppendUint16([]byte{findGapSlot(g.bucket)}, g.partition))
		tx.round.plan.entry = append(tx.round.plan.entry, sealEntry(keys.Address{Space: keys.SpaceStore, Name: name}, encodeSeq(g.at)))
	}
}

// publishGaps makes committed gaps visible. It also ends the bucket's waiting polls, so that connected watchers pass a gap
// while the nodes that held the records are still there. The caller must hold t.mu.
func (t *changeTracker) publishGaps(gaps []gap) {
	for _, g := range gaps {
		t.setGap(findGapSlot(g.bucket), g.partition, g.at)
		if log := t.logs[g.bucket]; log != nil {
			log.wakeReaders()
		}
	}
}

func (t *changeTracker) setGap(slot uint8, partition uint16, at kv.Moment) {
	in := &t.gaps[slot]
	if in.byPartition == nil {
		in.byPartition = make(removalMarks)
	}
	in.latest, in.byPartition[partition] = max(in.latest, at), at
}

func (s *Store) loadGaps() error {
	from, to := keys.PrefixRange(keys.Address{Space: keys.SpaceStore, Name: gapPrefix}.Bytes())
	return scanEntries(s, from, to, decodeSeq, func(at keys.Address, last kv.Moment) error {
		if name := []byte(at.Name[len(gapPrefix):]); len(name) == 3 {
			s.changes.setGap(name[0], binary.BigEndian.Uint16(name[1:]), last)
		}
		return nil
	})
}

// LatestGap returns the sequence number of a bucket's latest gap, or 0 if it has none. See [Tx.MarkGap].
func (s *Store) LatestGap(bucket string) kv.Moment {
	s.changes.mu.RLock()
	defer s.changes.mu.RUnlock()
	return s.changes.gaps[findGapSlot(bucket)].latest
}

// ListGaps returns, by partition, the sequence number of a bucket's latest gap after since.
func (s *Store) ListGaps(bucket string, since kv.Moment) map[uint16]kv.Moment {
	s.changes.mu.RLock()
	defer s.changes.mu.RUnlock()
	gaps := make(map[uint16]kv.Moment)
	for p, at := range s.changes.gaps[findGapSlot(bucket)].byPartition {
		if at > since {
			gaps[p] = at
		}
	}
	return gaps
}
