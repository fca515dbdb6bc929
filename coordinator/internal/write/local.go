package write

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// assignLocally gives a write its dot in this node's record, and fetches external values that the record lacks. When it
// returns, the record is on its way to the other replicas while the local commit may still be running. A write
// therefore takes only as long as the slowest of its w replicas.
func (c *Writer) assignLocally(ctx context.Context, pl quorum.Plan, in Request) (*Replication, error) {
	given := newBlobs(&in)
	for {
		s, err := c.AssignOnce(ctx, pl, in, given)
		if errors.Is(err, errNeedsLog) {
			in.queued = true
			continue
		}
		missing, ok := errors.AsType[*message.MissingBlobsError](err)
		if !ok {
			return s, err
		}
		for _, d := range missing.Dots {
			b, err := c.FetchBlob(ctx, in.Key, in.Known, d)
			if err != nil {
				return nil, message.NotStarted(err)
			}
			given = append(given, b)
		}
	}
}

func newBlobs(in *Request) []kv.Blob {
	if in.Tombstone || len(in.Value) <= kv.InlineLimit || len(in.Ops) > 0 {
		return nil
	}
	return []kv.Blob{{Data: in.Value}} // its dot is not known yet
}

// stage is the progress of a write in the local store.
type stage uint8

const (
	waiting stage = iota
	deciding
	assigned
	withdrawn
)

// ErrSlowDisk is the error for a write that was withdrawn because the local store did not reach it in time.
var ErrSlowDisk = &kv.Error{
	Code: kv.CodeOverloaded, Outcome: kv.NotApplied, RetryAfter: time.Second,
	Message: "the disk of the node does not keep up: try again in a moment",
}

var errWithdrawn = errors.New("withdrawn before a dot was given")

// AssignOnce applies a write in one read-modify-write of the local store, which also sends the record to the other
// replicas. If the store does not reach the write in time, the write is withdrawn, and has certainly done nothing.
func (c *Writer) AssignOnce(ctx context.Context, pl quorum.Plan, in Request, given []kv.Blob) (*Replication, error) {
	s := &Replication{Writer: c, Context: ctx, Request: in, given: given}
	if in.needsLog() {
		return s, in.Home.CommitInLog(s, pl)
	}
	s.prepareBroadcast(pl)
	if err := s.Submit(pl); err != nil {
		return nil, message.NotAssigned(err)
	}
	return s, s.AwaitDot()
}

// prepareBroadcast sets up the first broadcast.
func (s *Replication) prepareBroadcast(pl quorum.Plan) {
	if s.Request.LogRound == nil || s.Request.LogRound.HasSteps() { // applies and trims are not the writes of clients
		s.first.inbox.timed = s.startStopwatch(pl, s.Request.Key, s.Request.W)
	}
	s.beginBroadcast(&s.first, pl)
}

// Submit hands the write to the local store.
func (s *Replication) Submit(pl quorum.Plan) error {
	size, removes := s.SetSlots(pl), s.Request.OnlyRemoves()
	if s.Request.LogRound != nil {
		size, removes = s.Request.LogRound.EstimateSize()
	}
	return s.Local.Assign(message.AssignRequest{
		Home: s.Request.epoch(), Slots: s.Slots, Fence: pl.View.Digest(), Durability: s.Request.Durability, Size: size, Removes: removes,
		Decide: s.decide, Done: s.commit.end,
	})
}

// SetSlots sets Slots to the records that the write may change, and returns about how many bytes it stores.
func (s *Replication) SetSlots(pl quorum.Plan) (size int) {
	slots := s.slot[:]
	s.slot[0] = kv.Slot{Target: s.Request.standInFor, Partition: uint16(pl.Partition), Key: s.Request.Key}
	if len(s.Request.Ops) > 0 {
		keys := s.Request.RecordKeys()[1:]
		slots = slices.Grow(slots, len(keys))
		for _, key := range keys {
			slots = append(slots, kv.Slot{Partition: uint16(pl.Partition), Key: key})
		}
	}
	size = s.Request.Size() + 256*len(slots)
	for _, b := range s.given {
		size += len(b.Data)
	}
	s.Slots = slots
	return size
}

// decide computes the changed records and starts sending them. It is called in the store's serial order.
func (s *Replication) decide(at message.Held) ([]message.Made, error) {
	if s.Context.Err() != nil || !s.advanceStage(waiting, deciding) {
		return nil, errWithdrawn
	}
	if err := s.checkDirect(at.Records[0]); err != nil {
		return nil, err
	}
	if err := s.MakeChanges(at); err != nil {
		return nil, err
	}
	if len(s.Changes) > 0 {
		s.startSends()
	} else {
		s.inbox.expectOne()
	}
	s.advanceStage(deciding, assigned)
	return s.Changes, nil
}

// MakeChanges applies the write to the records in its slots, and sets the assignment.
func (s *Replication) MakeChanges(at message.Held) (err error) {
	s.Request.ClockOffset = s.Clock.Ahead()
	switch {
	case s.Request.LogRound != nil:
		s.reap = at.Reap
		s.Changes, err = s.Request.LogRound.Decide(s, at)
		return err
	case len(s.Request.Ops) > 0:
		return s.makeEdit(at)
	}
	return s.makeWrite(at)
}

