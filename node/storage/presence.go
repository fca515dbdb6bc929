package storage

import (
	"errors"
	"fmt"

	"github.com/starling-kv/starling/node/storage/engine"
)

// CheckPresence checks that the engine's files are still in place, if the engine supports that. After an error that wraps
// [engine.ErrFileLost], the store is in [StateFailed]. It then refuses even the updates that would change nothing,
// because their success would confirm that the data is on disk.
func (s *Store) CheckPresence() error {
	checker, ok := s.engine.(engine.PresenceChecker)
	if !ok {
		return nil
	}
	err := checker.CheckPresence()
	if errors.Is(err, engine.ErrFileLost) {
		s.counts.failed.Store(true)
		s.queue.rejectWith(fmt.Errorf("%w: %w", ErrFailed, err))
	}
	return err
}

// PrepareRestart returns nil if the cause of [StateFailed] is gone, so that a new process could accept writes. Call it only in
// that state, because it makes the next start assume that writes were lost.
func (s *Store) PrepareRestart() error {
	if checker, ok := s.engine.(engine.PresenceChecker); ok {
		return checker.PrepareRestart()
	}
	return errors.ErrUnsupported
}
