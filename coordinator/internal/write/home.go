package write

import (
	"bytes"
	"errors"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
)

// ErrNeedsLock says that a request must lock its key exclusively and try again, because its reply depends on
// data that the request does not write.
var ErrNeedsLock = errors.New("the request needs an exclusive lock on its key")

// Home is the replica that orders the writes of a key in a linearizable bucket, as one write sees it. The
// methods that take a record are called in the store's serial order, and must not block.
type Home interface {
	Term

	// CheckCaughtUp returns an error if the home must first merge the key's records from a quorum. own is the
	// key's own record.
	CheckCaughtUp(own kv.Record) error
	// CheckLog returns an error if an earlier home wrote the given log record, and this home must first
	// commit it again.
	CheckLog(log kv.Record) error
	// CheckPrecondition returns an error if the precondition of a write does not hold for the key with the
	// given record.
	CheckPrecondition(in *Request, own kv.Record) error
	// HoldsLock reports whether the request has locked the key exclusively.
	HoldsLock() bool
	// TryLock locks the key exclusively if no other request holds it, and reports whether it is locked.
	TryLock() bool
	// CommitInLog commits the write atomically through the log record of its key's group, and returns when
	// the write is complete.
	CommitInLog(s *Replication, pl quorum.Plan) error
}

// Term is one period in which this node is the home of a partition, and so orders its writes.
type Term interface {
	// Epoch returns the number of the term. Later terms have higher epochs.
	Epoch() uint64
	// NextStep returns the next step number. With the epoch, it forms a record's new version.
	NextStep() uint64
	// ServedSince returns when the term first served the bucket.
	ServedSince(bucket string) time.Time
	// SilentFor returns how long the sender of a request has sent nothing.
	SilentFor(id kv.WriteID) time.Duration
	// NoteProgress records that a quorum has stored a write.
	NoteProgress()
	// NoteDeposed records that a replica has refused a write because it knows a later home.
	NoteDeposed()
}

// Round is a write that carries one replication round of a group's log. It commits several atomic changes
// (steps), or stores the data records of earlier ones.
type Round interface {
	// RecordKeys returns the keys of the records that the round reads.
	RecordKeys() []kv.Key
	// HasSteps reports whether the round commits changes, as opposed to only applying or trimming them.
	HasSteps() bool
	// EstimateSize returns about how many bytes the round stores, and whether it only removes data.
	EstimateSize() (size int, onlyRemoves bool)
	// Decide returns the records that the round stores. It is called in the store's serial order.
	Decide(s *Replication, at message.SlotState) ([]message.RecordChange, error)
}

// epoch returns the epoch of the home that decides the write, or 0 if there is none.
func (in *Request) epoch() uint64 {
	if in.Home == nil {
		return 0
	}
	return in.Home.Epoch()
}

// errNeedsLog says that a write must queue in its group's log, because the log record lists committed writes
// that are not yet applied.
var errNeedsLog = errors.New("the log record has pending writes")

// ErrKindsUnknown says that the item counts are not available, so the items must be read to know which kinds a key
// holds.
var ErrKindsUnknown = errors.New("the item counts are not available")

// isStep reports whether the write is a new change that a home orders, as opposed to a copy of existing
// records or a replication round of the group's log.
func (in *Request) isStep() bool { return in.Home != nil && !in.IsCopy && in.LogRound == nil }

// needsLog reports whether the write must queue in its group's log. A write that touches only the log record
// is committed by storing that record, and needs no other round.
func (in *Request) needsLog() bool {
	if !in.isStep() {
		return false
	}
	item := func(op message.Op) bool { return op.Item.Kind != 0 }
	return in.viaLog || in.GroupChanges != nil || in.Key != in.Key.Log() || slices.ContainsFunc(in.Ops, item) ||
		len(in.ReadSet.ItemsRead()) > 0
}

// checkDirect returns an error if a write may not bypass the queue and be stored directly into its log
// record.
func (rep *Replication) checkDirect(log kv.Record) error {
	if !rep.Request.isStep() {
		return nil
	}
	if err := rep.Request.Home.CheckLog(log); err != nil || len(log.Pending()) == 0 {
		return err
	}
	return errNeedsLog
}

// RefusalReply is stored as the reply to a mutation whose condition did not hold, so that a retry is refused
// too.
var RefusalReply = []byte("refused")

// ErrRefusedBefore is the error for a retry of a mutation whose stored reply is [RefusalReply].
var ErrRefusedBefore = &kv.Error{
	Code: kv.CodePrecondition, Outcome: kv.NotApplied,
	Message: "the condition did not hold for an earlier attempt of this request: send it again under a new write id",
}

// hasEnded reports whether the request of a stored reply can no longer be retried. A node that was killed never reports
// its requests as ended, so its large replies are dropped after a silence. Otherwise they would be rewritten with every
// change of the key.
func (in *Request) hasEnded(a kv.Answer) bool {
	if isEarlierID(a.ID, in.Since) || slices.ContainsFunc(in.BatchSince, func(since kv.WriteID) bool { return isEarlierID(a.ID, since) }) {
		return true
	}
	return in.BatchSince != nil && len(a.Data) > largeReply && in.Home.SilentFor(a.ID) > 2*in.Timeout
}

// isEarlierID reports whether id is from the same process as since, and earlier. Its request has ended in that case.
func isEarlierID(id, since kv.WriteID) bool { return id.SameMaker(since) && id.Compare(since) < 0 }

