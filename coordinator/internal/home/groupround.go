package home

import (
	"context"
	"fmt"
	"slices"

	"github.com/starling-kv/starling/coordinator/internal/write"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

// MaxStepBytes bounds one step (an atomic change): its names, its values and the bookkeeping of its records.
// It is large enough for the largest value.
const MaxStepBytes = message.ObjectBytes + 1<<20

// logRound is one write that a [groupLog] sends to all replicas. Each replica stores it atomically. A change
// takes two rounds. The first commits the change, by listing its writes in the replicated log. A later round
// applies those writes, by storing them in the data records. One round can do both jobs, for different
// changes.
type logRound struct {
	log     *groupLog
	steps   []*logStep
	applies []kv.PendingWrite
	// skipsSuperseded saves work on a busy record: a committed write is not applied if a new change
	// overwrites the same record anyway. Set it only if no client is waiting for the committed writes to be
	// applied.
	skipsSuperseded bool
	// followsGrowth says that the round applies or trims changes that need space.
	followsGrowth bool

	keys  []kv.Key       // keys of the records to read; the replicated log's key is first, if that record is needed
	index map[kv.Key]int // maps each key to its position in keys

	// The fields below are filled in by [logRound.Decide].
	records  []kv.Record       // each key's record after the writes and changes that were processed so far
	blobs    []kv.Blob         // new large values of the one key that shares its record with the replicated log
	added    []kv.PendingWrite // writes to add to the replicated log; only the newest is kept for each record
	addedAt  []int32           // for each of keys, the position of its write in added, counted from 1; 0 if it has none
	size     int               // total size of the accepted changes, in bytes
	accepted []*logStep
	deferred []*logStep // changes that did not fit, and wait for the next replication round
	decided  int        // how many elements of steps Decide has processed so far
}

func newLogRound(l *groupLog, steps []*logStep, applies []kv.PendingWrite) *logRound {
	keys := 1 + len(applies)
	for _, s := range steps {
		keys += len(s.keys)
	}
	r := &logRound{log: l, steps: steps, applies: applies, keys: make([]kv.Key, 0, keys), index: make(map[kv.Key]int, keys)}
	r.followsGrowth = l.hasGrown && (len(applies) > 0 || len(steps) == 0)
	// Skip the replicated log if the round only copies committed writes to their data records. A large change
	// needs many such rounds, and rereading its long list of writes each time would take quadratic time.
	if len(steps) > 0 || len(applies) == 0 {
		r.addKey(l.key)
	}
	for i := range applies {
		r.addKey(applies[i].Key)
	}
	for _, s := range steps {
		for _, key := range s.keys {
			r.addKey(key)
		}
	}
	return r
}

func (r *logRound) addKey(key kv.Key) {
	if _, known := r.index[key]; !known {
		r.index[key], r.keys = len(r.keys), append(r.keys, key)
	}
}

// submitRound runs [logRound.Decide] inside a local store update, and starts sending the resulting records to
// the other replicas. If it returns an error, nothing was sent.
func (r *logRound) submitRound(ctx context.Context, pl quorum.Plan, o message.Options) (*write.HomeWrite, error) {
	l := r.log
	if !pl.Owns(l.sq.pool.Self) {
		return nil, message.ErrNotOwner
	}
	hr := &homeRequest{sq: l.sq, pl: pl, key: l.key, term: l.term, epoch: l.term.epoch}
	return l.sq.writer.StartRound(ctx, pl, hr, r, o)
}

// awaitQuorum returns once a quorum has stored the records of this replication round.
func (r *logRound) awaitQuorum(ctx context.Context, rep *write.HomeWrite) error {
	err := rep.CollectAcks(ctx)
	return homeRequestOf(rep).markRivalError(err)
}

// refuseOpenSteps fails the changes that are still waiting after submitRound has failed.
func (r *logRound) refuseOpenSteps(err error) {
	for _, s := range slices.Concat(r.accepted, r.deferred, r.steps[r.decided:]) {
		s.finish(err)
	}
}

// EstimateSize returns about how many bytes the round stores.
func (r *logRound) EstimateSize() int {
	size := 2 * storedBytes(r.applies)
	for _, s := range r.steps {
		size += s.size
	}
	return size
}

// Decide computes the records to write, from the stored records in at. The local store runs no other update
// during the call.
func (r *logRound) Decide(rep *write.HomeWrite, at message.SlotState) ([]message.RecordChange, error) {
	hr := homeRequestOf(rep)
	// Only the current leader may rewrite the replicated log. A former leader could erase writes that its
	// successor has listed there. Copying committed writes to their data records is always safe.
	if onlyApplies := len(r.steps) == 0 && len(r.applies) > 0; !onlyApplies && hr.sq.homes.findTerm(hr.pl.Partition, hr.epoch) == nil {
		return nil, errDeposed
	}
	defer func() { r.keys, r.index, r.records, r.addedAt = nil, nil, nil, nil }() // a large step needs the memory
	stored := at.Records[0]
	r.records = at.Records
	r.records[0] = stored.WithoutAttachments()
	made := make([]message.RecordChange, 1, 1+len(r.applies))
	for i := range r.applies {
		w := &r.applies[i]
		at := r.index[w.Key]
		m := applyWrite(w, rep.Slots[at], r.records[at])
		made, r.records[at] = append(made, m), m.Record
	}
	r.shortenApplies(at.Tx, made[1:])
	made = made[:1+len(r.applies)]
	r.accepted = make([]*logStep, 0, len(r.steps))
	for _, st := range r.steps {
		r.decideStep(st, at)
		r.decided++
	}
	trims := len(r.steps)+len(r.applies) == 0 && len(stored.Pending()) > 0 && stored.HomeNumber() == hr.epoch
	if len(r.accepted) == 0 && !trims {
		return made[1:], nil
	}
	// The writes in r.applies must stay in the replicated log until a quorum has applied them to the data. If
	// the log omitted them now, a repair could spread that log to replicas that have not applied them, and
	// they would be lost.
	listed := r.added
	if len(r.applies) > 0 {
		listed = append(make([]kv.PendingWrite, 0, len(r.applies)+len(r.added)), r.applies...)
		listed = append(slices.DeleteFunc(listed, func(w kv.PendingWrite) bool { return r.hasAdded(w.Key) }), r.added...)
	}
	author := kv.Author{N: uint8(rep.Request.MaxN), Session: at.Session, Mint: hr.sq.pool.NewActor, Stamp: hr.sq.pool.Clock.Stamp()}
	log, attached := rep.Step.StampVersion(r.records[0], r.records[0]).WithPending(r.log.key, listed, author)
	made[0] = message.RecordChange{
		Slot: rep.Slots[0], Record: log, Encoded: kv.AppendRecord(nil, log), Blobs: append(liveBlobs(log, r.blobs), attached...),
	}
	// This record also holds the key's value, which has just changed but is not committed yet. Make reads
	// take the key's lock, so that they cannot see the new value early.
	if !log.SameDataAs(stored) {
		r.log.window.setOpen(false)
	}
	return slices.DeleteFunc(made, r.maySkip), nil
}

// shortenApplies drops writes from the end of a round that only applies, until its changes fit into one transaction. The estimate
// in [groupLog.applyPending] knows nothing of the index entries and large values that the writes replace. Every replica would refuse
// the round each time that it is repeated, which leaves the key unusable.
func (r *logRound) shortenApplies(tx message.StoreTx, changes []message.RecordChange) {
	for len(r.steps) == 0 && len(r.applies) > 1 && tx != nil && tx.CheckSize(changes[:len(r.applies)]) != nil {
		r.applies = r.applies[:len(r.applies)/2]
	}
}

// maySkip reports whether the write m need not be stored, because a newer version of the same record is
// already being committed.
//
// Only the records of lists and streams are skipped, since each of their changes rewrites kilobytes of
// metadata. Other records are always stored, so that clients who watch them see every version.
func (r *logRound) maySkip(m message.RecordChange) bool {
	return r.skipsSuperseded && kv.IsChunked(m.Slot.Key.Kind) && r.hasAdded(m.Slot.Key)
}

// hasAdded reports whether the round adds a write of the key, which must be one of r.keys, to the replicated log.
func (r *logRound) hasAdded(key kv.Key) bool { return r.addedAt != nil && r.addedAt[r.index[key]] != 0 }

// applyWrite returns the data record that results from applying a committed write to the stored record.
func applyWrite(w *kv.PendingWrite, slot kv.Slot, stored kv.Record) message.RecordChange {
	m := message.RecordChange{Slot: slot, Record: w.Record, Encoded: w.Encoded, Blobs: w.Blobs}
	if !w.Record.Covers(stored) { // a repair gave the stored record newer versions or a larger n: keep those
		m.Record = w.Record.Merge(stored.TrimmedFor(w.Record))
		m.Encoded = kv.AppendRecord(nil, m.Record)
	}
	return m
}

// decideStep runs the atomic change s, and then accepts it, refuses it, or postpones it to the next write.
func (r *logRound) decideStep(s *logStep, at message.SlotState) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.dropped {
		return
	}
	if len(r.deferred) > 0 { // an earlier change was deferred, so defer this one too to keep their order
		r.deferred = append(r.deferred, s)
		return
	}
	writes, err := r.runStep(s, at)
	size := storedBytes(writes)
	switch shared := len(r.accepted)+len(r.applies) > 0; {
	case err != nil || len(writes) == 0:
		s.finish(err)
	case shared && r.size+size > applyBytes:
		r.deferred = append(r.deferred, s)
	case !s.isTakeover && !fitsLog(writes):
		s.finish(errStepTooLarge)
	default:
		if r.added == nil { // the writes of a large step take too much memory to be copied
			r.added, r.addedAt = writes[:0], make([]int32, len(r.keys))
		}
		for i := range writes {
			r.addWrite(&writes[i])
		}
		s.accepted, r.accepted, r.size = true, append(r.accepted, s), r.size+size
	}
}

