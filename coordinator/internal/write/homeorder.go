package write

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/kv"
)

// A key's home makes three kinds of writes. Each has its own entry point and its own [ordering]:
//
//   - A step is a client's change: [Writer.AssignStep] and [homeStep].
//   - A copy brings the replicas up to date for a new home: [Writer.AssignCopy] and [homeCopy].
//   - A round replicates the log of a group: [Writer.AssignRound] and [homeRound].

// atHome holds the methods of [ordering] that all writes of a home share.
type atHome struct{}

func (atHome) checkKinds(in Request, kinds []kv.ItemKind) error {
	if !in.AtHome.Home.HoldsLock() && (len(kinds) == 0 || in.Precondition == message.PreconditionExists) {
		return ErrNeedsLock // without the exclusive lock, a concurrent write could change the key's type or empty the key
	}
	return in.Precondition.Check(in.Key, in.Ops[0].Item.Kind, kinds)
}

// mayArriveLate is false because the home has all writes of the key, and so recognizes every retry.
func (atHome) mayArriveLate(kv.WriteID) bool { return false }

// recordExpiry need not search for a renewal, because the home has all writes of the key.
func (atHome) recordExpiry(in *Request, base kv.Record, stamp kv.HLC) (kv.Record, error) { //nolint:unparam // see ordering
	if !base.HasUnrecordedExpiry(stamp) {
		return base, nil
	}
	return kv.Author{Stamp: stamp, Siblings: in.policy == bucket.Siblings, Home: true}.Lives(kv.Item{}, base), nil
}

func (atHome) epoch(rep *Replication) uint64 { return rep.Request.AtHome.Home.Epoch() }

func (atHome) noteQuorum(rep *Replication) { rep.Request.AtHome.Home.NoteProgress() }

func (atHome) noteFailure(rep *Replication, reason error) {
	if _, later := errors.AsType[*message.StaleHomeError](reason); later {
		rep.Request.AtHome.Home.NoteDeposed()
	}
}

// homeStep is the ordering of a client's change at the key's home.
type homeStep struct{ atHome }

// NewStep returns the request with which this node executes a client's write as the key's home. r.Retry must be set.
func NewStep(r message.ForwardRequest, pl quorum.Plan, b *bucket.Entry, home Home) Request {
	in := NewRequest(r, pl, b)
	in.order, in.AtHome = homeStep{}, HomeFields{Home: home, Since: r.Retry.EndedBefore, Ticket: r.Retry.GetTicket(), MayHaveRun: !in.Fresh}
	in.Fresh = in.Fresh || r.Retry.IsOnlySender
	in.ReadAll, in.Searched = true, true // no replica has a committed write that the home lacks
	if !in.Fresh {
		in.AtHome.RetryID = in.WriteID
	}
	if len(in.Ops) > 0 {
		in.AtHome.ReplyID, in.WriteID = in.WriteID, kv.WriteID{}
	}
	return in
}

// AssignStep applies a request from [NewStep], provided that its condition holds. It reads only the local store.
func (wr *Writer) AssignStep(ctx context.Context, pl quorum.Plan, in Request) (*Replication, error) {
	q := read.Request{Key: in.Key, Need: in.PreReadCount(), Sloppy: in.Sloppy, LocalOnly: true}
	return wr.assignVersion(ctx, pl, in, readPlan{isDue: len(in.Ops) == 0 && !in.Condition.IsZero(), query: q})
}

// submit stores the step directly if it can, and otherwise commits it through the key's log.
func (homeStep) submit(rep *Replication, pl quorum.Plan) (*Replication, error) {
	if !rep.Request.needsLog() {
		if err := rep.submitDirectly(pl); !errors.Is(err, errNeedsLog) {
			return rep, err
		}
		rep = rep.wr.newReplication(rep.Context, &rep.Request, rep.blobs)
	}
	return rep, rep.Request.AtHome.Home.CommitInLog(rep, pl)
}

