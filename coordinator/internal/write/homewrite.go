package write

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/kv"
)

// HomeWrite is one try of a write at the key's home, in a linearizable bucket. It is queued, sent and acknowledged like a leaderless
// write, but computes its records differently. A home makes three kinds of writes:
//
//   - A step is a client's change: [Writer.StartStep].
//   - A copy brings the replicas up to date for a new home: [Writer.StartCopy].
//   - A round replicates the log of a group: [Writer.StartRound].
//
// Those methods return once the local store has assigned the versions and started the sends. [Replication.CollectAcks] then waits for w,
// unless the write is Logged.
type HomeWrite struct {
	Replication

	Step   Step // includes the storage for Replication.Request
	Logged bool // the write went through its key's replicated log, and is complete

	assign func(*HomeWrite, message.SlotState) error // sets Assignment; it depends on the kind of write
	round  Round                                     // set only for a round
}

// init prepares a zero HomeWrite for one try of in.
func (hw *HomeWrite) init(ctx context.Context, wr *Writer, in *Step, blobs []kv.Blob, assign func(*HomeWrite, message.SlotState) error) {
	hw.Step, hw.home, hw.assign = *in, in.Home, assign
	hw.Step.updateClientID()
	hw.Replication.init(ctx, wr, &hw.Step.Request, blobs)
}

// assignAndSend is [leaderlessWrite.assignAndSend] for a home.
func (hw *HomeWrite) assignAndSend(stored message.SlotState) ([]message.RecordChange, error) {
	if err := hw.leaveQueue(); err != nil {
		return nil, err
	}
	if err := hw.assign(hw, stored); err != nil {
		return nil, err
	}
	hw.startSends()
	return hw.Changes, nil
}

// epoch returns the number by which replicas recognize a deposed home, or 0 for a leaderless write.
func (rep *Replication) epoch() uint64 {
	if rep.home == nil {
		return 0
	}
	return rep.home.Epoch()
}

// noteIfDeposed tells the home, if there is one, when a replica has refused its write because it knows a newer home.
func (rep *Replication) noteIfDeposed(refusal error) {
	if rep.home == nil {
		return
	}
	if _, later := errors.AsType[*message.StaleHomeError](refusal); later {
		rep.home.NoteDeposed()
	}
}

// StartStep applies a step, provided that its condition holds. It reads only the local store. It stores the step directly if it can, and
// otherwise commits it through the key's log.
func (wr *Writer) StartStep(ctx context.Context, pl quorum.Plan, in Step) (hw *HomeWrite, err error) {
	pre := wr.newPreReader(&in.Request, pl)
	pre.home, pre.isDue = in.Home, len(in.Ops) == 0 && !in.Condition.IsZero()
	pre.query = read.Request{Key: in.Key, Need: in.PreReadCount(), Sloppy: in.Sloppy, LocalOnly: true}
	err = pre.repeatUntilAssigned(ctx, func() error {
		in.Request, hw = pre.Request, new(HomeWrite)
		hw.init(ctx, wr, &in, pre.blobs, (*HomeWrite).assignDirectStep)
		if !in.needsLog() {
			if err := hw.submitDirectly(pl); !errors.Is(err, errNeedsLog) {
				return err
			}
			refused := hw
			hw = new(HomeWrite)
			hw.init(ctx, wr, &refused.Step, pre.blobs, nil)
		}
		return in.Home.CommitInLog(hw, pl)
	})
	return hw, err
}

// errNeedsLog says that a write cannot be stored directly, because earlier writes in the key's replicated log
// are unfinished. The caller must resubmit the write through the log, which keeps the writes in order.
var errNeedsLog = errors.New("the log record has pending writes")

// needsLog reports whether a write in a linearizable bucket must go through the key's replicated log, which
// makes changes of several records atomic. A write can skip the log if it uses only the record in which the
// log itself is stored.
func (in *Step) needsLog() bool {
	item := func(op message.Op) bool { return op.Item.Kind != 0 }
	return in.GroupChanges != nil || in.Key != in.Key.Log() || slices.ContainsFunc(in.Ops, item)
}

