package home

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/internal/write"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// ServeForward executes a write to a linearizable bucket that another node has forwarded to this replica.
func (sq *Sequencer) ServeForward(ctx context.Context, pl quorum.Plan, req message.ForwardRequest) (message.PutResult, error) {
	home := sq.chooseHome(pl, req.Retry)
	return callHome(ctx, sq, home, func(to kv.NodeID, done func(message.PutResult, error)) { sq.sendWrite(ctx, pl, to, &req, done) })
}

// ErrNotHomedYet refuses a request for a key's home (leader replica) because this node does not know yet that
// the bucket is linearizable. If this node ran the request without a leader, a retry at the real leader could
// apply it a second time.
var ErrNotHomedYet = &kv.Error{
	Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
	Message: "a replica has not learned yet that the bucket has homes: try again",
}

func (sq *Sequencer) sendWrite(
	ctx context.Context, pl quorum.Plan, to kv.NodeID, req *message.ForwardRequest, done func(message.PutResult, error),
) {
	if to == sq.pool.Self {
		done(sq.writeAsHome(ctx, pl, req))
		return
	}
	sq.writer.Forward(ctx, pl, to, req, done)
}

// writeAsHome executes a write on this node, as the key's home (leader replica).
func (sq *Sequencer) writeAsHome(ctx context.Context, pl quorum.Plan, req *message.ForwardRequest) (done message.PutResult, err error) {
	b, err := sq.pool.BucketOf(req.Put.Key)
	if err != nil {
		return done, err
	}
	if err := sq.checkFailover(&pl, req.Retry); err != nil {
		return done, err
	}
	if err := sq.writer.CheckReachable(ctx, pl, req.Put); err != nil {
		return done, err
	}
	err = sq.runAsHome(ctx, pl, req.Put.Key, false, func(hr *homeRequest) error {
		in := requestAtHome(*req, hr, &b)
		if in.Emptiness, err = hr.findEmptiness(ctx, &in); err == nil {
			done, err = hr.applyWrite(ctx, in)
		}
		return err
	})
	return done, err
}

// applyWrite executes one write and returns its reply.
func (hr *homeRequest) applyWrite(ctx context.Context, in write.Step) (done message.PutResult, err error) {
	if len(in.Ops) > message.MaxOps {
		if err := checkStepSize(&in); err != nil {
			return done, err
		}
		hr.markLarge()
	}
	rep, err := hr.startCheckedStep(ctx, &in)
	if errors.Is(err, write.ErrReceipts) {
		if err := hr.checkReceipts(ctx, &in); err != nil {
			return done, err
		}
		rep, err = hr.startCheckedStep(ctx, &in)
	}
	if message.IsRefusal(err) {
		return done, hr.recordRefusal(ctx, in, err)
	}
	if err != nil {
		return done, err
	}
	return hr.awaitOutcome(ctx, rep)
}

// CommitInLog commits a write of several records atomically, by first storing it in the key's replicated log.
// It returns when the write is complete.
func (hr *homeRequest) CommitInLog(rep *write.HomeWrite, pl quorum.Plan) error {
	size := rep.SetSlots(pl)
	st := &logStep{opts: rep.Request.Options, size: size}
	st.keys = make([]kv.Key, len(rep.Slots))
	for i := range rep.Slots {
		st.keys[i] = rep.Slots[i].Key
	}
	st.decide = func(at message.SlotState) ([]message.RecordChange, error) {
		rep.Assignment = write.Assignment{}
		err := rep.AssignStep(at)
		st.needsSpace = rep.Request.NeedsSpace()
		changes := rep.Changes
		if len(changes) > message.MaxOps { // the reply needs only the first, and the log keeps its own list
			rep.Changes = slices.Clone(changes[:1])
		}
		return changes, err
	}
	if err := hr.commitStep(rep.Context, st); err != nil {
		// An error other than a kv.Error means that the change never entered the replicated log. Mark it as
		// "not run", or the caller would assume that the change may have been applied.
		if message.ConsequenceOf(err) == message.InDoubt {
			return message.MarkNotRun(err)
		}
		return err
	}
	rep.Logged, rep.Broadcast = true, st.acks
	return nil
}

// awaitOutcome waits until a quorum has stored a write that the local store has accepted. If the write
// changed nothing, it has a quorum confirm that this node is still the key's leader.
func (hr *homeRequest) awaitOutcome(ctx context.Context, rep *write.HomeWrite) (message.PutResult, error) {
	defer hr.noteWrite(rep)
	if !rep.Logged {
		if err := rep.CollectAcks(ctx); err != nil {
			return message.PutResult{}, err
		}
	}
	done := rep.BuildReply()
	if len(rep.Changes) == 0 {
		return done, hr.confirmUnchanged(ctx, nil)
	}
	if !rep.Logged {
		_ = hr.awaitLocalCommit(rep, 0) // ignore a local failure: a quorum has the write, so it has succeeded
	}
	return done, nil
}

