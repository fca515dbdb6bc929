package storage

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage/keys"
	"github.com/starling-kv/starling/node/storage/watermark"
)

// Step is a read-modify-write of records, hints and facts: all of it, or nothing.
type Step struct {
	// Sync asks that Done means: on disk. Otherwise it means: handed to the
	// operating system, which a crash of the process survives and a power cut
	// may not.
	Sync bool

	// Size is about how many bytes the step brings along, for the bounds of the
	// queue.
	Size int

	// Frees says that the step makes room in the end, as a delete does: it is taken on a disk
	// that is too full for others.
	Frees bool

	// Run reads what there is and says what becomes of it. It is called at most
	// once, by the one goroutine that commits, after all steps submitted before
	// this one. It must return at once: it may send to a channel that has room, it
	// must not wait. If it returns an error, nothing changes and the error goes to
	// Done; otherwise all changes are stored in one transaction of the engine, or
	// none of them. The transaction must be small enough: otherwise Done is given
	// [ErrTooLarge], and nothing changes. The Tx is not to be used after Run. Run
	// is not called if the store failed.
	Run func(*Tx) error

	// Done is called exactly once if SubmitStep returned nil: with nil once the
	// changes are stored, or with the error. If Run made changes, an error leaves
	// open whether they are stored, [ErrMissingBlob], [ErrBadBlob] and
	// [ErrTooLarge] apart, after which they are not. Done is called by the
	// committing goroutine and must return at once; it may submit steps.
	Done func(error)
}

// SubmitStep queues a step and returns at once. Steps are applied in the order of
// their submission. An error says that nothing will happen: [ErrBusy], [ErrDiskFull],
// [ErrShort], [ErrFailed] or [ErrClosed].
func (s *Store) SubmitStep(step Step) error { return s.submitFor(step, purposeOf(step.Frees)) }

func (s *Store) submitFor(step Step, u watermark.Purpose) error {
	if err := s.space.Admit(u); err != nil {
		return err
	}
	return s.queue.put(task{size: step.Size, sync: step.Sync, step: step.Run, done: step.Done})
}

func purposeOf(frees bool) watermark.Purpose {
	if frees {
		return watermark.ForRemovals
	}
	return watermark.ForRecords
}

// Tx is what the Run of a [Step] reads from and writes to. Its room serves one step after
// the other: most are of one record.
type Tx struct {
	round     *round
	slots     []stagedSlot // in the order in which they were first read or changed
	meta      []stagedMeta // likewise
	slotIndex map[string]int
	hasHints  map[kv.Slot]bool // whether there were hints for a target in a partition
	losses    int              // of the round, as the step began
	err       error            // of a change that could not be noted
}

// maxLinearSlots is how many slots are searched one by one. A step of more has a map of them.
const maxLinearSlots = 8

// largeStepSlots is the number of slots from which on a step takes long to compute. That time does not count as [Store.Stalled].
const largeStepSlots = 4096

// stagedSlot is a slot that the step has read, and what it makes of it.
type stagedSlot struct {
	slot    kv.Slot
	key     []byte // its storage key
	old     entryState
	read    bool // old is known
	damaged bool // it counts as absent
	changed bool
	change  Change
	next    entryState
	seq     kv.Moment // of the change; 0: it is not noted
}

// isKnown reports whether the step knows what the slot holds.
func (x *stagedSlot) isKnown() bool { return x.read || x.changed && !x.change.Same }

// currentRecord returns the record as the step has made it so far, if that is known.
func (x *stagedSlot) currentRecord() kv.Record {
	if x.changed && !x.change.Same {
		return x.change.Record
	}
	return x.old.record
}

type stagedMeta struct {
	name    string
	key     []byte
	old     entryState
	changed bool
	value   []byte
}

// Session returns the session in which new actors are minted.
func (tx *Tx) Session() uint64 { return tx.round.s.Session() }

// Get returns the record in slot, as the step has made it so far. The errors
// are those of [Store.Get].
func (tx *Tx) Get(slot kv.Slot) (kv.Record, error) { return tx.get(slot, false) }

// GetMended is like Get, but a damaged record counts as absent, so that it can be replaced by what other replicas
// hold. Values that only this disk held are lost. The trees of its leaf are made anew in the same commit.
func (tx *Tx) GetMended(slot kv.Slot) (kv.Record, error) { return tx.get(slot, true) }