// assignDirectStep is [HomeWrite.AssignStep] for a step that bypasses the key's log.
func (hw *HomeWrite) assignDirectStep(at message.SlotState) error {
	if err := hw.checkDirect(at.Records[0]); err != nil {
		return err
	}
	return hw.AssignStep(at)
}

// checkDirect returns nil if a write of a key's value may bypass the key's replicated log, in a linearizable
// bucket. It may not if the log has unfinished writes, or holds a change that an earlier home may have left
// uncommitted. The argument is the key's record, which stores both the value and the log.
func (hw *HomeWrite) checkDirect(log kv.Record) error {
	if err := hw.Step.Home.CheckLog(log); err != nil || len(log.Pending()) == 0 {
		return err
	}
	return errNeedsLog
}

// AssignStep applies the step to the given records, and sets hw.Assignment.
func (hw *HomeWrite) AssignStep(at message.SlotState) error {
	hw.Step.ClockOffset = hw.wr.pool.Clock.Ahead()
	hw.Step.setTime(hw.wr.pool)
	hw.Step.isEarlyRetry = !hw.Step.IsFirstAttempt && hw.wr.isEarly(hw.Step.RetryID)
	hw.Step.isUpgraded = hw.wr.pool.OldestRelease() >= release.V09
	if err := hw.findRemainderAtHome(at.Records[0]); err != nil {
		return err
	}
	assign := (*HomeWrite).assignPutAtHome
	if len(hw.Step.Ops) > 0 {
		assign = (*HomeWrite).assignMutationAtHome
	}
	if err := assign(hw, at); err != nil {
		return err
	}
	return hw.Step.Home.CheckUnique(hw, at.Records)
}

// assignPutAtHome applies a put or a delete, and gives the record the home's next version.
func (hw *HomeWrite) assignPutAtHome(at message.SlotState) error {
	in := &hw.Step
	if err := cmp.Or(in.checkInSync(at), in.Home.CheckCaughtUp(at.Records[0])); err != nil {
		return err
	}
	made, err := hw.applyPutOnce(at)
	if err != nil {
		return err
	}
	in.Drains = in.Drains || made.repeated // only the version changes
	made.record = in.StampVersion(made.record, at.Records[0], in.encodeDot(made.dot)...)
	return hw.setPut(at, &made)
}

// assignMutationAtHome applies a mutation at most once, and stores its reply for retries.
func (hw *HomeWrite) assignMutationAtHome(at message.SlotState) error {
	in := &hw.Step
	base, err := in.mergeBase(at)
	if err != nil {
		return err
	}
	if repeated, err := hw.checkAtHome(at, base); repeated || err != nil {
		return err
	}
	m := hw.newMutator(at, base)
	m.author.Home, m.emptiesKey = true, in.Emptiness == BecomesEmpty
	// A procedure holds the key's lock, so only an expiry can have changed the data that it has read.
	if in.ReadSet != nil && m.concludeForCheck(base[0], in.Ops).ValueEnd() != in.ReadSet.Expiry {
		return message.ErrChanged
	}
	next, done, err := m.applyAll(base)
	if err == nil {
		err = hw.checkSpace(false)
	}
	if err != nil {
		return err
	}
	expiry := m.expiryForReply(next[0].record)
	if err := in.recordReply(base, next, done, &m); err != nil {
		return err
	}
	return hw.setMutation(at, base, next, done, expiry)
}

// expiryForReply returns the expiry to report for the key with the given new record. After a removal, the sender
// would use it to clear the expiry of an empty key in a second write. A home has done that already, and reports none.
func (m *mutator) expiryForReply(own kv.Record) int64 {
	if slices.ContainsFunc(m.Ops, func(op message.Op) bool { return op.Verb == message.VerbRemove }) {
		return 0
	}
	return own.Conclude(m.author.Stamp).End()
}

