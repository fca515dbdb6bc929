package coordinator

import (
	"context"
	"sync"
	"time"

	"github.com/starling-kv/starling/kv"
)

// called is what became of one call.
type called[From, T any] struct {
	from From
	got  T
	err  error
}

// asking are calls under way, whose answers come to one inbox.
type asking[From, T any] struct {
	*Coordinator

	inbox chan called[From, T]
	open  int // answers to come
}

// askAside returns no calls yet, of which there may be so many.
func askAside[From, T any](c *Coordinator, most int) *asking[From, T] {
	return &asking[From, T]{Coordinator: c, inbox: make(chan called[From, T], most)}
}

// expect returns the callback of a call that needs no goroutine.
func (a *asking[From, T]) expect(from From) func(T, error) {
	a.open++
	return func(got T, err error) { a.inbox <- called[From, T]{from, got, err} }
}

// ask begins a call that waits, in a goroutine of its own.
func (a *asking[From, T]) ask(from From, call func() (T, error)) {
	done := a.expect(from)
	if !a.spawn(func() { done(call()) }) {
		var none T
		done(none, MarkNotRun(errClosed))
	}
}

// awaited begins a call, and waits for its answer.
func awaited[T any](call func(done func(T, error))) (T, error) {
	answer := make(chan called[struct{}, T], 1)
	call(func(got T, err error) { answer <- called[struct{}, T]{got: got, err: err} })
	a := <-answer
	return a.got, a.err
}

// aside does something beside what follows, or at once if this node is closing.
func (c *Coordinator) aside(all *sync.WaitGroup, do func()) {
	all.Add(1)
	counted := func() {
		defer all.Done()
		do()
	}
	if !c.spawn(counted) {
		counted()
	}
}

// hearOut counts the owners that were asked, until t is reached, all have answered or the time
// is up. If t is lost, the others are heard for a while, so that an error names all who failed.
// It returns the refusal of a node that knows newer layouts.
func hearOut(ctx context.Context, p plan, a *asking[kv.NodeID, struct{}], t *Tally, asked []kv.NodeID) error {
	var late <-chan time.Time
	for state := t.progress(); state != reached && a.open > 0; state = t.progress() {
		if state == lost && late == nil {
			late = time.After(early(ctx))
		}
		select {
		case answer := <-a.inbox:
			a.open--
			if stale := p.newer(answer.err); stale != nil {
				return stale
			}
			t.Says(answer.from, answer.err)
		case <-late:
			t.Silent(asked)
			return nil
		case <-ctx.Done():
			if len(a.inbox) == 0 { // what came in time counts
				t.Silent(asked)
				return nil
			}
		}
	}
	return nil
}
