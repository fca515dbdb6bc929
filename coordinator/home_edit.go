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

// readOptions are the options of reads on which the write rests.
func (in *WriteRequest) readOptions() Options {
	o := in.Options
	o.LocalOnly = in.Home != nil
	return o
}

// PutAtHome has the home of a key write it.
func (c *Sequencer) PutAtHome(ctx context.Context, p Put, b bucket.Entry) (done PutDone, err error) {
	if err := p.CheckHome(&b, c.Defaults.N); err != nil {
		return done, err
	}
	ctx, cancel := c.WithTimeout(ctx, p.Timeout)
	defer cancel()
	return c.newHomeWrite(p, b.Widths).Finish(ctx)
}

// Write is a write on its way to the home of its key.
type Write struct {
	homeCall[PutDone]

	put    Put
	widths bucket.Widths
}

func (c *Sequencer) newHomeWrite(p Put, widths bucket.Widths) *Write {
	w := &Write{homeCall: homeCall[PutDone]{Sequencer: c, id: p.WriteID, delay: HomeDelay, home: true}, put: p, widths: widths}
	w.isFirst = p.First
	w.send = func(ctx context.Context, pl Plan, to kv.NodeID, id kv.WriteID, t Trip, done func(PutDone, error)) {
		req := w.request(pl, id, t)
		c.sendWrite(ctx, pl, to, &req, done)
	}
	return w
}

func (w *Write) request(pl Plan, id kv.WriteID, t Trip) ForwardRequest {
	req := ForwardRequest{Fence: FenceOf(pl), Put: w.put, Fresh: !t.Again, Widths: pl.Widths, Clock: w.Clock.Now(), Trip: &t}
	req.Put.WriteID = id
	return req
}

// BeginWrite sends a write to the home of its key, and does not wait. The caller must call [Write.Finish].
func (c *Sequencer) BeginWrite(ctx context.Context, pl Plan, p Put, widths bucket.Widths) *Write {
	w := c.newHomeWrite(p, widths)
	w.sendNow = func(ctx context.Context, pl Plan, id kv.WriteID, t Trip, done func(PutDone, error)) bool {
		return w.ForwardedNow(ctx, w.request(pl, id, t), done)
	}
	w.started = true
	w.begin(ctx, pl.WithWidths(widths))
	return w
}

// Peek waits for the first reply, and leaves it for [Write.Finish]. It reports whether the write has succeeded, so
// that finish will not block. If alarm fires first, peek sets *late; while *late is set, it does not wait.
func (w *Write) Peek(alarm <-chan time.Time, late *bool) (done PutDone, ok bool) {
	if w.calls.Open == 0 || *late && len(w.calls.Results) == 0 {
		return done, false
	}
	select {
	case a := <-w.calls.Results:
		w.calls.Results <- a
		return a.Value, a.Err == nil && w.view == w.Cluster.View().Digest()
	case <-alarm:
		*late = true
		return done, false
	}
}

// Finish returns once a home has answered, or none can.
func (w *Write) Finish(ctx context.Context) (done PutDone, err error) {
	defer w.releaseID()
	var need int
	err = w.RunWithPlan(ctx, w.put.Key, w.put.N, func(pl Plan) error {
		pl = pl.WithWidths(w.widths)
		need = pl.RepliesNeeded(w.put.W)
		done, err = w.run(ctx, pl)
		return err
	})
	if err != nil {
		err = w.CountFailure(FinishError(w.markInDoubt(err), w.put, need))
	}
	return done, err
}

// CheckHome refuses counts with which two homes could decide at once.
func (p Put) CheckHome(b *bucket.Entry, n int) error {
	if n = b.Wide(n); p.N != n {
		return BadRequest("n=%d: a bucket with homes has one n for all keys, and here that is %d: leave n out", p.N, n)
	}
	if p.Sloppy || !p.W.Overlaps(p.W, p.N) || p.W.ByZone() {
		return BadRequest("w=%v: in a bucket with homes a quorum stores each write: leave w out, or ask for more, and without sloppy", p.W)
	}
	return nil
}

