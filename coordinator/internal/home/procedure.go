package home

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/internal/lease"
	"github.com/starling-kv/starling/coordinator/internal/write"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// Runner runs programs, such as Redis scripts, at a replica of their key. It is safe for concurrent use.
type Runner interface {
	// Run executes programs on the key one after the other, and stores all their changes atomically. It returns the
	// replies of those that it has executed, which include at least the first. If its error matches
	// [message.ErrChanged], it may be called again for the same programs, so it must have no effects except through t.
	Run(ctx context.Context, t *Turn, bodies [][]byte) (answers [][]byte, err error)
}

// maxRuns bounds how often a program is run again because of concurrent writes to its key.
const maxRuns = 50

// Run runs a program at a replica of its key, and returns the program's reply. All nodes try the same replica first,
// and that replica runs the programs on a key one at a time. The error is a [kv.Error].
func (c *Sequencer) Run(ctx context.Context, p message.Program) (answer []byte, err error) {
	if p.Sloppy {
		return nil, message.BadRequest("sloppy=true is for plain values: no other node can stand in for an owner here")
	}
	b, err := c.BucketOf(p.Key)
	if err != nil {
		return nil, err
	}
	if p.N != 0 { // an explicit n counts only the first n replicas
		b.Widths = 0
	}
	if p.Options, err = c.ResolveOptions(p.Key, p.Options); err != nil {
		return nil, err
	}
	if err := c.CheckItemSupport(ctx); err != nil {
		return nil, err
	}
	e := &homeCall[[]byte]{Sequencer: c, id: p.ID, delay: fanout.OwnerDelay, home: b.Homed}
	if b.Homed {
		e.delay = fanout.HomeDelay
	}
	defer e.releaseID()
	e.send = func(ctx context.Context, pl quorum.Plan, to kv.NodeID, id kv.WriteID, t message.Trip, done func([]byte, error)) {
		p := p
		p.ID, p.R, p.W = id, pl.QuorumAtLeast(p.R), pl.QuorumAtLeast(p.W)
		c.sendProgram(ctx, pl, to, message.RunRequest{Clock: c.Clock.Now(), Program: p, Trip: &t}, done)
	}
	// A large step may take longer than the timeout. While the home works on one, the program is sent again under its id.
	// It is sent once more afterwards, because the step may have ended just as an attempt timed out.
	for begun, again, large := time.Now(), true, false; again; {
		attempt, cancel := c.WithTimeout(ctx, p.Timeout)
		err = c.RunWithPlan(attempt, p.Key, p.N, func(pl quorum.Plan) error {
			answer, err = e.run(attempt, pl.WithWidths(b.Widths))
			return err
		})
		if again = err != nil && b.Homed && attempt.Err() != nil && time.Since(begun) < message.MaxTimeout; again {
			wasLarge := large
			large = c.homeHasLargeStep(ctx, p.Key)
			again = large || wasLarge
		}
		cancel()
	}
	return answer, c.CountFailure(message.FinishError(e.markInDoubt(err), message.Put{Options: p.Options, Key: p.Key}, 0))
}

// ProgramsPerKey returns how many programs on one key this node should have in flight. More make the home's batches
// larger. But the key's record must be able to keep the replies to those of all members, because any of them may be retried.
func (c *Sequencer) ProgramsPerKey() int {
	members := max(len(c.Cluster.View().Members()), 1)
	return min(max(kv.MaxAnswers/members, minProgramsPerKey), maxBatch)
}

// minProgramsPerKey keeps a queue fast in a large cluster, where few of the members use the same key at one time.
const minProgramsPerKey = 16

func (c *Sequencer) sendProgram(ctx context.Context, pl quorum.Plan, to kv.NodeID, req message.RunRequest, done func([]byte, error)) {
	if to == c.Self {
		done(c.serveProgram(ctx, pl, req))
		return
	}
	fanout.CallAsync(pl, func(f message.Fence, done func([]byte, error)) {
		req.Fence = f
		c.Replicas.Run(ctx, to, req, done)
	}, func(answer []byte, err error) {
		if errors.Is(err, message.ErrOutdated) {
			err = lease.OutdatedError(pl, to)
		}
		done(answer, err)
	})
}

// Ran runs a program that another node has sent to this one.
func (c *Sequencer) Ran(ctx context.Context, req message.RunRequest) ([]byte, error) {
	if c.Lifetime.Err() != nil {
		return nil, fanout.ErrShuttingDown
	}
	v := c.Cluster.View()
	if v.Digest() != req.Fence.Digest {
		return nil, &message.StaleViewError{View: v}
	}
	pl, err := quorum.NewPlan(v, req.Program.Key, req.Program.N)
	if err != nil {
		return nil, err
	}
	if !pl.Owns(c.Self) {
		return nil, message.ErrNotOwner
	}
	c.Clock.Hear(req.Clock)
	ctx, cancel := c.WithTimeout(ctx, fanout.ReplyTimeout(ctx))
	defer cancel()
	b, err := c.BucketOf(req.Program.Key)
	if err != nil {
		return nil, err
	}
	pl, to := pl.WithWidths(b.Widths), c.Self
	if b.Homed && req.Trip != nil {
		to = c.chooseHome(pl, req.Trip)
	}
	answer, err := callHome(ctx, c, to, func(done func([]byte, error)) { c.sendProgram(ctx, pl, to, req, done) })
	return answer, message.FinishError(err, message.Put{Options: req.Program.Options, Key: req.Program.Key}, 0)
}

