package home

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/internal/list"
	"github.com/starling-kv/starling/coordinator/internal/write"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
)

// A groupLog replicates the writes to a set of keys that can change together atomically; see DESIGN.md. It
// exists only while those keys are being written, and one goroutine runs it.
//
// Each atomic change, called a step, takes two round trips to the replicas. The first commits the change: a
// quorum adds it to a replicated log, which is kept in a single record. The second applies the change: a
// quorum updates the records that hold the data.
//
// The two phases are pipelined. Each round trip commits the queued changes and applies the previous ones.
// Only one round trip is in flight at a time.
type groupLog struct {
	sq *Sequencer

	term  *term
	key   kv.Key        // the key of the record that holds the replicated log
	woken chan struct{} // signaled after a step was queued
	queue []*logStep    // guarded by term.mu

	window readWindow // tells readers when the local store is consistent enough to read without the key's lock

	// Only the log's goroutine uses the remaining fields.
	pending   []kv.PendingWrite // writes that are in the replicated log, but that a quorum has not yet applied to the data
	committed []*logStep        // steps that are committed, but whose requests still wait for them to be applied
	last      *logStep          // latest committed change; its options, such as w, are reused to apply and trim the log
	untrimmed bool              // the replicated log still lists writes that a quorum has applied
	hasGrown  bool              // one of the latest committed changes needs space
	applyNext bool              // apply the committed writes to the data records before committing any queued change
	commits   int               // number of rounds that have committed changes
}

// logStep is one atomic change that waits to be committed by a [groupLog].
type logStep struct {
	home       *homeRequest
	opts       message.Options
	keys       []kv.Key // keys of the records that the decide callback receives
	size       int      // estimated size of the change, in bytes
	needsSpace bool     // a full disk refuses the change; set by decide
	isTakeover bool     // a new leader is repeating its predecessor's change, so the usual checks are skipped
	// decide computes the step's new records from the current ones. The store calls it serially with other
	// updates. It is called again later if its result is too large for the batch that is being built.
	decide func(message.SlotState) ([]message.RecordChange, error)

	recorder *trace.Recorder
	begun    time.Time

	mu       sync.Mutex // guards accepted and dropped; held while the decide callback runs
	accepted bool       // the changes were added to the replicated log
	dropped  bool       // the client's request has timed out or was canceled, so the step must not start

	done chan struct{}    // closed once the fields below are set
	acks *write.Broadcast // acknowledgements of the replicas that committed the change; nil if it modified nothing
	err  error
}

func (s *logStep) finish(err error) {
	s.err = err
	close(s.done)
}

// markDropped tries to cancel a queued step. It returns true if that is too late, because the step has
// already been added to the replicated log.
func (s *logStep) markDropped() (accepted bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.dropped = true
	return s.accepted
}

// sharesRoundWith reports whether one replication round can commit both steps, which requires the same w,
// durability and replicas.
func (s *logStep) sharesRoundWith(o *logStep) bool {
	a, b := &s.home.pl, &o.home.pl
	return s.opts.W == o.opts.W && s.opts.Durability == o.opts.Durability &&
		a.View.Digest() == b.View.Digest() && a.N == b.N && a.Factors == b.Factors
}

const (
	// roundBytes bounds the size of the new changes that one round trip adds to the replicated log. The same
	// round trip may also copy this many bytes of earlier changes from the log to the data records.
	roundBytes = 192 << 10
	// applyBytes bounds how much one message copies from the replicated log to the data records, because a
	// replica stores each message in one transaction.
	applyBytes = 512 << 10
	// largeStepBytes is the size above which a step (an atomic change) counts as large: it needs many
	// replication rounds, and may outlast its request.
	largeStepBytes = 4 * applyBytes
	// lingerTime is how long the leader delays applying committed changes, in the hope that another change
	// arrives. One round trip can then commit the new change and apply the old ones. Otherwise, applying them
	// and removing them from the log need round trips of their own.
	lingerTime = 2 * time.Millisecond
	// busyLingerTime replaces lingerTime once a [groupLog] has committed several batches, because more
	// changes are then likely to follow. It is long enough to cover a client's short pauses, for example
	// between two jobs that it takes from a list.
	busyLingerTime = 10 * time.Millisecond
	// fullApplyInterval keeps the followers' copies of a busy list or stream from falling far behind. To save
	// work, replicas may skip a committed write that a newer one replaces. But once in this many round trips
	// they must apply every write, or clients that watch the key on a follower would see no changes.
	fullApplyInterval = 16
)