func (tx *Tx) get(slot kv.Slot, repair bool) (kv.Record, error) {
	i := tx.findSlot(slot)
	if i >= 0 && tx.slots[i].isKnown() {
		return tx.slots[i].currentRecord(), nil
	}
	if err := keys.CheckKey(slot.Key); err != nil {
		return kv.Record{}, err
	}
	key := keys.SlotAddress(slot).Bytes()
	old, err := tx.round.loadSlotChecked(slot, key, repair)
	damaged := repair && errors.Is(err, ErrCorrupt)
	if err != nil && !damaged {
		return kv.Record{}, err
	}
	if i < 0 {
		i = tx.stageSlot(stagedSlot{slot: slot, key: key})
	}
	x := &tx.slots[i]
	x.old, x.read, x.damaged = old, true, damaged
	return old.record, nil
}

// Fact returns the fact stored under name, as the step has made it so far, nil
// if there is none. The bytes are not to be changed.
func (tx *Tx) Fact(name string) ([]byte, error) {
	x, err := tx.stageMeta(name)
	if err != nil {
		return nil, err
	}
	if x.changed {
		return x.value, nil
	}
	return x.old.payload, nil
}

func (tx *Tx) stageMeta(name string) (*stagedMeta, error) {
	for i := range tx.meta {
		if tx.meta[i].name == name {
			return &tx.meta[i], nil
		}
	}
	at := keys.MetaAddress(name)
	key := at.Bytes()
	old, err := tx.round.loadEntry(at, key)
	if err != nil {
		return nil, err
	}
	tx.meta = append(tx.meta, stagedMeta{name: name, key: key, old: old})
	return &tx.meta[len(tx.meta)-1], nil
}

// HintTargets returns, sorted, the nodes for which there may be hints,
// [kv.Quarantine] left out: all for which there are, as of this step.
func (tx *Tx) HintTargets() []kv.NodeID { return tx.round.s.KeptFor() }

// Put changes what slot holds. Of several changes of a slot the last one
// counts, and replaces what was there before the step; external values that it
// holds may have come with an earlier one.
func (tx *Tx) Put(slot kv.Slot, c Change) {
	i := tx.findSlot(slot)
	if i < 0 {
		i = tx.stageSlot(stagedSlot{slot: slot, key: keys.SlotAddress(slot).Bytes()})
	}
	x := &tx.slots[i]
	if len(x.change.Blobs) > 0 {
		c.Blobs = slices.Concat(c.Blobs, x.change.Blobs)
	}
	x.changed, x.change = true, c
}

// SetFact stores a fact under name, or removes it if value is nil.
func (tx *Tx) SetFact(name string, value []byte) {
	x, err := tx.stageMeta(name)
	if err == nil {
		err = keys.CheckMetaName(name)
	}
	if err != nil {
		tx.err = err
		return
	}
	x.changed, x.value = true, value
}

// findSlot returns the place of a slot among those staged, or -1.
func (tx *Tx) findSlot(slot kv.Slot) int {
	if tx.slotIndex != nil {
		return tx.findKey(keys.SlotAddress(slot).Bytes())
	}
	for i := range tx.slots {
		if tx.slots[i].slot == slot {
			return i
		}
	}
	return -1
}

func (tx *Tx) findKey(key []byte) int {
	if i, ok := tx.slotIndex[string(key)]; ok {
		return i
	}
	if tx.slotIndex == nil {
		for i := range tx.slots {
			if bytes.Equal(tx.slots[i].key, key) {
				return i
			}
		}
	}
	return -1
}

// Reserve makes room for n more slots. A step with very many of them would otherwise copy its list again and again.
func (tx *Tx) Reserve(n int) { tx.slots = slices.Grow(tx.slots, n) }

func (tx *Tx) stageSlot(x stagedSlot) int {
	i := len(tx.slots)
	if tx.slots = append(tx.slots, x); i == largeStepSlots {
		tx.round.s.committing.stop()
	}
	switch {
	case tx.slotIndex != nil:
		tx.slotIndex[string(x.key)] = i
	case i == maxLinearSlots:
		tx.slotIndex = make(map[string]int)
		for i := range tx.slots {
			tx.slotIndex[string(tx.slots[i].key)] = i
		}
	}
	return i
}

// reset makes it ready for the next step.
func (tx *Tx) reset() {
	if clear(tx.slots); len(tx.slots) > largeStepSlots {
		tx.slots = nil // the room of a very large step is not kept
	}
	clear(tx.meta)
	*tx = Tx{round: tx.round, slots: tx.slots[:0], meta: tx.meta[:0], losses: tx.round.losses}
}

func (r *round) applyStep(run func(*Tx) error) (wrote bool, err error) {
	tx := &r.tx
	tx.reset()
	err = run(tx)
	if len(tx.slots) > largeStepSlots {
		r.s.committing.start()
	}
	if err != nil {
		return false, err
	}
	if wrote, err = tx.buildPlan(); err != nil || !wrote {
		return false, err
	}
	if err := r.addPlan(&r.plan); err != nil {
		return false, err
	}
	for i := range tx.slots {
		if x := &tx.slots[i]; x.changed && !x.change.Same {
			r.recordWrite(x.slot, x.key, x.next)
			r.queueChange(x)
		}
	}
	for i := range tx.meta {
		if x := &tx.meta[i]; x.changed {
			r.written.put(x.key, x.old)
		}
	}
	return true, nil
}

