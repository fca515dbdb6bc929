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

// logRound is one replication round of a [groupLog]: a single write, which every replica stores atomically.
// It applies the writes that earlier rounds have committed, and commits new steps (atomic changes) by adding
// them to the log record.
type logRound struct {
	log     *groupLog
	steps   []*logStep
	applies []kv.PendingWrite
	// skipsSuperseded allows the round to leave out writes in applies that its own steps replace. No reply may
	// be waiting for those writes.
	skipsSuperseded bool

	keys  []kv.Key       // keys that the round reads; the commit log's key is first, unless the round only applies writes
	index map[kv.Key]int // maps each key to its position in keys

	// Decide sets the remaining fields.
	records  []kv.Record       // each key's record after the writes and changes that were processed so far
	blobs    []kv.Blob         // new large values that belong to the commit log's own key, and are stored outside its record
	added    []kv.PendingWrite // the newest write of each record that this round's changes modify
	addedAt  map[kv.Key]int    // maps each key to the index of its write in the field added
	size     int               // total size of the accepted changes, in bytes
	accepted []*logStep
	deferred []*logStep // changes that did not fit, and wait for the next replication round
	decided  int        // number of changes that were refused, accepted or deferred so far
}

func newLogRound(l *groupLog, steps []*logStep, applies []kv.PendingWrite) *logRound {
	keys := 1 + len(applies)
	for _, s := range steps {
		keys += len(s.keys)
	}
	r := &logRound{log: l, steps: steps, applies: applies, keys: make([]kv.Key, 0, keys), index: make(map[kv.Key]int, keys)}
	// A replication round that only applies committed writes does not read the commit log record. Reading its
	// long list of writes in every such round would take quadratic time.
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

// submitRound computes the round's records in the local store, and starts sending them to the other replicas.
// After an error nothing was sent.
func (r *logRound) submitRound(ctx context.Context, pl quorum.Plan, o message.Options) (*write.Replication, error) {
	l := r.log
	if !pl.Owns(l.Self) {
		return nil, message.ErrNotOwner
	}
	hr := &homeRequest{Sequencer: l.Sequencer, pl: pl, key: l.key, term: l.term, epoch: l.term.epoch}
	put := message.Put{
		Options: message.Options{N: pl.N, W: o.W, Durability: o.Durability}, Key: r.keys[0], Ops: []message.Op{{Verb: message.VerbResend}},
	}
	return l.AssignOnce(ctx, pl, write.Request{Put: put, MaxN: max(pl.N, pl.MaxN), Fresh: true, Home: hr, LogRound: r}, nil)
}

// awaitQuorum returns once a quorum has stored the records of this replication round.
func (r *logRound) awaitQuorum(ctx context.Context, rep *write.Replication) error {
	_, err := rep.RunMutation(ctx, rep.Plan)
	return homeRequestOf(rep).markRivalError(err)
}

// refuseOpenSteps fails the changes that are still waiting after submitRound has failed.
func (r *logRound) refuseOpenSteps(err error) {
	for _, s := range slices.Concat(r.accepted, r.deferred, r.steps[r.decided:]) {
		s.finish(err)
	}
}

// EstimateSize returns about how many bytes the round stores, and whether it only removes data.
func (r *logRound) EstimateSize() (size int, onlyRemoves bool) {
	size, onlyRemoves = 2*storedBytes(r.applies), true
	for _, s := range r.steps {
		size, onlyRemoves = size+s.size, onlyRemoves && s.onlyRemoves
	}
	return size, onlyRemoves
}

// Decide returns the records that this replication round stores. The local store calls it serially with other
// updates.
func (r *logRound) Decide(rep *write.Replication, at message.SlotState) ([]message.RecordChange, error) {
	hr := homeRequestOf(rep)
	// If this node has lost leadership, the commit log record may list writes that this groupLog does not
	// know, so the record must not be rewritten. Applying committed writes is always safe.
	if onlyApplies := len(r.steps) == 0 && len(r.applies) > 0; !onlyApplies && hr.homes.findTerm(hr.pl.Partition, hr.epoch) == nil {
		return nil, errDeposed
	}
	r.records = slices.Clone(at.Records)
	r.records[0] = r.records[0].WithoutAttachments()
	made := make([]message.RecordChange, 1, 1+len(r.applies))
	for i := range r.applies {
		w := &r.applies[i]
		at := r.index[w.Key]
		m := applyWrite(w, rep.Slots[at], r.records[at])
		made, r.records[at] = append(made, m), m.Record
	}
	r.added, r.accepted = make([]kv.PendingWrite, 0, len(r.steps)), make([]*logStep, 0, len(r.steps))
	for _, st := range r.steps {
		r.decideStep(st, at)
		r.decided++
	}
	stored := at.Records[0]
	trims := len(r.steps)+len(r.applies) == 0 && len(stored.Pending()) > 0 && stored.HomeNumber() == hr.epoch
	if len(r.accepted) == 0 && !trims {
		return made[1:], nil
	}
	// Keep the writes that this round applies in the commit log record. If they were removed now, a repair
	// could spread the trimmed record before a quorum has the writes.
	listed := append(make([]kv.PendingWrite, 0, len(r.applies)+len(r.added)), r.applies...)
	listed = slices.DeleteFunc(listed, func(w kv.PendingWrite) bool {
		_, replaced := r.addedAt[w.Key]
		return replaced
	})
	author := kv.Author{N: uint8(rep.Request.MaxN), Session: at.Session, Mint: rep.NewActor, Stamp: rep.Clock.Stamp()}
	log, attached := rep.Request.StampVersion(r.records[0], r.records[0]).WithPending(r.log.key, append(listed, r.added...), author)
	made[0] = message.RecordChange{
		Slot: rep.Slots[0], Record: log, Encoded: kv.AppendRecord(nil, log), Blobs: append(liveBlobs(log, r.blobs), attached...),
	}
	if !log.SameDataAs(stored) { // readers must not see this change of the log record's own key before it is committed
		r.log.window.setOpen(false)
	}
	return slices.DeleteFunc(made, r.maySkip), nil
}

// maySkip reports whether the round need not store a data record, because the log record lists a newer
// version. This matters for lists and streams, whose every step rewrites a head record of some kilobytes.
// Other records are always stored, so that watchers at every replica see each of their versions.
func (r *logRound) maySkip(m message.RecordChange) bool {
	_, superseded := r.addedAt[m.Slot.Key]
	return r.skipsSuperseded && superseded && (m.Slot.Key.Kind == kv.ItemList || m.Slot.Key.Kind == kv.ItemStream)
}

// applyWrite returns the data record that results from applying a committed write to the stored record.
func applyWrite(w *kv.PendingWrite, slot kv.Slot, stored kv.Record) message.RecordChange {
	m := message.RecordChange{Slot: slot, Record: w.Record, Encoded: w.Encoded, Blobs: w.Blobs}
	if !w.Record.Covers(stored) { // a repair has added to the stored record's version vector, or raised its n
		m.Record = w.Record.Merge(stored)
		m.Encoded = kv.AppendRecord(nil, m.Record)
	}
	return m
}

// decideStep adds an atomic change to this replication round, defers it to the next round, or refuses it.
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
		r.added = slices.Grow(r.added, len(writes))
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
	at.Records = make([]kv.Record, len(s.keys))
	for i, key := range s.keys {
		at.Records[i] = r.records[r.index[key]]
	}
	made, err := s.decide(at)
	writes := make([]kv.PendingWrite, len(made))
	for i, m := range made {
		writes[i] = kv.PendingWrite{Key: m.Slot.Key, Record: m.Record, Encoded: m.Encoded, Blobs: m.Blobs}
	}
	return writes, err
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
		if size += len(w.Key.Name) + len(w.Key.Item) + len(w.Encoded) + blobBytes(w.Blobs); !w.FitsLog() {
			return false
		}
	}
	return size <= MaxStepBytes // a change of this many bytes also has far fewer records than kv.MaxPendingWrites
}