// makeWrite applies a put or a delete to the key's own record.
func (s *Replication) makeWrite(at message.Held) error {
	if err := s.Request.checkInSync(at); err != nil {
		return err
	}
	if s.Request.Home != nil {
		if err := s.Request.Home.CheckCaughtUp(at.Records[0]); err != nil {
			return err
		}
	}
	made, err := assign(&s.Request, at, s.NewActor, s.Clock.Time())
	if err != nil {
		return err
	}
	if s.Request.Home != nil {
		made.record = s.Request.StampVersion(made.record, at.Records[0])
	}
	blobs, err := made.neededBlobs(at.Records[0], s.given)
	if err != nil {
		return err
	}
	s.Assignment = made
	s.own[0] = message.Made{Slot: s.slot[0], Record: made.record, Encoded: kv.AppendRecord(nil, made.record), Blobs: blobs, Dot: made.dot}
	s.Changes = s.own[:]
	return nil
}

// advanceStage moves the write from one stage to another. It returns false if the write is not in the stage from.
func (s *Replication) advanceStage(from, to stage) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.stage != from {
		return false
	}
	s.stage = to
	if s.impatient {
		s.first.inbox.wakeReader()
	}
	return true
}

// AwaitDot returns nil once the store has given the write its dot. To wake up only once, it keeps waiting until enough
// replicas have replied or one has failed, for a limited time. If the store has not begun the write by then, AwaitDot
// withdraws it and returns [ErrSlowDisk]. A home does so only if its store hangs.
func (s *Replication) AwaitDot() error {
	patience := fanout.RescueDelay(s.Context) / 2 // end before the sender tries another node
	if s.Request.Home != nil {
		if patience = fanout.HomeDelay(s.Context); s.DiskHangs() && s.tryWithdraw() {
			return ErrSlowDisk
		}
	}
	timer := s.AcquireTimer(patience - s.Waited)
	defer s.ReleaseTimer(timer)
	var closing <-chan struct{}
	if s.Request.LogRound != nil { // no client waits for a round, so Close must not either
		closing = s.Lifetime.Done()
	}
	for {
		select {
		case <-s.inbox.wake:
		case <-closing:
			if closing = nil; s.tryWithdraw() {
				return message.MarkNotRun(fanout.ErrClosed)
			}
		case <-timer.C:
			s.Waited = max(s.Waited, patience)
			if s.Request.Home != nil {
				return s.awaitBusyStore()
			}
			if s.tryWithdraw() {
				return ErrSlowDisk
			}
		}
		if assigned, err := s.hasDot(); assigned || err != nil {
			return err
		}
	}
}

// awaitBusyStore is AwaitDot for a write that is late at its home. It waits until the deadline, unless the store hangs.
func (s *Replication) awaitBusyStore() error {
	if assigned, err := s.hasDot(); assigned || err != nil {
		return err
	}
	m := s.Watch(s.Context, s.Self)
	defer s.Unwatch(m, false)
	for hangs, expired := m.Failure(), s.Context.Done(); ; {
		var refusal error
		select {
		case <-s.inbox.wake:
		case <-hangs:
			hangs, refusal = nil, ErrSlowDisk
		case <-expired:
			expired, refusal = nil, fanout.ErrQueueTimeout
		}
		if refusal != nil && s.tryWithdraw() {
			return refusal
		}
		if assigned, err := s.hasDot(); assigned || err != nil {
			return err
		}
	}
}

// tryWithdraw withdraws the write if the store has not begun it, and reports whether it did.
func (s *Replication) tryWithdraw() bool { return s.advanceStage(waiting, withdrawn) }

// hasDot reports whether the write has its dot, or returns the reason why it will get none. If the store is deciding
// the write right now, it wakes the write's goroutine when it is done.
func (s *Replication) hasDot() (bool, error) {
	ended, err := s.commit.result() // read first, because the stage changes before the commit ends
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.stage == assigned {
		return true, nil
	}
	s.impatient = true
	if ended {
		return false, message.NotAssigned(err)
	}
	return false, nil
}

// neededBlobs returns the external values that the new record refers to and old does not. The write's own value gets
// its new dot.
func (a Assignment) neededBlobs(old kv.Record, given []kv.Blob) ([]kv.Blob, error) {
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
		return nil, &message.MissingBlobsError{Dots: missing}
	}
	return out, nil
}

// Init prepares a write for which no goroutine waits. notify is called, on any goroutine, whenever enough replicas may
// have replied or one has failed. The caller then starts the write with [Replication.Submit].
func (s *Replication) Init(ctx context.Context, c *Writer, pl quorum.Plan, in Request, notify func()) {
	*s = Replication{Writer: c, Context: ctx, Request: in}
	s.first.inbox.notify = notify
	s.prepareBroadcast(pl)
}

// Abort ends a write that the local store has refused.
func (s *Replication) Abort(err error) { s.commit.end(err) }

// CommitResult reports whether the local commit has ended, and with which error.
func (s *Replication) CommitResult() (ended bool, err error) { return s.commit.result() }

// CommitDone returns a channel that is closed when the local commit has ended.
func (s *Replication) CommitDone() <-chan struct{} { return s.commit.doneChan() }

// Detach lets the sends of a write go on without anybody waiting for them. It takes the place of [Replication.Run].
func (s *Replication) Detach() { s.lifetime.release() }
