package home

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/internal/list"
	"github.com/starling-kv/starling/coordinator/internal/write"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

// A groupLog commits and applies the steps (atomic changes) of one group of keys; see DESIGN.md. It exists
// while the group is busy, and one goroutine runs it. That goroutine has one replication round in flight at a
// time. A round commits the steps that have queued up and stores the data records of the previous round, so a
// busy group needs one round per batch of steps.
type groupLog struct {
	*Sequencer

	term  *term
	key   kv.Key        // the key of the log record
	woken chan struct{} // signaled after a step was queued
	queue []*logStep    // guarded by term.mu

	// Only the log's goroutine uses the remaining fields.
	pending   []kv.PendingWrite // writes that are committed in the log record, but not yet in the data records of a quorum
	committed []*logStep        // committed steps whose replies wait until the pending writes are applied
	last      *logStep          // latest committed step, whose options the rounds without steps use
	untrimmed bool              // the log record still lists writes that a quorum has applied
	applyNext bool              // the next round only applies pending writes, and takes no new steps
}

// logStep is one atomic change that waits for a replication round of its group's log.
type logStep struct {
	home        *homeRequest
	opts        message.Options
	keys        []kv.Key // keys of the records that are passed to decide
	size        int      // estimated size of the change, in bytes
	onlyRemoves bool     // the step only removes data, so it is allowed on a full disk
	isTakeover  bool     // the step recommits an earlier home's log record, and is never refused for its size or the state of the log
	// decide returns the records that the step changes. It is called in the store's serial order, and again
	// in a later round if the changes do not fit.
	decide func(message.SlotState) ([]message.RecordChange, error)

	mu       sync.Mutex // held during decide
	accepted bool       // the changes are in the log record
	dropped  bool       // the request has ended, so decide must not be called

	done chan struct{}    // closed once the fields below are set
	acks *write.Broadcast // acknowledgements of the round that committed the step; nil if the step changed nothing
	err  error
}

func (s *logStep) finish(err error) {
	s.err = err
	close(s.done)
}

// markDropped keeps a round from taking the step, and reports whether a round has already accepted it.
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
	// roundBytes bounds the size of the steps that one round batches, and separately the size of the pending
	// writes that it applies along with them.
	roundBytes = 192 << 10
	// applyBytes bounds the pending writes that one round applies. A replica stores a round in one transaction.
	applyBytes = 512 << 10
	// largeStepBytes is the size above which a step (an atomic change) needs many rounds, and may outlast its
	// request.
	largeStepBytes = 4 * applyBytes
	// lingerTime is how long the log waits for another step before it applies or trims in a round of its own.
	// The round of a step does both at no extra cost.
	lingerTime = 2 * time.Millisecond
)

// scaleTimeout lengthens the timeout of a call that is part of a large atomic change of stepBytes bytes. If
// one such call fails, the next home starts the whole change again, so a timeout that is too short for slow
// nodes would block the group for as long as they are slow.
func scaleTimeout(timeout time.Duration, stepBytes int) time.Duration {
	return max(timeout, min(timeout*time.Duration(1+stepBytes/largeStepBytes), message.MaxTimeout))
}

// commitStep queues a step, and returns once it is committed and this node has stored its data records. The caller
// holds its locks until then, so a request that locks a key exclusively finds all earlier changes of that key in this
// node's store.
func (hr *homeRequest) commitStep(ctx context.Context, s *logStep) error {
	s.home, s.done = hr, make(chan struct{})
	if !hr.enqueueStep(s) {
		return message.MarkNotRun(fanout.ErrClosed)
	}
	select {
	case <-s.done:
		hr.noteResume() // a round wakes all of its steps at the same instant
		return s.err
	case <-ctx.Done():
	}
	// A large step may take longer than any request may. If the term ended now, the next one would begin to apply the
	// step again, and end in the same way. Each of its rounds has a deadline of its own.
	if s.size > largeStepBytes {
		<-s.done
		return s.err
	}
	if !s.markDropped() {
		return fanout.ErrQueueTimeout
	}
	hr.homes.endTerm(hr.pl.Partition, hr.epoch) // end the term, because the locks are released while the step is in flight
	return &kv.Error{Code: kv.CodeTimeout, Outcome: kv.Unknown, Message: "the replicas did not store the change in time: read the key"}
}

// enqueueStep adds a step to its group's log, and starts the log if it is idle. It returns false if the node is shutting down.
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
	l := &groupLog{Sequencer: hr.Sequencer, term: t, key: key, woken: make(chan struct{}, 1), queue: []*logStep{s}}
	if !hr.Spawn(l.run) {
		return false
	}
	t.logs[key] = l
	return true
}