// scaleTimeout lengthens the timeout of a call that is part of a large atomic change of stepBytes bytes.
// After a failed call, this node gives up leadership, and the next leader starts the change again. With too
// short a timeout, slow nodes would repeat this forever, and the affected keys would stay blocked.
func scaleTimeout(timeout time.Duration, stepBytes int) time.Duration {
	return max(timeout, min(timeout*time.Duration(1+stepBytes/largeStepBytes), message.MaxTimeout))
}

// commitStep queues an atomic change, and returns once it is committed and this node has applied it locally.
// The caller holds its locks until then, so a request that locks a key exclusively finds all earlier changes
// of that key in this node's store.
func (hr *homeRequest) commitStep(ctx context.Context, s *logStep) error {
	s.home, s.done = hr, make(chan struct{})
	s.recorder, s.begun = trace.From(ctx), time.Now()
	defer s.recorder.Begin(trace.Event{Kind: trace.KindWait, Text: "commit through the key's log"}).End(nil)
	if !hr.enqueueStep(s) {
		return message.MarkNotRun(fanout.ErrClosed)
	}
	select {
	case <-s.done:
		hr.noteResume() // the requests of a batch all wake at once; let the simulation fix their order
		return s.err
	case <-ctx.Done():
	}
	// Ignore ctx and let a large change finish. Abandoning it would end this node's leadership, and the next
	// leader would start over and time out too. The wait is bounded, because each round trip has its own
	// deadline.
	if s.size > largeStepBytes {
		<-s.done
		return s.err
	}
	if !s.markDropped() {
		return fanout.ErrQueueTimeout
	}
	// The change may still commit after its locks are released, so the local data cannot be trusted. Give up
	// leadership, which forces the next request to check the key against a quorum.
	hr.sq.homes.endTerm(hr.pl.Partition, hr.epoch)
	return &kv.Error{Code: kv.CodeTimeout, Outcome: kv.Unknown, Message: "the replicas did not store the change in time: read the key"}
}

// enqueueStep queues an atomic change in the [groupLog] of its keys, and starts that log's goroutine if it is
// idle. It returns false if the node is shutting down.
func (hr *homeRequest) enqueueStep(s *logStep) bool {
	key, t := hr.key.Log(), hr.term
	t.mu.Lock()
	defer t.mu.Unlock()
	if l := t.logs[key]; l != nil {
		l.queue = append(l.queue, s)
		select {
		case l.woken <- struct{}{}:
		default:
		}
		return true
	}
	l := &groupLog{sq: hr.sq, term: t, key: key, woken: make(chan struct{}, 1), queue: []*logStep{s}}
	if !hr.sq.pool.Spawn(l.run) {
		return false
	}
	t.logs[key] = l
	return true
}

// run executes replication rounds until no change is queued, and all committed writes are applied and removed
// from the log.
func (l *groupLog) run() {
	for {
		steps, idle := l.takeSteps()
		switch {
		case idle:
			return
		case len(steps) > 0:
			l.commitSteps(steps)
		case l.awaitStep():
		case len(l.pending) > 0:
			l.applyPending()
		default:
			l.trimLog()
		}
	}
}

// takeSteps dequeues the atomic changes for the next replication round. If there is no work at all, it
// unregisters the log and reports that it is idle.
func (l *groupLog) takeSteps() (steps []*logStep, idle bool) {
	l.term.mu.Lock()
	defer l.term.mu.Unlock()
	if len(l.queue) == 0 && len(l.pending) == 0 && !l.untrimmed {
		delete(l.term.logs, l.key)
		return nil, true
	}
	applies := len(l.pending) > 0
	if len(l.queue) == 0 || applies && (l.applyNext || storedBytes(l.pending) > roundBytes || !l.queue[0].sharesRoundWith(l.last)) {
		return nil, false
	}
	n, size := 1, l.queue[0].size
	for ; n < len(l.queue) && l.queue[n].sharesRoundWith(l.queue[0]); n++ {
		if size += l.queue[n].size; size > roundBytes {
			break
		}
	}
	steps, l.queue = l.queue[:n:n], l.queue[n:]
	return steps, false
}

// awaitStep waits briefly for a new step, and reports whether one arrived. It returns false immediately if
// there is already work to do: a request awaits its reply, or a step is queued.
func (l *groupLog) awaitStep() bool {
	if len(l.committed) > 0 || l.applyNext || l.hasQueuedSteps() {
		return false
	}
	linger := lingerTime
	if l.commits > 1 {
		linger = busyLingerTime
	}
	timer := l.sq.pool.AcquireTimer(linger)
	defer l.sq.pool.ReleaseTimer(timer)
	select {
	case <-l.woken:
		return true
	case <-timer.C:
	case <-l.sq.pool.Lifetime.Done():
	}
	return false
}

func (l *groupLog) hasQueuedSteps() bool {
	l.term.mu.Lock()
	defer l.term.mu.Unlock()
	return len(l.queue) > 0
}

