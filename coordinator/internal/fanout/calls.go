package fanout

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// VoteLifetime is how long after sending a request its coordinator may assume that no replica has replied, lost the record, and
// begun to catch up. See "Requests in flight" in internal/recovery/DESIGN.md.
const VoteLifetime = 250 * time.Millisecond

// Outcome is the result of one call. From identifies the call.
type Outcome[From, T any] struct {
	From  From
	Value T
	Err   error
}

// Calls is a set of concurrent calls whose results arrive on one channel. One goroutine uses it.
type Calls[From, T any] struct {
	pool *Pool

	Results chan Outcome[From, T]
	Open    int // number of results not yet received; the receiver decrements it
}

// NewCalls returns an empty set whose channel can buffer the results of capacity calls.
func NewCalls[From, T any](p *Pool, capacity int) *Calls[From, T] {
	return &Calls[From, T]{pool: p, Results: make(chan Outcome[From, T], capacity)}
}

// Expect registers an asynchronous call as outstanding, and returns the callback that delivers its result.
func (c *Calls[From, T]) Expect(from From) func(T, error) {
	c.Open++
	return func(got T, err error) { c.Results <- Outcome[From, T]{from, got, err} }
}

// Go runs a blocking call in a new goroutine. After Close, the call fails without running.
func (c *Calls[From, T]) Go(from From, call func() (T, error)) {
	done := c.Expect(from)
	if !c.pool.Spawn(func() { done(call()) }) {
		var none T
		done(none, message.MarkNotRun(ErrClosed))
	}
}

// Await starts an asynchronous call and waits for its result.
func Await[T any](call func(done func(T, error))) (T, error) {
	result := make(chan Outcome[struct{}, T], 1)
	call(func(got T, err error) { result <- Outcome[struct{}, T]{Value: got, Err: err} })
	a := <-result
	return a.Value, a.Err
}

// SpawnOrRun runs do in a goroutine that wg tracks. After Close, it runs do in the calling goroutine.
func (p *Pool) SpawnOrRun(wg *sync.WaitGroup, do func()) {
	wg.Add(1)
	counted := func() {
		defer wg.Done()
		do()
	}
	if !p.Spawn(counted) {
		counted()
	}
}

// AwaitTally waits for the replies to calls to replicas, and counts them in t. It returns when a quorum has
// succeeded, all calls have ended, or ctx ends. If the quorum becomes impossible, it waits briefly for the
// remaining calls, so that the caller can name every node that failed. It does the same once a replica has refused a record
// because of garbage collection, so that the caller has time left to read that record again.
//
// The caller learns from t whether the quorum was reached. AwaitTally returns an error only if a node knows a
// newer ring layout.
func AwaitTally(ctx context.Context, pl quorum.Plan, c *Calls[kv.NodeID, struct{}], t *quorum.Tally, asked []kv.NodeID) error {
	var late <-chan time.Time
	for state := t.Progress(); state != quorum.Reached && c.Open > 0; state = t.Progress() {
		if late == nil && (state == quorum.Lost || FindStaleReap(t) != nil) {
			late = time.After(ReplicaDelay(ctx, 0)) // this attempt has failed, so it does not wait for distant nodes
		}
		select {
		case result := <-c.Results:
			c.Open--
			if stale := message.NewerView(pl, result.Err); stale != nil {
				return stale
			}
			t.Record(result.From, result.Err)
		case <-late:
			t.MarkSilent(asked)
			return nil
		case <-ctx.Done():
			if len(c.Results) == 0 { // give up only after handling the results that are already queued
				t.MarkSilent(asked)
				return nil
			}
		}
	}
	return nil
}

// FindStaleReap returns the first refusal in t that is due to a round of garbage collection, or nil.
func FindStaleReap(t *quorum.Tally) error {
	for _, v := range t.Votes {
		if _, isStale := errors.AsType[*message.StaleReapError](v.Reason); isStale {
			return v.Reason
		}
	}
	return nil
}

// Call is the blocking form of [CallAsync].
func Call[R any](pl quorum.Plan, call func(message.Fence) (R, error)) (R, error) {
	return Await(func(done func(R, error)) {
		CallAsync(pl, func(f message.Fence, done func(R, error)) { done(call(f)) }, done)
	})
}

// CallAsync sends a request to a node, which executes it only if both nodes have the same cluster view. To
// keep the message small, the first attempt carries only a digest of the view. If the node turns out to be
// behind, CallAsync resends the request with the whole view.
func CallAsync[R any](pl quorum.Plan, call func(message.Fence, func(R, error)), done func(R, error)) {
	call(message.FenceOf(pl), func(got R, err error) {
		if full, again := message.FullFence(pl, err); again {
			call(full, done)
			return
		}
		done(got, err)
	})
}

// StoreRecord stores a record on one replica. If the replica lacks large values that the record refers to,
// StoreRecord loads them by calling value(dot), and sends them too.
func (p *Pool) StoreRecord(
	ctx context.Context, pl quorum.Plan, to kv.NodeID, req message.StoreRequest, value func(vclock.Dot) ([]byte, error),
) error {
	req.Fence = message.FenceOf(pl)
	return p.RetryStore(ctx, pl, to, req, p.StoreOnce(ctx, to, req), value)
}

// RetryStore resends a record to a replica that has refused it with err, and includes what the replica was
// missing. That is either the current cluster view, or large values that are stored outside the record.
func (p *Pool) RetryStore(
	ctx context.Context, pl quorum.Plan, to kv.NodeID, req message.StoreRequest, err error, value func(vclock.Dot) ([]byte, error),
) error {
	if full, again := message.FullFence(pl, err); again {
		retry := req
		retry.Fence = full
		err = p.StoreOnce(ctx, to, retry)
	}
	missing, ok := errors.AsType[*message.MissingBlobsError](err)
	if !ok {
		return err
	}
	req.Blobs = slices.Clone(req.Blobs)
	for _, d := range missing.Dots {
		data, err := value(d)
		if err != nil {
			return fmt.Errorf("read a value that the replica lacks: %w", err)
		}
		req.Blobs = append(req.Blobs, kv.Blob{Dot: d, Data: data})
	}
	_, err = Call(pl, func(f message.Fence) (struct{}, error) {
		req.Fence = f
		return struct{}{}, p.StoreOnce(ctx, to, req)
	})
	return err
}

// StoreOnce makes one store call and waits for it.
func (p *Pool) StoreOnce(ctx context.Context, to kv.NodeID, req message.StoreRequest) error {
	done := make(chan error, 1)
	p.Replicas.Store(ctx, to, req, func(err error) { done <- err })
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// ReplyTimeout returns the timeout for serving a peer's request. It is slightly shorter than that of ctx, so
// that the reply, which says which replicas have the write, arrives before the peer gives up.
func ReplyTimeout(ctx context.Context) time.Duration {
	deadline, ok := ctx.Deadline()
	if !ok {
		return message.MaxTimeout
	}
	left := time.Until(deadline)
	return left - min(left/10, 50*time.Millisecond)
}