// recordRefusal returns err, the reason why a write was refused, once a quorum confirms that this node is
// still the leader. If a delayed duplicate of the write may still arrive, it also stores the refusal.
// Otherwise the duplicate could succeed later, after the client was told that the write had failed.
// The error then says that it holds for all attempts.
func (hr *homeRequest) recordRefusal(ctx context.Context, in write.Step, err error) error {
	e, isKV := errors.AsType[*kv.Error](err)
	in.ReplyID, in.WriteID = cmp.Or(in.ReplyID, in.WriteID), kv.WriteID{} // a conditional put has only a write id
	again := in.MayHaveRun && !in.ReplyID.IsZero() && in.Replies == nil
	if !hr.exclusive || !again || !isKV || write.EncodeRefusal(e) == nil {
		return hr.confirmUnchanged(ctx, err)
	}
	in.Ops, in.Precondition = []message.Op{{Verb: message.VerbResend}}, message.PreconditionNone
	in.Emptiness, in.RenewsKey = write.KeepsData, false
	in.Replies = []kv.Reply{{ID: in.ReplyID, Ticket: in.Ticket, Data: write.EncodeRefusal(e)}}
	if _, failed := hr.applyWrite(ctx, in); failed != nil {
		return failed
	}
	final := *e
	final.Final = true
	return &final
}

// awaitLocalCommit waits until this node's store has committed a write, because the next request reads from
// there. If the disk fails or is too slow, this node stops being the key's leader. stepBytes is the size of
// the atomic change that the write belongs to; a large change gets more time.
func (hr *homeRequest) awaitLocalCommit(rep *write.HomeWrite, stepBytes int) error {
	if ended, err := rep.CommitResult(); ended && err == nil {
		return nil
	}
	defer rep.NoteDiskWait()
	limit := fanout.HomeDiskTimeout
	// Wait longer during a large atomic change of any key, because it slows the whole store.
	if stepBytes > largeStepBytes || hr.sq.pool.LargeSteps.Load() > 0 {
		limit = message.MaxTimeout
	}
	for waited := time.Duration(0); waited < limit; {
		took, ok := hr.sq.pool.AwaitTick(rep.CommitDone())
		if !ok {
			break
		}
		waited += fanout.TickCredit(took)
	}
	if ended, err := rep.CommitResult(); ended && err == nil {
		return nil
	}
	hr.sq.pool.Avoid(hr.sq.pool.Self)
	hr.sq.homes.endTerm(hr.pl.Partition, hr.epoch)
	return errOwnDisk
}

var errOwnDisk = &kv.Error{
	Code: kv.CodeOverloaded, Outcome: kv.NotApplied, RetryAfter: time.Second,
	Message: "the key's home replica cannot write to its disk: send the request to another node",
}

// CheckPrecondition returns an error if the precondition of a mutation does not hold for the key with the
// given record. It is called inside the store's serialized updates.
func (hr *homeRequest) CheckPrecondition(in *write.Step, own kv.Record) error {
	hr.noteExpiry(own)
	if in.Precondition == message.PreconditionNone || in.PreRead != nil {
		return nil
	}
	now := hr.sq.pool.Clock.Now()
	cutoff := own.Over(now)
	kinds, known := hr.sq.pool.Local.Kinds(kv.Slot{Partition: uint16(hr.pl.Partition), Key: hr.key}, cutoff)
	if !known {
		return write.ErrKindsUnknown
	}
	if in.WithoutEnded(own, now).Shows(cutoff) {
		kinds = append(kinds, 0)
	}
	if (len(kinds) == 0 || in.Precondition == message.PreconditionExists) && !hr.TryLock() {
		return write.ErrNeedsLock // without the exclusive lock, a concurrent write could change the key's type or empty the key
	}
	in.KindsBefore = kinds
	return in.Precondition.Check(in.Key, in.Ops[0].Item.Kind, kinds)
}

// requestAtHome converts a forwarded write into the request that the key's home (leader replica) executes.
func requestAtHome(r message.ForwardRequest, hr *homeRequest, b *bucket.Entry) write.Step {
	return write.NewStep(r, hr.pl, b, hr)
}

// checkStepSize refuses an oversized atomic change early, from an estimate; the exact size is checked at
// commit.
func checkStepSize(in *write.Step) error {
	if in.Size()+minRecordBytes*len(in.Ops) > MaxStepBytes {
		return errStepTooLarge
	}
	return nil
}

// minRecordBytes is a lower bound on the bytes that one record adds to an atomic change.
const minRecordBytes = 56
