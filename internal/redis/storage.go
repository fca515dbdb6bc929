package redis

import (
	"bytes"
	"sync/atomic"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/proto"
	"github.com/starling-kv/starling/kv"
)

// This file implements [command.Storage] for a handler that runs on the client's node.

// accessMode limits the requests that a handler may make on the client's node, so that its command stays atomic.
type accessMode uint8

const (
	// separateRequests sets no limit. It is for commands that promise no atomicity: iterators, commands on a database
	// with several key groups, those that cluster clients split by slot, and those in a bucket without homes.
	separateRequests accessMode = iota
	readsOnly                   // any number of reads, which must see the same version
	oneWrite                    // a single mutation, which depends on no read
	written                     // the mutation may have taken effect, so nothing may follow it
	listsNothing                // only listings, which are empty because another node returns the keys
)

// readAttempt is the state of a read on the client's node, which is given up if its keys change.
type readAttempt struct {
	snapshot coordinator.Snapshot
	reserved atomic.Int64 // bytes of memory that the handler has reserved
}

var errSecondStep = &kv.Error{
	Code: kv.CodeInternal, Outcome: kv.Unknown, Message: "internal error: the command tried to take a second step",
}

// checkAccess returns nil if the handler may make a request of the given mode.
func (c *call) checkAccess(wanted accessMode) error {
	if c.access == separateRequests || c.access == wanted {
		return nil
	}
	if c.access == written {
		return errSecondStep
	}
	return command.ErrNeedsHome
}

// beginRead returns the options for a read, or an error if the handler may not read on this node.
func (c *call) beginRead() (coordinator.Options, error) {
	o := c.Options()
	if c.access == readsOnly {
		o.Snapshot = &c.attempt.snapshot
	}
	return o, c.checkAccess(readsOnly)
}

// detachStore returns the store, for a request that is not batched with those of other pipelined commands.
func (c *call) detachStore() command.Store {
	c.coroutine.Detach()
	return c.store
}

// Query implements [command.Reader].
func (c *call) Query(query coordinator.Query) (got coordinator.QueryResult, err error) {
	if query.Options, err = c.beginRead(); err != nil {
		return got, err
	}
	if c.coroutine.CanBatch() {
		return c.coroutine.Query(&query)
	}
	return c.detachStore().Query(c.Ctx, query)
}

// KindsOf implements [command.Reader].
func (c *call) KindsOf(key kv.Key) ([]kv.ItemKind, error) {
	o, err := c.beginRead()
	if err != nil {
		return nil, err
	}
	return c.detachStore().KindsOf(c.Ctx, o, key)
}

// Count implements [command.Reader].
func (c *call) Count(key kv.Key, kind kv.ItemKind) (uint64, error) {
	o, err := c.beginRead()
	if err != nil {
		return 0, err
	}
	return c.detachStore().Count(c.Ctx, o, key, kind)
}

// ByScore implements [command.Reader].
func (c *call) ByScore(key kv.Key, q kv.Scores) ([]coordinator.ScoredMember, bool, error) {
	o, err := c.beginRead()
	if err != nil {
		return nil, false, err
	}
	return c.detachStore().ByScore(c.Ctx, coordinator.ScoreQuery{Options: o, Key: key, Scores: q})
}

// CountScores implements [command.Reader].
func (c *call) CountScores(key kv.Key, q kv.Scores) (uint64, error) {
	o, err := c.beginRead()
	if err != nil {
		return 0, err
	}
	return c.detachStore().CountScores(c.Ctx, coordinator.ScoreQuery{Options: o, Key: key, Scores: q})
}

// List implements [command.Reader].
func (c *call) List(l coordinator.List) (coordinator.ListResult, error) {
	if c.access == listsNothing {
		return coordinator.ListResult{}, nil
	}
	if err := c.checkAccess(separateRequests); err != nil {
		return coordinator.ListResult{}, err
	}
	l.Options = coordinator.Options{R: c.Options().R}
	return c.detachStore().List(c.Ctx, l)
}

