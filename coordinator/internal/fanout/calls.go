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

// Outcome is what became of one call.
type Outcome[From, T any] struct {
	From  From
	Value T
	Err   error
}

// Calls are calls under way, whose answers come to one inbox.
type Calls[From, T any] struct {
	*Pool

	Results chan Outcome[From, T]
	Open    int // answers to come
}

// NewCalls returns no calls yet, of which there may be so many.
func NewCalls[From, T any](c *Pool, most int) *Calls[From, T] {
	return &Calls[From, T]{Pool: c, Results: make(chan Outcome[From, T], most)}
}

// Expect returns the callback of a call that needs no goroutine.
func (a *Calls[From, T]) Expect(from From) func(T, error) {
	a.Open++
	return func(got T, err error) { a.Results <- Outcome[From, T]{from, got, err} }
}

// Go begins a call that waits, in a goroutine of its own.
func (a *Calls[From, T]) Go(from From, call func() (T, error)) {
	done := a.Expect(from)
	if !a.Spawn(func() { done(call()) }) {
		var none T
		done(none, message.MarkNotRun(ErrClosed))
	}
}

// Await begins a call, and waits for its answer.
func Await[T any](call func(done func(T, error))) (T, error) {
	answer := make(chan Outcome[struct{}, T], 1)
	call(func(got T, err error) { answer <- Outcome[struct{}, T]{Value: got, Err: err} })
	a := <-answer
	return a.Value, a.Err
}

// SpawnOrRun does something beside what follows, or at once if this node is closing.
func (c *Pool) SpawnOrRun(all *sync.WaitGroup, do func()) {
	all.Add(1)
	counted := func() {
		defer all.Done()
		do()
	}
	if !c.Spawn(counted) {
		counted()
	}
}

// AwaitTally counts the owners that were asked, until t is reached, all have answered or the time
// is up. If t is lost, the others are heard for a while, so that an error names all who failed.
// It returns the refusal of a node that knows newer layouts.
func AwaitTally(ctx context.Context, p quorum.Plan, a *Calls[kv.NodeID, struct{}], t *quorum.Tally, asked []kv.NodeID) error {
	var late <-chan time.Time
	for state := t.Progress(); state != quorum.Reached && a.Open > 0; state = t.Progress() {
		if state == quorum.Lost && late == nil {
			late = time.After(ReplicaDelay(ctx))
		}
		select {
		case answer := <-a.Results:
			a.Open--
			if stale := message.NewerView(p, answer.Err); stale != nil {
				return stale
			}
			t.Record(answer.From, answer.Err)
		case <-late:
			t.MarkSilent(asked)
			return nil
		case <-ctx.Done():
			if len(a.Results) == 0 { // what came in time counts
				t.MarkSilent(asked)
				return nil
			}
		}
	}
	return nil
}

// Call is CallAsync for a call that waits.
func Call[R any](p quorum.Plan, call func(message.Fence) (R, error)) (R, error) {
	return Await(func(done func(R, error)) {
		CallAsync(p, func(f message.Fence, done func(R, error)) { done(call(f)) }, done)
	})
}

// CallAsync makes a call under the plan's view, and again with the whole view if the node lacks some of it.
func CallAsync[R any](p quorum.Plan, call func(message.Fence, func(R, error)), done func(R, error)) {
	call(message.FenceOf(p), func(got R, err error) {
		if full, again := message.FullFence(p, err); again {
			call(full, done)
			return
		}
		done(got, err)
	})
}

// StoreRecord sends a record, and again with the values that the replica turns out to
// lack.
func (c *Pool) StoreRecord(
	ctx context.Context, pl quorum.Plan, to kv.NodeID, req message.StoreRequest, value func(vclock.Dot) ([]byte, error),
) error {
	req.Fence = message.FenceOf(pl)
	return c.RepairStore(ctx, pl, to, req, c.StoreOnce(ctx, to, req), value)
}

// RepairStore goes on after a call that has come to err: it sends the record again
// with what the replica turned out to lack, of the view and then of the values.
func (c *Pool) RepairStore(
	ctx context.Context, pl quorum.Plan, to kv.NodeID, req message.StoreRequest, err error, value func(vclock.Dot) ([]byte, error),
) error {
	if full, again := message.FullFence(pl, err); again {
		retry := req
		retry.Fence = full
		err = c.StoreOnce(ctx, to, retry)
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
		return struct{}{}, c.StoreOnce(ctx, to, req)
	})
	return err
}

// StoreOnce makes one call and waits for it.
func (c *Pool) StoreOnce(ctx context.Context, to kv.NodeID, req message.StoreRequest) error {
	done := make(chan error, 1)
	c.Replicas.Store(ctx, to, req, func(err error) { done <- err })
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// ReplyTimeout leaves the answer the time to arrive before its receiver gives
// up: it says who has the write and who does not.
func ReplyTimeout(ctx context.Context) time.Duration {
	deadline, ok := ctx.Deadline()
	if !ok {
		return message.MaxTimeout
	}
	left := time.Until(deadline)
	return left - min(left/10, 50*time.Millisecond)
}
