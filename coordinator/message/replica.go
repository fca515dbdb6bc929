package message

import (
	"errors"
	"slices"

	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// Fence carries the sender's view. It always has the digest, and it has the whole view if the receiver turned out to
// lack part of it.
type Fence struct {
	Digest uint64
	Full   []byte // ring's encoding of the view; nil where the digest is enough
}

// FenceOf returns the fence for a first call under the plan's view.
func FenceOf(p quorum.Plan) Fence { return Fence{Digest: p.View.Digest()} }

// FullFence returns the fence for a second call to a node that has refused the first because it lacks part of the
// plan's view. The fence carries the whole view, so the request need not wait until the node learns it otherwise.
// FullFence returns false for any other error.
func FullFence(p quorum.Plan, err error) (Fence, bool) {
	stale, ok := errors.AsType[*StaleViewError](err)
	if !ok || !p.View.Contains(stale.View) {
		return Fence{}, false
	}
	return Fence{Digest: p.View.Digest(), Full: p.View.Append(nil)}, true
}

// NewerView returns err if it is the refusal of a node that knows layouts which the plan lacks, and otherwise nil. The
// request must then learn them and restart.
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
	// StandIn asks also for what the node holds as hints for other owners.
	StandIn bool
	// Reap is a reap number of the key's partition that the replica must learn
	// before it reads the record; zero where the asker needs none.
	Reap uint64
	// Under, if not nil, also requests items of the key.
	Under *Under
	// Home is the epoch of the home that sends the request, or zero. The replica refuses earlier epochs from then on.
	Home uint64
	// Known, if not zero, is the digest of the sender's own record. A replica with the same record says so, and does
	// not send it. If Under is set, that record must show a value.
	Known uint64
}

// FetchReply is what a replica holds of a key, without external values.
type FetchReply struct {
	Record kv.Record
	// Standing says that the replica is in sync, so that its reply counts.
	Standing bool
	// Reap is the reap number under which the record was read.
	Reap uint64
	// Under is what was asked for beside the record.
	Under *Found
	// Same says that the replica holds the record whose digest the request names.
	// Record is left out.
	Same bool
	// Digest is that of Record, by [kv.Digest]. It does not travel; zero: not known.
	Digest uint64
}

// Holds reports whether the replica holds a record of the key.
func (r FetchReply) Holds() bool { return r.Same || !r.Record.Absent() }

// HasExternalValues reports whether the reply names values that are outside of their records, and would have to be fetched.
func (r FetchReply) HasExternalValues() bool {
	return r.Record.Outside() || r.Under != nil && slices.ContainsFunc(r.Under.Items, kv.Record.Outside)
}

// WantsLogSummary reports whether a replica adds [kv.LogSummary] to the items of its reply, if the bucket has homes.
// It does unless the request only reads the value in a log record, or comes from the home.
func (r FetchRequest) WantsLogSummary() bool {
	u := r.Under
	if u == nil || r.Home != 0 || u.ByHome {
		return false
	}
	return r.Key != r.Key.Log() || len(u.Items)+len(u.Ranges) > 0 || u.Scores != nil || len(u.Counts) > 0 && !u.IfNone
}

// DigestToOffer returns the value for Known, given this node's own reply. It returns 0 if the replica must send its
// record in any case.
func (r FetchRequest) DigestToOffer(own *FetchReply) uint64 {
	if r.StandIn || r.Under != nil && !own.Record.Shows(0) {
		return 0
	}
	return own.Digest
}

// StoreRequest hands a whole record to a replica, which merges it.
type StoreRequest struct {
	Fence      Fence
	Key        kv.Key
	Target     kv.NodeID // the owner that the receiver stands in for; zero: itself
	Durability Durability
	Home       uint64 // the number of the home that has decided; 0: none has
	Reap       uint64
	Record     []byte // canonical encoding
	Blobs      []kv.Blob
	// Together, if set, says what else is stored in the same step.
	Together *Together
}

// Stored is a further record of a [StoreRequest], which the replica stores atomically with the first.
type Stored struct {
	Key    kv.Key
	Record []byte // canonical encoding
}

// Together holds what is stored atomically with the record of a [StoreRequest].
type Together struct {
	Clock   kv.HLC // the sender's hybrid time
	Records []Stored
	// Alone lists the dots of exclusive values. If one of them has a sibling, the replica stores the request and
	// replies with a [BesideError].
	Alone []vclock.Dot
}

// ValueRequest asks for one external value.
type ValueRequest struct {
	Fence    Fence
	Key      kv.Key
	StandIn  bool
	Dot      vclock.Dot
	Length   uint64
	Checksum uint64
}

// ForwardRequest asks a replica to coordinate a write.
type ForwardRequest struct {
	Fence Fence
	Put   Put
	// StandInFor is the owner whose place the receiver takes; zero: it owns.
	StandInFor kv.NodeID
	// Fresh says that the write id was made for this attempt, before which no
	// other can have run.
	Fresh bool
	// Clock is the sender's, for an edit.
	Clock kv.HLC
	// Widths are other n than that of Put, among whose owners it counts, too.
	Widths bucket.Widths
	// Trip is set if the receiver is to decide as the home of the key.
	Trip *Trip
}

// Trip is the retry information of a request to a home.
type Trip struct {
	Again  bool // another replica may have executed the request
	Anyway bool // the sender has tried the earlier replicas, so the receiver must not forward the request to them
	// Since says that all requests of the sender with earlier ids have ended.
	Since kv.WriteID
}

// ExactRequest asks the home of a key for a read that no later one contradicts.
type ExactRequest struct {
	FetchRequest

	Trip Trip
}

// Program is a request to run a procedure on a key, such as a Redis script or APPEND. It runs at a replica while no
// other program runs on that key anywhere, and changes the key atomically or not at all.
type Program struct {
	Options
	Key  kv.Key
	Body []byte // is for the [home.Runner] of the owner
	// ID identifies the program at all replicas that are asked to run it. It is zero if only one is.
	ID kv.WriteID
}

// RunRequest asks an owner to run a program.
type RunRequest struct {
	Fence   Fence
	Clock   kv.HLC // the sender's hybrid time
	Program Program
	Trip    *Trip // nil if the sender's release has no homes
}
