package coordinator

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// assignLocally gives the write its dot in this node's record. The record is on its
// way to the other owners then, while the local commit is still under way: a write
// costs the slowest of its w.
func (c *Coordinator) assignLocally(ctx context.Context, pl plan, in intent) (*replication, error) {
	given := newBlobs(&in)
	for {
		s, err := c.assignOnce(ctx, pl, in, given)
		if errors.Is(err, errQueue) {
			in.queued = true
			continue
		}
		missing, ok := errors.AsType[*MissingBlobsError](err)
		if !ok {
			return s, err
		}
		for _, d := range missing.Dots {
			b, err := c.blobOf(ctx, in.Key, in.known, d)
			if err != nil {
				return nil, beforeWrite(err)
			}
			given = append(given, b)
		}
	}
}

func newBlobs(in *intent) []kv.Blob {
	if in.Tombstone || len(in.Value) <= kv.InlineLimit || len(in.Ops) > 0 {
		return nil
	}
	return []kv.Blob{{Data: in.Value}} // its dot is not known yet
}

// blobOf fetches the external value that is among the findings under d.
func (c *Coordinator) blobOf(ctx context.Context, key kv.Key, known *findings, d vclock.Dot) (kv.Blob, error) {
	if known == nil {
		return kv.Blob{}, errUntold(d)
	}
	at, found, i := known.holding(key, d)
	if i < 0 {
		return kv.Blob{}, errUntold(d)
	}
	data, err := c.external(ctx, at, found, found.merged.Live[i])
	return kv.Blob{Dot: d, Data: data}, err
}

func errUntold(d vclock.Dot) error { return fmt.Errorf("no owner told of %v", d) }

// stage is how far a write is in the local record.
type stage uint8

const (
	waiting stage = iota
	deciding
	assigned
	withdrawn
)

var errSlowDisk = &kv.Error{
	Code: kv.CodeOverloaded, Outcome: kv.NotApplied, RetryAfter: time.Second,
	Message: "the disk of the node does not keep up: try again in a moment",
}

var errWithdrawn = errors.New("withdrawn before a dot was given")

// assignOnce runs assign in one read-modify-write, from which the record goes to the
// other owners. If the store does not get to it in good time, the update is
// withdrawn, and so has certainly done nothing.
func (c *Coordinator) assignOnce(ctx context.Context, pl plan, in intent, given []kv.Blob) (*replication, error) {
	s := &replication{Coordinator: c, ctx: ctx, in: in, given: given}
	if in.needsLog() {
		return s, s.commitInLog(pl)
	}
	s.prepare(pl)
	if err := s.submit(pl); err != nil {
		return nil, beforeDot(err)
	}
	return s, s.awaitDot()
}

// prepare makes the first round ready.
func (s *replication) prepare(pl plan) {
	if s.in.round == nil || len(s.in.round.steps) > 0 { // applies and trims are not the writes of clients
		s.first.inbox.timed = s.stopwatch(pl, s.in.Key, s.in.W)
	}
	s.enter(&s.first, pl)
}

// submit hands the write to the local store.
func (s *replication) submit(pl plan) error {
	size, removes := s.setSlots(pl), s.in.removes()
	if s.in.round != nil {
		size, removes = s.in.round.estimate()
	}
	return s.Local.Assign(AssignRequest{
		Home: s.in.home.epoch(), Slots: s.slots, Fence: pl.view.Digest(), Durability: s.in.Durability, Size: size, Removes: removes,
		Decide: s.decide, Done: s.commit.end,
	})
}

// setSlots names the records that the write may change, and returns about how many bytes it stores.
func (s *replication) setSlots(pl plan) (size int) {
	slots := s.slot[:]
	s.slot[0] = kv.Slot{Target: s.in.standInFor, Partition: uint16(pl.partition), Key: s.in.Key}
	if len(s.in.Ops) > 0 {
		keys := s.in.records()[1:]
		slots = slices.Grow(slots, len(keys))
		for _, key := range keys {
			slots = append(slots, kv.Slot{Partition: uint16(pl.partition), Key: key})
		}
	}
	size = s.in.bytes() + 256*len(slots)
	for _, b := range s.given {
		size += len(b.Data)
	}
	s.slots = slots
	return size
}

// decide is called in the store's serial order.
func (s *replication) decide(at Held) ([]Made, error) {
	if s.ctx.Err() != nil || !s.advance(waiting, deciding) {
		return nil, errWithdrawn
	}
	if err := s.checkDirect(at.Records[0]); err != nil {
		return nil, err
	}
	if err := s.makeChanges(at); err != nil {
		return nil, err
	}
	if len(s.all) > 0 {
		s.replicate()
	} else {
		s.inbox.lower()
	}
	s.advance(deciding, assigned)
	return s.all, nil
}

