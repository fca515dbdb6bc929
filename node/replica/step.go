package replica

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
)

var _ reap.Store = (*Replica)(nil)

// Step implements [reap.Store]. It lets a round of tombstone garbage collection change several records and
// the reap number in one store transaction.
func (r *Replica) Step(ctx context.Context, sync bool, fn func(reap.Tx) error) error {
	s := reapTx{replica: r} // only the store's commit goroutine uses s until Done is called
	done := make(chan error, 1)
	err := r.store.SubmitStep(storage.Step{
		Sync: sync, Frees: true,
		Run: func(tx *storage.Tx) error {
			s.Tx = tx
			return fn(&s)
		},
		Done: func(err error) {
			for _, to := range s.raised {
				r.reapNumbers.finishRaise(to.partition, to.number, err)
			}
			done <- err
		},
	})
	if err != nil {
		return clientError(err)
	}
	select {
	case err := <-done:
		if errors.Is(err, storage.ErrTooLarge) {
			return fmt.Errorf("%w: %w", reap.ErrTooMuch, err)
		}
		return clientError(err)
	case <-ctx.Done():
		return fmt.Errorf("a step of reaping: %w", ctx.Err())
	}
}

// reapTx is the transaction that [Replica.Step] passes to its callback. It implements [reap.Tx].
type reapTx struct {
	*storage.Tx

	replica *Replica
	raised  []raisedNumber
}

type raisedNumber struct {
	partition uint16
	number    uint64
}

// Put replaces a record with a smaller version of itself, so it needs no large values. Watchers get no event,
// because the removed data was already invisible to clients.
func (s *reapTx) Put(slot kv.Slot, rec kv.Record) {
	s.Tx.Put(slot, storage.Change{Record: rec, Quiet: true})
}

// Session returns the session in which dots (version ids) are currently assigned.
func (s *reapTx) Session() uint64 { return s.replica.currentSession(s.Tx.Session()) }

// Number returns the reap number of a partition.
func (s *reapTx) Number(partition uint16) (uint64, error) {
	meta, err := s.Fact(s.replica.reapNumbers.metaKey(partition))
	if err != nil {
		return 0, err
	}
	return decodeNumber(meta)
}

// Raise sets the reap number of a partition to a higher value. The number takes effect immediately, before
// the commit, so that all later requests see it.
func (s *reapTx) Raise(partition uint16, to uint64) {
	s.SetFact(s.replica.reapNumbers.metaKey(partition), binary.AppendUvarint(nil, to))
	s.replica.reapNumbers.beginRaise(partition, to)
	s.raised = append(s.raised, raisedNumber{partition, to})
}
