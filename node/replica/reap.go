package replica

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/base/invariant"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
)

// These prefixes begin the metadata keys of three counters per partition: the rounds of tombstone garbage
// collection, the numbers reserved for such rounds, and the leader terms (epochs) of linearizable keys. The
// partition follows as four hexadecimal digits.
const (
	reapPrefix     = "reap/"
	reservedPrefix = "reserved/"
	homePrefix     = "home/"
)

// partitionNumber is a per-partition number that only grows. It is used for the leadership term (home epoch),
// and for the latest round of tombstone garbage collection (reap number).
//
// A new value takes effect in two steps:
//
//  1. The store's commit goroutine sets the "known" field, and all later writes are checked against it. For
//     example, a record from before the latest round is rejected, because it may contain removed data.
//  2. Once the value is on disk, the "stored" field is set. Only this value is sent with records, because a
//     value that is lost in a crash could be reused for another round.
//
// Invariant: stored <= known, and they are equal while no change is pending.
type partitionNumber struct {
	known, stored uint64
	pending       int // number of changes that are applied but not yet committed
}

// numberTable holds one growing counter per partition. A replica has one table for each of the prefixes above.
// It is safe for concurrent use.
type numberTable struct {
	store  *storage.Store
	prefix string // prefix of the table's metadata keys

	mu          sync.RWMutex
	byPartition map[uint16]partitionNumber // omits the partitions whose number is zero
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

// getStored returns the value of a partition's counter that is on disk. Records sent to other nodes are
// labeled with this value. Call getStored before reading a record, so that an old record never gets a newer
// label.
func (n *numberTable) getStored(partition uint16) uint64 { return n.get(partition).stored }

// listStored returns the value on disk of each partition's counter. It may omit zeros.
func (n *numberTable) listStored() map[uint16]uint64 {
	n.mu.RLock()
	defer n.mu.RUnlock()
	all := make(map[uint16]uint64, len(n.byPartition))
	for p, at := range n.byPartition {
		all[p] = at.stored
	}
	return all
}

// getKnown returns the latest value of a partition's counter, and whether that value is on disk yet.
func (n *numberTable) getKnown(partition uint16) (uint64, bool) {
	at := n.get(partition)
	return at.known, at.known == at.stored
}

// checkReap rejects data that was read before the partition's latest round of tombstone garbage collection.
// The argument reap is the latest round that the data's sender knew.
func (n *numberTable) checkReap(partition uint16, reap uint64) error {
	if at := n.get(partition); reap < at.known {
		return &message.StaleReapError{Number: at.known}
	}
	return nil
}

// beginRaise raises the table's number for a partition, in memory only. It must be called from the store
// transaction that writes the new number. Call finishRaise when that transaction has committed or failed.
func (n *numberTable) beginRaise(partition uint16, to uint64) {
	n.mu.Lock()
	defer n.mu.Unlock()
	at := n.byPartition[partition]
	at.known = max(at.known, to)
	at.pending++
	n.byPartition[partition] = at
}

// invalidate ends the term of the current leader of a partition's linearizable keys. It increments the term
// number in memory only, so that the leader's further requests are rejected. It must be called in the store's
// commit order.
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

// ReapNumber returns the number of the latest tombstone garbage collection round in a partition. Inside a
// store transaction, the number is current as of that transaction.
//
// The number may not be on disk yet, so do not send it with a record. [Replica.Read] and [Replica.Parcels]
// return a number that is safe to send.
func (r *Replica) ReapNumber(partition uint16) uint64 { return r.reapNumbers.get(partition).known }

// StoredReapNumber returns a partition's latest tombstone garbage collection round that is on disk. Records
// sent to other nodes must carry this number. Call it before reading the records.
func (r *Replica) StoredReapNumber(partition uint16) uint64 {
	return r.reapNumbers.getStored(partition)
}

// Numbers returns how many rounds of tombstone garbage collection each partition has had, omitting zeros. A
// node that has lost its disk recovers the counts from this result.
//
// Some counts may not be on disk yet. That is safe, because a count that is too high only causes more records
// to be rejected as outdated.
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

// Read returns a stored record, and how many rounds of tombstone garbage collection its partition had durably
// recorded just before the read.
func (r *Replica) Read(slot kv.Slot) (kv.Record, uint64, error) {
	reap := r.reapNumbers.getStored(slot.Partition)
	rec, err := r.getRecord(slot)
	return rec, reap, clientError(err)
}

// Raise lets a node that has missed rounds of tombstone garbage collection skip ahead. It sets a partition's
// count of rounds to at least the given number, and waits until the count is on disk.
//
// Skipping ahead cannot cause tombstones to be removed early. Every participant must agree to a round before
// tombstones are removed, and a node never agrees to a round that it has skipped to.
//
// Raise fails until the cluster has acknowledged this node's startup. Before that, the disk may have been
// rolled back, and the node may have forgotten a round that it agreed to.
func (r *Replica) Raise(ctx context.Context, partition uint16, to uint64) error {
	if r.reapNumbers.getStored(partition) >= to {
		return nil
	}
	if !r.tracker.Registered() {
		return errNotRegistered()
	}
	return r.RecoverReapNumber(ctx, partition, to)
}

// RecoverReapNumber durably raises a partition's count of tombstone garbage collection rounds. Unlike
// [Replica.Raise], it also works while the node is starting. Call it only if the disk is known not to have
// been rolled back. Otherwise the disk's old records would pass as garbage-collected, although they may hold
// deleted data.
func (r *Replica) RecoverReapNumber(ctx context.Context, partition uint16, to uint64) error {
	return r.reapNumbers.raiseAndWait(ctx, partition, to)
}

// RecoverReapNumbers is like [Replica.RecoverReapNumber] for many partitions.
func (r *Replica) RecoverReapNumbers(ctx context.Context, numbers map[uint16]uint64) error {
	return r.reapNumbers.raiseAll(ctx, numbers)
}

// ReserveReapNumbers durably records that each partition's rounds of tombstone garbage collection may use numbers up to
// its limit. It returns the highest numbers that were reserved or used before. A reservation rejects no records.
func (r *Replica) ReserveReapNumbers(ctx context.Context, limits map[uint16]uint64) (previous map[uint16]uint64, err error) {
	previous = make(map[uint16]uint64, len(limits))
	for partition := range limits {
		previous[partition] = max(r.reapReserved.get(partition).known, r.ReapNumber(partition))
	}
	return previous, r.reapReserved.raiseAll(ctx, limits)
}

// ReservedNumbers returns the highest reserved reap number of each partition, omitting zeros.
func (r *Replica) ReservedNumbers() map[uint16]uint64 { return r.reapReserved.snapshot() }

// LearnReapNumbers is like [Replica.Raise] for many partitions, and also adopts their reservations.
func (r *Replica) LearnReapNumbers(ctx context.Context, numbers, reserved map[uint16]uint64) error {
	if !r.tracker.Registered() {
		return errNotRegistered()
	}
	if err := r.reapReserved.raiseAll(ctx, reserved); err != nil {
		return err
	}
	return r.reapNumbers.raiseAll(ctx, numbers)
}

// maxRaisesPerStep limits how many numbers one transaction raises.
const maxRaisesPerStep = 256

// raiseAll durably raises the numbers of several partitions, which share their syncs.
func (n *numberTable) raiseAll(ctx context.Context, to map[uint16]uint64) error {
	behind := slices.DeleteFunc(slices.Sorted(maps.Keys(to)), func(p uint16) bool { return n.getStored(p) >= to[p] })
	for partitions := range slices.Chunk(behind, maxRaisesPerStep) {
		if err := storage.Wait(ctx, func(done func(error)) error { return n.submitRaises(partitions, to, done) }); err != nil {
			return clientError(err)
		}
	}
	return nil
}

func (n *numberTable) submitRaises(partitions []uint16, to map[uint16]uint64, done func(error)) error {
	var begun []uint16 // used only by the store's commit goroutine
	return n.store.SubmitStep(storage.Step{
		Sync: true, FreesSpace: true,
		Run: func(tx *storage.Tx) error {
			for _, p := range partitions {
				at, err := n.readInTx(tx, p)
				if err != nil {
					return err
				}
				tx.SetMeta(n.metaKey(p), n.encodeNumber(p, max(at, to[p])))
				n.beginRaise(p, to[p])
				begun = append(begun, p)
			}
			return nil
		},
		Done: func(err error) {
			for _, p := range begun {
				n.finishRaise(p, to[p], err)
			}
			done(err)
		},
	})
}

func (n *numberTable) readInTx(tx *storage.Tx, partition uint16) (uint64, error) {
	meta, err := tx.Meta(n.metaKey(partition))
	if err != nil {
		return 0, err
	}
	return decodeNumber(meta)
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

// tryRaise raises a partition's counter in n to a higher value that a read request has reported. It waits for
// at most one commit. It ignores failures, because the reply tells the requester the counter's actual value.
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
		return n.encodeNumber(partition, to), nil
	}
	return n.store.SubmitMeta(n.metaKey(partition), apply, true, func(err error) {
		if begun {
			n.finishRaise(partition, to, err)
		}
		done(err)
	})
}