func (c *Sequencer) sendWrite(ctx context.Context, pl Plan, to kv.NodeID, req *ForwardRequest, done func(PutDone, error)) {
	if to == c.Self {
		done(c.serveWrite(ctx, pl, req))
		return
	}
	c.Forward(ctx, pl, to, req, done)
}

// serveWrite decides about a write as the home of its key.
func (c *Sequencer) serveWrite(ctx context.Context, pl Plan, req *ForwardRequest) (done PutDone, err error) {
	b, err := c.BucketOf(req.Put.Key)
	if err != nil {
		return done, err
	}
	if err := c.CheckReachable(ctx, pl, req.Put); err != nil {
		return done, err
	}
	err = c.runAsHome(ctx, pl, req.Put.Key, false, func(d *decision) error {
		done, err = d.applyWrite(ctx, requestAtHome(*req, d, &b))
		return err
	})
	return done, err
}

// requestAtHome is the write as the home of its key is to give it its dot.
func requestAtHome(r ForwardRequest, d *decision, b *bucket.Entry) WriteRequest {
	in := NewRequest(r, d.pl, b)
	in.Home, in.HeardAll, in.Searched, in.Since = d, true, true, r.Trip.Since
	if len(in.Ops) > 0 {
		in.ReplyID, in.WriteID = in.WriteID, kv.WriteID{}
	}
	return in
}

// applyWrite carries out one write.
func (d *decision) applyWrite(ctx context.Context, in WriteRequest) (done PutDone, err error) {
	if len(in.Ops) > MaxOps {
		if err := d.checkStepSize(ctx, &in); err != nil {
			return done, err
		}
		d.markLarge()
	}
	s, err := d.AssignIf(ctx, d.pl, in)
	if errors.Is(err, ErrReceipts) {
		if err := d.checkReceipts(ctx, &in); err != nil {
			return done, err
		}
		s, err = d.AssignIf(ctx, d.pl, in)
	}
	if IsRefusal(err) {
		return done, d.recordRefusal(ctx, in, err)
	}
	if err != nil {
		return done, err
	}
	return d.awaitOutcome(ctx, s)
}

// errNeedsLog says that a write must go through the group's log, because the log record has pending writes.
var errNeedsLog = errors.New("the log record has pending writes")

// isStep reports whether the write is a change that a home decides, as opposed to a copy or a round of the group's log.
func (in *WriteRequest) isStep() bool { return in.Home != nil && !in.IsCopy && in.LogRound == nil }

// needsLog reports whether the write goes through the group's log. One that touches only the log record is committed
// by storing that record, and needs no other round.
func (in *WriteRequest) needsLog() bool {
	if !in.isStep() {
		return false
	}
	item := func(op Op) bool { return op.Item.Kind != 0 }
	return in.queued || in.GroupChanges != nil || in.Key != in.Key.Log() || slices.ContainsFunc(in.Ops, item) || len(in.Seen.ItemsRead()) > 0
}

// checkDirect returns why a write may not be stored straight into its log record.
func (s *Replication) checkDirect(log kv.Record) error {
	if !s.Request.isStep() {
		return nil
	}
	if err := s.Request.Home.CheckLog(log); err != nil || len(log.Pending()) == 0 {
		return err
	}
	return errNeedsLog
}

// CommitInLog runs the write as a step of its group's log.
func (d *decision) CommitInLog(s *Replication, pl Plan) error {
	size := s.SetSlots(pl)
	st := &logStep{opts: s.Request.Options, size: size, frees: s.Request.OnlyRemoves()}
	st.keys = make([]kv.Key, len(s.Slots))
	for i := range s.Slots {
		st.keys[i] = s.Slots[i].Key
	}
	st.decide = func(at Held) ([]Made, error) {
		s.Assignment = Assignment{}
		err := s.MakeChanges(at)
		return s.Changes, err
	}
	if err := d.commitStep(s.Context, st); err != nil {
		if ConsequenceOf(err) == Doubtful { // errors after a step was accepted are of type kv.Error
			return MarkNotRun(err)
		}
		return err
	}
	s.Logged, s.Broadcast = true, st.acks
	return nil
}

