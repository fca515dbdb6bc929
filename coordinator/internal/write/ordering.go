package write

import (
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

// ordering holds the parts of a write that depend on who orders the writes of its key. A [Request] gets its ordering
// when it is built. The implementations have no state, so that choice costs no allocation.
//
// The default is [leaderless]. The others serve linearizable buckets, and are in homeorder.go.
type ordering interface {
	// submit hands a new write to the local store, and waits until it has its dot. The caller continues with the
	// returned Replication.
	submit(rep *Replication, pl quorum.Plan) (*Replication, error)
	// decide applies the write to the local records, and sets rep.Assignment. It runs on the store's commit goroutine.
	decide(rep *Replication, at message.SlotState) error

	// checkKinds returns an error unless a mutation's precondition holds for a key with the given kinds of data.
	checkKinds(in Request, kinds []kv.ItemKind) error
	// mayArriveLate reports whether an attempt with this write id may be applied after newer writes, which it must spare.
	mayArriveLate(id kv.WriteID) bool
	// recordExpiry makes an expiry that has passed permanent before a put or delete, if that is safe.
	recordExpiry(in *Request, base kv.Record, stamp kv.HLC) (kv.Record, error)

	// epoch returns the number by which replicas recognize a deposed sender, or 0 if any node may send the write.
	epoch(rep *Replication) uint64
	// noteQuorum is called once w replicas have stored the write.
	noteQuorum(rep *Replication)
	// noteFailure is called for each replica that has failed to store the write.
	noteFailure(rep *Replication, reason error)
}

// leaderless is Dynamo's ordering: any replica coordinates a write, and concurrent writes become siblings. Its longer
// methods are next to their callers, in local.go and expiry.go.
type leaderless struct{}

func (leaderless) checkKinds(in Request, kinds []kv.ItemKind) error {
	return in.Precondition.Check(in.Key, in.Ops[0].Item.Kind, kinds)
}

// mayArriveLate is false for a write without an id, which is never retried.
func (leaderless) mayArriveLate(id kv.WriteID) bool { return !id.IsZero() }

func (leaderless) epoch(*Replication) uint64 { return 0 }

func (leaderless) noteQuorum(rep *Replication) { rep.confirmIncrements() }

func (leaderless) noteFailure(*Replication, error) {}