// encodeNumber returns the metadata value that sets a partition's number.
func (n *numberTable) encodeNumber(partition uint16, to uint64) []byte {
	if invariant.Enabled {
		n.assertNotLowered(partition, to)
	}
	return binary.AppendUvarint(nil, to)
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

// Step implements [reap.Store]. It runs fn in one store transaction, so that garbage collection can remove
// tombstones and record its progress atomically.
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

// Put replaces a record with a copy from which garbage collection has removed data, so there are no new large
// values to store. Watchers get no event, because the removed data was already invisible to clients.
func (s *reapTx) Put(slot kv.Slot, rec kv.Record) {
	s.Tx.Put(slot, storage.Change{Record: rec, Quiet: true})
}

// Session returns a number that changes whenever this node may have lost a write to which it had assigned a
// dot (version id). After such a change the node does not continue its old sequence of dots, so the lost dot
// is never reused.
func (s *reapTx) Session() uint64 { return s.replica.currentSession(s.Tx.Session()) }

// ReapNumber returns a partition's latest round of tombstone garbage collection.
func (s *reapTx) ReapNumber(partition uint16) (uint64, error) {
	return s.replica.reapNumbers.readInTx(s.Tx, partition)
}

// Raise advances a partition's tombstone garbage collection round. The new round takes effect immediately,
// before the commit, so that all later requests see it.
func (s *reapTx) Raise(partition uint16, to uint64) {
	s.SetMeta(s.replica.reapNumbers.metaKey(partition), s.replica.reapNumbers.encodeNumber(partition, to))
	s.replica.reapNumbers.beginRaise(partition, to)
	s.raised = append(s.raised, raisedNumber{partition, to})
}