// errNeedsLog says that a write cannot be stored directly, because earlier writes in the key's replicated log
// are unfinished. The caller must resubmit the write through the log, which keeps the writes in order.
var errNeedsLog = errors.New("the log record has pending writes")

// needsLog reports whether a write in a linearizable bucket must go through the key's replicated log, which
// makes changes of several records atomic. A write can skip the log if it uses only the record in which the
// log itself is stored.
func (in *Request) needsLog() bool {
	item := func(op message.Op) bool { return op.Item.Kind != 0 }
	return in.AtHome.GroupChanges != nil || in.Key != in.Key.Log() || slices.ContainsFunc(in.Ops, item)
}

func (homeStep) decide(rep *Replication, at message.SlotState) error {
	if err := rep.checkDirect(at.Records[0]); err != nil {
		return err
	}
	return rep.MakeStep(at)
}

// checkDirect returns nil if a write of a key's value may bypass the key's replicated log, in a linearizable
// bucket. It may not if the log has unfinished writes, or holds a change that an earlier leader may have left
// uncommitted. The argument is the key's record, which stores both the value and the log.
func (rep *Replication) checkDirect(log kv.Record) error {
	if err := rep.Request.AtHome.Home.CheckLog(log); err != nil || len(log.Pending()) == 0 {
		return err
	}
	return errNeedsLog
}

// MakeStep applies a request from [NewStep] to the given records, and sets rep.Assignment.
func (rep *Replication) MakeStep(at message.SlotState) error {
	rep.Request.ClockOffset = rep.wr.pool.Clock.Ahead()
	rep.Request.AtHome.setTime(rep.wr.pool)
	rep.Request.isEarlyRetry = !rep.Request.Fresh && rep.wr.isEarly(rep.Request.AtHome.RetryID)
	rep.Request.isUpgraded = rep.wr.pool.OldestRelease() >= release.V09
	if err := rep.findRemainderAtHome(at.Records[0]); err != nil {
		return err
	}
	if len(rep.Request.Ops) > 0 {
		return rep.makeMutationAtHome(at)
	}
	return rep.makeWriteAtHome(at)
}

// makeWriteAtHome applies a put or a delete, and gives the record the home's next version.
func (rep *Replication) makeWriteAtHome(at message.SlotState) error {
	in := &rep.Request
	if err := cmp.Or(in.checkInSync(at), in.AtHome.Home.CheckCaughtUp(at.Records[0])); err != nil {
		return err
	}
	made, err := rep.assignOnce(at)
	if err != nil {
		return err
	}
	in.Drains = in.Drains || made.repeated // only the version changes
	made.record = in.StampVersion(made.record, at.Records[0], in.encodeDot(made.dot)...)
	return rep.setWrite(at, &made)
}

// makeMutationAtHome applies a mutation at most once, and stores its reply for retries.
func (rep *Replication) makeMutationAtHome(at message.SlotState) error {
	in := &rep.Request
	base, err := in.mergeBase(at)
	if err != nil {
		return err
	}
	if repeated, err := rep.checkAtHome(at, base); repeated || err != nil {
		return err
	}
	m := rep.newMutator(at, base)
	m.author.Home, m.emptiesKey = true, in.AtHome.Emptiness == BecomesEmpty
	// A procedure holds the key's lock, so only an expiry can have changed the data that it has read.
	if in.ReadSet != nil && m.concludeForCheck(base[0], in.Ops).ValueEnd() != in.ReadSet.Expiry {
		return message.ErrChanged
	}
	next, done, err := m.applyAll(base)
	if err == nil {
		err = rep.checkSpace(false)
	}
	if err != nil {
		return err
	}
	expiry := m.expiryForReply(next[0].record)
	if err := in.recordReply(base, next, done, &m); err != nil {
		return err
	}
	return rep.setMutation(at, base, next, done, expiry)
}

