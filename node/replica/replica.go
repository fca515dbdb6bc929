// Package replica is what one node does as a replica: it fetches, merges and
// assigns records in its own store, under the fence of the layouts it knows.
//
// A request made under another view than the replica's is refused before and,
// for writes, again inside the store's serial order: learning a layout goes
// through the same order, so that nothing is stored under an old view after
// the new one was acknowledged.
package replica

import (
	"cmp"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/ring"
)

// Replica serves the records of one node. It is safe for concurrent use.
type Replica struct {
	self     kv.NodeID
	store    *storage.Store
	view     func() ring.View
	ahead    func() ring.View
	sync     bool
	standing Standing
	suspect  func(partition uint16, leaf uint8)
	clock    *kv.Clock
	log      *zap.Logger

	numbers numbers // of reaping
	homes   numbers
	homed   Homed
	recent  recent
	leases  message.Leases
	acked   atomic.Uint64
	reused  atomic.Uint64
	voided  atomic.Uint64

	fencedBuckets sync.Map // by name: see [Replica.isFenced]

	storeCalls sync.Pool // for the next requests: each owner stores every write of its keys
}

// Standing is what a node knows of its own good standing. Its methods are safe
// for concurrent use and return at once.
type Standing interface {
	// Registered reports whether the cluster knows of this start of the node:
	// until then it takes nothing, and its answers do not count.
	Registered() bool
	// Standing reports whether the node has merged all that the owners of a
	// partition hold. They include the node itself.
	Standing(partition uint16, owners []kv.NodeID) bool
	// Doubted reports whether the disk has lost records of a leaf, or parts of
	// them, that were not merged from all other owners since.
	Doubted(partition uint16, leaf uint8) bool
	// Doubts returns how many leaves are doubted.
	Doubts() int
	// Doubt makes a leaf doubted, before anything is repaired.
	Doubt(partition uint16, leaf uint8)
	// BeforeUnsynced has returned nil before a write is acknowledged that is not
	// synced. It waits for the disk, once in the life of a process.
	BeforeUnsynced() error
}

// Config says what a [Replica] works with. All fields are needed.
type Config struct {
	Self  kv.NodeID
	Store *storage.Store
	// View returns the layouts that the node knows at the moment.
	View func() ring.View
	// Ahead returns the view by which records move between nodes: newcomers take
	// their share under a layout that is only proposed.
	Ahead func() ring.View
	// Sync says whether writes that do not choose are synced before they are
	// acknowledged.
	Sync     bool
	Standing Standing
	// Suspect has the records of a leaf checked soon, and the values that they
	// keep outside: one could not be read. It returns at once.
	Suspect func(partition uint16, leaf uint8)
	// Homed tells which buckets have homes. Nil: none has.
	Homed Homed
	// Clock is the node's hybrid clock.
	Clock *kv.Clock
	Log   *zap.Logger
}

// New returns the replica of one node, with the reap numbers that its store
// keeps.
func New(c Config) (*Replica, error) {
	r := &Replica{
		self: c.Self, store: c.Store, view: c.View, ahead: c.Ahead, sync: c.Sync, standing: c.Standing, suspect: c.Suspect,
		homed: c.Homed, clock: c.Clock, log: c.Log,
	}
	if err := cmp.Or(r.numbers.load(c.Store, factReap), r.homes.load(c.Store, factHome)); err != nil {
		return nil, err
	}
	if c.Store.Starts() > 1 {
		r.leases.From = time.Now().Add(message.LeaseTime)
	}
	return r, nil
}

// Lease grants the lease of a key that this node owns, or takes it back.
func (r *Replica) Lease(req message.LeaseRequest) error {
	if _, err := r.fenced(req.Fence.Digest); err != nil && !req.Ends {
		return err
	}
	return r.leases.Answer(req, time.Now())
}

// ReusedDots counts the alarms that another copy of this node has written with
// its actors since the start.
func (r *Replica) ReusedDots() uint64 { return r.reused.Load() }

// Acknowledged counts the records that were stored since the start, and said to
// be.
func (r *Replica) Acknowledged() uint64 { return r.acked.Load() }

// synced reports whether a write is acknowledged only once it is synced. If not,
// the node has noted for its next start that such writes may be lost.
func (r *Replica) synced(d message.Durability) (bool, error) {
	if d == message.DurabilitySync || d == message.DurabilityDefault && r.sync {
		return true, nil
	}
	return false, told(r.standing.BeforeUnsynced())
}

// told turns an error of the store into what a client may be told. Refusals at
// the door promise that nothing was applied.
func told(err error) error {
	refuse := func(code kv.Code, remedy string) error {
		return &kv.Error{Code: code, Outcome: kv.NotApplied, Message: fmt.Sprintf("%v: %s", err, remedy), RetryAfter: time.Second}
	}
	switch {
	case err == nil:
		return nil
	case errors.Is(err, storage.ErrBusy), errors.Is(err, storage.ErrShort):
		return refuse(kv.CodeOverloaded, "try again later")
	case errors.Is(err, storage.ErrDiskFull):
		return refuse(kv.CodeDiskFull, "free some space on the node's disk")
	}
	return err
}