// commitSteps runs a replication round that commits the given atomic changes, and applies all writes that
// earlier rounds have committed.
func (l *groupLog) commitSteps(steps []*logStep) {
	timeout := scaleTimeout(max(l.sq.pool.Defaults.Timeout, steps[0].opts.Timeout), steps[0].size)
	ctx, cancel := l.sq.pool.WithTimeout(l.chooseContext(steps), timeout)
	defer cancel()
	r := newLogRound(l, steps, l.pending)
	l.commits++
	r.skipsSuperseded = len(l.committed) == 0 && l.commits%fullApplyInterval != 0
	rep, err := r.submitRound(ctx, steps[0].home.pl, steps[0].opts)
	if err != nil { // nothing was sent, and the replicated log is unchanged
		r.refuseOpenSteps(err)
		l.applyNext = true
		return
	}
	l.requeueSteps(r.deferred)
	l.committed = append(l.committed, r.accepted...)
	if err := r.awaitQuorum(ctx, rep); err != nil {
		l.shareWait(rep)
		l.failCommitted(err)
		return
	}
	for _, st := range r.accepted {
		st.acks, l.last = rep.Broadcast, st
	}
	l.untrimmed = l.untrimmed && len(r.accepted) == 0 || len(r.applies) > 0 || len(r.added) > 0
	l.hasGrown = anyNeedsSpace(r.accepted)
	l.pending, l.applyNext = r.added, len(r.deferred) > 0
	if len(l.pending) == 0 {
		l.window.setOpen(false)
		l.finishRound(rep, len(l.committed))
		return
	}
	l.finishRound(rep, len(l.committed)-len(r.accepted))
	l.window.pause()
	applied := l.mayReplyEarly() && l.applyLocally()
	if l.window.setOpen(applied); applied {
		l.replyToSteps(len(l.committed))
	}
}

// applyPending runs a replication round that applies as many committed writes as fit into one transaction.
func (l *groupLog) applyPending() {
	l.window.setOpen(false) // once the log is empty, writes can bypass it, so reads must take the key's lock again
	n, size := 1, storedBytes(l.pending[:1])
	for ; n < min(len(l.pending), 2*message.MaxOps); n++ {
		if size += storedBytes(l.pending[n : n+1]); size > applyBytes {
			break
		}
	}
	timeout := scaleTimeout(max(l.sq.pool.Defaults.Timeout, l.last.opts.Timeout), l.last.size)
	ctx, cancel := l.sq.pool.WithTimeout(l.chooseContext(l.committed), timeout)
	defer cancel()
	var r *logRound
	var rep *write.HomeWrite
	replicas := message.Options{N: l.last.home.pl.N, Factors: l.last.home.pl.Factors}
	err := l.sq.pool.RunWithPlan(ctx, l.key, replicas, func(pl quorum.Plan) (err error) {
		r = newLogRound(l, nil, l.pending[:n])
		rep, err = r.submitRound(ctx, pl, l.last.opts)
		return err
	})
	if err == nil {
		err = r.awaitQuorum(ctx, rep)
	}
	if err != nil {
		l.failCommitted(err)
		return
	}
	n = len(r.applies)
	if l.pending, l.applyNext = l.pending[n:], n < len(l.pending); !l.applyNext {
		l.pending = nil // an empty slice would keep the writes in memory
	}
	if len(l.pending) == 0 && l.last.size <= largeStepBytes {
		l.finishRound(rep, len(l.committed))
		return
	}
	err = homeRequestOf(rep).awaitLocalCommit(rep, l.last.size)
	if len(l.pending) == 0 {
		if err == nil {
			l.trimLog()
		}
		l.replyToSteps(len(l.committed))
	}
	if err != nil {
		l.failCommitted(err)
	}
}

// finishRound is called when a quorum has acknowledged a batch of writes. It waits until this node's disk has
// the batch too, and then reports success to the n requests that have waited longest.
func (l *groupLog) finishRound(rep *write.HomeWrite, n int) {
	var err error
	if len(rep.Changes) > 0 {
		// The leader computes later changes from its own store. So wait until the store has these writes,
		// before they are removed from the replicated log.
		err = homeRequestOf(rep).awaitLocalCommit(rep, l.last.size)
	}
	l.shareWait(rep)
	if l.replyToSteps(n); err != nil {
		l.failCommitted(err)
	}
}

// replyToSteps removes the n oldest steps from l.committed, and reports success to the requests that wait for
// them.
func (l *groupLog) replyToSteps(n int) {
	for _, st := range l.committed[:n] {
		st.finish(nil)
	}
	l.committed = slices.Delete(l.committed, 0, n)
}