// awaitOutcome waits until the answer to a write that has its dot rests on a quorum.
func (d *decision) awaitOutcome(ctx context.Context, s *Replication) (done PutDone, err error) {
	if s.Logged && len(s.Changes) > 0 {
		return s.BuildReply(), nil
	}
	if !s.Logged {
		done, err = d.Replicate(ctx, d.pl, s)
	}
	if err == nil && len(s.Changes) == 0 {
		return s.BuildUnchangedReply(), d.confirmUnchanged(ctx, nil)
	}
	if err == nil {
		_ = d.awaitLocalCommit(s) // a quorum has it
	}
	return done, err
}

// RefusedBefore is kept as the answer to an edit whose condition did not hold.
var RefusedBefore = []byte("refused")

var ErrRefusedBefore = &kv.Error{
	Code: kv.CodePrecondition, Outcome: kv.NotApplied,
	Message: "an earlier attempt was refused, for the key was not as the request asks: send it as a new one",
}

// recordRefusal answers a write that was refused. If another attempt may still come, which could find
// things changed, the refusal is kept.
func (d *decision) recordRefusal(ctx context.Context, in WriteRequest, err error) error {
	e, ours := errors.AsType[*kv.Error](err)
	again := !in.Fresh && !in.ReplyID.IsZero() && in.Replies == nil
	if !d.exclusive || !again || !ours || e.Code != kv.CodePrecondition || e == ErrRefusedBefore {
		return d.confirmUnchanged(ctx, err)
	}
	in.Ops, in.Premise = []Op{{Verb: VerbResend}}, PremiseNone
	in.Replies = []kv.Answer{{ID: in.ReplyID, Data: RefusedBefore}}
	if _, failed := d.applyWrite(ctx, in); failed != nil {
		return failed
	}
	return err
}

// awaitLocalCommit waits until this node shows what it has decided, on which the next request rests. If
// its disk fails or is too slow for that, the node is the home no more.
func (d *decision) awaitLocalCommit(s *Replication) error {
	if over, err := s.CommitResult(); over && err == nil {
		return nil
	}
	for waited := time.Duration(0); waited < HomeDiskTimeout; {
		took, ok := d.AwaitTick(s.CommitDone())
		if !ok {
			break
		}
		waited += TickCredit(took)
	}
	if over, err := s.CommitResult(); over && err == nil {
		return nil
	}
	d.Avoid(d.Self)
	d.homes.endTerm(d.pl.Partition, d.number)
	return errOwnDisk
}

var errOwnDisk = &kv.Error{
	Code: kv.CodeOverloaded, Outcome: kv.NotApplied, RetryAfter: time.Second,
	Message: "the home of the key cannot store it on its own disk: ask another node",
}

// CheckPremise returns why an edit must not happen to a key with that own record. It is called in the
// store's serial order.
func (d *decision) CheckPremise(in *WriteRequest, own kv.Record) error {
	if in.Premise == PremiseNone || in.Known != nil {
		return nil
	}
	over := own.Over(d.Clock.Now())
	kinds, known := d.Local.Kinds(kv.Slot{Partition: uint16(d.pl.Partition), Key: d.key}, over)
	if !known {
		return ErrKindsUnknown
	}
	if own.Shows(over) {
		kinds = append(kinds, 0)
	}
	if (len(kinds) == 0 || in.Premise == PremiseSome) && !d.TryLock() {
		return ErrNeedsLock // another request may bring another kind, or take the last item away
	}
	in.KindsBefore = kinds
	return in.Premise.Judge(in.Key, in.Ops[0].Item.Kind, kinds)
}

// ErrKindsUnknown: the items must be read to know which kinds there are.
var ErrKindsUnknown = errors.New("the numbers of items are not known")

// hasEnded reports whether the request of an answer cannot come again. A node that was killed never says so: its large
// answers, such as popped jobs, would be written again with each change of the key.
func (in *WriteRequest) hasEnded(a kv.Answer) bool {
	if precedes(a.ID, in.Since) || slices.ContainsFunc(in.BatchSince, func(since kv.WriteID) bool { return precedes(a.ID, since) }) {
		return true
	}
	return in.BatchSince != nil && len(a.Data) > largeReply && in.Home.SilentFor(a.ID) > 2*in.Timeout
}

