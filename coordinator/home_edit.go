package coordinator

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/starling-kv/starling/bucket"
	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
)

// This file has what a home makes of the writes that come to it.

// epoch is the number of the home that decides, 0 if none does.
func (d *decision) epoch() uint64 {
	if d == nil {
		return 0
	}
	return d.number
}

// reading are the options of reads on which the write rests.
func (in *intent) reading() Options {
	o := in.Options
	o.own = in.home != nil
	return o
}

// putAtHome has the home of a key write it.
func (c *Coordinator) putAtHome(ctx context.Context, p Put, b bucket.Entry) (done PutDone, err error) {
	if err := p.checkHome(&b, c.Defaults.N); err != nil {
		return done, err
	}
	ctx, cancel := c.within(ctx, p.Timeout)
	defer cancel()
	return c.newHomeWrite(p, b.Widths).finish(ctx)
}

// homeWrite is a write on its way to the home of its key.
type homeWrite struct {
	errand[PutDone]

	put    Put
	widths bucket.Widths
}

func (c *Coordinator) newHomeWrite(p Put, widths bucket.Widths) *homeWrite {
	w := &homeWrite{errand: errand[PutDone]{Coordinator: c, id: p.WriteID, patience: patienceWithHome, home: true}, put: p, widths: widths}
	w.unsent = p.First
	w.do = func(ctx context.Context, pl plan, to kv.NodeID, id kv.WriteID, t Trip, done func(PutDone, error)) {
		req := w.request(pl, id, t)
		c.decideAt(ctx, pl, to, &req, done)
	}
	return w
}

func (w *homeWrite) request(pl plan, id kv.WriteID, t Trip) ForwardRequest {
	req := ForwardRequest{Fence: pl.fence(), Put: w.put, Fresh: !t.Again, Widths: pl.widths, Clock: w.Clock.Now(), Trip: &t}
	req.Put.WriteID = id
	return req
}

// finish returns once a home has answered, or none can.
func (w *homeWrite) finish(ctx context.Context) (done PutDone, err error) {
	defer w.end()
	var need int
	err = w.restarting(ctx, w.put.Key, w.put.N, func(pl plan) error {
		pl = pl.across(w.widths)
		need = pl.answers(w.put.W)
		done, err = w.run(ctx, pl)
		return err
	})
	if err != nil {
		err = w.counted(truthful(w.inDoubt(err), w.put, need))
	}
	return done, err
}

// checkHome refuses counts with which two homes could decide at once.
func (p Put) checkHome(b *bucket.Entry, n int) error {
	if n = b.Wide(n); p.N != n {
		return badRequest("n=%d: a bucket with homes has one n for all keys, and here that is %d: leave n out", p.N, n)
	}
	if p.Sloppy || !p.W.meets(p.W, p.N) || p.W.byZone() {
		return badRequest("w=%v: in a bucket with homes a quorum stores each write: leave w out, or ask for more, and without sloppy", p.W)
	}
	return nil
}

func (c *Coordinator) decideAt(ctx context.Context, pl plan, to kv.NodeID, req *ForwardRequest, done func(PutDone, error)) {
	if to == c.Self {
		done(c.decideHere(ctx, pl, req))
		return
	}
	c.forward(ctx, pl, to, req, done)
}

// decideHere decides about a write as the home of its key.
func (c *Coordinator) decideHere(ctx context.Context, pl plan, req *ForwardRequest) (done PutDone, err error) {
	b, err := c.bucket(req.Put.Key)
	if err != nil {
		return done, err
	}
	if err := c.reachable(ctx, pl, req.Put); err != nil {
		return done, err
	}
	err = c.atHome(ctx, pl, req.Put.Key, false, func(d *decision) error {
		done, err = d.write(ctx, req.atHome(d, &b))
		return err
	})
	return done, err
}

// atHome is the write as the home of its key is to give it its dot.
func (r ForwardRequest) atHome(d *decision, b *bucket.Entry) intent {
	in := r.intent(d.pl, b)
	in.home, in.complete, in.searched, in.since = d, true, true, r.Trip.Since
	if len(in.Ops) > 0 {
		in.again, in.WriteID = in.WriteID, kv.WriteID{}
	}
	return in
}

// write carries out one write.
func (d *decision) write(ctx context.Context, in intent) (done PutDone, err error) {
	if len(in.Ops) > MaxOps {
		if err := d.checkStepSize(ctx, &in); err != nil {
			return done, err
		}
		d.markLarge()
	}
	s, err := d.assignIf(ctx, d.pl, in)
	if errors.Is(err, errReceipts) {
		if err := d.checkReceipts(ctx, &in); err != nil {
			return done, err
		}
		s, err = d.assignIf(ctx, d.pl, in)
	}
	if refuses(err) {
		return done, d.refuse(ctx, in, err)
	}
	if err != nil {
		return done, err
	}
	return d.conclude(ctx, s)
}