// mayReplyEarly reports whether clients may get their replies now, one round trip early. At this point a
// quorum has their changes in the replicated log, but not yet in the data records. Replying is safe if every
// read that must see the changes also checks the log.
func (l *groupLog) mayReplyEarly() bool {
	if len(l.committed) == 0 || len(l.pending) > 2*message.MaxOps || storedBytes(l.pending) > roundBytes {
		return false
	}
	// A write that is only in the replicated log is invisible to reads of less than a majority, because they
	// do not check the log. So do not reply early if r + w > n guarantees that such a read sees the write, as
	// with r=1, w=3 and n=3.
	pl := &l.last.home.pl
	if pl.MaxN > pl.N || pl.N-l.last.opts.W.Of(pl.N)+1 < quorum.Quorum.Of(pl.N) {
		return false
	}
	takesOver := slices.ContainsFunc(l.committed, func(s *logStep) bool { return s.isTakeover })
	unlisted := slices.ContainsFunc(l.pending, func(w kv.PendingWrite) bool { return !list.SeesPending(w.Key) })
	return !takesOver && !unlisted
}

// applyLocally copies the committed writes from the log to this node's data records, where the next request
// reads them. It reports whether that succeeded. It does not sync the disk, because the log keeps the writes
// until a later round trip has stored them durably.
func (l *groupLog) applyLocally() bool {
	pl, writes := l.last.home.pl, l.pending
	slots := make([]kv.Slot, len(writes))
	for i := range writes {
		slots[i] = kv.Slot{Partition: uint16(pl.Partition), Key: writes[i].Key}
	}
	done := make(chan error, 1)
	err := l.sq.pool.Local.Assign(message.AssignRequest{
		Slots: slots, Fence: pl.View.Digest(), Epoch: l.term.epoch, Redundant: true, Size: storedBytes(writes), Removes: true,
		Decide: func(at message.SlotState) ([]message.RecordChange, error) {
			made := make([]message.RecordChange, len(writes))
			for i := range writes {
				made[i] = applyWrite(&writes[i], slots[i], at.Records[i])
			}
			return made, nil
		},
		Done: func(err error) { done <- err },
	})
	if err != nil {
		return false
	}
	timer := l.sq.pool.AcquireTimer(fanout.HomeDiskTimeout)
	defer l.sq.pool.ReleaseTimer(timer)
	select {
	case err := <-done:
		return err == nil
	case <-timer.C:
	case <-l.sq.pool.Lifetime.Done():
	}
	return false
}

// trimLog removes writes from the key's replicated log once they have been applied to the data.
//
// It normally does not wait for the replicas. If they miss the removal, the next leader merely applies the
// writes again. It does wait after a large change, which would be expensive to repeat.
func (l *groupLog) trimLog() {
	l.untrimmed = false
	ctx, cancel := l.sq.pool.WithTimeout(l.sq.pool.Lifetime, scaleTimeout(l.sq.pool.Defaults.Timeout, l.last.size))
	defer cancel()
	r := newLogRound(l, nil, nil)
	rep, err := r.submitRound(ctx, l.last.home.pl, l.last.opts)
	switch {
	case err != nil || len(rep.Changes) == 0:
	case l.last.size > largeStepBytes:
		_ = r.awaitQuorum(ctx, rep) // ignore errors: the data records have the change, even if the log still lists it
	default:
		rep.Detach()
	}
}

// failCommitted handles a replication failure, after which this node no longer knows what a quorum holds. All
// requests that still wait for their changes to be applied get an error with an unknown outcome. This node
// gives up the leadership, and the next leader finishes the committed changes.
func (l *groupLog) failCommitted(cause error) {
	l.window.setOpen(false)
	l.sq.homes.endTerm(l.term.partition, l.term.epoch)
	e := &kv.Error{Code: kv.CodeTimeout, Message: "too few replicas are known to have the change: " + quorum.Describe(cause)}
	if kvErr, ok := errors.AsType[*kv.Error](cause); ok {
		*e = *kvErr
	}
	e.Outcome = kv.Unknown
	for _, st := range l.committed {
		st.finish(message.AttachCause(e))
	}
	l.pending, l.committed, l.untrimmed = nil, nil, false
}

// requeueSteps puts changes that did not fit into a replication round back at the front of the queue.
func (l *groupLog) requeueSteps(steps []*logStep) {
	if len(steps) == 0 {
		return
	}
	l.term.mu.Lock()
	defer l.term.mu.Unlock()
	l.queue = slices.Concat(steps, l.queue)
}

// storedBytes estimates how much of a replica's transaction the writes take, index entries included.
func storedBytes(writes []kv.PendingWrite) (size int) {
	for i := range writes {
		size += 128 + 4*writes[i].Key.Size() + len(writes[i].Encoded) + kv.BlobBytes(writes[i].Blobs)
	}
	return size
}