// run executes replication rounds until no step is queued and all writes are applied and trimmed.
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

// takeSteps removes the steps for the next round from the queue and returns them. If there is no work at all,
// it unregisters the log and reports that it is idle.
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

// awaitStep waits briefly for another change to be queued, and reports whether one was. It does not wait if
// that would delay a reply or a change that is already queued.
func (l *groupLog) awaitStep() bool {
	if len(l.committed) > 0 || l.applyNext || l.hasQueuedSteps() {
		return false
	}
	timer := l.AcquireTimer(lingerTime)
	defer l.ReleaseTimer(timer)
	select {
	case <-l.woken:
		return true
	case <-timer.C:
	case <-l.Lifetime.Done():
	}
	return false
}

func (l *groupLog) hasQueuedSteps() bool {
	l.term.mu.Lock()
	defer l.term.mu.Unlock()
	return len(l.queue) > 0
}

// commitSteps runs a replication round that commits steps and applies all pending writes.
func (l *groupLog) commitSteps(steps []*logStep) {
	ctx, cancel := l.WithTimeout(l.Lifetime, scaleTimeout(max(l.Defaults.Timeout, steps[0].opts.Timeout), steps[0].size))
	defer cancel()
	r := newLogRound(l, steps, l.pending)
	rep, err := r.submitRound(ctx, steps[0].home.pl, steps[0].opts)
	if err != nil { // nothing was sent, and the log record is unchanged
		r.refuseOpenSteps(err)
		l.applyNext = true
		return
	}
	l.requeueSteps(r.deferred)
	l.committed = append(l.committed, r.accepted...)
	if err := r.awaitQuorum(ctx, rep); err != nil {
		l.failCommitted(err)
		return
	}
	for _, st := range r.accepted {
		st.acks, l.last = rep.Broadcast, st
	}
	l.untrimmed = l.untrimmed && len(r.accepted) == 0 || len(r.applies) > 0 || len(r.added) > 0
	l.pending, l.applyNext = r.added, len(r.deferred) > 0
	if len(l.pending) == 0 {
		l.finishRound(rep, len(l.committed))
		return
	}
	l.finishRound(rep, len(l.committed)-len(r.accepted))
	if l.mayReplyEarly() && l.applyLocally() {
		l.replyToSteps(len(l.committed))
	}
}

