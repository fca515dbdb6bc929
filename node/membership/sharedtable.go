package membership

import (
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/starling-kv/starling/internal/tablesync"
)

// SharedTable durably stores this node's copy of a table that all nodes replicate by merging, such as the
// bucket properties. It is safe for concurrent use.
type SharedTable[T tablesync.Table[T]] struct {
	description string // names the table in error messages
	journal     Journal
	prune       func(T) T // returns the table without its expired entries

	current atomic.Pointer[T] // latest table, possibly not yet on disk; written only inside Journal.Update
	durable atomic.Pointer[T] // table that is synced to disk; never newer than the field current
	mu      sync.Mutex        // serializes writes to the field durable
}

// OpenSharedTable loads a table from journal, which must not be used for anything else. description names the
// table in error messages. prune returns a table without its expired entries, which each node drops
// independently.
func OpenSharedTable[T tablesync.Table[T]](
	description string, journal Journal, decode func([]byte) (T, error), prune func(T) T,
) (*SharedTable[T], error) {
	stored, err := journal.Load()
	if err != nil {
		return nil, fmt.Errorf("load %s: %w", description, err)
	}
	t, err := decode(stored)
	if err != nil {
		return nil, fmt.Errorf("cannot decode the stored copy of %s: %w", description, err)
	}
	s := &SharedTable[T]{description: description, journal: journal, prune: prune}
	s.current.Store(&t)
	s.durable.Store(&t)
	return s, nil
}

// Current returns the latest table, which requests use even if it is not on disk yet. It costs one atomic
// load.
func (s *SharedTable[T]) Current() T { return *s.current.Load() }

// Durable returns the latest version of the table that would survive a crash.
func (s *SharedTable[T]) Durable() T { return *s.durable.Load() }

// Learn merges another node's copy of the table, and returns once the result is durable. If the copy contains
// nothing new, it returns without writing.
func (s *SharedTable[T]) Learn(in T) error {
	if known := s.Durable(); s.prune(known.Merge(in)).Digest() == known.Digest() {
		return nil
	}
	return s.Change(func(now T) (T, error) { return now.Merge(in), nil })
}

// Prune removes the expired entries. It writes nothing if there are none.
func (s *SharedTable[T]) Prune() error {
	var nothing T
	return s.Learn(nothing)
}

// Change replaces the table with the result of fn, and returns once that is durable. fn is called at most
// once, and must only add information to the table. If fn fails, Change returns its error and changes
// nothing.
func (s *SharedTable[T]) Change(fn func(T) (T, error)) error {
	var next T
	var refused error
	err := s.journal.Update(func([]byte) ([]byte, error) {
		if next, refused = fn(s.Current()); refused != nil {
			return nil, refused
		}
		next = s.prune(next)
		s.current.Store(&next)
		return next.Append(nil), nil
	})
	switch {
	case refused != nil:
		return refused
	case err != nil:
		return fmt.Errorf("change %s: %w", s.description, err)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	durable := s.prune(s.Durable().Merge(next))
	s.durable.Store(&durable)
	return nil
}
