package backups

import (
	"context"
	"errors"
	"iter"
	"slices"
	"time"

	"github.com/starling-kv/starling/antientropy"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/base/budget"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// errNotOwned tells the backup command to read the partition from another node.
var errNotOwned = &kv.Error{Code: kv.CodeNotReady, RetryAfter: time.Second, Message: "this node is not a replica of the partition: " +
	"use a node that the current layout lists for it"}

// ownsAll reports whether this node is a replica of all the given partitions.
func (b *Service) ownsAll(partitions []uint16) bool {
	view := b.cfg.View()
	return !slices.ContainsFunc(partitions, func(p uint16) bool {
		return int(p) >= view.Partitions() || !slices.Contains(view.Owners(ring.Partition(p), kv.MaxN), b.cfg.Self)
	})
}

// Summarize first brings the partitions up to date from their other replicas. It then returns each
// partition's Merkle tree and latest tombstone garbage collection round.
func (b *Service) Summarize(ctx context.Context, partitions []uint16) ([]backup.Summary, error) {
	if !b.ownsAll(partitions) {
		return nil, errNotOwned
	}
	missed, err := b.cfg.Exchanger.MergeFromAll(ctx, partitions)
	if errors.Is(err, antientropy.ErrUnregistered) {
		err = &kv.Error{Code: kv.CodeNotReady, RetryAfter: time.Second, Message: err.Error()}
	}
	if err != nil {
		return nil, err
	}
	out := make([]backup.Summary, len(partitions))
	for i, p := range partitions {
		out[i] = backup.Summary{Partition: int(p), Reap: b.cfg.Replica.StoredReapNumber(p)}
		out[i].Tree = b.cfg.Store.Tree(p, 0) // the tree must be read after StoredReapNumber, not before
		out[i].Unreachable, out[i].Preceding = b.nodeNames(missed[p]), b.nodeNames(b.precedingReplicas(p))
		out[i].Unread.N = b.findMissedFactors(p, missed[p])
	}
	return out, nil
}

// findMissedFactors returns the replication factors of which all replicas were missed, in some active ring layout. The backup command
// knows only the newest layout. During a rebalancing, it would take the records that have yet to be copied here for deleted.
func (b *Service) findMissedFactors(partition uint16, missed []kv.NodeID) (factors bucket.Factors) {
	for _, l := range b.cfg.View().Active() {
		for i, id := range l.Owners(ring.Partition(partition)) {
			if !slices.Contains(missed, id) {
				break
			}
			factors |= bucket.FactorsOf(i + 1)
		}
	}
	return factors
}

func (b *Service) nodeNames(ids []kv.NodeID) (out []string) {
	for _, id := range ids {
		out = append(out, b.cfg.NodeName(id))
	}
	return out
}

// precedingReplicas returns the replicas that come before this node in a partition's preference list. During
// a rebalancing, it uses the ring layout in which this node comes earliest.
func (b *Service) precedingReplicas(partition uint16) (out []kv.NodeID) {
	found := false
	for _, l := range b.cfg.View().Active() {
		owners := l.Owners(ring.Partition(partition))
		if i := slices.Index(owners, b.cfg.Self); i >= 0 && (!found || i < len(out)) {
			out, found = owners[:i], true
		}
	}
	return out
}

// Deletes returns the number of times that each bucket has been deleted. It omits buckets that were never
// deleted.
func (b *Service) Deletes() map[string]uint64 {
	out := make(map[string]uint64)
	table := b.cfg.Buckets()
	for name, e := range table.All() {
		if n := countDeletions(e); n > 0 {
			out[name] = n
		}
	}
	return out
}

// countDeletions returns the number of times that a bucket has been deleted.
func countDeletions(e bucket.Entry) uint64 {
	if e.Generation == 0 || e.Deleted {
		return e.Generation
	}
	return e.Generation - 1
}

// Read calls fn with each encoded record in the requested Merkle tree leaves. While the node is serving
// clients, it pauses between records to give them priority.
func (b *Service) Read(ctx context.Context, want backup.Want, fn func(record []byte) error) error {
	if !b.ownsAll([]uint16{uint16(want.Partition)}) {
		return errNotOwned
	}
	scan := b.scanCurrent
	if want.Snapshot != 0 {
		scan = b.scanSnapshot
	}
	var record, sent []byte
	work := pacedStream{budget: b.cfg.Budget, place: uint64(want.Partition), began: time.Now()}
	for first, last := range leafRuns(want.Leaves) {
		err := scan(ctx, want, first, last, func(key kv.Key, r kv.Record, digest uint64, values [][]byte) (err error) {
			if record, err = backup.AppendRecord(record[:0], key, want.Partition, r, values); err != nil {
				return err
			}
			sent = backup.AppendSent(sent[:0], key, digest, record)
			if err := work.pauseIfDue(ctx, len(sent)); err != nil {
				return err
			}
			defer work.resumeWork()
			return fn(sent)
		})
		if err != nil {
			return err
		}
		want.After = kv.Key{}
	}
	return nil
}

// leafRuns yields the first and the last leaf of each run of consecutive Merkle tree leaves.
func leafRuns(leaves []uint8) iter.Seq2[uint8, uint8] {
	return func(yield func(first, last uint8) bool) {
		for from, to := 0, 1; from < len(leaves); from, to = to, to+1 {
			for to < len(leaves) && leaves[to] == leaves[to-1]+1 {
				to++
			}
			if !yield(leaves[from], leaves[to-1]) {
				return
			}
		}
	}
}

// recordVisitor receives a record, its digest, and the bytes of each of its values.
type recordVisitor = func(key kv.Key, r kv.Record, digest uint64, values [][]byte) error

// scanCurrent reads the records of some Merkle tree leaves from the live store instead of a snapshot. A backup
// needs it if the disk is too full for a snapshot.
func (b *Service) scanCurrent(ctx context.Context, want backup.Want, first, last uint8, visit recordVisitor) error {
	return b.cfg.Store.ScanLeaves(uint16(want.Partition), first, last, want.After, func(key kv.Key, r kv.Record, digest uint64) error {
		values, err := b.readValues(ctx, key, r)
		if errors.Is(err, errOverwritten) {
			r, values, err = b.readCurrent(ctx, key)
			digest = kv.Digest(key, kv.AppendRecord(nil, r))
		}
		if err != nil || r.Absent() {
			return err
		}
		return visit(key, r, digest, values)
	})
}

// errOverwritten means that a large value, which is stored outside its record, was replaced after the record
// was read.
var errOverwritten = errors.New("the value was overwritten")

func (b *Service) slotOf(key kv.Key) kv.Slot {
	return kv.Slot{Partition: uint16(b.partitionOf(key)), Key: key}
}

// readCurrent returns the latest record of a key and its values. It retries if a value is overwritten between
// reading the record and reading that value.
func (b *Service) readCurrent(ctx context.Context, key kv.Key) (r kv.Record, values [][]byte, err error) {
	for {
		if r, err = b.cfg.Store.GetUncached(b.slotOf(key)); err != nil {
			return r, nil, err
		}
		if values, err = b.readValues(ctx, key, r); !errors.Is(err, errOverwritten) || ctx.Err() != nil {
			return r, values, err
		}
	}
}

// readValues returns the bytes of each value of a record. It fetches a value from another replica if the
// local disk has lost it.
func (b *Service) readValues(ctx context.Context, key kv.Key, r kv.Record) ([][]byte, error) {
	out := make([][]byte, len(r.Live))
	for i, v := range r.Live {
		data, err := b.cfg.Replica.ValueOf(key, 0, v)
		if err != nil {
			if now, read := b.cfg.Store.GetUncached(b.slotOf(key)); read == nil && !now.Holds(v.Dot) {
				return nil, errOverwritten
			}
		}
		for _, owner := range b.cfg.View().Owners(b.partitionOf(key), int(r.NMax)) {
			if err == nil {
				break
			}
			if owner != b.cfg.Self && b.cfg.Peers.PullValue(ctx, owner, key, v) == nil {
				data, err = b.cfg.Replica.ValueOf(key, 0, v)
			}
		}
		if err != nil {
			return nil, err
		}
		out[i] = data
	}
	return out, nil
}

const (
	workQuantum = time.Millisecond // how long a backup works between two pauses
	// maxRecordWork and maxByteWork limit the working time that is counted for a record. On a saturated machine, most of the measured
	// time is spent waiting for a processor, and pausing for a multiple of that would stall the backup. With these limits, a node
	// pauses for at most a second per 20,000 records, plus a second per 30 MB.
	maxRecordWork, maxByteWork = 1500 * time.Nanosecond, time.Nanosecond
)

// pacedStream measures how long one backup stream works between pauses, so that the budget can slow it down.
type pacedStream struct {
	budget *budget.Budget
	place  uint64
	began  time.Time
	worked time.Duration
	// maxWork is the most working time that counts for the records since the last pause.
	maxWork time.Duration
}

// pauseIfDue adds the time since resumeWork to the stream's working time. It sleeps if the stream has worked
// for at least workQuantum since its last pause.
func (s *pacedStream) pauseIfDue(ctx context.Context, recordBytes int) error {
	s.maxWork += maxRecordWork + time.Duration(recordBytes)*maxByteWork
	if s.worked += time.Since(s.began); s.worked < workQuantum {
		return ctx.Err()
	}
	worked := min(s.worked, s.maxWork)
	s.worked, s.maxWork = 0, 0
	return s.budget.Pause(ctx, budget.Backup, s.place, worked)
}

// resumeWork marks the start of a stretch of backup work, whose duration the next pauseIfDue measures.
func (s *pacedStream) resumeWork() { s.began = time.Now() }
