package skeleton

import (
	"context"
	"runtime"
	"sync"
)

// queue collects items from many producers while its single consumer processes the previous batch. Its size
// is bounded by the number of requests in flight.
type queue[T any] struct {
	mu    sync.Mutex
	items []T
	// filled signals that the queue is not empty. A send never blocks: only the producer that finds the queue
	// empty sends, and the consumer receives before it empties the queue.
	filled chan struct{}
}

func newQueue[T any]() queue[T] { return queue[T]{filled: make(chan struct{}, 1)} }

// add calls fill under the lock to append items to the queue.
func (q *queue[T]) add(fill func([]T) []T) {
	q.mu.Lock()
	first := len(q.items) == 0
	q.items = fill(q.items)
	q.mu.Unlock()
	if first {
		q.filled <- struct{}{}
	}
}

// takeBatch waits until the queue is not empty, yields so that runnable producers can add more, and returns
// all items. It reuses the previous batch, before, as the new buffer.
func (q *queue[T]) take(ctx context.Context, before []T) ([]T, error) {
	select {
	case <-q.filled:
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	runtime.Gosched()
	clear(before)
	q.mu.Lock()
	defer q.mu.Unlock()
	taken := q.items
	q.items = before[:0]
	return taken, nil
}
