package coordinator

import (
	"context"
	"errors"
	"slices"
	"sync"

	"github.com/starling-kv/starling/bucket"
	"github.com/starling-kv/starling/kv"
)

// Programs on one key come one after the other, and each changes it for good once a quorum has stored the change.
// Programs that come meanwhile wait in a line, and the first of them takes the others along: they run one after
// the other, each on the changes before it, and are stored in one step.

// maxBatch bounds how many programs are stored in one step: their answers are kept with it, beside those of the step
// before, which may still be on their way to the senders.
const maxBatch = kv.MaxAnswers / 2

// queuedProgram is a program at the home of its key.
type queuedProgram struct {
	Program

	since   kv.WriteID // see [Trip]
	isRetry bool
	next    chan struct{} // closed once it is answered, or has to go on with those behind it
	done    bool
	answer  []byte
	err     error
	finish  func(context.Context) // of its [Effect]; nil if it has none
}

// programQueues are the programs that wait, by their keys. A key is there as long as a program is under way on
// it. The zero lines is ready, and safe for concurrent use.
type programQueues struct {
	mu    sync.Mutex
	byKey map[kv.Key][]*queuedProgram
}

// join reports whether the program goes first: nobody else is at the key.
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
	case len(waiting) >= MaxQueue:
		return false, ErrQueueFull
	default:
		l.byKey[q.Key] = append(waiting, q)
	}
	return !busy, nil
}

// leave takes a program out of the line, and reports whether it still waited.
func (l *programQueues) leave(q *queuedProgram) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	at := slices.Index(l.byKey[q.Key], q)
	if at >= 0 {
		l.byKey[q.Key] = slices.Delete(l.byKey[q.Key], at, at+1)
	}
	return at >= 0
}

// takeBatch returns programs that can be stored with first, which has taken so many along already.
func (l *programQueues) takeBatch(first *queuedProgram, more int) (some []*queuedProgram) {
	l.mu.Lock()
	defer l.mu.Unlock()
	rest := l.byKey[first.Key][:0:0]
	for _, q := range l.byKey[first.Key] {
		same := func(o *queuedProgram) bool { return !q.ID.IsZero() && o.ID == q.ID } // another attempt, which finds the answer next time
		if len(some) < more && q.Options == first.Options && !same(first) && !slices.ContainsFunc(some, same) {
			some = append(some, q)
		} else {
			rest = append(rest, q)
		}
	}
	l.byKey[first.Key] = rest
	return some
}

// handOver has the next program go on, with back before it.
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

// queueProgram runs a program as the home of its key, which nobody else changes meanwhile. All that
// it reads is here.
func (c *Sequencer) queueProgram(ctx context.Context, pl Plan, req RunRequest, b bucket.Entry) (answer []byte, err error) {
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
				return nil, ErrQueueTimeout
			}
			<-q.next // soon: who takes it along has a deadline, too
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

// runBatch runs a program, and those that have come meanwhile. They have time of their own.
func (c *Sequencer) runBatch(pl Plan, first *queuedProgram, b bucket.Entry) {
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

// runPrograms runs the first of several programs, and as many of the others as can be stored with it.
func (d *decision) runPrograms(ctx context.Context, all []*queuedProgram, b bucket.Entry) error {
	own, _, err := d.Local.Read(kv.Slot{Partition: uint16(d.pl.Partition), Key: d.key})
	if err != nil {
		return NotStarted(err)
	}
	var fresh []*queuedProgram
	for _, q := range all {
		if q.done = d.findStoredReply(q, own); !q.done {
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

// startEffects starts the effects of the programs, in the order in which the programs ran.
func (t *Turn) startEffects() {
	for i, effect := range t.Effects {
		if effect != nil {
			t.programs[i].finish = effect()
		}
	}
}

func programBodies(all []*queuedProgram) [][]byte {
	list := make([][]byte, len(all))
	for i, q := range all {
		list[i] = q.Body
	}
	return list
}

// findStoredReply reports whether a program is to be answered without being run: as it was before, or that
// nobody knows that any more.
func (d *decision) findStoredReply(q *queuedProgram, own kv.Record) bool {
	kept, ok := own.Answered(q.ID)
	switch {
	case !ok:
		late := WriteRequest{ReplyID: q.ID, Fresh: !q.isRetry, ClockOffset: d.Clock.Ahead()}
		q.err = late.CheckID(own, d.Clock.Time())
		return q.err != nil
	case len(kept) == 0:
		q.err = errReplyLost
	default:
		q.answer = kept
	}
	return true
}

// IsRetry reports whether an earlier attempt at the i-th program may still arrive. The program's answer must
// then be stored even if it changes nothing, or that attempt would run on a different state.
func (t *Turn) IsRetry(i int) bool { return t.home != nil && t.programs[i].isRetry }

// confirmUnchanged makes sure that programs which together have changed nothing are answered the truth. It stores the answer of
// a retry, because the first attempt may still arrive. It also stores the answers of programs whose changes cancel out,
// such as a push and a pop: another client has seen the change, so a retry must not make it again.
func (t *Turn) confirmUnchanged(ctx context.Context, answers [][]byte) error {
	if err := t.verifyKeys(ctx); err != nil {
		return err
	}
	kept := make([][]byte, len(answers))
	copy(kept, t.Answers)
	for i, a := range answers {
		if t.IsRetry(i) && kept[i] == nil {
			kept[i] = a
		}
	}
	if t.Answers = kept; !slices.ContainsFunc(kept, func(a []byte) bool { return a != nil }) {
		return t.home.confirmEpoch(ctx)
	}
	return t.storeAtHome(ctx, Put{Ops: []Op{{Verb: VerbResend}}}, nil)
}

var errReplyLost = &kv.Error{
	Code: kv.CodeTimeout, Outcome: kv.Unknown,
	Message: "it was done, but the node that did it is lost, and the answer was too long to be kept by others: read the key",
}

// editAtHome stores what programs have changed.
func (t *Turn) editAtHome(ctx context.Context, ops []Op, ends int64) error {
	if err := (Edit{Options: t.Options, Key: t.Key, Ops: ops}).ValidateOps(); err != nil {
		return err
	}
	return t.storeAtHome(ctx, Put{Ops: ops, Seen: &Seen{Ends: ends}}, nil)
}

// storeAtHome stores an edit of the key, or of several keys of its group, with the answers of the
// programs that may come again.
func (t *Turn) storeAtHome(ctx context.Context, p Put, parts []Change) error {
	p.Options, p.Key = t.Options, t.Key
	p, err := p.ApplyBucket(&t.entry)
	if err != nil {
		return err
	}
	in := requestAtHome(ForwardRequest{Put: p, Fresh: true, Trip: &Trip{}}, t.home, &t.entry)
	in.GroupChanges = parts
	for i, answer := range t.Answers {
		if q := t.programs[i]; !q.ID.IsZero() && answer != nil {
			in.Replies = append(in.Replies, kv.Answer{ID: q.ID, Data: answer})
		}
	}
	for _, q := range t.programs {
		in.BatchSince = append(in.BatchSince, q.since)
	}
	done, err := t.home.applyWrite(ctx, in)
	t.Acked = len(done.Acked)
	if errors.Is(err, ErrChanged) { // a key has ended meanwhile
		return errDeposed // the programs run again
	}
	return err
}