// runStep returns the writes of an atomic change. It computes them from the records as the earlier changes in
// the same batch have left them.
func (r *logRound) runStep(s *logStep, at message.SlotState) ([]kv.PendingWrite, error) {
	if !s.isTakeover {
		if err := s.home.CheckLog(r.records[0]); err != nil {
			return nil, err
		}
	}
	at.Records = r.selectRecords(s.keys)
	made, err := s.decide(at)
	writes := make([]kv.PendingWrite, len(made))
	for i, m := range made {
		writes[i] = kv.PendingWrite{Key: m.Slot.Key, Record: m.Record, Encoded: m.Encoded, Blobs: m.Blobs}
	}
	return writes, err
}

// selectRecords returns the current records of the keys. The caller must not change the result.
func (r *logRound) selectRecords(keys []kv.Key) []kv.Record {
	if first := len(r.keys) - len(keys); first >= 0 && slices.Equal(r.keys[first:], keys) { // as for a large step, which is alone
		return r.records[first:]
	}
	records := make([]kv.Record, len(keys))
	for i, key := range keys {
		records[i] = r.records[r.index[key]]
	}
	return records
}

var errStepTooLarge = &kv.Error{
	Code: kv.CodeTooLarge, Outcome: kv.NotApplied,
	Message: fmt.Sprintf("one command or script may change at most %d MiB, counting names, values and about 80 bytes "+
		"for each item: split the change", message.ObjectBytes>>20),
}

