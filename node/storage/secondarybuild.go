package storage

import (
	"cmp"
	"errors"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/internal/base/notify"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/internal/index"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/keys"
	"github.com/starling-kv/starling/node/storage/watermark"
)

const (
	// One step of a build reads up to buildStepKeys records, and ends early once their values have buildStepBytes.
	buildStepKeys  = 1024
	buildStepBytes = 16 << 20
	// buildStepsPerMark is the most steps that are repeated after a crash.
	buildStepsPerMark = 16
	// idleBuildPause separates the steps while the node has nothing else to do. buildRetryPause follows a step that has failed.
	idleBuildPause  = time.Millisecond
	buildRetryPause = 200 * time.Millisecond
)

// secondaryIndex is a secondary index that this store maintains. Every commit does so for as long as its progress mark is stored.
type secondaryIndex struct {
	index.Definition

	isComplete  atomic.Bool
	done, total atomic.Uint64 // the keys that the build has passed, and those of the whole bucket

	// Only the builder uses these fields, in its goroutine or in a task for which it waits.
	after string // the build has indexed the keys up to this name
	steps int
	// changed belongs to the commit goroutine. While a step of the build reads records, it collects the names of those that are written.
	changed map[string]bool
}

// buildFormat is the format version of the marks and entries. An index of another version is built again.
const buildFormat = 1

// markOp returns the operation that stores the index's progress mark.
func (b *secondaryIndex) markOp(after string, isComplete bool) engine.Op {
	key := keys.BuildAddress(b.ID).Bytes()
	mark := wire.AppendString(index.Append(append(keys.NewEnvelope(64), buildFormat), b.Definition), after)
	return engine.Op{Key: key, Value: keys.Seal(key, wire.AppendBool(mark, isComplete))}
}

// decodeBuildMark returns nil for the empty mark of an index whose entries are being deleted, and for any that it cannot read.
func decodeBuildMark(payload []byte) *secondaryIndex {
	rd := wire.NewReader(payload)
	rd.Version(buildFormat)
	b := &secondaryIndex{Definition: index.Read(rd), after: rd.String(kv.MaxKeyBytes)}
	if b.isComplete.Store(rd.Bool()); rd.Close() != nil {
		return nil
	}
	return b
}

// secondarySet lists the secondary indexes of a store. It is immutable.
type secondarySet struct {
	byID     map[index.ID]*secondaryIndex
	byBucket map[string][]*secondaryIndex
	dropped  []index.ID // the indexes whose entries must still be deleted
}

// secondaryBuilder makes the store's secondary indexes match [Options.Indexes]. It builds missing ones in the order of the key index,
// and deletes the entries of dropped ones. It reads the records in its own goroutine, so that writes wait only for its commits.
type secondaryBuilder struct {
	backgroundJob

	wake chan struct{}
	set  atomic.Pointer[secondarySet] // only the commit goroutine replaces it
	// wiped is the last storage key that the builder has deleted of the first dropped index.
	wiped []byte
}

// loadMarks reads the progress marks during Open, before any record is written.
func (x *secondaryBuilder) loadMarks() error {
	byID, dropped := make(map[index.ID]*secondaryIndex), []index.ID(nil)
	from, to := keys.SpaceBuild.Range()
	err := x.s.engine.Scan(from, to, func(key, envelope []byte) error {
		payload, _ := keys.Unseal(key, envelope)
		if b := decodeBuildMark(payload); b != nil {
			byID[b.ID] = b
		} else if at, err := keys.ParseAddress(key); err == nil {
			dropped = append(dropped, index.ID(at.ID))
		}
		return nil
	})
	x.publish(byID, dropped)
	return err
}

func (x *secondaryBuilder) publish(byID map[index.ID]*secondaryIndex, dropped []index.ID) {
	set := &secondarySet{byID: byID, byBucket: make(map[string][]*secondaryIndex), dropped: dropped}
	for _, id := range slices.Sorted(maps.Keys(byID)) {
		b := byID[id]
		set.byBucket[b.Bucket] = append(set.byBucket[b.Bucket], b)
	}
	x.set.Store(set)
}

func (x *secondaryBuilder) isEmpty() bool { return len(x.set.Load().byID) == 0 }

// listFor returns the indexes in which the record in slot may have entries.
func (x *secondaryBuilder) listFor(slot kv.Slot) []*secondaryIndex {
	all := x.set.Load().byBucket[slot.Key.Bucket]
	if len(all) == 0 || slot.Target != 0 || slot.Key.Kind != 0 {
		return nil
	}
	if _, isGrouped := slot.Key.Group(); !isGrouped && kv.Grouped(slot.Key.Bucket) {
		return slices.DeleteFunc(slices.Clone(all), func(b *secondaryIndex) bool { return b.PerGroup })
	}
	return all
}