// largeReply is about the size of a record without stored replies, in bytes.
const largeReply = 128

// StampVersion returns next as the successor of old: with the home's next version number, and with the given
// replies stored for retries.
func (in *Request) StampVersion(next, old kv.Record, replies ...kv.Answer) kv.Record {
	next.NMax = max(next.NMax, uint8(in.MaxN))
	return next.By(in.Home.Epoch(), in.Home.NextStep(), old, in.hasEnded, replies...)
}

// checkAtHome runs the home's checks before a mutation. repeated reports that an earlier attempt has already
// applied the mutation.
func (rep *Replication) checkAtHome(at message.SlotState, base []kv.Record) (repeated bool, err error) {
	if err := rep.Request.Home.CheckCaughtUp(at.Records[0]); err != nil {
		return false, err
	}
	if again, err := rep.repeatReply(at, base); again || err != nil {
		return again, err
	}
	if err := rep.Request.checkAttemptWithoutHome(base); err != nil {
		return false, err
	}
	return false, rep.Request.Home.CheckPrecondition(&rep.Request, base[0])
}

// repeatReply finds the stored reply of a retried mutation. The first attempt may not be committed yet, so
// the record with the reply is written again: committing that write commits all earlier ones.
func (rep *Replication) repeatReply(at message.SlotState, base []kv.Record) (again bool, err error) {
	for found, r := range base {
		kept, ok := r.Answered(rep.Request.ReplyID)
		if !ok {
			continue
		}
		if bytes.Equal(kept, RefusalReply) {
			return true, ErrRefusedBefore
		}
		next := make([]mutatedRecord, len(base))
		for i := range base {
			next[i].record = base[i]
		}
		next[found] = mutatedRecord{record: rep.Request.StampVersion(r, r), repeated: true}
		rep.Assignment = Assignment{reap: at.Reap, record: next[0].record}
		if rep.Changes, err = rep.listChanges(at.Records, base, next); err == nil {
			rep.ops, rep.expiry, err = decodeReply(kept)
		}
		return true, err
	}
	for _, r := range base {
		if err := rep.Request.CheckID(r, rep.Clock.Time()); err != nil {
			return false, err
		}
	}
	return false, nil
}

// recordReply gives new versions to the records that the mutation has changed, and stores the reply in the first. If the
// mutation changed nothing, the reply is stored only if another attempt may still arrive.
func (in *Request) recordReply(base []kv.Record, next []mutatedRecord, done []message.OpDone, m *mutator) error {
	changed := firstChange(base, next)
	switch {
	case changed < 0 && !in.Home.TryLock():
		return ErrNeedsLock
	case changed < 0 && in.Fresh && in.Replies == nil:
		return nil
	case changed < 0 || in.Replies != nil: // a retry of a procedure looks for its reply in the key's own record
		next[0].repeated, changed = true, 0
	}
	for i := range next {
		if !next[i].differsFrom(&base[i]) {
			continue
		}
		next[i].repeated = true
		var replies []kv.Answer
		if i == changed {
			replies = in.repliesToKeep(done, next[0].record.Conclude(m.author.Stamp).End())
		}
		next[i].record = in.StampVersion(next[i].record, base[i], replies...)
	}
	return nil
}

// differsFrom reports whether the record must be stored in place of was.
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

// repliesToKeep returns the replies to store with the changes.
func (in *Request) repliesToKeep(done []message.OpDone, expiry int64) []kv.Answer {
	if in.Replies != nil || in.ReplyID.IsZero() {
		return in.Replies
	}
	return []kv.Answer{{ID: in.ReplyID, Data: message.AppendOpResults(nil, message.PutResult{Ops: done, Expiry: expiry})}}
}

func decodeReply(kept []byte) ([]message.OpDone, int64, error) {
	rd := wire.NewReader(kept)
	var d message.PutResult
	message.ReadOpResults(rd, &d)
	return d.Ops, d.Expiry, rd.Close()
}

// ErrAttemptedWithoutHome is the error for a mutation that was attempted before the bucket's homes were turned on, and is
// retried afterwards. The first attempt has stored no reply, only a write id or, for an increment, a receipt. The home
// must not apply the mutation again.
var ErrAttemptedWithoutHome = &kv.Error{
	Code: kv.CodeWriteIDExpired, Outcome: kv.Unknown,
	Message: "an earlier attempt may have been stored before the bucket had homes: read the key to see whether it was applied",
}

// ErrReceipts says that a retried increment may have been applied before the bucket had homes. The home must
// look for the increment's receipt on the replicas before it applies the increment.
var ErrReceipts = errors.New("the increment may have been applied without a home")

// checkAttemptWithoutHome returns an error if the records show that an earlier attempt may have been applied without a home.
func (in *Request) checkAttemptWithoutHome(records []kv.Record) error {
	if in.Fresh || in.ReplyID.IsZero() {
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
	if time.Since(in.Home.ServedSince(in.Key.Bucket)) > message.WriteIDMemory { // all such write ids have expired
		return nil
	}
	return ErrReceipts
}

// ReceiptItems returns the items in which the mutation's increments would have stored their receipts in a
// bucket without homes.
func (in *Request) ReceiptItems() (items []message.Item) {
	for i := range in.Ops {
		if in.Ops[i].Verb == message.VerbAdd {
			receipt := in.Ops[i].Item.Of(in.Key).Receipt(in.ReplyID)
			items = append(items, message.Item{Kind: receipt.Kind, Name: receipt.Item})
		}
	}
	return items
}