// expiryForReply returns the expiry to report for the key with the given new record. After a removal, the sender
// would use it to clear the expiry of an empty key in a second write. A home has done that already, and reports none.
func (m *mutator) expiryForReply(own kv.Record) int64 {
	if slices.ContainsFunc(m.Ops, func(op message.Op) bool { return op.Verb == message.VerbRemove }) {
		return 0
	}
	return own.Conclude(m.author.Stamp).End()
}

// homeCopy is the ordering of a write that copies existing records, which keep their versions.
type homeCopy struct{ atHome }

// AssignCopy reads a key's main record and the given items with q, merges the replies into the local store, and starts
// sending the result to the other replicas.
func (wr *Writer) AssignCopy(ctx context.Context, pl quorum.Plan, home Home, q read.Request, items []message.Item) (*Replication, error) {
	ops := append(make([]message.Op, 0, 1+len(items)), message.Op{Verb: message.VerbResend})
	for _, i := range items {
		ops = append(ops, message.Op{Verb: message.VerbResend, Item: i})
	}
	in := Request{
		Put:  message.Put{Options: message.Options{N: pl.N, W: quorum.Quorum}, Key: q.Key, Ops: ops},
		MaxN: max(pl.N, pl.MaxN), Fresh: true, order: homeCopy{}, AtHome: HomeFields{Home: home},
	}
	q.ItemQuery = in.ItemsToRead()
	return wr.assignVersion(ctx, pl, in, readPlan{isDue: true, query: q})
}

func (homeCopy) submit(rep *Replication, pl quorum.Plan) (*Replication, error) {
	return rep, rep.submitDirectly(pl)
}

func (homeCopy) decide(rep *Replication, at message.SlotState) error {
	base, err := rep.Request.mergeBase(at)
	if err != nil {
		return err
	}
	m := rep.newMutator(at, base)
	m.author.Home = true
	next, done, err := m.applyOps(base)
	if err != nil {
		return err
	}
	honorReceipts(m.RecordKeys(), next)
	return rep.setMutation(at, base, next, done, m.expiryForReply(next[0].record))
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

// homeRound is the ordering of a [Round], which computes its records itself.
type homeRound struct{ atHome }

// AssignRound runs [Round.Decide] inside an update of the local store, and starts sending the resulting records to the
// other replicas. It uses only o.W and o.Durability. If it returns an error, nothing was sent.
func (wr *Writer) AssignRound(ctx context.Context, pl quorum.Plan, home Home, round Round, o message.Options) (*Replication, error) {
	o = message.Options{N: pl.N, W: o.W, Durability: o.Durability}
	in := Request{
		Put:  message.Put{Options: o, Key: round.RecordKeys()[0], Ops: []message.Op{{Verb: message.VerbResend}}},
		MaxN: max(pl.N, pl.MaxN), Fresh: true, order: homeRound{}, AtHome: HomeFields{Home: home, round: round},
	}
	in.AtHome.setTime(wr.pool)
	return in.order.submit(wr.newReplication(ctx, &in, nil), pl)
}

func (homeRound) submit(rep *Replication, pl quorum.Plan) (*Replication, error) {
	round := rep.Request.AtHome.round
	if round.HasSteps() {
		rep.prepareBroadcast(pl)
	} else { // background cleanup does not belong in the samples of write latency
		rep.beginBroadcast(&rep.first, pl)
	}
	rep.fillSlots(pl, round.RecordKeys()[1:])
	if err := rep.Enqueue(pl, round.EstimateSize()); err != nil { // a full store admits it, and each step checks for space by itself
		return nil, message.NotAssigned(err)
	}
	return rep, rep.AwaitDotAtHome(rep.wr.pool.Lifetime.Done()) // no client can cancel a round, so watch for shutdown
}

func (homeRound) decide(rep *Replication, at message.SlotState) (err error) {
	rep.reap = at.Reap
	rep.Changes, err = rep.Request.AtHome.round.Decide(rep, at)
	return err
}