// findComplete returns an index that lacks no entry, or else a [SecondaryError]. Whatever invalidates the key index may also have lost
// entries of the secondary ones.
func (x *secondaryBuilder) findComplete(id index.ID) (*secondaryIndex, error) {
	b := x.set.Load().byID[id]
	switch {
	case b == nil || x.s.index.readyError() != nil:
		notify.Set(x.wake)
		return nil, &SecondaryError{}
	case !b.isComplete.Load():
		done := float64(b.done.Load())
		return nil, &SecondaryError{Progress: min(done/max(float64(b.total.Load()), done, 1), 0.99)}
	}
	return b, nil
}

// FindSecondary returns the definition of a secondary index if that is complete, and otherwise a [SecondaryError].
func (s *Store) FindSecondary(id index.ID) (*index.Definition, error) {
	b, err := s.secondary.findComplete(id)
	if err != nil {
		return nil, err
	}
	return &b.Definition, nil
}

// SyncIndexes tells the store that the result of [Options.Indexes] may have changed. It does not block.
func (s *Store) SyncIndexes() { notify.Set(s.secondary.wake) }

func (x *secondaryBuilder) start() {
	x.running.Go(func() {
		for {
			step := x.chooseStep()
			if step == nil {
				select {
				case <-x.wake:
					continue
				case <-x.stopped:
					return
				}
			}
			if !x.runStep(step) {
				return
			}
		}
	})
}

// runStep pauses, and then runs one step. It returns false once the store is closed or has failed.
func (x *secondaryBuilder) runStep(step func() error) bool {
	pause := idleBuildPause
	if x.isNodeBusy() {
		pause = stepPause
	}
	if !x.sleepFor(pause) {
		return false
	}
	err := step()
	if _, waits := errors.AsType[*IndexError](err); !waits && !errors.Is(err, ErrClosed) {
		x.s.opts.OnSecondaryStep(err)
	}
	return err == nil || (!errors.Is(err, ErrFailed) && x.sleepFor(buildRetryPause))
}

// chooseStep returns the next piece of work, or nil if there is none.
func (x *secondaryBuilder) chooseStep() func() error {
	wanted, isKnown := x.s.opts.Indexes()
	if !isKnown {
		return nil
	}
	set := x.set.Load()
	unwanted := maps.Clone(set.byID)
	for _, d := range wanted {
		delete(unwanted, d.ID)
	}
	if len(unwanted) > 0 {
		return func() error {
			return x.s.runTask(task{run: func(r *round) (bool, error) { return true, r.dropSecondary(unwanted) }})
		}
	}
	for _, d := range wanted {
		switch b := set.byID[d.ID]; {
		case b == nil && !slices.Contains(set.dropped, d.ID):
			return func() error { return x.addIndex(d) }
		case b != nil && !b.isComplete.Load():
			return func() error { return x.indexNextKeys(b) }
		}
	}
	if len(set.dropped) > 0 {
		return func() error { return x.wipeEntries(set.dropped[0]) }
	}
	return nil
}

// addIndex stores the first mark of an index, and makes later commits maintain it.
func (x *secondaryBuilder) addIndex(d index.Definition) error {
	return x.s.runTask(task{run: func(r *round) (bool, error) {
		if err := cmp.Or(x.s.index.readyError(), x.s.space.Admit(watermark.ForRecords)); err != nil {
			return false, err
		}
		b := &secondaryIndex{Definition: d}
		r.addOps([]engine.Op{b.markOp("", false)})
		if r.flush(true); r.err == nil {
			set := x.set.Load()
			byID := maps.Clone(set.byID)
			byID[d.ID] = b
			x.publish(byID, set.dropped)
		}
		return true, r.err
	}})
}

// dropSecondary stops maintaining some indexes, and leaves their entries to the builder. It first empties their marks durably.
// Otherwise a crash could keep a complete mark together with later records that have no entries.
func (r *round) dropSecondary(unwanted map[index.ID]*secondaryIndex) error {
	x := &r.s.secondary
	byID, dropped := maps.Clone(x.set.Load().byID), slices.Clone(x.set.Load().dropped)
	for _, id := range slices.Sorted(maps.Keys(unwanted)) {
		if byID[id] != nil {
			key := keys.BuildAddress(id).Bytes()
			r.addOps([]engine.Op{{Key: key, Value: keys.Seal(key, keys.NewEnvelope(0))}})
			delete(byID, id)
			dropped = append(dropped, id)
		}
	}
	if len(unwanted) == 0 {
		return nil
	}
	if r.flush(true); r.err == nil {
		x.publish(byID, dropped)
		notify.Set(x.wake)
	}
	return r.err
}

