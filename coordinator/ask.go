package coordinator

import (
	"context"
	"sync"
	"time"

	"github.com/starling-kv/starling/kv"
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
		done(none, MarkNotRun(ErrClosed))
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
func AwaitTally(ctx context.Context, p Plan, a *Calls[kv.NodeID, struct{}], t *Tally, asked []kv.NodeID) error {
	var late <-chan time.Time
	for state := t.Progress(); state != Reached && a.Open > 0; state = t.Progress() {
		if state == Lost && late == nil {
			late = time.After(ReplicaDelay(ctx))
		}
		select {
		case answer := <-a.Results:
			a.Open--
			if stale := NewerView(p, answer.Err); stale != nil {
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
