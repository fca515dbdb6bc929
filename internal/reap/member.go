package reap

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Tx is a transaction in the serial order in which the node changes its records. It is valid only during the
// call of [Store.Step]. Its writes are stored atomically, and only if the step returns nil.
type Tx interface {
	// Get returns the record in a slot, or an absent record if the slot is empty. It fails if the record is
	// unreadable.
	Get(slot kv.Slot) (kv.Record, error)
	// Put replaces the record in a slot. An absent record empties the slot.
	Put(slot kv.Slot, r kv.Record)
	// HintTargets returns the sorted IDs of the nodes for which this node has hints. It may include other
	// nodes.
	HintTargets() []kv.NodeID
	// ReapNumber returns the reap number of a partition.
	Number(partition uint16) (uint64, error)
	// Raise increases the reap number of a partition.
	Raise(partition uint16, to uint64)
	// HasItems reports whether any slot holds a collection item of the key with the given kind and name
	// prefix.
	HasItems(partition uint16, key kv.Key, kind kv.ItemKind, prefix string) (bool, error)
	// Session returns the session in which this node currently assigns dots (version IDs); see [kv.Mine].
	Session() uint64
}

// Store holds this node's records and reap numbers.
type Store interface {
	// Step runs fn at most once, in the store's serial order, and returns when its changes are stored (on
	// disk, if sync is set). After [ErrTooLarge], nothing has changed. After any other error that does not
	// come from fn, the changes may or may not have been stored.
	Step(ctx context.Context, sync bool, fn func(Tx) error) error
}

// ErrTooLarge means that the changes of a step do not fit into one transaction.
var ErrTooMuch = errors.New("too many changes for one step")

// Node provides the cluster state that a [Member] needs. Its methods are called inside store transactions and
// must not block.
type Node interface {
	// View returns the layouts that the node knows.
	View() ring.View
	// InSync reports whether the node has registered its start with the cluster and has recovered from any
	// data loss in the partition.
	Standing(partition uint16) bool
	// StartsDigest returns a digest of the known start counts of all members, including this one. A node must
	// record another member's start before it sends that member any reap numbers.
	StartsDigest() uint64
	// Restoring reports whether a backup is being restored. A round would raise the partition's reap number,
	// and the rest of the backup could then be mistaken for deleted data; see [ClassifyOld].
	Restoring() bool
}

// Member handles the requests of reapers on one node. It is safe for concurrent use.
type Member struct {
	store Store
	node  Node
	now   func() time.Time
}

// NewMember returns a Member that uses the given store. now returns the wall clock time.
func NewMember(store Store, node Node, now func() time.Time) *Member {
	return &Member{store: store, node: node, now: now}
}

// Confirm reports for each item whether this member holds exactly that record or nothing, fallback copies
// included, and meets the other conditions of the [Item]. In the same transaction it raises the reap number,
// and syncs it to disk before replying. From then on the member rejects all records that were read earlier.
// If it confirms no item, the number stays unchanged.
//
// The member's number must be lower than the round's. An equal number may have been learned from another
// member or used by another round, so it does not count as a confirmation.
//
// The start counts are compared again after the number is raised. This protects a member that confirmed and
// then lost its disk. A peer records that member's restart before sending it the reap numbers, so either the
// peer sends the raised number, or it sees the restart here and refuses the round.
func (m *Member) Confirm(ctx context.Context, req Request) (Reply, error) {
	return m.runStep(ctx, req, true, func(tx Tx, number uint64) Reply {
		switch {
		case number >= req.Number:
			return Reply{Refusal: RefusedNumber, Number: number}
		case m.startsDiffer(req):
			return Reply{Refusal: RefusedStarts, Number: number}
		}
		reply := Reply{Number: number, Done: make([]bool, len(req.Items))}
		if m.node.Restoring() {
			return reply
		}
		e := examiner{Tx: tx, partition: req.Partition}
		for i, it := range req.Items {
			reply.Done[i] = !it.Due.After(m.now()) && e.canConfirm(it)
		}
		reply.ActiveActors = e.activeActors
		if slices.Contains(reply.Done, true) {
			tx.Raise(req.Partition, req.Number)
			reply.Number = req.Number
		}
		if m.startsDiffer(req) {
			return Reply{Refusal: RefusedStarts, Number: reply.Number}
		}
		return reply
	})
}

// startsDiffer reports whether this member knows different start counts than the reaper did when it began the
// round.
func (m *Member) startsDiffer(req Request) bool { return m.node.StartsDigest() != req.Starts }

// Apply garbage-collects every local copy of the items, fallback copies included, that still matches the
// confirmed record. A member that has not confirmed refuses, because it would afterwards accept the old
// versions that the record suppresses. A request that is too large for one transaction is split.
func (m *Member) Apply(ctx context.Context, req Request) (Reply, error) {
	reply, err := m.applyInOneStep(ctx, req)
	half := len(req.Items) / 2
	if !errors.Is(err, ErrTooMuch) || half == 0 {
		return reply, err
	}
	first, second := req, req
	first.Items, second.Items = req.Items[:half], req.Items[half:]
	if reply, err = m.Apply(ctx, first); err != nil || reply.Refusal != 0 {
		return reply, err
	}
	done := reply.Done
	if reply, err = m.Apply(ctx, second); err == nil && reply.Refusal == 0 {
		reply.Done = slices.Concat(done, reply.Done)
	}
	return reply, err
}

func (m *Member) applyInOneStep(ctx context.Context, req Request) (Reply, error) {
	return m.runStep(ctx, req, false, func(tx Tx, number uint64) Reply {
		if number < req.Number {
			return Reply{Refusal: RefusedNumber, Number: number}
		}
		reply := Reply{Number: number, Done: make([]bool, len(req.Items))}
		for i, it := range req.Items {
			reply.Done[i] = reapItem(tx, req.Partition, it)
		}
		return reply
	})
}

// runStep runs fn in a store transaction, unless the member must refuse the request.
func (m *Member) runStep(ctx context.Context, req Request, sync bool, fn func(Tx, uint64) Reply) (Reply, error) {
	var reply Reply // owned by the transaction until it has finished
	err := m.store.Step(ctx, sync, func(tx Tx) error {
		number, err := tx.Number(req.Partition)
		if err != nil {
			return fmt.Errorf("read the reap number: %w", err)
		}
		view := m.node.View()
		switch {
		case view.Digest() != req.View:
			reply = Reply{Refusal: RefusedView, Number: number}
		case !inPartition(view, req):
			return errWrongPartition
		case !m.node.Standing(req.Partition):
			reply = Reply{Refusal: RefusedOutOfSync, Number: number}
		default:
			reply = fn(tx, number)
		}
		return nil
	})
	if err != nil {
		return Reply{}, err // the transaction may still be running, so reply must not be read
	}
	return reply, nil
}

var errWrongPartition = errors.New("a reap round names keys of another partition")

// inPartition reports whether all items belong to the request's partition. All layouts of a cluster have the
// same number of partitions.
func inPartition(v ring.View, req Request) bool {
	return v.Newest() != nil && !slices.ContainsFunc(req.Items, func(it Item) bool {
		return v.Partition(it.Key.Hash()) != ring.Partition(req.Partition)
	})
}

func reapItem(tx Tx, partition uint16, it Item) (done bool) {
	for _, slot := range slotsOf(tx, partition, it.Key) {
		r, err := tx.Get(slot)
		if err == nil && !r.Absent() && slot.Target != kv.Quarantine && digestOf(it.Key, r) == it.Digest {
			tx.Put(slot, r.Reaped(it.Reaping))
			done = true
		}
	}
	return done
}