// wipeEntries deletes some entries of a dropped index, or its mark if none is left.
func (x *secondaryBuilder) wipeEntries(id index.ID) error {
	from, to := keys.SecondaryRange(id)
	if x.wiped != nil {
		from = keys.Successor(x.wiped)
	}
	var ops []engine.Op
	err := x.s.engine.Scan(from, to, func(key, _ []byte) error {
		if ops = append(ops, engine.Op{Key: key, Delete: true}); len(ops) == wipeStepEntries {
			return errStopScan
		}
		return nil
	})
	if err != nil && !errors.Is(err, errStopScan) {
		return err
	}
	return x.s.runTask(task{run: func(r *round) (bool, error) {
		r.addOps(ops)
		switch r.flush(len(ops) == 0); {
		case r.err != nil:
		case len(ops) > 0:
			x.wiped = ops[len(ops)-1].Key
		default:
			r.batch.Delete(keys.BuildAddress(id).Bytes())
			x.wiped = nil
			x.publish(x.set.Load().byID, x.set.Load().dropped[1:])
		}
		return true, r.err
	}})
}

// buildStep holds what one step of a build has read.
type buildStep struct {
	slots []kv.Slot
	ops   [][]engine.Op // for each slot
	last  string
	more  bool
}

// indexNextKeys runs one step of a build. It indexes a record again if that was written after the step began. Otherwise:
//
//  1. The step reads a record with the value a.
//  2. A write replaces a with b, and deletes an entry that does not exist yet.
//  3. The step writes the stale entry. If it has also failed to read a large value, that value stays skipped.
func (x *secondaryBuilder) indexNextKeys(b *secondaryIndex) error {
	if err := cmp.Or(x.s.index.readyError(), x.s.space.Admit(watermark.ForRecords), x.countKeys(b)); err != nil {
		return err
	}
	// The task ends with the commit of its round, so the reads below see all earlier writes.
	err := x.s.runTask(task{run: func(*round) (bool, error) { b.changed = make(map[string]bool); return false, nil }})
	if err != nil {
		return err
	}
	step, readErr := x.readStep(b)
	return x.s.runTask(task{run: func(r *round) (bool, error) {
		changed := b.changed
		if b.changed = nil; readErr != nil || x.set.Load().byID[b.ID] != b {
			return false, readErr
		}
		for i, slot := range step.slots {
			if changed[slot.Key.Name] {
				now, err := r.loadSlot(slot, keys.SlotAddress(slot).Bytes(), false)
				if err != nil && !errors.Is(err, ErrCorrupt) {
					return true, err
				}
				step.ops[i] = x.s.appendEntryOps(nil, r, &b.Definition, slot, &now.record)
			}
			r.addOps(step.ops[i])
		}
		return true, r.finishBuildStep(b, &step)
	}})
}

// countKeys sets the progress of a build, once after each start.
func (x *secondaryBuilder) countKeys(b *secondaryIndex) error {
	if b.total.Load() > 0 {
		return nil
	}
	var done, total uint64
	from, to := keys.IndexRange(b.Bucket, "", "")
	next, _ := keys.IndexRange(b.Bucket, "", b.after)
	err := x.s.engine.Scan(from, to, func(key, _ []byte) error {
		if total++; string(key) < string(next) {
			done++
		}
		return x.checkStopped()
	})
	if err == nil {
		b.done.Store(done)
		b.total.Store(total)
	}
	return err
}

// readStep computes the entries of the next keys. It leaves out damaged records, whose repair will write their entries.
func (x *secondaryBuilder) readStep(b *secondaryIndex) (step buildStep, err error) {
	found, more, err := x.s.scanIndex(NameRange{Bucket: b.Bucket, After: b.after}, buildStepKeys)
	if errors.Is(err, ErrCorrupt) {
		x.s.index.requestRebuild()
	}
	size := uint64(0)
	for _, slot := range found {
		if err != nil || (size >= buildStepBytes && slot.Key.Name != step.last) {
			more = true
			break
		}
		if step.last = slot.Key.Name; !slices.Contains(x.listFor(slot), b) {
			continue
		}
		var record kv.Record
		if record, err = x.s.GetUncached(slot); errors.Is(err, ErrCorrupt) {
			err = nil
		}
		for i := range record.Live {
			size += record.Live[i].Value.Length
		}
		step.slots, step.ops = append(step.slots, slot), append(step.ops, x.s.appendEntryOps(nil, nil, &b.Definition, slot, &record))
	}
	step.more = more
	return step, err
}

// finishBuildStep commits the entries of a step, and advances the build. The entries must be durable before the mark that covers them.
func (r *round) finishBuildStep(b *secondaryIndex, step *buildStep) error {
	b.steps++
	saves := !step.more || b.steps%buildStepsPerMark == 0
	if r.flush(saves); r.err != nil {
		return r.err
	}
	r.written.reset() // it may hold the absence of a summary that the step has written
	if b.after = step.last; saves {
		r.batch.Add(b.markOp(b.after, !step.more))
	}
	b.done.Add(uint64(len(step.slots)))
	b.isComplete.Store(!step.more)
	return nil
}