// addWrite makes w the newest write of its record in this round. If w still refers to large values of the
// write that it supersedes, they are added to w.Blobs, because the superseded write may never reach a quorum.
func (r *logRound) addWrite(w *kv.PendingWrite) {
	if r.records[r.index[w.Key]] = w.Record; w.Key == r.log.key {
		r.blobs = append(r.blobs, w.Blobs...)
		return
	}
	if i, replaces := r.addedAt[w.Key]; replaces {
		w.Blobs = append(liveBlobs(w.Record, r.added[i].Blobs), w.Blobs...)
		r.added[i] = *w
		return
	}
	if i := r.index[w.Key] - 1; i < len(r.applies) { // r.keys holds the commit log's key and then the keys of r.applies, in order
		w.Blobs = append(liveBlobs(w.Record, r.applies[i].Blobs), w.Blobs...)
	}
	if r.addedAt == nil {
		r.addedAt = make(map[kv.Key]int, len(r.steps))
	}
	r.addedAt[w.Key], r.added = len(r.added), append(r.added, *w)
}

// liveBlobs returns the blobs that a record refers to.
func liveBlobs(r kv.Record, blobs []kv.Blob) []kv.Blob {
	return slices.DeleteFunc(slices.Clone(blobs), func(b kv.Blob) bool { return !r.Holds(b.Dot) })
}

// RecordKeys implements [write.Round].
func (r *logRound) RecordKeys() []kv.Key { return r.keys }

// HasSteps implements [write.Round].
func (r *logRound) HasSteps() bool { return len(r.steps) > 0 }
