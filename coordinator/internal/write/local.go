package write

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// assignLocally applies a write to this node's record, and gives the write its dot (version). It fetches any
// large values that the new record needs. It starts the sends to the other replicas without waiting for the
// local commit, so the local disk and the other replicas work in parallel.
func (wr *Writer) assignLocally(ctx context.Context, pl quorum.Plan, in Request) (*Replication, error) {
	fetched := newBlobs(&in)
	for {
		rep, err := wr.AssignOnce(ctx, pl, in, fetched)
		if errors.Is(err, errNeedsLog) {
			in.viaLog = true
			continue
		}
		missing, ok := errors.AsType[*message.MissingBlobsError](err)
		if !ok {
			return rep, err
		}
		for _, d := range missing.Dots {
			b, err := wr.FetchBlob(ctx, in.Key, in.PreRead, d)
			if err != nil {
				return nil, message.NotStarted(err)
			}
			fetched = append(fetched, b)
		}
	}
}

func newBlobs(in *Request) []kv.Blob {
	if in.Tombstone || len(in.Value) <= kv.InlineLimit || len(in.Ops) > 0 {
		return nil
	}
	return []kv.Blob{{Data: in.Value}} // the blob's dot (version) stays zero until the write is assigned one
}

// stage is the progress of a write in the local store.
type stage uint8

const (
	stageWaiting stage = iota
	stageDeciding
	stageAssigned
	stageWithdrawn
)

// ErrSlowDisk is the error for a write that was canceled because it waited too long in the local store's
// queue.
var ErrSlowDisk = &kv.Error{
	Code: kv.CodeOverloaded, Outcome: kv.NotApplied, RetryAfter: time.Second,
	Message: "the node's disk is overloaded: try again in a moment",
}

var errWithdrawn = errors.New("the write was withdrawn before the store applied it")

// AssignOnce applies a write in one read-modify-write of the local store, which also sends the record to the
// other replicas. If the write waits too long in the store's queue, it is canceled, and has certainly done
// nothing.
func (wr *Writer) AssignOnce(ctx context.Context, pl quorum.Plan, in Request, fetched []kv.Blob) (*Replication, error) {
	rep := &Replication{Writer: wr, Context: ctx, Request: in, blobs: fetched}
	if in.needsLog() {
		return rep, in.Home.CommitInLog(rep, pl)
	}
	rep.prepareBroadcast(pl)
	if err := rep.Submit(pl); err != nil {
		return nil, message.NotAssigned(err)
	}
	return rep, rep.AwaitDot()
}

// prepareBroadcast sets up the first broadcast of the write to its replicas.
func (rep *Replication) prepareBroadcast(pl quorum.Plan) {
	// Measure latency only for writes that carry a client's change, not for the leader's background cleanup.
	if rep.Request.LogRound == nil || rep.Request.LogRound.HasSteps() {
		rep.first.inbox.stopwatch = rep.startStopwatch(pl, rep.Request.Key, rep.Request.W)
	}
	rep.beginBroadcast(&rep.first, pl)
}

// Submit hands the write to the local store.
func (rep *Replication) Submit(pl quorum.Plan) error {
	size, removes := rep.SetSlots(pl), rep.Request.OnlyRemoves()
	if rep.Request.LogRound != nil {
		size, removes = rep.Request.LogRound.EstimateSize()
	}
	return rep.Local.Assign(message.AssignRequest{
		Epoch: rep.Request.epoch(), Slots: rep.Slots, Fence: pl.View.Digest(), Durability: rep.Request.Durability, Size: size, Removes: removes,
		Decide: rep.decideChanges, Done: rep.commit.end,
	})
}

// SetSlots sets Slots to the records that the write may change, and returns about how many bytes it stores.
func (rep *Replication) SetSlots(pl quorum.Plan) (size int) {
	slots := rep.slotBuffer[:]
	rep.slotBuffer[0] = kv.Slot{Target: rep.Request.fallbackFor, Partition: uint16(pl.Partition), Key: rep.Request.Key}
	if len(rep.Request.Ops) > 0 {
		keys := rep.Request.RecordKeys()[1:]
		slots = slices.Grow(slots, len(keys))
		for _, key := range keys {
			slots = append(slots, kv.Slot{Partition: uint16(pl.Partition), Key: key})
		}
	}
	size = rep.Request.Size() + 256*len(slots)
	for _, b := range rep.blobs {
		size += len(b.Data)
	}
	rep.Slots = slots
	return size
}

