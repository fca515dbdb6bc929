package reap

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
	"github.com/starling-kv/starling/vclock"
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
	ReapNumber(partition uint16) (uint64, error)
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
var ErrTooLarge = errors.New("too many changes for one transaction")

// Node provides the cluster state that a [Member] needs. Its methods are called inside store transactions and
// must not block.
type Node interface {
	// View returns the layouts that the node knows.
	View() ring.View
	// InSync reports whether the node has registered its start with the cluster and has recovered from any
	// data loss in the partition.
	InSync(partition uint16) bool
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
	if !errors.Is(err, ErrTooLarge) || half == 0 {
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
		number, err := tx.ReapNumber(req.Partition)
		if err != nil {
			return fmt.Errorf("read the reap number: %w", err)
		}
		view := m.node.View()
		switch {
		case view.Digest() != req.View:
			reply = Reply{Refusal: RefusedView, Number: number}
		case !inPartition(view, req):
			return errWrongPartition
		case !m.node.InSync(req.Partition):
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

var errWrongPartition = errors.New("garbage collection request has keys of another partition")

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

// examiner decides, within one store transaction, whether this member can confirm the items of a garbage
// collection round.
type examiner struct {
	Tx

	partition    uint16
	activeActors []vclock.Actor // actors of the items' counter totals that this node still uses

	own ownRecord // cached result for the last key, because the items of a key are adjacent

	// The following fields cache the log record that was read last.
	logKey kv.Key
	log    kv.Record
	logErr error
}

// ownRecord is the result of comparing a key's own record (as opposed to its collection items) with a wanted
// digest.
type ownRecord struct {
	key     kv.Key
	want    uint64
	present bool // the node holds the wanted record
	ok      bool // the node holds no other version of the record
}

// canConfirm reports whether this node stores either exactly the item's record or nothing for its key, and
// the item's other conditions hold. A quarantined record prevents confirmation, because its history is
// unknown.
func (e *examiner) canConfirm(it Item) bool {
	held, ok := e.getIfMatches(it.Key, it.Digest)
	if !ok || e.hasPending(it.Key) || it.OwnDigest != 0 && !e.ownRecordMatches(it, !held.Absent()) {
		return false
	}
	if it.removesKeyState() && e.hasItems(it.Key) || it.IsCounter && e.hasItemsOfKind(it.Key, kv.ItemReceipt, it.Key.Receipts()) {
		return false
	}
	if of, _, ok := it.Key.Received(); ok && !e.isReceiptApplied(of, held) {
		return false
	}
	return e.checkTotals(it, held)
}

// hasPending reports whether the key's log record, which its home (the replica that orders its writes)
// maintains, lists a pending write of the key. Such a write may be a committed PERSIST, and a log record with
// pending writes must not change.
func (e *examiner) hasPending(key kv.Key) bool {
	if log := key.Log(); e.logKey != log {
		e.logKey = log
		e.log, e.logErr = e.Get(kv.Slot{Partition: e.partition, Key: log})
	}
	return e.logErr != nil || e.log.HasPendingFor(key) || key == e.logKey && len(e.log.Pending()) > 0
}

// getIfMatches returns the record stored for a key. ok is false if any copy on this node is unreadable, is
// quarantined or has a digest other than want.
func (e *examiner) getIfMatches(key kv.Key, want uint64) (held kv.Record, ok bool) {
	for _, slot := range slotsOf(e.Tx, e.partition, key) {
		r, err := e.Get(slot)
		if err != nil || !r.Absent() && (slot.Target == kv.Quarantine || digestOf(key, r) != want) {
			return kv.Record{}, false
		}
		if held.Absent() {
			held = r // the regular slot comes first, so it takes precedence over fallback copies
		}
	}
	return held, true
}

// ownRecordMatches reports whether this node has the same version of the key's own record from which the
// reaper concluded that the item has expired. A node that holds the item without that record could still
// update the item, so it must not confirm.
func (e *examiner) ownRecordMatches(it Item, holdsItem bool) bool {
	if key := it.Key.Own(); e.own.key != key || e.own.want != it.OwnDigest {
		held, ok := e.getIfMatches(key, it.OwnDigest)
		e.own = ownRecord{key: key, want: it.OwnDigest, present: !held.Absent() || it.OwnDigest == digestOf(key, kv.Record{}), ok: ok}
	}
	return e.own.ok && (e.own.present || !holdsItem)
}

func (e *examiner) hasItems(key kv.Key) bool {
	for kind := kv.ItemSet; kind <= kv.ItemReceipt; kind++ {
		if e.hasItemsOfKind(key, kind, "") {
			return true
		}
	}
	return false
}

func (e *examiner) hasItemsOfKind(key kv.Key, kind kv.ItemKind, prefix string) bool {
	found, err := e.HasItems(e.partition, key.Own(), kind, prefix)
	return found || err != nil
}

// isReceiptApplied reports whether every local copy of the counter with the key of already reflects a receipt
// (the record of an increment's attempts). If the node has the counter but not the receipt, it cannot tell,
// and the result is false.
func (e *examiner) isReceiptApplied(of kv.Key, receipt kv.Record) bool {
	if !receipt.Absent() && len(receipt.Increments()) < 2 {
		return true
	}
	for _, slot := range slotsOf(e.Tx, e.partition, of) {
		r, err := e.Get(slot)
		if err != nil || !r.Absent() && (receipt.Absent() || slot.Target == kv.Quarantine || !r.Covers(r.Honour(receipt))) {
			return false
		}
	}
	return true
}

// checkTotals records whether this node still increments one of the item's counter totals, and reports
// whether the item has any work left without that total.
func (e *examiner) checkTotals(it Item, held kv.Record) bool {
	if held.Mine.Session == e.Session() && slices.Contains(it.Totals, held.Mine.Actor) {
		e.activeActors = append(e.activeActors, held.Mine.Actor)
	}
	_, ok := it.withoutTotals(e.activeActors)
	return ok
}

// slotsOf returns every slot in which the node may store the key: regular, quarantine, and one fallback slot
// per hint target.
func slotsOf(tx Tx, partition uint16, key kv.Key) []kv.Slot {
	targets := tx.HintTargets()
	list := make([]kv.Slot, 0, 2+len(targets))
	list = append(list, kv.Slot{Partition: partition, Key: key}, kv.Slot{Target: kv.Quarantine, Partition: partition, Key: key})
	for _, id := range targets {
		list = append(list, kv.Slot{Target: id, Partition: partition, Key: key})
	}
	return list
}

func digestOf(key kv.Key, r kv.Record) uint64 { return kv.Digest(key, kv.AppendRecord(nil, r)) }
