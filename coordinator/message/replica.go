package message

import (
	"errors"
	"slices"

	"github.com/starling-kv/starling/bucket"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// Fence carries the sender's view: its digest always, and all of it when the
// receiver showed that it lacks some.
type Fence struct {
	Digest uint64
	Full   []byte // ring's encoding of the view; nil where the digest is enough
}

// FenceOf is that of a call under the plan's view.
func FenceOf(p quorum.Plan) Fence { return Fence{Digest: p.View.Digest()} }

// FullFence returns the fence for a second call to a node that lacks some of the
// plan's view: it carries all of the view, so that nobody waits for a node that is
// behind or cannot learn. It returns false where err is no reason for another call.
func FullFence(p quorum.Plan, err error) (Fence, bool) {
	stale, ok := errors.AsType[*StaleViewError](err)
	if !ok || !p.View.Contains(stale.View) {
		return Fence{}, false
	}
	return Fence{Digest: p.View.Digest(), Full: p.View.Append(nil)}, true
}

// NewerView returns the refusal of a node that knows layouts which the plan lacks,
// nil for any other error: the request must learn them and begin again.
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
	// Under asks also for what stands under the key. Nil: for nothing.
	Under *Under
	// Home is the number of the home that asks. The replica refuses earlier homes from then
	// on. Zero: no home asks.
	Home uint64
	// Known is the digest of what the asker holds: a replica that holds the same says
	// so and sends no record. Zero: the record is wanted in any case. Beside Under, it is of a record that shows a value.
	Known uint64
}

// FetchReply is what a replica holds of a key, without external values.
type FetchReply struct {
	Record kv.Record
	// Standing says that the replica is in good standing: its answer counts.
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

// DigestToOffer returns the digest of what this node holds, where the replica can answer without its record; else 0.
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

// Stored is a record that is stored in one step with the one that a request names
// first.
type Stored struct {
	Key    kv.Key
	Record []byte // canonical encoding
}

// Together says what is stored in one step with the record of a [StoreRequest].
type Together struct {
	Clock   kv.HLC // of who sends
	Records []Stored
	// Alone are dots of values beside which no other should be shown. If one is, the
	// answer is a [BesideError], after all was stored.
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

// Trip says how a request comes to the home of its key.
type Trip struct {
	Again  bool // another owner may have done it
	Anyway bool // the owners before this one did not answer
	// Since is an id: the requests of the sender with earlier ids have ended.
	Since kv.WriteID
}

// ExactRequest asks the home of a key for its record, which no later answer contradicts.
type ExactRequest struct {
	FetchRequest

	Trip Trip
}

// A program decides by what stands under a key what becomes of it: a script of a Redis
// client, or a command such as APPEND. It runs at an owner while no other program runs on
// the key anywhere, see lease.go, and changes the key in one edit or not at all.

// Program asks to run something on a key.
type Program struct {
	Options
	Key  kv.Key
	Body []byte // is for the [home.Runner] of the owner
	// ID names the program over all owners that are asked to run it. Zero: one alone is.
	ID kv.WriteID
}

// RunRequest asks an owner to run a program.
type RunRequest struct {
	Fence   Fence
	Clock   kv.HLC // of who sends
	Program Program
	Trip    *Trip // nil: the sender is of the previous release
}