// StartCopy reads a key's main record and the given items with q, merges the replies into the local store, and starts
// sending the result to the other replicas.
func (wr *Writer) StartCopy(ctx context.Context, pl quorum.Plan, home Home, q read.Request, items []message.Item) (*HomeWrite, error) {
	ops := append(make([]message.Op, 0, 1+len(items)), message.Op{Verb: message.VerbResend})
	for _, i := range items {
		ops = append(ops, message.Op{Verb: message.VerbResend, Item: i})
	}
	in := newInternalStep(message.Put{N: pl.N, W: quorum.Quorum, Key: q.Key, Ops: ops}, pl, home)
	q.ItemQuery = in.ItemsToRead()
	pre := wr.newPreReader(&in.Request, pl)
	pre.home, pre.isDue, pre.query = home, true, q
	var hw *HomeWrite
	err := pre.repeatUntilAssigned(ctx, func() error {
		in.Request, hw = pre.Request, new(HomeWrite)
		hw.init(ctx, wr, &in, pre.blobs, (*HomeWrite).assignCopy)
		return hw.submitDirectly(pl)
	})
	return hw, err
}

// newInternalStep returns the Step for a copy or a round, which no client has sent.
func newInternalStep(p message.Put, pl quorum.Plan, home Home) Step {
	return Step{Put: p, MaxN: max(pl.N, pl.MaxN), IsFirstAttempt: true, isAtHome: true, Home: home}
}

// assignCopy merges the pre-read into the stored records, which keep their versions.
func (hw *HomeWrite) assignCopy(at message.SlotState) error {
	base, err := hw.Step.mergeBase(at)
	if err != nil {
		return err
	}
	m := hw.newMutator(at, base)
	m.author.Home = true
	next, done, err := m.applyOps(base)
	if err != nil {
		return err
	}
	honorReceipts(m.RecordKeys(), next)
	return hw.setMutation(at, base, next, done, m.expiryForReply(next[0].record))
}

// honorReceipts corrects counters to which a retried increment was applied twice. Each attempt at an
// increment is recorded in a receipt, so a receipt with two attempts reveals a duplicate. Only counters that
// are in the given slice along with their receipts are corrected. A replica does the same whenever it stores
// a receipt.
func honorReceipts(keys []kv.Key, records []mutatedRecord) {
	for i, key := range keys {
		counter, _, ok := key.Received()
		if !ok {
			continue
		}
		if at := slices.Index(keys, counter); at >= 0 {
			records[at].record = records[at].record.Honour(records[i].record)
		}
	}
}

// StartRound runs [Round.Decide] inside an update of the local store, and starts sending the resulting records to the
// other replicas. It uses only o.W and o.Durability. If it returns an error, nothing was sent.
func (wr *Writer) StartRound(ctx context.Context, pl quorum.Plan, home Home, round Round, o message.Options) (*HomeWrite, error) {
	o = message.Options{N: pl.N, W: o.W, Durability: o.Durability}
	in := newInternalStep(message.Put{Options: o, Key: round.RecordKeys()[0], Ops: []message.Op{{Verb: message.VerbResend}}}, pl, home)
	in.setTime(wr.pool)
	hw := &HomeWrite{round: round}
	hw.init(ctx, wr, &in, nil, (*HomeWrite).assignRound)
	if round.HasSteps() {
		hw.prepareBroadcast(pl)
	} else { // background cleanup does not belong in the samples of write latency
		hw.beginBroadcast(&hw.broadcastBuffer, pl)
	}
	hw.fillSlots(pl, round.RecordKeys()[1:])
	if err := hw.Enqueue(pl, round.EstimateSize()); err != nil { // a full store admits it, and each step checks for space by itself
		return nil, message.NotAssigned(err)
	}
	return hw, hw.AwaitVersion(wr.pool.Lifetime.Done()) // no client can cancel a round, so watch for shutdown
}

// assignRound lets the round compute its records.
func (hw *HomeWrite) assignRound(at message.SlotState) (err error) {
	hw.reap = at.Reap
	hw.Changes, err = hw.round.Decide(hw, at)
	hw.growsLog = hw.round.NeedsSpace()
	return err
}