// Mutate implements [command.Storage].
func (c *call) Mutate(key kv.Key, precondition coordinator.Precondition, ops ...coordinator.Op) (done []coordinator.OpDone, err error) {
	if err := c.checkAccess(oneWrite); err != nil {
		return nil, err
	}
	if c.access == separateRequests {
		for len(ops) > 0 && err == nil {
			var some []coordinator.OpDone
			n := message.CountFitting(key, ops)
			some, err = c.sendMutation(key, precondition, ops[:n])
			done, ops = append(done, some...), ops[n:]
		}
		return done, err
	}
	// An expiry also removes what others write until the command takes effect, so the home's clock must compute it.
	if message.CountFitting(key, ops) < len(ops) || ops[0].Verb == coordinator.VerbExpire {
		return nil, command.ErrNeedsHome
	}
	if done, err = c.sendMutation(key, precondition, ops); err == nil {
		c.access = written
	}
	return done, err
}

// sendMutation makes one write, and records how many replicas acknowledged it, for WAIT.
func (c *call) sendMutation(key kv.Key, precondition coordinator.Precondition, ops []coordinator.Op) (_ []coordinator.OpDone, err error) {
	mutation := coordinator.Mutation{Options: c.Options(), Key: key, Precondition: precondition, Ops: ops}
	var result coordinator.MutationResult
	if c.coroutine.CanBatch() {
		result, err = c.coroutine.Mutate(&mutation)
	} else {
		result, err = c.detachStore().Mutate(c.Ctx, mutation)
	}
	if len(result.Acked) > 0 {
		c.client.lastAcks.Store(int32(len(result.Acked)))
	}
	c.progressed = c.progressed || err == nil
	return result.Ops, err
}

// Replace implements [command.Storage].
func (c *call) Replace(key kv.Key, op coordinator.Op) (existed bool, err error) {
	done, err := c.Mutate(key, coordinator.PreconditionNoItems, op)
	if !proto.HasCode(err, kv.CodePrecondition) || op.Exclusive {
		return err == nil && done[0].Was, err
	}
	if err := c.checkAccess(separateRequests); err != nil {
		return false, err
	}
	if e, _ := c.server.Properties.Table().Get(key.Bucket); e.HasHomes {
		return c.replaceAtHome(key, op)
	}
	if op.Verb != coordinator.VerbSet {
		removed, err := c.Clear(key, append(kv.CollectionKinds(), 0)...)
		return removed > 0, err
	}
	// Write the value before removing the items, so that the key never appears missing.
	if _, err = c.Mutate(key, coordinator.PreconditionAny, op); err == nil {
		_, err = c.Clear(key, kv.CollectionKinds()...)
	}
	return true, err
}

// replaceAtHome replaces one key of a command on several key groups, such as MSET, atomically.
func (c *call) replaceAtHome(key kv.Key, op coordinator.Op) (existed bool, err error) {
	args := [][]byte{[]byte("del"), []byte(key.Name)}
	if op.Verb == coordinator.VerbSet {
		args = [][]byte{[]byte("set"), []byte(key.Name), op.Value}
	}
	if op.Ends != 0 { // the bucket has become linearizable during a SET
		return false, command.ErrNeedsHome
	}
	reply, err := c.RunAtHome(key, args...)
	if err == nil && proto.IsError(reply) {
		return false, proto.Error(bytes.TrimSpace(reply[1:]))
	}
	c.progressed = c.progressed || err == nil
	return string(reply) != ":0\r\n", err
}

// Clear implements [command.Storage].
func (c *call) Clear(key kv.Key, kinds ...kv.ItemKind) (removed int, err error) {
	if err := c.checkAccess(separateRequests); err != nil {
		return 0, err
	}
	removed, err = c.detachStore().Clear(c.Ctx, coordinator.Mutation{Options: c.Options(), Key: key}, kinds...)
	c.progressed = c.progressed || removed > 0
	return removed, err
}
