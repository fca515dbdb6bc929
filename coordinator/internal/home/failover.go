package home

import (
	"context"
	"errors"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

// homeHasLargeStep reports whether a key's home (leader replica) says that it is working on a large atomic
// change of many records.
func (sq *Sequencer) homeHasLargeStep(ctx context.Context, key kv.Key) bool {
	home := sq.HomeOf(key)
	if home == 0 || ctx.Err() != nil {
		return false
	}
	if home == sq.pool.Self {
		return sq.Progress()&fanout.LargeStepFlag != 0
	}
	return sq.hasLargeStep(ctx, home)
}

// hasLargeStep reports whether the node id says that it is working on a large step, an atomic change of many
// records.
func (sq *Sequencer) hasLargeStep(ctx context.Context, id kv.NodeID) bool {
	if sq.pool.IsUnreachable(id) {
		return false
	}
	ctx, cancel := sq.pool.WithTimeout(ctx, fanout.LargeSilenceLimit)
	defer cancel()
	progress, err := fanout.Await(func(done func(uint64, error)) { sq.pool.Replicas.Progress(ctx, id, done) })
	return err == nil && progress&fanout.LargeStepFlag != 0
}

var errCatchingUp = &kv.Error{
	Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
	Message: "a replica of the key has just started or is catching up after data loss, and no other could take over: try again",
}

// checkInSync must pass before this node begins a term. A node that is not in sync can store no step.
// It would depose the replica that serves the key and then fail, so that each request would cost that replica a new term.
func (sq *Sequencer) checkInSync(pl quorum.Plan, key kv.Key) error {
	for _, k := range []kv.Key{key, key.Log()} {
		if !sq.pool.Local.IsInSync(kv.Slot{Partition: uint16(pl.Partition), Key: k}) {
			return errCatchingUp
		}
	}
	return nil
}

// checkNoLargeStep keeps this node from taking over as the key's leader while another replica is still
// applying a large atomic change. A new leader would have to redo the whole change.
//
// It returns message.ErrHomeAtCapacity if the key's replicated log holds a large unfinished change, and another replica
// reports that it is working on one.
func (hr *homeRequest) checkNoLargeStep(ctx context.Context) error {
	log, _, err := hr.sq.pool.Local.Read(kv.Slot{Partition: uint16(hr.pl.Partition), Key: hr.key.Log()})
	if err != nil || len(log.Pending()) == 0 || logBytes(log) <= largeStepBytes {
		return nil //nolint:nilerr // the catch-up repairs a damaged record
	}
	for _, id := range hr.pl.Owners(hr.pl.N) {
		if id != hr.sq.pool.Self && (hr.sq.hasLargeStep(ctx, id) || ctx.Err() != nil) {
			return message.ErrHomeAtCapacity
		}
	}
	return nil
}

// Progress returns how many quorum reads and writes this node has completed as the home (leader) of keys.
// Other nodes keep waiting for a slow home, and do not fail over, while this count grows.
func (sq *Sequencer) Progress() uint64 {
	if sq.pool.LargeSteps.Load() > 0 && sq.pool.StoreStall() == 0 {
		return sq.homes.progress.Add(1) | fanout.LargeStepFlag
	}
	return sq.homes.progress.Load()
}

// errUnresponsive ends the wait for a node that its monitor has declared failed.
var errUnresponsive = errors.New("the home of the key does not respond")

// receiveFrom receives from the result channel while it watches the given node for failure. It returns
// errUnresponsive if that node fails first, and an error if ctx ends.
func receiveFrom[T any](ctx context.Context, sq *Sequencer, id kv.NodeID, result <-chan T) (got T, err error) {
	timer := sq.pool.AcquireTimer(fanout.HomeDelay(ctx))
	defer sq.pool.ReleaseTimer(timer)
	select {
	case got = <-result:
		return got, nil
	case <-timer.C:
	}
	m := sq.pool.Watch(ctx, id)
	defer sq.pool.Unwatch(m, false)
	select {
	case got = <-result:
		return got, nil
	case <-m.Failed:
		return got, errUnresponsive
	case <-ctx.Done():
		return got, ctx.Err()
	}
}

// callHome runs call, which executes a forwarded request at the key's home (leader replica), and waits for
// the reply. The home is usually this node. If it is another node, this node must watch it for failure,
// because the original sender watches only this node.
//
// If the other node is not ready, this node executes the request. The sender would take the refusal for this node's own,
// and try a later replica, which would depose this one.
func callHome[T any](ctx context.Context, sq *Sequencer, home kv.NodeID, call func(to kv.NodeID, done func(T, error))) (T, error) {
	if home != sq.pool.Self {
		calls := fanout.NewCalls[kv.NodeID, T](sq.pool, 1)
		call(home, calls.Expect(home))
		reply, err := receiveFrom(ctx, sq, home, calls.Results)
		if err != nil {
			return reply.Value, err
		}
		if !isNotReady(reply.Err) {
			return reply.Value, asBusy(reply.Err)
		}
	}
	return fanout.Await(func(done func(T, error)) { call(sq.pool.Self, done) })
}

// isNotReady reports whether a replica has done nothing because it cannot be a home now.
func isNotReady(err error) bool {
	e, isKV := errors.AsType[*kv.Error](err)
	return isKV && e.Code == kv.CodeNotReady && e.Outcome == kv.NotApplied && !isBusyHome(err) && !errors.Is(err, message.ErrRivalHomes)
}

// asBusy returns message.ErrHomeAtCapacity in place of [message.ErrOverloaded], and any other error as it is.
func asBusy(err error) error {
	if errors.Is(err, message.ErrOverloaded) {
		return message.ErrHomeAtCapacity
	}
	return err
}

// markBusy marks an overload error with the cause [message.ErrBusyHome]. The requesting node then does
// not fail over to another replica. An error caused by a hanging disk stays unmarked, because a failover
// helps there.
func (sq *Sequencer) markBusy(err error) error {
	e, isKV := errors.AsType[*kv.Error](err)
	if !isKV || e.Code != kv.CodeOverloaded || e.Outcome != kv.NotApplied || isBusyHome(err) || sq.pool.IsAvoided(sq.pool.Self) {
		return err
	}
	if e != fanout.ErrQueueFull && sq.pool.StoreStall() >= fanout.HomeDiskTimeout {
		return err
	}
	return message.WithCause(message.ErrBusyHome, e)
}

// isBusyHome reports whether err comes from a home (leader replica) that is healthy, but had no capacity or no
// time for a request.
func isBusyHome(err error) bool {
	e, isKV := errors.AsType[*kv.Error](err)
	return (isKV && e.Code == kv.CodeTimeout) || errors.Is(err, message.ErrBusyHome)
}