func fitsLog(writes []kv.PendingWrite) bool {
	size := 0
	for i := range writes {
		w := &writes[i]
		if size += len(w.Key.Name) + len(w.Key.Item) + len(w.Encoded) + kv.BlobBytes(w.Blobs); !w.FitsLog() {
			return false
		}
	}
	return size <= MaxStepBytes // this limit also keeps the number of records far below kv.MaxPendingWrites
}

// addWrite adds w to the batch of writes to commit. The batch keeps only the newest write of each record, so
// w may replace an earlier one. If w still refers to large values that the earlier write carried, w takes
// them over, because they might otherwise never reach a quorum.
func (r *logRound) addWrite(w *kv.PendingWrite) {
	at := r.index[w.Key]
	if r.records[at] = w.Record; w.Key == r.log.key {
		r.blobs = append(r.blobs, w.Blobs...)
		return
	}
	if i := r.addedAt[at] - 1; i >= 0 {
		w.Blobs = append(liveBlobs(w.Record, r.added[i].Blobs), w.Blobs...)
		r.added[i] = *w
		return
	}
	if i := at - 1; i < len(r.applies) { // r.keys holds the replicated log's key and then the keys of r.applies, in order
		w.Blobs = append(liveBlobs(w.Record, r.applies[i].Blobs), w.Blobs...)
	}
	r.added = append(r.added, *w)
	r.addedAt[at] = int32(len(r.added))
}

// liveBlobs returns the blobs that a record refers to.
func liveBlobs(r kv.Record, blobs []kv.Blob) []kv.Blob {
	return slices.DeleteFunc(slices.Clone(blobs), func(b kv.Blob) bool { return !r.Holds(b.Dot) })
}

// RecordKeys implements [write.Round].
func (r *logRound) RecordKeys() []kv.Key { return r.keys }

// HasSteps implements [write.Round].
func (r *logRound) HasSteps() bool { return len(r.steps) > 0 }
