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

// maxTogether bounds how many programs are stored in one step: their answers are kept with it, beside those of the step
// before, which may still be on their way to the senders.
const maxTogether = kv.MaxAnswers / 2

// queued is a program at the home of its key.
type queued struct {
	Program

	since  kv.WriteID // see [Trip]
	again  bool
	next   chan struct{} // closed once it is answered, or has to go on with those behind it
	over   bool
	answer []byte
	err    error
	finish func(context.Context) // of its [Effect]; nil if it has none
}

// lines are the programs that wait, by their keys. A key is there as long as a program is under way on
// it. The zero lines is ready, and safe for concurrent use.
type lines struct {
	mu sync.Mutex
	of map[kv.Key][]*queued
}

// join reports whether the program goes first: nobody else is at the key.
func (l *lines) join(q *queued) (first bool, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	waiting, busy := l.of[q.Key]
	switch {
	case !busy:
		if l.of == nil {
			l.of = make(map[kv.Key][]*queued)
		}
		l.of[q.Key] = nil
	case len(waiting) >= maxQueue:
		return false, errCrowded
	default:
		l.of[q.Key] = append(waiting, q)
	}
	return !busy, nil
}

// leave takes a program out of the line, and reports whether it still waited.
func (l *lines) leave(q *queued) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	at := slices.Index(l.of[q.Key], q)
	if at >= 0 {
		l.of[q.Key] = slices.Delete(l.of[q.Key], at, at+1)
	}
	return at >= 0
}

// take returns programs that can be stored with first, which has taken so many along already.
func (l *lines) take(first *queued, more int) (some []*queued) {
	l.mu.Lock()
	defer l.mu.Unlock()
	rest := l.of[first.Key][:0:0]
	for _, q := range l.of[first.Key] {
		same := func(o *queued) bool { return !q.ID.IsZero() && o.ID == q.ID } // another attempt, which finds the answer next time
		if len(some) < more && q.Options == first.Options && !same(first) && !slices.ContainsFunc(some, same) {
			some = append(some, q)
		} else {
			rest = append(rest, q)
		}
	}
	l.of[first.Key] = rest
	return some
}

// pass has the next program go on, with back before it.
func (l *lines) pass(key kv.Key, back []*queued) {
	l.mu.Lock()
	defer l.mu.Unlock()
	waiting := slices.Concat(back, l.of[key])
	if len(waiting) == 0 {
		delete(l.of, key)
		return
	}
	l.of[key] = waiting[1:]
	close(waiting[0].next)
}

// runAtHome runs a program as the home of its key, which nobody else changes meanwhile. All that
// it reads is here.
func (c *Coordinator) runAtHome(ctx context.Context, pl plan, req RunRequest, b bucket.Entry) (answer []byte, err error) {
	q := &queued{Program: req.Program, next: make(chan struct{})}
	if req.Trip != nil {
		q.since, q.again = req.Trip.Since, req.Trip.Again
	}
	c.homes.senders.hear(q.ID)
	first, err := c.homes.lines.join(q)
	if err != nil {
		return nil, c.markBusy(err)
	}
	if !first {
		select {
		case <-q.next:
		case <-ctx.Done():
			if c.homes.lines.leave(q) {
				return nil, errNoTurn
			}
			<-q.next // soon: who takes it along has a deadline, too
		}
	}
	if !q.over {
		c.runTogether(pl, q, b) //nolint:contextcheck // who sent the first program may not wait any more
	}
	if q.finish != nil {
		q.finish(ctx)
	}
	return q.answer, q.err
}

// runTogether runs a program, and those that have come meanwhile. They have time of their own.
func (c *Coordinator) runTogether(pl plan, first *queued, b bucket.Entry) {
	ctx, cancel := c.within(c.base, c.Defaults.Timeout)
	defer cancel()
	all := []*queued{first}
	err := c.atHome(ctx, pl, first.Key, true, func(d *decision) error {
		if len(all) == 1 {
			all = append(all, c.homes.lines.take(first, maxTogether-1)...)
		}
		return d.run(ctx, all, b)
	})
	var back []*queued
	for _, q := range all {
		switch {
		case err != nil:
			q.over, q.answer, q.err = true, nil, err
		case !q.over:
			back = append(back, q)
			continue
		}
		if q != first {
			close(q.next)
		}
	}
	c.homes.lines.pass(first.Key, back)
}