// applyPending runs a round that stores as many pending writes as fit into one transaction.
func (l *groupLog) applyPending() {
	n, size := 1, storedBytes(l.pending[:1])
	for ; n < min(len(l.pending), 2*message.MaxOps); n++ {
		if size += storedBytes(l.pending[n : n+1]); size > applyBytes {
			break
		}
	}
	ctx, cancel := l.WithTimeout(l.Lifetime, scaleTimeout(max(l.Defaults.Timeout, l.last.opts.Timeout), l.last.size))
	defer cancel()
	var r *logRound
	var rep *write.Replication
	err := l.RunWithPlan(ctx, l.key, l.last.home.pl.N, func(pl quorum.Plan) (err error) {
		r = newLogRound(l, nil, l.pending[:n])
		rep, err = r.submitRound(ctx, pl.WithFactors(l.last.home.pl.Factors), l.last.opts)
		return err
	})
	if err == nil {
		err = r.awaitQuorum(ctx, rep)
	}
	if err != nil {
		l.failCommitted(err)
		return
	}
	l.pending, l.applyNext = l.pending[n:], n < len(l.pending)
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

// finishRound waits until this node has stored the round rep too. Then it replies to the first n committed
// steps, whose data records a quorum has after that round.
func (l *groupLog) finishRound(rep *write.Replication, n int) {
	var err error
	if len(rep.Changes) > 0 {
		// later steps read this node's store, and trimming the log relies on it
		err = homeRequestOf(rep).awaitLocalCommit(rep, l.last.size)
	}
	if l.replyToSteps(n); err != nil {
		l.failCommitted(err)
	}
}

// replyToSteps completes the first n committed steps with success, which wakes their requests.
func (l *groupLog) replyToSteps(n int) {
	for _, st := range l.committed[:n] {
		st.finish(nil)
	}
	l.committed = slices.Delete(l.committed, 0, n)
}

// mayReplyEarly reports whether the committed steps may be acknowledged while a quorum has their writes only in the log
// record. That is safe if every read that must see the steps also reads the log record.
func (l *groupLog) mayReplyEarly() bool {
	if len(l.committed) == 0 || len(l.pending) > 2*message.MaxOps || storedBytes(l.pending) > roundBytes {
		return false
	}
	// Only reads of a quorum check the log record. With a higher w, or an even n, a smaller read must see the step too.
	pl := &l.last.home.pl
	if pl.MaxN > pl.N || pl.N-l.last.opts.W.Of(pl.N)+1 < quorum.Quorum.Of(pl.N) {
		return false
	}
	takesOver := slices.ContainsFunc(l.committed, func(s *logStep) bool { return s.isTakeover })
	unlisted := slices.ContainsFunc(l.pending, func(w kv.PendingWrite) bool { return !list.SeesPending(w.Key) })
	return !takesOver && !unlisted && l.allUpgraded()
}

// applyLocally stores the pending writes in this node's store, where the next request for their keys reads them, and
// reports whether that has succeeded. It needs no sync: the log record lists the writes until a later round has stored
// them durably.
func (l *groupLog) applyLocally() bool {
	pl, writes := l.last.home.pl, l.pending
	slots := make([]kv.Slot, len(writes))
	for i := range writes {
		slots[i] = kv.Slot{Partition: uint16(pl.Partition), Key: writes[i].Key}
	}
	done := make(chan error, 1)
	err := l.Local.Assign(message.AssignRequest{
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
	timer := l.AcquireTimer(fanout.HomeDiskTimeout)
	defer l.ReleaseTimer(timer)
	select {
	case err := <-done:
		return err == nil
	case <-timer.C:
	case <-l.Lifetime.Done():
	}
	return false
}

// upgradeCheck remembers whether all members run a release whose reads check the log record.
type upgradeCheck struct {
	passed atomic.Bool
	mu     sync.Mutex
	next   time.Time // the earliest start of another check
}

// upgradeCheckInterval is how often the members are asked while one of them runs release 0.3 or is down.
const upgradeCheckInterval = 5 * time.Second

// allUpgraded reports whether no member runs release 0.3. It does not wait: until that is known, it asks in the background.
func (sq *Sequencer) allUpgraded() bool {
	u := &sq.homes.upgrade
	if sq.RequireUpgrade == nil || u.passed.Load() {
		return true
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	if now := time.Now(); !now.Before(u.next) {
		u.next = now.Add(upgradeCheckInterval)
		sq.Spawn(func() {
			ctx, cancel := sq.WithTimeout(sq.Lifetime, upgradeCheckInterval)
			defer cancel()
			if sq.RequireUpgrade(ctx) == nil {
				u.passed.Store(true)
			}
		})
	}
	return false
}

// trimLog removes the applied writes from the log record. If the trim is lost, the next home applies the writes once more.
// That is cheap unless the step is large, so only then does trim wait for the replicas.
func (l *groupLog) trimLog() {
	l.untrimmed = false
	ctx, cancel := l.WithTimeout(l.Lifetime, scaleTimeout(l.Defaults.Timeout, l.last.size))
	defer cancel()
	r := newLogRound(l, nil, nil)
	rep, err := r.submitRound(ctx, l.last.home.pl, l.last.opts)
	switch {
	case err != nil || len(rep.Changes) == 0:
	case l.last.size > largeStepBytes:
		_ = r.awaitQuorum(ctx, rep) // the step is complete either way
	default:
		rep.Detach()
	}
}

// failCommitted ends this node's term as the home, because it no longer knows what a quorum holds, and fails
// the waiting steps with an unknown outcome. The next home finishes the steps that were committed.
func (l *groupLog) failCommitted(cause error) {
	l.homes.endTerm(l.term.partition, l.term.epoch)
	e := &kv.Error{Code: kv.CodeTimeout, Message: "too few replicas are known to have the change: " + quorum.Describe(cause)}
	if kvErr, ok := errors.AsType[*kv.Error](cause); ok {
		*e = *kvErr
	}
	e.Outcome = kv.Unknown
	for _, st := range l.committed {
		st.finish(e)
	}
	l.pending, l.committed, l.untrimmed = nil, nil, false
}

// requeueSteps puts steps that did not fit into a round back at the head of the queue.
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
		size += 128 + 4*writes[i].Key.Size() + len(writes[i].Encoded) + blobBytes(writes[i].Blobs)
	}
	return size
}

func blobBytes(blobs []kv.Blob) (size int) {
	for _, b := range blobs {
		size += len(b.Data)
	}
	return size
}