// buildPlan joins the changes into that of the round.
func (tx *Tx) buildPlan() (changes bool, err error) {
	if err := cmp.Or(tx.err, tx.prepareCommit()); err != nil {
		return false, err
	}
	r := tx.round
	r.plan.reset()
	for i := range tx.slots {
		x := &tx.slots[i]
		switch {
		case x.changed && !x.change.Same:
			if err := tx.planSlot(x); err != nil {
				return false, err
			}
			changes = true
		case x.changed && x.read && !x.damaged:
			r.written.put(x.key, x.old)
		}
	}
	for i := range tx.meta {
		x := &tx.meta[i]
		same := bytes.Equal(x.value, x.old.payload) && (x.value == nil) == (x.old.payload == nil)
		if x.changed = x.changed && !same; x.changed {
			x.old = r.plan.addMeta(x.key, x.value, x.old.ref, r.s.opts.Random)
			changes = true
		}
	}
	return changes, nil
}

// planSlot joins the change of one slot. A record is read again if its leaf has since been found to have lost
// records.
func (tx *Tx) planSlot(x *stagedSlot) (err error) {
	r := tx.round
	if !x.damaged && (!x.read || tx.losses != r.losses) {
		if x.old, err = r.loadSlot(x.slot, x.key, false); err != nil {
			return err
		}
	}
	r.assignSeq(x)
	x.next, err = r.plan.addChange(x.slot, x.key, x.old, x.change, r.s.opts.Random)
	return err
}

// prepareCommit does what must be in the engine before the changes, and may commit what the
// round has gathered.
func (tx *Tx) prepareCommit() error {
	r := tx.round
	for i := range tx.slots {
		x := &tx.slots[i]
		if !x.changed || x.change.Same {
			continue
		}
		if err := keys.CheckKey(x.slot.Key); err != nil {
			return err
		}
		if x.damaged && x.slot.Target == 0 {
			if err := r.rebuildLeaf(x.slot.Partition, x.slot.Key.Leaf()); err != nil {
				return err
			}
		}
		if err := r.ensureSchema(x.slot, &x.change); err != nil {
			return err
		}
	}
	return nil
}

// Update is a [Step] that changes one record.
type Update struct {
	Slot kv.Slot

	// Sync, Size, Frees and Done are as in [Step].
	Sync  bool
	Size  int
	Frees bool
	Done  func(error)

	// Mend has a damaged record count as absent: see [Tx.GetMended].
	Mend bool

	// Apply decides what becomes of the record, as Run does in [Step]. It is given the
	// session in which new actors are minted, and not called if the record is damaged
	// and not to be mended.
	Apply func(old kv.Record, session uint64) (Change, error)
}

// Submit queues an update, as [Store.SubmitStep] queues a step. It also fails with
// [ErrBadKey].
func (s *Store) Submit(u Update) error {
	if err := keys.CheckKey(u.Slot.Key); err != nil {
		return err
	}
	return s.SubmitStep(Step{Sync: u.Sync, Size: u.Size, Frees: u.Frees, Done: u.Done, Run: func(tx *Tx) error {
		old, err := tx.get(u.Slot, u.Mend)
		if err != nil {
			return err
		}
		c, err := u.Apply(old, tx.Session())
		if err == nil {
			tx.Put(u.Slot, c)
		}
		return err
	}})
}

// SubmitMeta queues a step that changes the fact stored under name. apply is given nil if
// there is no such fact, and removes the fact by returning nil. Facts are few and small:
// they may use half of the space that the low watermark keeps free.
func (s *Store) SubmitMeta(name string, apply func(old []byte) ([]byte, error), sync bool, done func(error)) error {
	if err := keys.CheckMetaName(name); err != nil {
		return err
	}
	return s.submitFor(Step{Sync: sync, Done: done, Run: func(tx *Tx) error {
		old, err := tx.Fact(name)
		if err != nil {
			return err
		}
		next, err := apply(old)
		if err == nil {
			tx.SetFact(name, next)
		}
		return err
	}}, watermark.ForMetadata)
}

// Wait submits something to a store, whose answer goes to done, and returns that
// answer, or why ctx ended before. What was submitted goes on then.
func Wait(ctx context.Context, submit func(done func(error)) error) error {
	done := make(chan error, 1)
	if err := submit(func(err error) { done <- err }); err != nil {
		return err
	}
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}