// run runs the first of several programs, and as many of the others as can be stored with it.
func (d *decision) run(ctx context.Context, all []*queued, b bucket.Entry) error {
	own, _, err := d.Local.Read(kv.Slot{Partition: uint16(d.pl.partition), Key: d.key})
	if err != nil {
		return beforeWrite(err)
	}
	var fresh []*queued
	for _, q := range all {
		if q.over = d.answered(q, own); !q.over {
			fresh = append(fresh, q)
		}
	}
	if len(fresh) < len(all) { // a repair may have brought an answer that was never committed
		if err := d.confirm(ctx); err != nil || len(fresh) == 0 {
			return err
		}
	}
	t := &Turn{Coordinator: d.Coordinator, Options: all[0].Options, Key: d.key, home: d, bucketOf: b, programs: fresh}
	if t.Options.own = true; len(fresh[0].Body) > applyBytes {
		d.markLarge()
	}
	answers, err := d.Runner.Run(ctx, t, bodies(fresh))
	switch {
	case err != nil && !t.writes:
		return t.judge(err)
	case err != nil:
		return err
	}
	for i, answer := range answers {
		fresh[i].over, fresh[i].answer, fresh[i].err = true, answer, nil
	}
	if !t.writes {
		if err := t.confirm(ctx, answers); err != nil {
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

func bodies(all []*queued) [][]byte {
	list := make([][]byte, len(all))
	for i, q := range all {
		list[i] = q.Body
	}
	return list
}

// answered reports whether a program is to be answered without being run: as it was before, or that
// nobody knows that any more.
func (d *decision) answered(q *queued, own kv.Record) bool {
	kept, ok := own.Answered(q.ID)
	switch {
	case !ok:
		late := intent{again: q.ID, fresh: !q.again, ahead: d.Clock.Ahead()}
		q.err = late.checkID(own, d.Clock.Time())
		return q.err != nil
	case len(kept) == 0:
		q.err = errAnswerLost
	default:
		q.answer = kept
	}
	return true
}

// IsRetry reports whether an earlier attempt at the i-th program may still arrive. The program's answer must
// then be stored even if it changes nothing, or that attempt would run on a different state.
func (t *Turn) IsRetry(i int) bool { return t.home != nil && t.programs[i].again }

// confirm makes sure that programs which together have changed nothing are answered the truth. It stores the answer of
// a retry, because the first attempt may still arrive. It also stores the answers of programs whose changes cancel out,
// such as a push and a pop: another client has seen the change, so a retry must not make it again.
func (t *Turn) confirm(ctx context.Context, answers [][]byte) error {
	if err := t.sure(ctx); err != nil {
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
		return t.home.confirm(ctx)
	}
	return t.storeAtHome(ctx, Put{Ops: []Op{{Verb: verbResend}}}, nil)
}

var errAnswerLost = &kv.Error{
	Code: kv.CodeTimeout, Outcome: kv.Unknown,
	Message: "it was done, but the node that did it is lost, and the answer was too long to be kept by others: read the key",
}

// editAtHome stores what programs have changed.
func (t *Turn) editAtHome(ctx context.Context, ops []Op, ends int64) error {
	if err := (Edit{Options: t.Options, Key: t.Key, Ops: ops}).checkOps(); err != nil {
		return err
	}
	return t.storeAtHome(ctx, Put{Ops: ops, seen: &Seen{Ends: ends}}, nil)
}

// storeAtHome stores an edit of the key, or of several keys of its group, with the answers of the
// programs that may come again.
func (t *Turn) storeAtHome(ctx context.Context, p Put, parts []Change) error {
	p.Options, p.Key = t.Options, t.Key
	p, err := p.in(&t.bucketOf)
	if err != nil {
		return err
	}
	in := ForwardRequest{Put: p, Fresh: true, Trip: &Trip{}}.atHome(t.home, &t.bucketOf)
	in.parts = parts
	for i, answer := range t.Answers {
		if q := t.programs[i]; !q.ID.IsZero() && answer != nil {
			in.answers = append(in.answers, kv.Answer{ID: q.ID, Data: answer})
		}
	}
	for _, q := range t.programs {
		in.over = append(in.over, q.since)
	}
	done, err := t.home.write(ctx, in)
	t.Acked = len(done.Acked)
	if errors.Is(err, ErrChanged) { // a key has ended meanwhile
		return errDeposed // the programs run again
	}
	return err
}