// makeChanges decides what the write makes of the records in its slots.
func (s *replication) makeChanges(at Held) (err error) {
	s.in.ahead = s.Clock.Ahead()
	switch {
	case s.in.round != nil:
		s.reap = at.Reap
		s.all, err = s.in.round.decide(s, at)
		return err
	case len(s.in.Ops) > 0:
		return s.makeEdit(at)
	}
	return s.makeWrite(at)
}

// makeWrite makes of the key's own record what the write asks for.
func (s *replication) makeWrite(at Held) error {
	if err := s.in.checkStanding(at); err != nil {
		return err
	}
	if s.in.home != nil {
		if err := s.in.home.checkCaughtUp(at.Records[0]); err != nil {
			return err
		}
	}
	made, err := assign(&s.in, at, s.mint, s.Clock.Time())
	if err != nil {
		return err
	}
	if s.in.home != nil {
		made.record = s.in.byHome(made.record, at.Records[0])
	}
	blobs, err := made.blobs(at.Records[0], s.given)
	if err != nil {
		return err
	}
	s.assignment = made
	s.own[0] = Made{Slot: s.slot[0], Record: made.record, Encoded: kv.AppendRecord(nil, made.record), Blobs: blobs, dot: made.dot}
	s.all = s.own[:]
	return nil
}

// advance moves the write on, unless it is elsewhere than expected.
func (s *replication) advance(from, to stage) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.stage != from {
		return false
	}
	s.stage = to
	if s.impatient {
		s.first.inbox.call()
	}
	return true
}

// awaitDot returns nil once the store has given the write its dot. To wake up only once, it
// waits on until enough owners have answered or one has failed, for a limited time. If the
// store has not begun the write by then, awaitDot withdraws it and returns errSlowDisk. A home
// does so only if its store hangs.
func (s *replication) awaitDot() error {
	patience := late(s.ctx) / 2 // before the routing loses patience with this node
	if s.in.home != nil {
		if patience = patienceWithHome(s.ctx); s.diskHangs() && s.withdraw() {
			return errSlowDisk
		}
	}
	timer := s.timer(patience - s.waited)
	defer s.recycle(timer)
	var closing <-chan struct{}
	if s.in.round != nil { // no client waits for a round, so Close must not either
		closing = s.base.Done()
	}
	for {
		select {
		case <-s.inbox.wake:
		case <-closing:
			if closing = nil; s.withdraw() {
				return MarkNotRun(errClosed)
			}
		case <-timer.C:
			s.waited = max(s.waited, patience)
			if s.in.home != nil {
				return s.awaitBusyStore()
			}
			if s.withdraw() {
				return errSlowDisk
			}
		}
		if assigned, err := s.hasDot(); assigned || err != nil {
			return err
		}
	}
}

// awaitBusyStore is awaitDot for a write that is late at its home. It waits until the deadline, unless the store hangs.
func (s *replication) awaitBusyStore() error {
	if assigned, err := s.hasDot(); assigned || err != nil {
		return err
	}
	m := s.watch(s.ctx, s.Self)
	defer s.unwatch(m, false)
	for hangs, expired := m.failure(), s.ctx.Done(); ; {
		var refusal error
		select {
		case <-s.inbox.wake:
		case <-hangs:
			hangs, refusal = nil, errSlowDisk
		case <-expired:
			expired, refusal = nil, errNoTurn
		}
		if refusal != nil && s.withdraw() {
			return refusal
		}
		if assigned, err := s.hasDot(); assigned || err != nil {
			return err
		}
	}
}

// withdraw takes the write back if nothing was decided yet.
func (s *replication) withdraw() bool { return s.advance(waiting, withdrawn) }

// hasDot reports whether the write has its dot, or why it will get none. If the
// decision is being made at this very moment, its end wakes the write's goroutine.
func (s *replication) hasDot() (bool, error) {
	ended, err := s.commit.result() // before the look at the stage, which the decision moves first
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.stage == assigned {
		return true, nil
	}
	s.impatient = true
	if ended {
		return false, beforeDot(err)
	}
	return false, nil
}

// blobs are the external values that the record needs and old does not have,
// the write's own under its new dot.
func (a assignment) blobs(old kv.Record, given []kv.Blob) ([]kv.Blob, error) {
	var out []kv.Blob
	var missing []vclock.Dot
	for _, v := range a.record.Live {
		if !v.Value.External || old.Holds(v.Dot) {
			continue
		}
		i := slices.IndexFunc(given, func(b kv.Blob) bool { return b.Dot == v.Dot || b.Dot.IsZero() && v.Dot == a.dot })
		if i < 0 {
			missing = append(missing, v.Dot)
			continue
		}
		out = append(out, kv.Blob{Dot: v.Dot, Data: given[i].Data})
	}
	if len(missing) > 0 {
		return nil, &MissingBlobsError{Dots: missing}
	}
	return out, nil
}