// errQueue says that a write must go through the group's log, because the log record has pending writes.
var errQueue = errors.New("the log record has pending writes")

// isStep reports whether the write is a change that a home decides, as opposed to a copy or a round of the group's log.
func (in *intent) isStep() bool { return in.home != nil && !in.copies && in.round == nil }

// needsLog reports whether the write goes through the group's log. One that touches only the log record is committed
// by storing that record, and needs no other round.
func (in *intent) needsLog() bool {
	if !in.isStep() {
		return false
	}
	item := func(op Op) bool { return op.Item.Kind != 0 }
	return in.queued || in.parts != nil || in.Key != in.Key.Log() || slices.ContainsFunc(in.Ops, item) || len(in.seen.items()) > 0
}

// checkDirect returns why a write may not be stored straight into its log record.
func (s *replication) checkDirect(log kv.Record) error {
	if !s.in.isStep() {
		return nil
	}
	if err := s.in.home.checkLog(log); err != nil || len(log.Pending()) == 0 {
		return err
	}
	return errQueue
}

// commitInLog runs the write as a step of its group's log.
func (s *replication) commitInLog(pl plan) error {
	size := s.setSlots(pl)
	st := &logStep{opts: s.in.Options, size: size, frees: s.in.removes()}
	st.keys = make([]kv.Key, len(s.slots))
	for i := range s.slots {
		st.keys[i] = s.slots[i].Key
	}
	st.decide = func(at Held) ([]Made, error) {
		s.assignment = assignment{}
		err := s.makeChanges(at)
		return s.all, err
	}
	if err := s.in.home.commit(s.ctx, st); err != nil {
		if consequenceOf(err) == doubtful { // errors after a step was accepted are of type kv.Error
			return MarkNotRun(err)
		}
		return err
	}
	s.logged, s.round = true, st.acks
	return nil
}

// conclude waits until the answer to a write that has its dot rests on a quorum.
func (d *decision) conclude(ctx context.Context, s *replication) (done PutDone, err error) {
	if s.logged && len(s.all) > 0 {
		return s.done(), nil
	}
	if !s.logged {
		done, err = d.carry(ctx, d.pl, s)
	}
	if err == nil && len(s.all) == 0 {
		return s.unchanged(), d.answers(ctx, nil)
	}
	if err == nil {
		_ = d.settle(s) // a quorum has it
	}
	return done, err
}

// refusedBefore is kept as the answer to an edit whose condition did not hold.
var refusedBefore = []byte("refused")

var errRefusedBefore = &kv.Error{
	Code: kv.CodePrecondition, Outcome: kv.NotApplied,
	Message: "an earlier attempt was refused, for the key was not as the request asks: send it as a new one",
}

// refuse answers a write that was refused. If another attempt may still come, which could find
// things changed, the refusal is kept.
func (d *decision) refuse(ctx context.Context, in intent, err error) error {
	e, ours := errors.AsType[*kv.Error](err)
	again := !in.fresh && !in.again.IsZero() && in.answers == nil
	if !d.alone || !again || !ours || e.Code != kv.CodePrecondition || e == errRefusedBefore {
		return d.answers(ctx, err)
	}
	in.Ops, in.Premise, in.answers = []Op{{Verb: verbResend}}, PremiseNone, []kv.Answer{{ID: in.again, Data: refusedBefore}}
	if _, failed := d.write(ctx, in); failed != nil {
		return failed
	}
	return err
}

// settle waits until this node shows what it has decided, on which the next request rests. If
// its disk fails or is too slow for that, the node is the home no more.
func (d *decision) settle(s *replication) error {
	if over, err := s.commit.result(); over && err == nil {
		return nil
	}
	for waited := time.Duration(0); waited < homePatience; {
		took, ok := d.awaitTick(s.commit.wait())
		if !ok {
			break
		}
		waited += tickCredit(took)
	}
	if over, err := s.commit.result(); over && err == nil {
		return nil
	}
	d.shun(d.Self)
	d.homes.leave(d.pl.partition, d.number)
	return errOwnDisk
}

var errOwnDisk = &kv.Error{
	Code: kv.CodeOverloaded, Outcome: kv.NotApplied, RetryAfter: time.Second,
	Message: "the home of the key cannot store it on its own disk: ask another node",
}

// permits returns why an edit must not happen to a key with that own record. It is called in the
// store's serial order.
func (d *decision) permits(in *intent, own kv.Record) error {
	if in.Premise == PremiseNone || in.known != nil {
		return nil
	}
	over := own.Over(d.Clock.Now())
	kinds, known := d.Local.Kinds(kv.Slot{Partition: uint16(d.pl.partition), Key: d.key}, over)
	if !known {
		return errUncounted
	}
	if own.Shows(over) {
		kinds = append(kinds, 0)
	}
	if (len(kinds) == 0 || in.Premise == PremiseSome) && !d.isAlone() {
		return errTurn // another request may bring another kind, or take the last item away
	}
	in.kinds = kinds
	return in.Premise.Judge(in.Key, in.Ops[0].Item.Kind, kinds)
}