// decideChanges computes the changed records and starts sending them. The local store calls it serially with
// other updates.
func (rep *Replication) decideChanges(at message.SlotState) ([]message.RecordChange, error) {
	if err := rep.Context.Err(); err != nil {
		return nil, fmt.Errorf("%w: %w", errWithdrawn, err) // the context's error tells a timeout from an internal fault
	}
	if !rep.advanceStage(stageWaiting, stageDeciding) {
		return nil, errWithdrawn
	}
	if err := rep.checkDirect(at.Records[0]); err != nil {
		return nil, err
	}
	if err := rep.MakeChanges(at); err != nil {
		return nil, err
	}
	if len(rep.Changes) > 0 {
		rep.startSends()
	} else {
		rep.inbox.expectOne()
	}
	rep.advanceStage(stageDeciding, stageAssigned)
	return rep.Changes, nil
}

// MakeChanges applies the write to the given local records, and stores the result in rep.Assignment.
func (rep *Replication) MakeChanges(at message.SlotState) (err error) {
	rep.Request.ClockOffset = rep.Clock.Ahead()
	switch {
	case rep.Request.LogRound != nil:
		rep.reap = at.Reap
		rep.Changes, err = rep.Request.LogRound.Decide(rep, at)
		return err
	case len(rep.Request.Ops) > 0:
		return rep.makeMutation(at)
	}
	return rep.makeWrite(at)
}

// makeWrite applies a put or a delete to the record of the key's value.
func (rep *Replication) makeWrite(at message.SlotState) error {
	if err := rep.Request.checkInSync(at); err != nil {
		return err
	}
	if rep.Request.Home != nil {
		if err := rep.Request.Home.CheckCaughtUp(at.Records[0]); err != nil {
			return err
		}
	}
	made, err := assignWrite(&rep.Request, at, rep.NewActor, rep.Clock.Time())
	if err != nil {
		return err
	}
	if rep.Request.Home != nil {
		made.record = rep.Request.StampVersion(made.record, at.Records[0])
	}
	blobs, err := made.neededBlobs(at.Records[0], rep.blobs)
	if err != nil {
		return err
	}
	rep.Assignment = made
	rep.changeBuffer[0] = message.RecordChange{
		Slot: rep.slotBuffer[0], Record: made.record, Encoded: kv.AppendRecord(nil, made.record), Blobs: blobs, Dot: made.dot,
	}
	rep.Changes = rep.changeBuffer[:]
	return nil
}

// advanceStage moves the write from one stage to another. It returns false if the write is not in the
// expected stage.
func (rep *Replication) advanceStage(from, to stage) bool {
	rep.mu.Lock()
	defer rep.mu.Unlock()
	if rep.stage != from {
		return false
	}
	rep.stage = to
	if rep.wakeOnStage {
		rep.first.inbox.wakeReader()
	}
	return true
}

// AwaitDot waits until the local store has applied the write and given it its dot (version). To save a
// goroutine wakeup, it usually returns only once enough replicas have replied too, one has failed, or a short
// delay has passed.
//
// If the store has not begun the write after that delay, AwaitDot cancels the write and returns
// [ErrSlowDisk]. In a linearizable bucket it waits longer, as long as the store completes other work.
func (rep *Replication) AwaitDot() error {
	delay := fanout.RescueDelay(rep.Context) / 2 // give up before the node that forwarded the write tries another replica
	if rep.Request.Home != nil {
		if delay = fanout.HomeDelay(rep.Context); rep.IsDiskHung() && rep.tryWithdraw() {
			return ErrSlowDisk
		}
	}
	timer := rep.AcquireTimer(delay - rep.Waited)
	defer rep.ReleaseTimer(timer)
	var closing <-chan struct{}
	if rep.Request.LogRound != nil { // no client request can cancel this background write, so watch for node shutdown
		closing = rep.Lifetime.Done()
	}
	for {
		select {
		case <-rep.inbox.wake:
		case <-closing:
			if closing = nil; rep.tryWithdraw() {
				return message.MarkNotRun(fanout.ErrClosed)
			}
		case <-timer.C:
			rep.Waited = max(rep.Waited, delay)
			if rep.Request.Home != nil {
				return rep.awaitBusyStore()
			}
			if rep.tryWithdraw() {
				return ErrSlowDisk
			}
		}
		if assigned, err := rep.hasDot(); assigned || err != nil {
			return err
		}
	}
}