func (c *Sequencer) serveProgram(ctx context.Context, pl quorum.Plan, req message.RunRequest) (answer []byte, err error) {
	p := req.Program
	if c.runner == nil {
		return nil, &kv.Error{Code: kv.CodeNotReady, Outcome: kv.NotApplied, Message: "this node runs no programs"}
	}
	b, err := c.BucketOf(p.Key)
	if err != nil {
		return nil, err
	}
	if b.Homed {
		return c.queueProgram(ctx, pl, req, b)
	}
	err = c.leaseManager.WithLease(ctx, p.Key, func(ctx context.Context, l *lease.Lease) error {
		t := &Turn{Sequencer: c, Options: p.Options, Key: p.Key, lease: l, id: p.ID, writeID: p.ID}
		for range maxRuns {
			answer, err = t.runOnce(ctx, p.Body)
			if !errors.Is(err, message.ErrChanged) {
				return t.classifyError(err)
			}
			t = t.newAttempt()
		}
		return &kv.Error{
			Code: kv.CodeOverloaded, Outcome: kv.NotApplied, RetryAfter: time.Second,
			Message: "other writes change the key all the time, nothing was written: let scripts alone change it, or no scripts",
		}
	})
	return answer, err
}

// maxBatch bounds how many programs are committed together. The record keeps their replies along with those of the
// previous step, which may not have reached the senders yet.
const maxBatch = kv.MaxAnswers / 2

// queuedProgram is a program that waits at the home of its key.
type queuedProgram struct {
	message.Program

	since   kv.WriteID // see [message.Trip]
	isRetry bool
	next    chan struct{} // closed when the program has its reply, or must run the next batch
	done    bool
	answer  []byte
	err     error
	finish  func(context.Context) // completes the program's [Effect]; nil if it has none
}

// programQueues holds the waiting programs of each key. A key has an entry as long as a program runs on it.
//
// Programs on one key run one at a time, and each waits for a quorum. To share that wait, the first program of a queue
// runs those behind it too: each sees the changes of the earlier ones, and all are committed atomically.
//
// The zero value is ready, and safe for concurrent use.
type programQueues struct {
	mu    sync.Mutex
	byKey map[kv.Key][]*queuedProgram
}

// join queues a program. It reports true instead if the key is idle, and the program may run immediately.
func (l *programQueues) join(q *queuedProgram) (first bool, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	waiting, busy := l.byKey[q.Key]
	switch {
	case !busy:
		if l.byKey == nil {
			l.byKey = make(map[kv.Key][]*queuedProgram)
		}
		l.byKey[q.Key] = nil
	case len(waiting) >= fanout.MaxQueue:
		return false, fanout.ErrQueueFull
	default:
		l.byKey[q.Key] = append(waiting, q)
	}
	return !busy, nil
}

// leave removes a program from its queue, and reports whether it was still there.
func (l *programQueues) leave(q *queuedProgram) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	at := slices.Index(l.byKey[q.Key], q)
	if at >= 0 {
		l.byKey[q.Key] = slices.Delete(l.byKey[q.Key], at, at+1)
	}
	return at >= 0
}

// takeBatch removes and returns up to more programs that can share a step with first.
func (l *programQueues) takeBatch(first *queuedProgram, more int) (some []*queuedProgram) {
	l.mu.Lock()
	defer l.mu.Unlock()
	rest := l.byKey[first.Key][:0:0]
	for _, q := range l.byKey[first.Key] {
		same := func(o *queuedProgram) bool { return !q.ID.IsZero() && o.ID == q.ID } // a retry waits for the stored reply
		if len(some) < more && q.Options == first.Options && !same(first) && !slices.ContainsFunc(some, same) {
			some = append(some, q)
		} else {
			rest = append(rest, q)
		}
	}
	l.byKey[first.Key] = rest
	return some
}

// handOver puts back at the head of the key's queue, and wakes the first program there.
func (l *programQueues) handOver(key kv.Key, back []*queuedProgram) {
	l.mu.Lock()
	defer l.mu.Unlock()
	waiting := slices.Concat(back, l.byKey[key])
	if len(waiting) == 0 {
		delete(l.byKey, key)
		return
	}
	l.byKey[key] = waiting[1:]
	close(waiting[0].next)
}

