package message

import (
	"errors"
	"slices"

	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// Fence identifies the sender's view of the cluster, so that a replica with a different view can refuse the
// request. It always has the view's digest. It has the whole view if the receiver turned out to lack part of
// it.
type Fence struct {
	Digest uint64
	Full   []byte // the whole encoded cluster view; nil if its digest is enough
}

// FenceOf returns a [Fence] that holds only the digest of p's cluster view. The receiver of a request
// compares the digest with its own, and refuses the request if they differ. The sender can then retry with
// [FullFence].
func FenceOf(p quorum.Plan) Fence { return Fence{Digest: p.View.Digest()} }

// FullFence returns a [Fence] with the whole cluster view of p, if err shows that a node has refused a call
// because it lacks part of that view. Repeating the call with it teaches the node the view immediately.
// FullFence returns false for any other error.
func FullFence(p quorum.Plan, err error) (Fence, bool) {
	stale, ok := errors.AsType[*StaleViewError](err)
	if !ok || !p.View.Contains(stale.View) {
		return Fence{}, false
	}
	return Fence{Digest: p.View.Digest(), Full: p.View.Append(nil)}, true
}

// NewerView returns err as a [StaleViewError] if it comes from a node that knows ring layouts which p lacks,
// and otherwise nil. The request must then learn those layouts and restart.
func NewerView(p quorum.Plan, err error) *StaleViewError {
	if stale, ok := errors.AsType[*StaleViewError](err); ok && !p.View.Contains(stale.View) {
		return stale
	}
	return nil
}

// FetchRequest asks a replica for the record of a key.
type FetchRequest struct {
	Fence Fence
	Key   kv.Key
	// Fallback also requests the hinted records that the node holds in place of unreachable replicas.
	Fallback bool
	Session  SessionFetch
	// Reap is the number of a tombstone garbage collection that the replica must catch up with before it
	// reads the record. Collections are numbered per partition. Zero requires none.
	Reap uint64
	// ItemQuery, if not nil, also requests items of the key's collections, such as hash fields.
	ItemQuery *ItemQuery
	// Epoch is the sender's term number if it is the key's leader in a linearizable bucket, and otherwise
	// zero. From then on, the replica refuses requests from leaders with lower numbers.
	Epoch uint64
	// KnownDigest, if not zero, is the digest of the sender's own record. A replica with the same record
	// omits the record from its reply, and sets FetchReply.Same instead. In a request with an ItemQuery,
	// KnownDigest must be zero unless the sender's record has a visible value.
	KnownDigest uint64
}

// FetchReply holds a replica's record of a key. External values, which are too large for the record, are not
// included.
type FetchReply struct {
	Record kv.Record
	// InSync is set if the replica has all its data, so that its reply counts toward a quorum.
	InSync bool
	// Reap is the tombstone garbage collection round that the replica had reached when it read the record.
	Reap uint64
	// ItemResult holds the items that the request's ItemQuery selected.
	ItemResult *ItemResult
	// Proof is set if the request belongs to a session.
	Proof *SessionProof
	// Same is set if the replica's record has the request's KnownDigest. Record is then omitted.
	Same bool
	// Digest is the [kv.Digest] of Record, or zero if it is not known. It is not encoded.
	Digest uint64
}

// HasRecord reports whether the replica holds a record of the key.
func (r FetchReply) HasRecord() bool { return r.Same || !r.Record.Absent() }

// HasExternalValues reports whether the reply refers to values that are stored outside their records, and
// that must be fetched separately.
func (r FetchReply) HasExternalValues() bool {
	return r.Record.Outside() || r.ItemResult != nil && slices.ContainsFunc(r.ItemResult.Items, kv.Record.Outside)
}

// WantsLogSummary reports whether the reply to r should say if an atomic change of the key is in progress. In
// a linearizable bucket, a reader needs that [kv.LogSummary] to avoid returning half of a change.
//
// No summary is needed if the request reads a single record, or if it comes from the key's leader.
func (r FetchRequest) WantsLogSummary() bool {
	u := r.ItemQuery
	if u == nil || r.Epoch != 0 || u.ByHome {
		return false
	}
	return r.Key != r.Key.Log() || len(u.Items)+len(u.Ranges) > 0 || u.Scores != nil || len(u.Counts) > 0 && !u.CountIfEmpty
}

// DigestToOffer returns the digest to send in r.KnownDigest, which saves a replica from sending a record that
// this node already has. own is the result of reading this node's copy. DigestToOffer returns 0 if r does not
// allow that shortcut.
func (r FetchRequest) DigestToOffer(own *FetchReply) uint64 {
	if r.Fallback || r.ItemQuery != nil && !own.Record.Shows(0) {
		return 0
	}
	return own.Digest
}

// StoreRequest sends a whole record to a replica, which merges it into its own.
type StoreRequest struct {
	Fence      Fence
	Key        kv.Key
	Target     kv.NodeID // the replica for which the receiver is a fallback; zero if the receiver is a replica
	Durability Durability
	Epoch      uint64 // the term number of the leader that ordered the write; 0 outside linearizable buckets
	Reap       uint64
	Record     []byte // the record in its canonical encoding
	Blobs      []kv.Blob
	// Extra, if not nil, holds further records that are stored atomically with Record.
	Extra *StoreExtra
	// Session, if not nil, is raised to the replica's time after its commit.
	Session *Session
	// Drains lets the replica use its disk's reserve, even if the records do not look like a removal.
	Drains bool
	// InCommit says that the request is made from [AssignRequest.Decide]. It may then share a call with the other
	// writes of the same local commit, and gets the latest of their deadlines. InCommit is not encoded.
	InCommit bool
	// OnApply, if not nil, is called when the request leaves the store's queue. It is not encoded.
	OnApply func()
}

// EncodedRecord is a further record of a [StoreRequest], which the replica stores atomically with the first.
type EncodedRecord struct {
	Key    kv.Key
	Record []byte // the record in its canonical encoding
}

// StoreExtra is the optional part of a [StoreRequest]: further records to store atomically with the first,
// and set-if-absent values to check for conflicts.
type StoreExtra struct {
	Clock   kv.HLC // the sender's hybrid logical time
	Records []EncodedRecord
	// ExclusiveDots identifies the values that were written with set-if-absent. The replica always stores
	// them. If it also holds a concurrent value, it replies with a [SiblingError] to tell the sender that two
	// writes have raced.
	ExclusiveDots []vclock.Dot
}

// ValueRequest asks a replica for one external value, which is too large to be kept in its record.
type ValueRequest struct {
	Fence    Fence
	Key      kv.Key
	Fallback bool
	Dot      vclock.Dot
	Length   uint64
	Checksum uint64
}

// ForwardRequest asks a replica to coordinate a write.
type ForwardRequest struct {
	Fence Fence
	Put   Put
	// FallbackFor is the replica for which the receiver acts as a fallback, or zero if the receiver is a
	// replica itself.
	FallbackFor kv.NodeID
	// IsFirstAttempt says that no earlier attempt under the write id can have run. [Put.FirstAttempt] is not enough to know that:
	// it speaks only for the client, and the sender may have tried another replica since.
	IsFirstAttempt bool
	// Clock is the sender's hybrid logical time. It is sent with a mutation or a leaderless overwrite.
	Clock kv.HLC
	// Factors is [Options.Factors]. For example, with the factors 3 and 5,
	// the write needs a quorum of the first 3 replicas and a quorum of the first 5.
	Factors bucket.Factors
	// Retry describes the sender's earlier attempts. It is set only if the receiver is to act as the key's
	// home, the replica that orders the key's writes.
	Retry *RetryInfo
}

// RetryInfo tells a key's leader, in a linearizable bucket, about the sender's earlier attempts at a request.
type RetryInfo struct {
	MayHaveRun bool // another replica may have executed the request
	NoRedirect bool // the receiver must not forward to replicas earlier in the preference list; the sender tried them
	NeedsSpace bool // another replica has refused the request because of a full disk
	// EndedBefore is a write id such that all of the sender's requests with earlier ids have finished.
	EndedBefore kv.WriteID
	// Ticket lets the home recognize all of the sender's attempts at a write or procedure. Release 0.8 refuses it.
	Ticket kv.Ticket
	// IsOnlySender says that all attempts so far carry Ticket: the sender has issued the write id, or has the client's first attempt.
	IsOnlySender bool
}

// GetTicket returns the request's ticket, or nil if it has none.
func (t *RetryInfo) GetTicket() *kv.Ticket {
	if t == nil || t.Ticket.ID.IsZero() {
		return nil
	}
	return &t.Ticket
}

// MayHaveRunUnticketed reports whether an earlier attempt may have run that only the request's write id would reveal.
func (t *RetryInfo) MayHaveRunUnticketed() bool { return t != nil && t.MayHaveRun && !t.IsOnlySender }

// ExactRequest asks a key's home, the replica that orders its writes, for a linearizable read.
type ExactRequest struct {
	FetchRequest

	Retry RetryInfo
}

// Procedure is a request to run code on a key, such as a Redis script or APPEND. It runs on a replica while
// no other procedure runs on that key anywhere, and changes the key atomically or not at all.
type Procedure struct {
	Options
	Key  kv.Key
	Body []byte // the code and its arguments, which the replica's [home.Runner] interprets
	// ID lets replicas recognize a retry, so that the procedure runs only once even after a failover. It is
	// zero if the sender will not retry on another replica.
	ID kv.WriteID
	// FirstAttempt says that a client has chosen ID, and has not sent it before. It is not encoded.
	FirstAttempt bool
}

// RunRequest asks a replica to run a [Procedure], such as a Redis script.
type RunRequest struct {
	Fence     Fence
	Clock     kv.HLC // the sender's hybrid logical time
	Procedure Procedure
	Retry     *RetryInfo // the sender's earlier attempts
	// Mode says whether the sender knew that the bucket is linearizable. It is sent only along with Retry.
	Mode RunMode
	// Origin is the node that started the request, and accepts a [DepositRequest] for it. It is sent only
	// along with Mode.
	Origin kv.NodeID
}

// DepositRequest asks the node that started a [Procedure] to keep its reply, which is too long for the replicas
// to store. The procedure has not been committed yet.
type DepositRequest struct {
	ID    kv.WriteID
	Reply []byte
}

// RunMode says whether the sender of a [Procedure] knew that the bucket is linearizable. All retries carry the same RunMode.
type RunMode uint8

// The values of RunMode are sent between nodes.
const (
	RunUnderLease RunMode = 1 // sent only by release 0.8, whose replicas run a procedure in a bucket without homes under a lease
	RunAtHome     RunMode = 2 // only the key's home may run the procedure
)
