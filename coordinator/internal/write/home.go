package write

import (
	"cmp"
	"errors"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// ErrNeedsLock tells a key's home, in a linearizable bucket, to lock the key exclusively and run the
// request again. Writes normally share the lock. That is not enough if the reply depends on data that the
// request only reads, because a concurrent write could change that data.
var ErrNeedsLock = errors.New("the request needs an exclusive lock on its key")

// Home is a write's interface to the key's home: the replica that orders the key's writes in a linearizable
// bucket. The methods that take a record are called inside the store's serialized updates, and must not
// block.
type Home interface {
	Term

	// CheckCaughtUp returns an error if this node may have missed writes of the key, and must first read them
	// from a quorum. The argument is the key's main record.
	CheckCaughtUp(own kv.Record) error
	// CheckLog returns an error if the replicated log holds an earlier home's change that may be
	// uncommitted. This home must commit that change before making its own.
	CheckLog(log kv.Record) error
	// CheckPrecondition returns an error if the precondition of a write does not hold for the key with the
	// given record.
	CheckPrecondition(in *Step, own kv.Record) error
	// CheckUnique returns an error unless the unique indexes of the bucket allow hw.Changes. stored holds the records of hw.Slots.
	CheckUnique(hw *HomeWrite, stored []kv.Record) error
	// CheckDisks returns an error if full disks keep the key from growing.
	CheckDisks() error
	// HoldsLock reports whether the request has locked the key exclusively.
	HoldsLock() bool
	// TryLock tries to lock the key exclusively, without waiting. It reports whether this request now holds
	// the exclusive lock.
	TryLock() bool
	// CommitInLog commits a write of several records atomically, by first storing it in the key's replicated
	// log. It returns when the write is complete.
	CommitInLog(hw *HomeWrite, pl quorum.Plan) error
}

// Term is one period in which this node is the home of a partition, and so orders its writes.
type Term interface {
	// Epoch returns the number of the term. Later terms have higher epochs.
	Epoch() uint64
	// NextStep increments a counter that belongs to this term, and returns it. A record's new version is the
	// pair of [Term.Epoch] and this number.
	NextStep() uint64
	// ServedSince returns when this node first served the bucket in its current term as home.
	ServedSince(bucket string) time.Time
	// SilentFor returns how long ago the process that issued the write id last sent a request.
	SilentFor(id kv.WriteID) time.Duration
	// NoteProgress records that a quorum has stored a write.
	NoteProgress()
	// NoteDeposed records that a replica has refused a write because it knows a newer home of the key.
	NoteDeposed()
}

// Round is one batch of writes that a key's home sends to the replicas, in a linearizable bucket.
//
// An atomic change takes two rounds. The first commits the change by adding it to the key's replicated log. A
// later round applies the change to the records that hold the data. One round can do both jobs, for different
// changes.
type Round interface {
	// RecordKeys returns the keys of the records that Decide needs to read.
	RecordKeys() []kv.Key
	// HasSteps reports whether this write adds new changes to the replicated log. If not, it only copies
	// committed changes into the data records, or trims the replicated log.
	HasSteps() bool
	// EstimateSize returns about how many bytes this write stores.
	EstimateSize() int
	// NeedsSpace reports whether a replica with a full disk must refuse the records that Decide has returned.
	NeedsSpace() bool
	// Decide computes the records to write, from the stored records in at. The local store runs no other
	// update during the call.
	Decide(hw *HomeWrite, at message.SlotState) ([]message.RecordChange, error)
}

// Step is a client's write as the key's home executes it.
type Step struct {
	Request

	Home            Home
	ReplyID         kv.WriteID   // id under which the reply is stored for retries
	RetryID         kv.WriteID   // the highest id among the step's requests that are retries, or zero
	Ticket          *kv.Ticket   // nil if the request has none, or is a batch of procedures
	MayHaveRun      bool         // there may be another attempt; [Request.IsFirstAttempt] disregards those that have Ticket
	Replies         []kv.Reply   // if set, the replies to store for retries: script results, or one from [EncodeRefusal]
	Emptiness       Emptiness    // whether the write removes the last items of a key that has an expiry
	ReceiptsChecked bool         // the replicas were searched for an earlier attempt at this increment, and none was found
	Since           kv.WriteID   // the requesting node has finished all requests with lower IDs, and will not retry them
	BatchSince      []kv.WriteID // for each script in a batch, the ID below which its sender has finished all requests

	// expiredBefore is the [kv.WriteID.Sequence] below which all nodes refuse an id as too old. The senders of requests below
	// timedOutBefore have normally given up.
	expiredBefore, timedOutBefore uint64
}

// NewStep returns the step with which this node executes a client's write as the key's home. r.Retry must be set.
func NewStep(r message.ForwardRequest, pl quorum.Plan, b *bucket.Entry, home Home) Step {
	in := Step{Request: newRequest(r, pl, b), Home: home, Since: r.Retry.EndedBefore, Ticket: r.Retry.GetTicket()}
	in.isAtHome, in.MayHaveRun = true, !in.IsFirstAttempt
	in.IsFirstAttempt = in.IsFirstAttempt || r.Retry.IsOnlySender
	in.hasReadAll, in.hasSearched = true, true // no replica has a committed write that the home lacks
	if !in.IsFirstAttempt {
		in.RetryID = in.WriteID
	}
	if len(in.Ops) > 0 {
		in.ReplyID, in.WriteID = in.WriteID, kv.WriteID{}
	}
	return in
}

// updateClientID sets the result of [Request.clientID]. A home keeps a mutation's id with the stored reply, and not with the
// values. The result is zero if the id is that of the request's ticket, which a ledger recognizes.
func (in *Step) updateClientID() {
	if in.idAtHome = cmp.Or(in.WriteID, in.ReplyID); in.Ticket != nil && in.Ticket.ID == in.idAtHome {
		in.idAtHome = kv.WriteID{}
	}
}

// ErrKindsUnknown says that the sizes of a key's collections are not available, so their items must be read
// to know which collections exist.
var ErrKindsUnknown = errors.New("the item counts are not available")

// refusalReply is stored as the reply to a mutation whose condition did not hold, so that a retry is refused
// too. For other refusals, the error's code follows it.
const refusalReply = "refused"

// EncodeRefusal returns the reply to store for a mutation that was refused because of the key's data. It returns nil
// if any attempt would get the same error anyway.
func EncodeRefusal(e *kv.Error) []byte {
	switch {
	case e.Message == refusedBefore:
		return nil
	case e.Code == kv.CodePrecondition:
		return []byte(refusalReply)
	case e.Code == kv.CodeWrongKind, e.Code == kv.CodeNotFound, e.Code == kv.CodeNotNumber, e.Code == kv.CodeTaken:
		return append([]byte(refusalReply), e.Code...)
	}
	return nil
}

// refusedBefore is the message for a retried mutation whose refusal is stored.
const refusedBefore = "the condition did not hold for an earlier attempt of this request: send it again under a new write id"

// hasEnded reports whether a stored reply can be discarded. Records keep the replies to recent requests, so
// that a retry gets the same reply.
//
// A reply is discarded once the requesting node reports that it will not retry, or once its id has expired. A killed node never
// reports that. So a large reply or ledger is also discarded if its node has been silent for twice in.Timeout, because it would
// enlarge every later write of the record.
func (in *Step) hasEnded(a kv.Answer) bool {
	isBefore := func(since kv.WriteID) bool { return isEarlierID(a.ID, since) }
	if a.ID.Sequence() < in.expiredBefore || isBefore(in.Since) || slices.ContainsFunc(in.BatchSince, isBefore) {
		return true
	}
	if in.BatchSince == nil || len(a.Data) <= largeReply || (a.IsLedger() && a.ID.Sequence() >= in.timedOutBefore) {
		return false
	}
	return in.Home.SilentFor(a.SenderID()) > 2*in.Timeout
}

// setTime sets the limits by which [Step.hasEnded] judges the age of a reply.
func (in *Step) setTime(pool *fanout.Pool) {
	now := pool.Clock.Day()
	sequenceAt := func(t time.Time) uint64 { return kv.NewWriteID(t, func() uint64 { return 0 }).Sequence() }
	in.expiredBefore, in.timedOutBefore = sequenceAt(now.Add(-message.WriteIDMemory)), sequenceAt(now.Add(-2*pool.Defaults.Timeout))
}

// isEarlierID reports whether both write ids are from the same process, and the first is earlier than the
// second.
func isEarlierID(id, since kv.WriteID) bool { return id.SameMaker(since) && id.Compare(since) < 0 }

// largeReply is the size in bytes above which a reply that is stored for retries is discarded early if the
// requesting node seems to be dead. Smaller replies cost little: this is about the size of a record without
// any.
const largeReply = 128

// StampVersion returns next with a new version number from the key's home, so that it supersedes old. It
// also saves the given replies in the record, where retries of their requests will find them.
func (in *Step) StampVersion(next, old kv.Record, replies ...kv.Reply) kv.Record {
	next.NMax = max(next.NMax, uint8(in.MaxN))
	next = next.By(in.Home.Epoch(), in.Home.NextStep(), old, in.hasEnded, old.BuildAnswers(replies)...)
	if keepsID := len(replies) > 0 || len(in.Ops) == 0; keepsID && !in.RetryID.IsZero() {
		if in.isEarlyRetry {
			return next.WithEarlyRetry(in.RetryID)
		}
		next = next.WithRetry(in.RetryID)
	}
	return next
}

// checkAtHome runs the checks that a key's home makes before a mutation in a linearizable bucket. repeated
// reports that an earlier attempt has already applied the mutation.
func (hw *HomeWrite) checkAtHome(at message.SlotState, base []kv.Record) (repeated bool, err error) {
	if err := hw.Step.Home.CheckCaughtUp(at.Records[0]); err != nil {
		return false, err
	}
	if err := hw.checkClearID(base[0]); err != nil {
		return false, err
	}
	if again, err := hw.repeatReply(at, base); again || err != nil {
		return again, err
	}
	if err := hw.Step.checkAttemptWithoutHome(base); err != nil {
		return false, err
	}
	if hw.Step.Emptiness == EmptinessUnknown && hw.Step.MayEndExpiry(base[0], hw.wr.pool.Clock) {
		return false, ErrNeedsLock
	}
	return false, hw.Step.Home.CheckPrecondition(&hw.Step, base[0])
}

// Emptiness says whether a mutation removes the last items of a key that has an expiry. The same step then removes
// the expiry, which a new key of that name would otherwise inherit.
type Emptiness uint8

// The home finds out under the key's exclusive lock, and only if [Step.MayEndExpiry] is true.
const (
	EmptinessUnknown Emptiness = iota
	KeepsData
	BecomesEmpty
)

// MayEndExpiry reports whether the request only removes items, from a key without a value that has an expiry or
// gets one. own is the key's record. The result is false for a procedure, whose write buffer tracks the expiry itself.
func (in *Step) MayEndExpiry(own kv.Record, clock *kv.Clock) bool {
	keeps := func(op message.Op) bool { return op.Verb != message.VerbRemove || op.Item.Kind == 0 }
	if in.At != 0 || len(in.Ops) == 0 || slices.ContainsFunc(in.Ops, keeps) {
		return false
	}
	now := clock.Now()
	own = in.WithoutEnded(own, now).Conclude(now)
	return (own.End() != 0 || in.RenewsKey) && !own.Shows(0)
}

// checkClearID checks the write id of a request to delete a collection, if the mutation is one batch of such a request.
// The batch's last operation names that id. If own, the key's record, shows that the request is complete, the batch
// takes the request's id, and so counts as a duplicate.
func (hw *HomeWrite) checkClearID(own kv.Record) error {
	in := &hw.Step
	last := len(in.Ops) - 1
	if last < 0 || in.Ops[last].Verb != message.VerbRemove {
		return nil
	}
	_, id, isBatch := in.Ops[last].Item.Of(in.Key).Received()
	if !isBatch {
		return nil
	}
	if _, isComplete := own.Answered(id); isComplete {
		in.ReplyID = id
		in.updateClientID()
		return nil
	}
	whole := Request{Put: message.Put{WriteID: id}, IsFirstAttempt: in.IsFirstAttempt, ClockOffset: in.ClockOffset}
	return whole.CheckID(own, hw.wr.pool.Clock.Time())
}

// repeatReply answers a retried mutation with the reply that the first attempt stored, if there is one. The
// first attempt may not have reached a quorum. So repeatReply writes the record that holds the reply again,
// and a quorum has the first attempt by the time the retry succeeds.
func (hw *HomeWrite) repeatReply(at message.SlotState, base []kv.Record) (again bool, err error) {
	kept, found, err := hw.Step.findReply(hw.wr.pool, hw.Step.ReplyID, base...)
	if found < 0 {
		return false, err
	}
	if err := DecodeRefusal(kept); err != nil {
		return true, err
	}
	next := make([]mutatedRecord, len(base))
	for i := range base {
		next[i].record = base[i]
	}
	next[found] = mutatedRecord{record: hw.Step.StampVersion(base[found], base[found]), repeated: true}
	hw.Step.Drains = true // only the version changes
	hw.Assignment = Assignment{reap: at.Reap, record: next[0].record}
	if hw.Changes, err = hw.listChanges(at.Records, base, next); err == nil {
		hw.ops, hw.expiry, err = decodeReply(kept)
	}
	if err == nil && len(hw.ops) > 0 && hw.Step.createsValue() {
		hw.findCreatedValue()
	}
	return true, err
}

// noteCreatedValue adds the new value's ETag to the results of a set-if-absent write, which are stored for
// retries. With the ETag, a retry can tell its own value from a later writer's. The ETag goes into the first
// result's Number field, which otherwise only increments use.
func noteCreatedValue(done []message.OpDone, old, next kv.Record) []message.OpDone {
	for i, v := range next.Live {
		if v.Value.Kind == kv.KindValue && !old.Holds(v.Dot) {
			done = slices.Clone(done)
			done[0].Number = kv.Number{Whole: int64(kv.ETag(next.Live[i : i+1]))}
			break
		}
	}
	return done
}

// findCreatedValue completes the reply to a retried set-if-absent write. If the key still has the value that
// the first attempt stored, the reply gets that value's version and context token. A client that uses the key
// as a lock needs them to renew and release the lock.
func (hw *HomeWrite) findCreatedValue() {
	etag := uint64(hw.ops[0].Number.Whole)
	hw.ops[0].Number = kv.Number{}
	for i, v := range hw.record.Live {
		if kv.ETag(hw.record.Live[i:i+1]) == etag {
			hw.dot, hw.token = v.Dot, hw.Step.exclusiveToken(message.RecordChange{Record: hw.record, Dot: v.Dot}, hw.reap)
		}
	}
}

// recordReply gives new version numbers to the records that the mutation has changed. It saves the mutation's
// reply in the first changed record, so that a retry gets the same reply. If nothing changed, it saves the
// reply only if a duplicate of the request may still arrive.
func (in *Step) recordReply(base []kv.Record, next []mutatedRecord, done []message.OpDone, m *mutator) error {
	changed := firstChange(base, next)
	switch {
	case changed < 0 && !in.Home.TryLock():
		return ErrNeedsLock
	case changed < 0 && !in.MayHaveRun && in.Replies == nil && !in.hasClientID():
		return nil
	// Store the reply in the key's main record, next[0], in two cases: if no record has changed, or if the
	// caller has supplied the replies, as it does for scripts. Retries look for their replies there.
	case changed < 0 || in.Replies != nil:
		next[0].repeated, changed = true, 0
	}
	if in.Replies == nil && in.createsValue() {
		done = noteCreatedValue(done, base[0], next[0].record)
	}
	for i := range next {
		if !next[i].differsFrom(&base[i]) {
			continue
		}
		next[i].repeated = true
		var replies []kv.Reply
		if i == changed {
			replies = in.repliesToKeep(done, m.expiryForReply(next[0].record))
		}
		next[i].record = in.StampVersion(next[i].record, base[i], replies...)
	}
	return nil
}

// differsFrom reports whether m needs to be stored, given the previous record old. It does if it has new
// data, or is marked to be written again.
func (m *mutatedRecord) differsFrom(old *kv.Record) bool { return m.repeated || !old.Covers(m.record) }

// firstChange returns the index of the first record that changes, or -1.
func firstChange(base []kv.Record, next []mutatedRecord) int {
	for i := range next {
		if next[i].differsFrom(&base[i]) {
			return i
		}
	}
	return -1
}

// repliesToKeep returns the replies to store with the changes, so that a retry gets the same reply and is not
// applied again.
func (in *Step) repliesToKeep(done []message.OpDone, expiry int64) []kv.Reply {
	if in.Replies != nil || in.ReplyID.IsZero() {
		return in.Replies
	}
	data := message.AppendOpResults(nil, message.PutResult{Ops: done, Expiry: expiry})
	return []kv.Reply{{ID: in.ReplyID, Ticket: in.Ticket, Data: data}}
}

func decodeReply(kept []byte) ([]message.OpDone, int64, error) {
	rd := wire.NewReader(kept)
	var d message.PutResult
	message.ReadOpResults(rd, &d)
	return d.Ops, d.Expiry, rd.Close()
}

// ErrAttemptedWithoutHome refuses a retry whose first attempt may have run before the bucket became
// linearizable. Running the retry could apply the mutation twice. Returning the first attempt's reply is
// impossible, because leaderless mutations do not store their replies.
var ErrAttemptedWithoutHome = &kv.Error{
	Code: kv.CodeWriteIDExpired, Outcome: kv.Unknown,
	Message: "an earlier attempt may have been stored before the bucket had homes: read the key to see whether it was applied",
}

// ErrReceipts tells the key's home to check for a duplicate before it applies a retried increment. The
// first attempt may have run before the bucket became linearizable. If so, it left a receipt (a deduplication
// record) on some replica.
var ErrReceipts = errors.New("the increment may have been applied without a home")

// checkAttemptWithoutHome returns an error if the records show that an earlier attempt may have been applied
// before the bucket was made linearizable.
func (in *Step) checkAttemptWithoutHome(records []kv.Record) error {
	isOvertaken := func(r kv.Record) bool { return r.MayHaveLeaderlessRetry(in.ReplyID) }
	if in.ReplyID.IsZero() || (in.IsFirstAttempt && !slices.ContainsFunc(records, isOvertaken)) {
		return nil
	}
	if slices.ContainsFunc(records, func(r kv.Record) bool { return len(r.Attempts(in.ReplyID)) > 0 }) {
		return ErrAttemptedWithoutHome
	}
	incremented := func(r kv.Record) bool {
		_, added := r.Added(0)
		return added || r.Notes != nil && len(r.Notes.Base) > 0
	}
	if in.ReceiptsChecked || len(in.ReceiptItems()) == 0 || !slices.ContainsFunc(records, incremented) {
		return nil
	}
	// Skip the search for an earlier, leaderless attempt if the bucket has been linearizable for longer than
	// WriteIDMemory. The IDs of all leaderless writes have expired by then, so none can be retried.
	if time.Since(in.Home.ServedSince(in.Key.Bucket)) > message.WriteIDMemory {
		return nil
	}
	return ErrReceipts
}

// ReceiptItems returns the names of the receipts for the mutation's increments. A receipt is a hidden item
// that a leaderless write stores to mark an increment as applied. A key's home looks them up to detect
// duplicates from before the bucket became linearizable.
func (in *Step) ReceiptItems() (items []message.Item) {
	for i := range in.Ops {
		if in.Ops[i].Verb == message.VerbAdd {
			receipt := in.Ops[i].Item.Of(in.Key).Receipt(in.ReplyID)
			items = append(items, message.Item{Kind: receipt.Kind, Name: receipt.Item})
		}
	}
	return items
}