// queueProgram runs a program as the home of its key, after the programs that came before it.
func (c *Sequencer) queueProgram(ctx context.Context, pl quorum.Plan, req message.RunRequest, b bucket.Entry) (answer []byte, err error) {
	q := &queuedProgram{Program: req.Program, next: make(chan struct{})}
	if req.Trip != nil {
		q.since, q.isRetry = req.Trip.Since, req.Trip.Again
	}
	c.homes.senders.noteRequest(q.ID)
	first, err := c.homes.programs.join(q)
	if err != nil {
		return nil, c.markBusy(err)
	}
	if !first {
		select {
		case <-q.next:
		case <-ctx.Done():
			if c.homes.programs.leave(q) {
				return nil, fanout.ErrQueueTimeout
			}
			<-q.next // the batch that has taken it has a deadline too
		}
	}
	if !q.done {
		c.runBatch(pl, q, b) //nolint:contextcheck // who sent the first program may not wait any more
	}
	if q.finish != nil {
		q.finish(ctx)
	}
	return q.answer, q.err
}

// runBatch runs a program and those that have queued up behind it. The batch has its own timeout.
func (c *Sequencer) runBatch(pl quorum.Plan, first *queuedProgram, b bucket.Entry) {
	ctx, cancel := c.WithTimeout(c.Lifetime, c.Defaults.Timeout)
	defer cancel()
	all := []*queuedProgram{first}
	err := c.runAsHome(ctx, pl, first.Key, true, func(d *decision) error {
		if len(all) == 1 {
			all = append(all, c.homes.programs.takeBatch(first, maxBatch-1)...)
		}
		return d.runPrograms(ctx, all, b)
	})
	var back []*queuedProgram
	for _, q := range all {
		switch {
		case err != nil:
			q.done, q.answer, q.err = true, nil, err
		case !q.done:
			back = append(back, q)
			continue
		}
		if q != first {
			close(q.next)
		}
	}
	c.homes.programs.handOver(first.Key, back)
}

// runPrograms runs the first of the programs, and as many of the others as fit into the same step.
func (d *decision) runPrograms(ctx context.Context, all []*queuedProgram, b bucket.Entry) error {
	own, _, err := d.Local.Read(kv.Slot{Partition: uint16(d.pl.Partition), Key: d.key})
	if err != nil {
		return message.NotStarted(err)
	}
	var fresh []*queuedProgram
	for _, q := range all {
		if q.done = d.findStoredReply(q, own); !q.done && q.isRetry && isNearSwitch(q.ID, &b) {
			// The first attempt may have run under a lease. If the key still has such data, any replica may hold the receipt.
			q.err = d.checkNoReceipts(ctx, []message.Item{receiptOf(d.key, q.ID)}, own.Home == nil && !own.Absent())
			if q.done = errors.Is(q.err, write.ErrAttemptedWithoutHome); !q.done && q.err != nil {
				return q.err
			}
		}
		if !q.done {
			fresh = append(fresh, q)
		}
	}
	if len(fresh) < len(all) { // a repair may have brought an answer that was never committed
		if err := d.confirmEpoch(ctx); err != nil || len(fresh) == 0 {
			return err
		}
	}
	t := &Turn{Sequencer: d.Sequencer, Options: all[0].Options, Key: d.key, home: d, entry: b, programs: fresh}
	if t.Options.LocalOnly = true; len(fresh[0].Body) > applyBytes {
		d.markLarge()
	}
	answers, err := d.runner.Run(ctx, t, programBodies(fresh))
	switch {
	case err != nil && !t.writes:
		return t.classifyError(err)
	case err != nil:
		return err
	}
	for i, answer := range answers {
		fresh[i].done, fresh[i].answer, fresh[i].err = true, answer, nil
	}
	if !t.writes {
		if err := t.confirmUnchanged(ctx, answers); err != nil {
			return err
		}
	}
	t.startEffects()
	return nil
}

func programBodies(all []*queuedProgram) [][]byte {
	list := make([][]byte, len(all))
	for i, q := range all {
		list[i] = q.Body
	}
	return list
}

// findStoredReply reports whether a program must not run. It then sets the program's reply to the stored one, or to an
// error if the record may have forgotten it.
func (d *decision) findStoredReply(q *queuedProgram, own kv.Record) bool {
	kept, ok := own.Answered(q.ID)
	switch {
	case !ok:
		late := write.Request{ReplyID: q.ID, Fresh: !q.isRetry, ClockOffset: d.Clock.Ahead()}
		q.err = late.CheckID(own, d.Clock.Time())
		return q.err != nil
	case len(kept) == 0:
		q.err = errReplyLost
	default:
		q.answer = kept
	}
	return true
}

var errReplyLost = &kv.Error{
	Code: kv.CodeTimeout, Outcome: kv.Unknown,
	Message: "it was done, but the node that did it is lost, and the answer was too long to be kept by others: read the key",
}
