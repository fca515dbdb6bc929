package write

import (
	"context"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
)

// A leaderless write gives up on a slow local store quickly, because any other replica can coordinate it. Replacing a
// home is expensive, so a home waits as long as its store makes progress.

// submitDirectly hands a home's write to the local store, without the key's log, and waits until it has its version.
func (hw *HomeWrite) submitDirectly(pl quorum.Plan) error {
	hw.prepareBroadcast(pl)
	if err := hw.Enqueue(pl, hw.SetSlots(pl)); err != nil {
		return message.NotAssigned(err)
	}
	return hw.AwaitVersion(nil)
}

// Enqueue puts the write into the local store's queue, and does not wait. size comes from [Replication.SetSlots].
func (hw *HomeWrite) Enqueue(pl quorum.Plan, size int) error {
	return hw.addToQueue(pl, size, !hw.Step.IsFirstAttempt || hw.Step.MayHaveRun, hw.assignAndSend)
}

// AwaitVersion is [leaderlessWrite.sleepUntilAcksOrFault] for a home: a nil result promises only that the write has its version. It also
// cancels the write if closing, which may be nil, is closed during the first delay.
func (hw *HomeWrite) AwaitVersion(closing <-chan struct{}) error {
	delay := fanout.HomeDelay(hw.Context)
	if hw.wr.pool.IsDiskHung() && hw.tryCancel() {
		return ErrSlowDisk
	}
	timer := hw.wr.pool.AcquireTimer(delay - hw.Waited)
	defer hw.wr.pool.ReleaseTimer(timer)
	for {
		select {
		case <-hw.inbox.wake:
		case <-closing:
			if closing = nil; hw.tryCancel() {
				return message.MarkNotRun(fanout.ErrClosed)
			}
		case <-timer.C:
			hw.Waited = max(hw.Waited, delay)
			return hw.awaitBusyStore()
		}
		if assigned, err := hw.pollVersion(); assigned || err != nil {
			return err
		}
	}
}

// awaitBusyStore waits for a slow local store to apply a write in a linearizable bucket. It waits until the
// request's deadline, but gives up early if the store stops completing any work.
func (hw *HomeWrite) awaitBusyStore() error {
	if assigned, err := hw.pollVersion(); assigned || err != nil {
		return err
	}
	m := hw.wr.pool.Watch(hw.Context, hw.wr.pool.Self)
	defer hw.wr.pool.Unwatch(m, false)
	for hangs, expired := m.Failure(), hw.Context.Done(); ; {
		var refusal error
		select {
		case <-hw.inbox.wake:
		case <-hangs:
			hangs, refusal = nil, ErrSlowDisk
		case <-expired:
			expired, refusal = nil, fanout.ErrQueueTimeout
		}
		if refusal != nil && hw.tryCancel() {
			return refusal
		}
		if assigned, err := hw.pollVersion(); assigned || err != nil {
			return err
		}
	}
}

// PrepareAsync sets up hw, which must be zero, for a step that no goroutine waits for. The caller starts it with [HomeWrite.Enqueue].
// notify is called, on any goroutine, when a replica fails or when it is time to check whether the write has its quorum.
func (wr *Writer) PrepareAsync(ctx context.Context, pl quorum.Plan, in Step, hw *HomeWrite, notify func()) {
	hw.init(ctx, wr, &in, nil, (*HomeWrite).assignDirectStep)
	hw.broadcastBuffer.inbox.notify = notify
	hw.prepareBroadcast(pl)
}

// Abort ends a write that the local store has refused.
func (hw *HomeWrite) Abort(err error) { hw.commit.end(err) }

// CommitResult reports whether the local commit has ended, and with which error.
func (hw *HomeWrite) CommitResult() (ended bool, err error) { return hw.commit.result() }

// CommitDone returns a channel that is closed when the local commit has ended.
func (hw *HomeWrite) CommitDone() <-chan struct{} { return hw.commit.doneChan() }

// Detach lets the write finish replicating in the background. Call either Detach or [Replication.CollectAcks], not
// both.
func (hw *HomeWrite) Detach() { hw.lifetime.release() }

// CountSuccesses tallies the acknowledgements received so far, and reports whether they satisfy w. It does
// not wait, and stops at the first failed send.
func (hw *HomeWrite) CountSuccesses() bool {
	for hw.tally.Progress() != quorum.Reached {
		r, ok := hw.inbox.nextSuccess()
		if !ok {
			return false
		}
		_ = hw.countResult(r) // countResult cannot fail for a successful result
	}
	return true
}
