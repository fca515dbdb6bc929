package membership

import (
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/starling-kv/starling/internal/tablesync"
)

// Shared holds what one node knows of a table that merges, such as the properties of
// buckets. It is safe for concurrent use.
type Shared[T tablesync.Table[T]] struct {
	what    string // it is, for errors
	journal Journal
	tidied  func(T) T // without what is over

	current atomic.Pointer[T] // stored to only inside Journal.Update
	durable atomic.Pointer[T] // never more than current
	mu      sync.Mutex        // orders stores to durable
}

// OpenShared loads what journal keeps, which is for this table alone. tidied returns a
// table without what is over: each node leaves that out by itself.
func OpenShared[T tablesync.Table[T]](
	what string, journal Journal, decode func([]byte) (T, error), tidied func(T) T,
) (*Shared[T], error) {
	stored, err := journal.Load()
	if err != nil {
		return nil, fmt.Errorf("load %s: %w", what, err)
	}
	t, err := decode(stored)
	if err != nil {
		return nil, fmt.Errorf("what is stored of %s cannot be read: %w", what, err)
	}
	s := &Shared[T]{what: what, journal: journal, tidied: tidied}
	s.current.Store(&t)
	s.durable.Store(&t)
	return s, nil
}

// Current returns the table by which requests go. It takes nanoseconds.
func (s *Shared[T]) Current() T { return *s.current.Load() }

// Durable returns the part of [Shared.Current] that a crash cannot take back.
func (s *Shared[T]) Durable() T { return *s.durable.Load() }

// Learn merges what another node knows, durably before it returns; it is quick if that
// is nothing new.
func (s *Shared[T]) Learn(in T) error {
	if known := s.Durable(); s.tidied(known.Merge(in)).Digest() == known.Digest() {
		return nil
	}
	return s.Change(func(now T) (T, error) { return now.Merge(in), nil })
}

// Tidy removes what is over. It is quick if that is nothing.
func (s *Shared[T]) Tidy() error {
	var nothing T
	return s.Learn(nothing)
}

// Change makes what fn returns of the table the table of this node, durably before it
// returns. fn is called at most once and only ever adds to what is known; if it fails,
// nothing changes and its error comes back.
func (s *Shared[T]) Change(fn func(T) (T, error)) error {
	var next T
	var refused error
	err := s.journal.Update(func([]byte) ([]byte, error) {
		if next, refused = fn(s.Current()); refused != nil {
			return nil, refused
		}
		next = s.tidied(next)
		s.current.Store(&next)
		return next.Append(nil), nil
	})
	switch {
	case refused != nil:
		return refused
	case err != nil:
		return fmt.Errorf("change %s: %w", s.what, err)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	durable := s.tidied(s.Durable().Merge(next))
	s.durable.Store(&durable)
	return nil
}