// largeReply is about the size of a record without answers, in bytes.
const largeReply = 128

// StampVersion is next as the home writes it in the place of was.
func (in *WriteRequest) StampVersion(next, was kv.Record, answers ...kv.Answer) kv.Record {
	next.NMax = max(next.NMax, uint8(in.Width))
	return next.By(in.Home.Epoch(), in.Home.NextStep(), was, in.hasEnded, answers...)
}

// beforeEdit returns why an edit must not happen at this home, or that it is over without one.
func (s *Replication) beforeEdit(at Held, base []kv.Record) (over bool, err error) {
	if err := s.Request.Home.CheckCaughtUp(at.Records[0]); err != nil {
		return false, err
	}
	if again, err := s.repeatReply(at, base); again || err != nil {
		return again, err
	}
	if err := s.Request.checkAttemptWithoutHome(base); err != nil {
		return false, err
	}
	return false, s.Request.Home.CheckPremise(&s.Request, base[0])
}

// repeatReply answers an edit that comes again as it was answered first. The first attempt may not be committed yet, so
// the record with its answer is written again: committing that step commits all before it.
func (s *Replication) repeatReply(at Held, base []kv.Record) (again bool, err error) {
	for found, r := range base {
		kept, ok := r.Answered(s.Request.ReplyID)
		if !ok {
			continue
		}
		if bytes.Equal(kept, RefusedBefore) {
			return true, ErrRefusedBefore
		}
		next := make([]editedRecord, len(base))
		for i := range base {
			next[i].record = base[i]
		}
		next[found] = editedRecord{record: s.Request.StampVersion(r, r), repeated: true}
		s.Assignment = Assignment{reap: at.Reap, record: next[0].record}
		if s.Changes, err = s.listChanges(at.Records, base, next); err == nil {
			s.ops, s.ends, err = decodeReply(kept)
		}
		return true, err
	}
	for _, r := range base {
		if err := s.Request.CheckID(r, s.Clock.Time()); err != nil {
			return false, err
		}
	}
	return false, nil
}

// recordReply puts the home into the records that the edit has changed, and its answer into the
// first. If it has changed nothing, that is noted only where another attempt may still come.
func (in *WriteRequest) recordReply(base []kv.Record, next []editedRecord, done []OpDone, e *editor) error {
	changed := firstChange(base, next)
	switch {
	case changed < 0 && !in.Home.TryLock():
		return ErrNeedsLock
	case changed < 0 && in.Fresh && in.Replies == nil:
		return nil
	case changed < 0 || in.Replies != nil: // a retry of a program looks for its answer in the key's own record
		next[0].repeated, changed = true, 0
	}
	for i := range next {
		if !next[i].differsFrom(&base[i]) {
			continue
		}
		next[i].repeated = true
		var answers []kv.Answer
		if i == changed {
			answers = in.repliesToKeep(done, next[0].record.Conclude(e.by.Stamp).End())
		}
		next[i].record = in.StampVersion(next[i].record, base[i], answers...)
	}
	return nil
}

// differsFrom reports whether the record is to be stored in the place of was.
func (e *editedRecord) differsFrom(was *kv.Record) bool { return e.repeated || !was.Covers(e.record) }

// firstChange returns the place of the first record that changes, -1 if none does.
func firstChange(base []kv.Record, next []editedRecord) int {
	for i := range next {
		if next[i].differsFrom(&base[i]) {
			return i
		}
	}
	return -1
}

// repliesToKeep returns the answers that are kept with the changes.
func (in *WriteRequest) repliesToKeep(done []OpDone, ends int64) []kv.Answer {
	if in.Replies != nil || in.ReplyID.IsZero() {
		return in.Replies
	}
	return []kv.Answer{{ID: in.ReplyID, Data: AppendOpsDone(nil, PutDone{Ops: done, Ends: ends})}}
}

func decodeReply(kept []byte) ([]OpDone, int64, error) {
	rd := wire.NewReader(kept)
	var d PutDone
	ReadOpsDone(rd, &d)
	return d.Ops, d.Ends, rd.Close()
}