// errUncounted: the items must be read to know which kinds there are.
var errUncounted = errors.New("the numbers of items are not known")

// isOver reports whether the request of an answer cannot come again. A node that was killed never says so: its large
// answers, such as popped jobs, would be written again with each change of the key.
func (in *intent) isOver(a kv.Answer) bool {
	if isOver(a.ID, in.since) || slices.ContainsFunc(in.over, func(since kv.WriteID) bool { return isOver(a.ID, since) }) {
		return true
	}
	return in.over != nil && len(a.Data) > largeAnswer && in.home.homes.senders.silentFor(a.ID) > 2*in.Timeout
}

// largeAnswer is about the size of a record without answers, in bytes.
const largeAnswer = 128

// byHome is next as the home writes it in the place of was.
func (in *intent) byHome(next, was kv.Record, answers ...kv.Answer) kv.Record {
	next.NMax = max(next.NMax, uint8(in.n))
	return next.By(in.home.number, in.home.term.nextStep(), was, in.isOver, answers...)
}

// beforeEdit returns why an edit must not happen at this home, or that it is over without one.
func (s *replication) beforeEdit(at Held, base []kv.Record) (over bool, err error) {
	if err := s.in.home.checkCaughtUp(at.Records[0]); err != nil {
		return false, err
	}
	if again, err := s.answeredBefore(at, base); again || err != nil {
		return again, err
	}
	if err := s.in.checkAttemptWithoutHome(base); err != nil {
		return false, err
	}
	return false, s.in.home.permits(&s.in, base[0])
}

// answeredBefore answers an edit that comes again as it was answered first. The first attempt may not be committed yet, so
// the record with its answer is written again: committing that step commits all before it.
func (s *replication) answeredBefore(at Held, base []kv.Record) (again bool, err error) {
	for found, r := range base {
		kept, ok := r.Answered(s.in.again)
		if !ok {
			continue
		}
		if bytes.Equal(kept, refusedBefore) {
			return true, errRefusedBefore
		}
		next := make([]edited, len(base))
		for i := range base {
			next[i].record = base[i]
		}
		next[found] = edited{record: s.in.byHome(r, r), repeated: true}
		s.assignment = assignment{reap: at.Reap, record: next[0].record}
		if s.all, err = s.made(at.Records, base, next); err == nil {
			s.ops, s.ends, err = readAnswer(kept)
		}
		return true, err
	}
	for _, r := range base {
		if err := s.in.checkID(r, s.Clock.Time()); err != nil {
			return false, err
		}
	}
	return false, nil
}

// noteAnswer puts the home into the records that the edit has changed, and its answer into the
// first. If it has changed nothing, that is noted only where another attempt may still come.
func (in *intent) noteAnswer(base []kv.Record, next []edited, done []OpDone, e *editor) error {
	changed := firstChange(base, next)
	switch {
	case changed < 0 && !in.home.isAlone():
		return errTurn
	case changed < 0 && in.fresh && in.answers == nil:
		return nil
	case changed < 0 || in.answers != nil: // a retry of a program looks for its answer in the key's own record
		next[0].repeated, changed = true, 0
	}
	for i := range next {
		if !next[i].changes(&base[i]) {
			continue
		}
		next[i].repeated = true
		var answers []kv.Answer
		if i == changed {
			answers = in.keeps(done, next[0].record.Conclude(e.by.Stamp).End())
		}
		next[i].record = in.byHome(next[i].record, base[i], answers...)
	}
	return nil
}

// changes reports whether the record is to be stored in the place of was.
func (e *edited) changes(was *kv.Record) bool { return e.repeated || !was.Covers(e.record) }

// firstChange returns the place of the first record that changes, -1 if none does.
func firstChange(base []kv.Record, next []edited) int {
	for i := range next {
		if next[i].changes(&base[i]) {
			return i
		}
	}
	return -1
}

// keeps returns the answers that are kept with the changes.
func (in *intent) keeps(done []OpDone, ends int64) []kv.Answer {
	if in.answers != nil || in.again.IsZero() {
		return in.answers
	}
	return []kv.Answer{{ID: in.again, Data: appendOpsDone(nil, PutDone{Ops: done, Ends: ends})}}
}

func readAnswer(kept []byte) ([]OpDone, int64, error) {
	rd := wire.NewReader(kept)
	var d PutDone
	readOpsDone(rd, &d)
	return d.Ops, d.Ends, rd.Close()
}