// awaitBusyStore waits for a slow local store to apply a write in a linearizable bucket. It waits until the
// request's deadline, but gives up early if the store stops completing any work.
func (rep *Replication) awaitBusyStore() error {
	if assigned, err := rep.hasDot(); assigned || err != nil {
		return err
	}
	m := rep.Watch(rep.Context, rep.Self)
	defer rep.Unwatch(m, false)
	for hangs, expired := m.Failure(), rep.Context.Done(); ; {
		var refusal error
		select {
		case <-rep.inbox.wake:
		case <-hangs:
			hangs, refusal = nil, ErrSlowDisk
		case <-expired:
			expired, refusal = nil, fanout.ErrQueueTimeout
		}
		if refusal != nil && rep.tryWithdraw() {
			return refusal
		}
		if assigned, err := rep.hasDot(); assigned || err != nil {
			return err
		}
	}
}

// tryWithdraw cancels the write if the store has not begun it, and reports whether it did.
func (rep *Replication) tryWithdraw() bool { return rep.advanceStage(stageWaiting, stageWithdrawn) }

// hasDot reports whether the write has been given its dot (version). It returns an error if the write ended
// without one. If the write is still pending, hasDot arranges for the waiting goroutine to be woken when the
// store makes progress on it.
func (rep *Replication) hasDot() (bool, error) {
	ended, err := rep.commit.result() // read this before rep.stage, so that rep.stage is at least as recent
	rep.mu.Lock()
	defer rep.mu.Unlock()
	if rep.stage == stageAssigned {
		return true, nil
	}
	rep.wakeOnStage = true
	if ended {
		return false, message.NotAssigned(err)
	}
	return false, nil
}

// neededBlobs returns the large values that must be stored along with the new record: those that a.record
// refers to and old does not. It takes their bytes from fetched. The value being written has no dot in
// fetched yet, and gets a.dot.
func (a Assignment) neededBlobs(old kv.Record, fetched []kv.Blob) ([]kv.Blob, error) {
	var out []kv.Blob
	var missing []vclock.Dot
	for _, v := range a.record.Live {
		if !v.Value.External || old.Holds(v.Dot) {
			continue
		}
		i := slices.IndexFunc(fetched, func(b kv.Blob) bool { return b.Dot == v.Dot || b.Dot.IsZero() && v.Dot == a.dot })
		if i < 0 {
			missing = append(missing, v.Dot)
			continue
		}
		out = append(out, kv.Blob{Dot: v.Dot, Data: fetched[i].Data})
	}
	if len(missing) > 0 {
		return nil, &message.MissingBlobsError{Dots: missing}
	}
	return out, nil
}

// Init prepares an asynchronous write, which the caller then starts with [Replication.Submit]. notify is
// called, on any goroutine, when a replica fails or when it is time to check whether the write has its
// quorum.
func (rep *Replication) Init(ctx context.Context, wr *Writer, pl quorum.Plan, in Request, notify func()) {
	*rep = Replication{Writer: wr, Context: ctx, Request: in}
	rep.first.inbox.notify = notify
	rep.prepareBroadcast(pl)
}

// Abort ends a write that the local store has refused.
func (rep *Replication) Abort(err error) { rep.commit.end(err) }

// CommitResult reports whether the local commit has ended, and with which error.
func (rep *Replication) CommitResult() (ended bool, err error) { return rep.commit.result() }

// CommitDone returns a channel that is closed when the local commit has ended.
func (rep *Replication) CommitDone() <-chan struct{} { return rep.commit.doneChan() }

// Detach lets the write finish replicating in the background. Call either Detach or [Replication.Run], not
// both.
func (rep *Replication) Detach() { rep.lifetime.release() }
