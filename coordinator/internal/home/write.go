package home

import (
	"context"
	"errors"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/internal/write"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// BeginWrite sends a write to the home of its key, and does not wait. The caller must call [Write.Finish].
func (c *Sequencer) BeginWrite(ctx context.Context, pl quorum.Plan, p message.Put, widths bucket.Widths) *Write {
	w := c.newHomeWrite(p, widths)
	w.sendNow = func(ctx context.Context, pl quorum.Plan, id kv.WriteID, t message.Trip, done func(message.PutDone, error)) bool {
		return w.ForwardedNow(ctx, w.request(pl, id, t), done)
	}
	w.started = true
	w.begin(ctx, pl.WithWidths(widths))
	return w
}

// Forwarded coordinates a write that another node has forwarded. This node must be a replica of the key, or a fallback
// node for one.
func (c *Sequencer) Forwarded(ctx context.Context, req message.ForwardRequest) (message.PutDone, error) {
	if c.Lifetime.Err() != nil {
		return message.PutDone{}, fanout.ErrShuttingDown
	}
	v := c.Cluster.View()
	if v.Digest() != req.Fence.Digest {
		return message.PutDone{}, &message.StaleViewError{View: v}
	}
	pl, err := quorum.NewPlan(v, req.Put.Key, req.Put.N)
	if err != nil {
		return message.PutDone{}, err
	}
	if req.StandInFor == 0 && !pl.Owns(c.Self) || req.StandInFor != 0 && !pl.Owns(req.StandInFor) {
		return message.PutDone{}, message.ErrNotOwner
	}
	if err := pl.CheckCount("w", req.Put.W); err != nil {
		return message.PutDone{}, err
	}
	pl = pl.WithWidths(req.Widths)
	c.Clock.Hear(req.Clock)
	ctx, cancel := c.WithTimeout(ctx, fanout.ReplyTimeout(ctx))
	defer cancel()
	b, err := c.BucketOf(req.Put.Key)
	if err != nil {
		return message.PutDone{}, err
	}
	var done message.PutDone
	switch {
	case !b.Homed && req.Trip != nil:
		return done, errNotHomedYet
	case !b.Homed:
		done, err = c.Coordinate(ctx, pl, req)
	case req.Trip == nil: // the sender has not heard yet that the bucket has homes
		return c.PutAtHome(ctx, req.Put, b)
	default:
		home := c.chooseHome(pl, req.Trip)
		done, err = callHome(ctx, c, home, func(done func(message.PutDone, error)) { c.sendWrite(ctx, pl, home, &req, done) })
	}
	return done, message.FinishError(err, req.Put, pl.RepliesNeeded(req.Put.W))
}

// errNotHomedYet refuses a write that is meant for a home, on a node that has not learned yet that the bucket has homes.
// If two such nodes coordinated it without a home, an increment would be applied twice.
var errNotHomedYet = &kv.Error{
	Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
	Message: "a replica has not learned yet that the bucket has homes: try again",
}

// PutAtHome sends a validated write to the home of its key, and waits for the reply.
func (c *Sequencer) PutAtHome(ctx context.Context, p message.Put, b bucket.Entry) (done message.PutDone, err error) {
	if err := p.CheckHome(&b, c.Defaults.N); err != nil {
		return done, err
	}
	ctx, cancel := c.WithTimeout(ctx, p.Timeout)
	defer cancel()
	return c.newHomeWrite(p, b.Widths).Finish(ctx)
}

// Write is a write on its way to the home of its key.
type Write struct {
	homeCall[message.PutDone]

	put    message.Put
	widths bucket.Widths
}

func (c *Sequencer) newHomeWrite(p message.Put, widths bucket.Widths) *Write {
	w := &Write{homeCall: homeCall[message.PutDone]{Sequencer: c, id: p.WriteID, delay: fanout.HomeDelay, home: true}, put: p, widths: widths}
	w.isFirst = p.First
	w.send = func(ctx context.Context, pl quorum.Plan, to kv.NodeID, id kv.WriteID, t message.Trip, done func(message.PutDone, error)) {
		req := w.request(pl, id, t)
		c.sendWrite(ctx, pl, to, &req, done)
	}
	return w
}

func (w *Write) request(pl quorum.Plan, id kv.WriteID, t message.Trip) message.ForwardRequest {
	req := message.ForwardRequest{Fence: message.FenceOf(pl), Put: w.put, Fresh: !t.Again, Widths: pl.Widths, Clock: w.Clock.Now(), Trip: &t}
	req.Put.WriteID = id
	return req
}

// Peek waits for the first reply, and leaves it for [Write.Finish]. It reports whether the write has succeeded, so
// that finish will not block. If alarm fires first, peek sets *late; while *late is set, it does not wait.
func (w *Write) Peek(alarm <-chan time.Time, late *bool) (done message.PutDone, ok bool) {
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

// Finish waits until a home has replied, or none is left to try.
func (w *Write) Finish(ctx context.Context) (done message.PutDone, err error) {
	defer w.releaseID()
	var need int
	err = w.RunWithPlan(ctx, w.put.Key, w.put.N, func(pl quorum.Plan) error {
		pl = pl.WithWidths(w.widths)
		need = pl.RepliesNeeded(w.put.W)
		done, err = w.run(ctx, pl)
		return err
	})
	if err != nil {
		err = w.CountFailure(message.FinishError(w.markInDoubt(err), w.put, need))
	}
	return done, err
}

func (c *Sequencer) sendWrite(
	ctx context.Context, pl quorum.Plan, to kv.NodeID, req *message.ForwardRequest, done func(message.PutDone, error),
) {
	if to == c.Self {
		done(c.serveWrite(ctx, pl, req))
		return
	}
	c.Forward(ctx, pl, to, req, done)
}

// serveWrite executes a write as the home of its key.
func (c *Sequencer) serveWrite(ctx context.Context, pl quorum.Plan, req *message.ForwardRequest) (done message.PutDone, err error) {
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

// applyWrite executes one write and returns its reply.
func (d *decision) applyWrite(ctx context.Context, in write.Request) (done message.PutDone, err error) {
	if len(in.Ops) > message.MaxOps {
		if err := d.checkStepSize(ctx, &in); err != nil {
			return done, err
		}
		d.markLarge()
	}
	s, err := d.AssignIf(ctx, d.pl, in)
	if errors.Is(err, write.ErrReceipts) {
		if err := d.checkReceipts(ctx, &in); err != nil {
			return done, err
		}
		s, err = d.AssignIf(ctx, d.pl, in)
	}
	if message.IsRefusal(err) {
		return done, d.recordRefusal(ctx, in, err)
	}
	if err != nil {
		return done, err
	}
	return d.awaitOutcome(ctx, s)
}

// CommitInLog runs a write as a step of its group's log, and returns when the step is complete.
func (d *decision) CommitInLog(s *write.Replication, pl quorum.Plan) error {
	size := s.SetSlots(pl)
	st := &logStep{opts: s.Request.Options, size: size, frees: s.Request.OnlyRemoves()}
	st.keys = make([]kv.Key, len(s.Slots))
	for i := range s.Slots {
		st.keys[i] = s.Slots[i].Key
	}
	st.decide = func(at message.Held) ([]message.Made, error) {
		s.Assignment = write.Assignment{}
		err := s.MakeChanges(at)
		return s.Changes, err
	}
	if err := d.commitStep(s.Context, st); err != nil {
		if message.ConsequenceOf(err) == message.Doubtful { // errors after a step was accepted are of type kv.Error
			return message.MarkNotRun(err)
		}
		return err
	}
	s.Logged, s.Broadcast = true, st.acks
	return nil
}

// awaitOutcome waits until a quorum has stored a write that the local store has accepted. If the write changed nothing,
// it confirms the epoch instead.
func (d *decision) awaitOutcome(ctx context.Context, s *write.Replication) (done message.PutDone, err error) {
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
		_ = d.awaitLocalCommit(s, 0) // a quorum has it
	}
	return done, err
}

// recordRefusal confirms and returns the refusal of a write. If another attempt may still arrive, it also stores the
// refusal, because that attempt could find the key changed and succeed.
func (d *decision) recordRefusal(ctx context.Context, in write.Request, err error) error {
	e, ours := errors.AsType[*kv.Error](err)
	again := !in.Fresh && !in.ReplyID.IsZero() && in.Replies == nil
	if !d.exclusive || !again || !ours || e.Code != kv.CodePrecondition || e == write.ErrRefusedBefore {
		return d.confirmUnchanged(ctx, err)
	}
	in.Ops, in.Premise = []message.Op{{Verb: message.VerbResend}}, message.PremiseNone
	in.Replies = []kv.Answer{{ID: in.ReplyID, Data: write.RefusedBefore}}
	if _, failed := d.applyWrite(ctx, in); failed != nil {
		return failed
	}
	return err
}

// awaitLocalCommit waits until this node's store has committed a write, because the next request reads from there. If
// the disk fails or is too slow, it ends the term.
// stepBytes is the size of the step that the write belongs to: a large one gets more time.
func (d *decision) awaitLocalCommit(s *write.Replication, stepBytes int) error {
	if over, err := s.CommitResult(); over && err == nil {
		return nil
	}
	limit := fanout.HomeDiskTimeout
	if stepBytes > largeStepBytes || d.LargeSteps.Load() > 0 { // all groups share the store
		limit = message.MaxTimeout
	}
	for waited := time.Duration(0); waited < limit; {
		took, ok := d.AwaitTick(s.CommitDone())
		if !ok {
			break
		}
		waited += fanout.TickCredit(took)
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

// CheckPremise returns an error if the precondition of an edit does not hold for the key with the given record. It is
// called in the store's serial order.
func (d *decision) CheckPremise(in *write.Request, own kv.Record) error {
	if in.Premise == message.PremiseNone || in.Known != nil {
		return nil
	}
	over := own.Over(d.Clock.Now())
	kinds, known := d.Local.Kinds(kv.Slot{Partition: uint16(d.pl.Partition), Key: d.key}, over)
	if !known {
		return write.ErrKindsUnknown
	}
	if own.Shows(over) {
		kinds = append(kinds, 0)
	}
	if (len(kinds) == 0 || in.Premise == message.PremiseSome) && !d.TryLock() {
		return write.ErrNeedsLock // a concurrent request may add another kind, or remove the last item
	}
	in.KindsBefore = kinds
	return in.Premise.Judge(in.Key, in.Ops[0].Item.Kind, kinds)
}

// requestAtHome returns the request with which the home of a key executes a forwarded write.
func requestAtHome(r message.ForwardRequest, d *decision, b *bucket.Entry) write.Request {
	in := write.NewRequest(r, d.pl, b)
	in.Home, in.HeardAll, in.Searched, in.Since = d, true, true, r.Trip.Since
	if len(in.Ops) > 0 {
		in.ReplyID, in.WriteID = in.WriteID, kv.WriteID{}
	}
	return in
}

// switchTime bounds how long a node may go on writing without a home after a bucket's homes were turned on.
const switchTime = time.Minute

// checkReceipts returns an error if a replica has a receipt of the edit. A replica that does not reply may have one if the
// edit began before the bucket's last change, or soon after it. Other edits wait only for a quorum: they are usually
// retried because a replica has stopped.
func (d *decision) checkReceipts(ctx context.Context, in *write.Request) error {
	b, err := d.BucketOf(d.key)
	if err != nil {
		return err
	}
	err = d.checkNoReceipts(ctx, in.ReceiptItems(), isNearSwitch(in.ReplyID, &b))
	in.ReceiptsChecked = err == nil
	return err
}

// isNearSwitch reports whether a request may have begun before all nodes knew that the bucket has homes.
func isNearSwitch(id kv.WriteID, b *bucket.Entry) bool {
	return id.Issued().Before(b.Last.At.Time().Add(switchTime))
}

// checkNoReceipts returns [write.ErrAttemptedWithoutHome] if a quorum has one of the receipts. With askAll it asks every
// replica, and returns that error also if one does not reply.
func (d *decision) checkNoReceipts(ctx context.Context, receipts []message.Item, askAll bool) error {
	q := d.quorumRequest(&message.Under{Items: receipts})
	if q.AwaitAll = true; askAll {
		q.Need = quorum.All
	}
	found, err := d.Collect(ctx, d.pl, q.BestEffort())
	if err != nil {
		return message.NotStarted(err)
	}
	for i := range found.Items {
		if !found.RecordAt(i + 1).Merged.Absent() {
			return write.ErrAttemptedWithoutHome
		}
	}
	if found.Tally.Progress() != quorum.Reached && askAll {
		return write.ErrAttemptedWithoutHome
	}
	return nil
}

// checkStepSize refuses a step that is certainly too large, before its records are read, and one that a member could not
// decode. The round that commits a step checks its exact size.
func (c *Sequencer) checkStepSize(ctx context.Context, in *write.Request) error {
	if in.Size()+leastRecordBytes*len(in.Ops) > MaxStepBytes {
		return errStepTooLarge
	}
	// An operation changes at most an item and the record of its key.
	if c.Large == nil || 2*len(in.Ops) < kv.MaxPendingWritesOld || len(in.RecordKeys()) <= kv.MaxPendingWritesOld {
		return nil
	}
	return c.Large(ctx)
}

// leastRecordBytes is less than what any record adds to a step.
const leastRecordBytes = 56
