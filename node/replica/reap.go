package replica

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
)

// Prefixes of the metadata keys that store the reap number and the home epoch of each partition. The
// partition follows as four hexadecimal digits.
const (
	reapPrefix = "reap/"
	homePrefix = "home/"
)

// partitionNumber is the reap number or the home epoch of one partition. The reap number is the last round of
// tombstone garbage collection that the node knows. A record that was read elsewhere under a lower number may
// contain data that has since been removed.
//
// A number becomes known when the store's commit order reaches it, so that no later step merges under an
// older number. It becomes stored when it is on disk. Outgoing records carry the stored number, because a
// number that is lost in a crash could be reused for another round.
//
// Invariant: stored <= known, and they are equal while no change is pending.
type partitionNumber struct {
	known, stored uint64
	pending       int // number of changes that are applied but not yet committed
}

// numberTable holds either the reap numbers or the home epochs of all partitions. It is safe for concurrent
// use.
type numberTable struct {
	store  *storage.Store
	prefix string // prefix of the table's metadata keys

	mu          sync.RWMutex
	byPartition map[uint16]partitionNumber // nonzero numbers, by partition
}

func (n *numberTable) metaKey(partition uint16) string {
	return fmt.Sprintf("%s%04x", n.prefix, partition)
}

// load reads the table from the store's metadata.
func (n *numberTable) load(store *storage.Store, prefix string) error {
	n.store, n.prefix, n.byPartition = store, prefix, make(map[uint16]partitionNumber)
	err := store.ScanMeta(prefix, func(name string, value []byte) error {
		partition, err := strconv.ParseUint(strings.TrimPrefix(name, prefix), 16, 16)
		if err != nil {
			return fmt.Errorf("metadata key %q: %w", name, err)
		}
		to, err := decodeNumber(value)
		n.byPartition[uint16(partition)] = partitionNumber{known: to, stored: to}
		return err
	})
	if err != nil {
		return fmt.Errorf("load reap numbers and home epochs: %w", err)
	}
	return nil
}

func (n *numberTable) get(partition uint16) partitionNumber {
	n.mu.RLock()
	defer n.mu.RUnlock()
	return n.byPartition[partition]
}

// getStored returns the durable number of a partition, which outgoing records carry. Call it before reading
// the record.
func (n *numberTable) getStored(partition uint16) uint64 { return n.get(partition).stored }

// getKnown returns the known number of a partition, and whether that number is on disk.
func (n *numberTable) getKnown(partition uint16) (uint64, bool) {
	at := n.get(partition)
	return at.known, at.known == at.stored
}

// checkReap rejects data that was read under a lower reap number than the known one.
func (n *numberTable) checkReap(partition uint16, reap uint64) error {
	if at := n.get(partition); reap < at.known {
		return &message.StaleReapError{Number: at.known}
	}
	return nil
}

// beginRaise raises the known number of a partition. It must be called in the store's commit order, and be
// followed by finishRaise.
func (n *numberTable) beginRaise(partition uint16, to uint64) {
	n.mu.Lock()
	defer n.mu.Unlock()
	at := n.byPartition[partition]
	at.known = max(at.known, to)
	at.pending++
	n.byPartition[partition] = at
}

// invalidate increments the known number without storing it, so that the current home epoch is rejected from
// now on. It must be called in the store's commit order.
func (n *numberTable) invalidate(partition uint16) {
	n.mu.Lock()
	defer n.mu.Unlock()
	at := n.byPartition[partition]
	at.known++
	n.byPartition[partition] = at
}

// finishRaise completes a change started by beginRaise. err is the result of its commit.
func (n *numberTable) finishRaise(partition uint16, to uint64, err error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	at := n.byPartition[partition]
	if err == nil {
		at.stored = max(at.stored, to)
	}
	if at.pending--; at.pending == 0 {
		at.known = at.stored
	}
	n.byPartition[partition] = at
}

// ReapNumber returns the reap number (tombstone garbage collection round) that this node knows for a partition.
// Inside a store step, it returns the number that applies to that step. The number may not be on disk yet, so
// outgoing records must carry the one from [Replica.Read] or [Replica.Parcels].
func (r *Replica) ReapNumber(partition uint16) uint64 { return r.reapNumbers.get(partition).known }

// StoredReapNumber returns the durable reap number of a partition, which outgoing records must carry. Call it
// before reading the records.
func (r *Replica) StoredReapNumber(partition uint16) uint64 {
	return r.reapNumbers.getStored(partition)
}

// Numbers returns the known nonzero reap numbers by partition, for a node that has lost its own. They need
// not be on disk yet, because a higher number only makes that node reject more.
func (r *Replica) Numbers() map[uint16]uint64 { return r.reapNumbers.snapshot() }

func (n *numberTable) snapshot() map[uint16]uint64 {
	n.mu.RLock()
	defer n.mu.RUnlock()
	all := make(map[uint16]uint64, len(n.byPartition))
	for p, at := range n.byPartition {
		all[p] = at.known
	}
	return all
}

// Read returns the record in a slot, and the partition's durable reap number from just before the read.
func (r *Replica) Read(slot kv.Slot) (kv.Record, uint64, error) {
	reap := r.reapNumbers.getStored(slot.Partition)
	rec, err := r.getRecord(slot)
	return rec, reap, clientError(err)
}

// Raise raises a partition's reap number to at least to, and returns once the number is on disk.
//
// A node may adopt any higher number that it sees: no garbage collection round completes without its
// confirmation, which it then refuses for that round. The exception is an unregistered node, whose disk may
// have been rolled back so that it has forgotten a confirmation. On such a node Raise fails.
func (r *Replica) Raise(ctx context.Context, partition uint16, to uint64) error {
	if r.reapNumbers.getStored(partition) >= to {
		return nil
	}
	if !r.tracker.Registered() {
		return errNotRegistered()
	}
	return r.RecoverReapNumber(ctx, partition, to)
}

// RecoverReapNumber durably raises a partition's reap number before the node accepts any writes. Call it only
// if the disk is known not to have been rolled back, because a rolled-back disk must not appear to have
// confirmed a garbage collection round.
func (r *Replica) RecoverReapNumber(ctx context.Context, partition uint16, to uint64) error {
	return r.reapNumbers.raiseAndWait(ctx, partition, to)
}

func (n *numberTable) raiseAndWait(ctx context.Context, partition uint16, to uint64) error {
	done := make(chan error, 1)
	if err := n.submitRaise(partition, to, func(err error) { done <- err }); err != nil {
		return clientError(err)
	}
	select {
	case err := <-done:
		return clientError(err)
	case <-ctx.Done():
		return fmt.Errorf("raise the reap number or home epoch of partition %d: %w", partition, ctx.Err())
	}
}

// tryRaise raises a number on behalf of a reader, and waits for at most one commit. It ignores failures,
// because the reply carries the actual number.
func (r *Replica) tryRaise(n *numberTable, partition uint16, to uint64) {
	if n.getStored(partition) >= to || !r.tracker.Registered() {
		return
	}
	done := make(chan struct{})
	if err := n.submitRaise(partition, to, func(error) { close(done) }); err == nil {
		<-done
	}
}

func (n *numberTable) submitRaise(partition uint16, to uint64, done func(error)) error {
	begun := false // used only by the store's commit goroutine
	apply := func(old []byte) ([]byte, error) {
		at, err := decodeNumber(old)
		if err != nil || at >= to {
			return old, err
		}
		n.beginRaise(partition, to)
		begun = true
		return binary.AppendUvarint(nil, to), nil
	}
	return n.store.SubmitMeta(n.metaKey(partition), apply, true, func(err error) {
		if begun {
			n.finishRaise(partition, to, err)
		}
		done(err)
	})
}

// decodeNumber decodes a number from the store's metadata. A missing value means zero.
func decodeNumber(meta []byte) (uint64, error) {
	if meta == nil {
		return 0, nil
	}
	rd := wire.NewReader(meta)
	to := rd.Uvarint()
	if err := rd.Close(); err != nil {
		return 0, errors.Join(errors.New("a stored reap number or home epoch is damaged"), err)
	}
	return to, nil
}

var _ reap.Store = (*Replica)(nil)

// Step implements [reap.Store]. It lets a round of tombstone garbage collection change several records and
// the reap number in one store transaction.
func (r *Replica) Step(ctx context.Context, sync bool, fn func(reap.Tx) error) error {
	s := reapTx{replica: r} // only the store's commit goroutine uses s until Done is called
	done := make(chan error, 1)
	err := r.store.SubmitStep(storage.Step{
		Sync: sync, FreesSpace: true,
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
			return fmt.Errorf("%w: %w", reap.ErrTooLarge, err)
		}
		return clientError(err)
	case <-ctx.Done():
		return fmt.Errorf("tombstone garbage collection step: %w", ctx.Err())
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

// ReapNumber returns the reap number of a partition.
func (s *reapTx) ReapNumber(partition uint16) (uint64, error) {
	meta, err := s.Meta(s.replica.reapNumbers.metaKey(partition))
	if err != nil {
		return 0, err
	}
	return decodeNumber(meta)
}

// Raise sets the reap number of a partition to a higher value. The number takes effect immediately, before
// the commit, so that all later requests see it.
func (s *reapTx) Raise(partition uint16, to uint64) {
	s.SetMeta(s.replica.reapNumbers.metaKey(partition), binary.AppendUvarint(nil, to))
	s.replica.reapNumbers.beginRaise(partition, to)
	s.raised = append(s.raised, raisedNumber{partition, to})
}
