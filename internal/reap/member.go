package reap

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/reap/pledge"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
	"github.com/starling-kv/starling/vclock"
)

// Tx is a transaction on the node's store, serialized with all other changes to its records. It is valid only
// during the call of [Store.Step]. Its writes are stored atomically, and only if the function passed to Step
// returns nil.
type Tx interface {
	// Get returns the record at a storage address, or an absent record if there is none. It fails if the
	// record is unreadable.
	Get(slot kv.Slot) (kv.Record, error)
	// Put replaces the record at a storage address. Putting an absent record deletes the stored one.
	Put(slot kv.Slot, r kv.Record)
	// HintTargets returns the sorted IDs of the nodes for which this node has hints. It may include other
	// nodes.
	HintTargets() []kv.NodeID
	// ReapNumber returns the number of the partition's latest known round of tombstone garbage collection.
	ReapNumber(partition uint16) (uint64, error)
	// Raise sets the number of the partition's latest garbage collection round to the given, higher value.
	Raise(partition uint16, to uint64)
	// MarkGap records, for watchers, that a round may remove a record of the bucket that this node does not hold.
	MarkGap(bucket string, partition uint16)
	// HasItems reports whether the node stores any copy of a collection item (such as a set member or hash
	// field) of the key, with the given kind and name prefix.
	HasItems(partition uint16, key kv.Key, kind kv.ItemKind, prefix string) (bool, error)
	// FindItem is like HasItems for the kind and name in prefix, but finds only names that sort before end, and slots
	// for which match returns true. match must not use the transaction.
	FindItem(partition uint16, prefix kv.Key, end string, match func(kv.Slot) bool) (bool, error)
	// Session identifies the period since the store was last opened or may have lost a write.
	//
	// A node writes under a new vector clock actor ID in each session; see [kv.Mine]. Garbage collection can
	// therefore rely on an actor ID from an earlier session never being used again.
	Session() uint64
}

// Store holds this node's records, and the number of each partition's latest garbage collection round.
type Store interface {
	// Step runs fn at most once, as a transaction serialized with all other writes. It returns when the
	// changes are stored (on disk, if sync is set). After [ErrTooLarge], nothing has changed. After any other
	// error that does not come from fn, the changes may or may not have been stored.
	Step(ctx context.Context, sync bool, fn func(Tx) error) error
}

// ErrTooLarge means that the changes made in one call of [Store.Step] do not fit into one transaction.
var ErrTooLarge = errors.New("too many changes for one transaction")

// Node provides the cluster state that a [Member] needs. Its methods are called inside store transactions and
// must not block.
type Node interface {
	// View returns the ring layouts (assignments of partitions to nodes) that the node knows.
	View() ring.View
	// InSync reports whether the node is sure that it is not missing data of the partition. The node must
	// have recovered from any data loss. Also, enough members must have recorded the node's latest restart,
	// because that is how a rolled-back disk is detected.
	InSync(partition uint16) bool
	// StartsDigest returns a hash of the given members' restart counts, as far as this node knows them.
	// [Member.Confirm] compares such hashes to notice that a member has restarted during a garbage collection
	// round, and may have forgotten the round.
	//
	// A restarted member asks this node for the number of the latest round. The hash must reflect that
	// restart before this node replies.
	StartsDigest(members []kv.NodeID) uint64
	// Pledges returns the pledges on which rounds may rely. Like a restart, a new pledge must show here before this
	// node sends its author any reap numbers.
	Pledges() pledge.Table
	// Restoring reports whether a backup is being restored. Garbage collection must wait until the restore
	// ends. Otherwise the restore could not tell whether a missing record was lost, or was deleted and then
	// garbage-collected; see [ClassifyOld]. It is also true while the node holds records that its store does not show yet.
	Restoring() bool
	// LinksDigest returns a hash of the links of all buckets, or 0 if there are none.
	LinksDigest() uint64
}

// Member is one node's side of tombstone garbage collection: it handles the requests that a [Reaper] sends.
// It is safe for concurrent use.
type Member struct {
	store Store
	node  Node
	now   func() time.Time
}

// NewMember returns a Member that uses the given store. now returns the wall clock time.
func NewMember(store Store, node Node, now func() time.Time) *Member {
	return &Member{store: store, node: node, now: now}
}

// Confirm is the first phase of a garbage collection round. For each [Item] in req, it reports whether this
// member agrees to remove the record. The member agrees if it holds exactly that record or nothing, counting
// fallback copies, and if the Item's other conditions hold.
//
// If the member agrees to any item, it stores req.Number as the partition's latest round number, in the same
// transaction, and syncs it to disk. From then on the member rejects records that other nodes read before
// this round, so stale copies in flight cannot bring deleted data back.
//
// The member refuses if its own round number is already req.Number or higher. An equal number proves nothing:
// the member may have learned it from a peer, or from a different round.
//
// The member also refuses if any participant has restarted since the round began, and checks that both before and
// after it stores the number. Suppose that node A confirms the round, loses its disk, restarts, and asks this
// member for the latest round number. The member records A's restart before it replies. Two orders are
// possible, and both are safe:
//
//   - The member stores the number first. A then learns the number from the reply.
//   - The member records the restart first. Confirm then sees the restart, and refuses the round.
func (m *Member) Confirm(ctx context.Context, req Request) (Reply, error) {
	return takeOnlyReply(m.ConfirmAll(ctx, Requests{req}))
}

func takeOnlyReply(replies Replies, err error) (Reply, error) {
	if err != nil {
		return Reply{}, err
	}
	return replies[0], nil
}

// ConfirmAll is like [Member.Confirm] for several rounds, which share one transaction and one sync.
func (m *Member) ConfirmAll(ctx context.Context, requests Requests) (Replies, error) {
	return m.runStep(ctx, requests, true, func(tx Tx, req Request, number uint64) Reply {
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
			if reply.Done[i] && e.missesRemoval(it) {
				tx.MarkGap(it.Key.Bucket, req.Partition)
			}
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

// startsDiffer reports whether this member and the sender of req disagree on how many times some member has
// restarted. The sender took its counts when the garbage collection round began, so a restart during the
// round shows as a difference. So does a different pledge, unless the sender asks all members.
func (m *Member) startsDiffer(req Request) bool {
	known := newRoster(m.node.View(), m.node.Pledges())
	return req.Starts != m.node.StartsDigest(known.members) &&
		req.Starts != known.digestRound(known.listParticipants(req.Partition, req.Items...), m.node.StartsDigest)
}

// Apply is the second phase of a garbage collection round. It removes every local copy of the requested
// records that is unchanged since [Member.Confirm], including copies held for other replicas. A request that
// is too large for one transaction is split.
//
// A member that has not confirmed the round refuses. Such a member still accepts stale copies of the keys, so
// removing its tombstones could bring deleted values back.
func (m *Member) Apply(ctx context.Context, req Request) (Reply, error) {
	reply, err := takeOnlyReply(m.applyInOneStep(ctx, Requests{req}))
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

// ApplyAll is like [Member.Apply] for several rounds.
func (m *Member) ApplyAll(ctx context.Context, requests Requests) (Replies, error) {
	replies, err := m.applyInOneStep(ctx, requests)
	if !errors.Is(err, ErrTooLarge) {
		return replies, err
	}
	replies = make(Replies, len(requests))
	for i, req := range requests {
		if replies[i], err = m.Apply(ctx, req); err != nil {
			return nil, err
		}
	}
	return replies, nil
}

func (m *Member) applyInOneStep(ctx context.Context, requests Requests) (Replies, error) {
	return m.runStep(ctx, requests, false, func(tx Tx, req Request, number uint64) Reply {
		if number < req.Number {
			return Reply{Refusal: RefusedNumber, Number: number}
		}
		reply := Reply{Number: number, Done: make([]bool, len(req.Items))}
		for i, it := range req.Items {
			if number > req.Number && it.combinesTotals() {
				continue // a later round may combine some of the same totals, and a merge would then count them twice
			}
			reply.Done[i] = reapItem(tx, req.Partition, it)
		}
		return reply
	})
}

// runStep runs fn in one store transaction for each request that the member need not refuse.
func (m *Member) runStep(ctx context.Context, requests Requests, sync bool, fn func(Tx, Request, uint64) Reply) (Replies, error) {
	replies := make(Replies, len(requests))
	err := m.store.Step(ctx, sync, func(tx Tx) error {
		for i, req := range requests {
			number, err := tx.ReapNumber(req.Partition)
			if err != nil {
				return fmt.Errorf("read the reap number: %w", err)
			}
			view := m.node.View()
			switch {
			case digestTopology(view.Digest(), m.node.LinksDigest()) != req.View:
				replies[i] = Reply{Refusal: RefusedView, Number: number}
			case !inPartition(view, req):
				return errWrongPartition
			case !m.node.InSync(req.Partition):
				replies[i] = Reply{Refusal: RefusedOutOfSync, Number: number}
			default:
				replies[i] = fn(tx, req, number)
			}
		}
		return nil
	})
	if err != nil {
		return nil, err // the transaction may still be running, so replies must not be read
	}
	return replies, nil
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
	if len(it.Trims) > 0 {
		return trimItem(tx, partition, it)
	}
	for _, slot := range slotsOf(tx, partition, it.Key) {
		r, err := tx.Get(slot)
		if err == nil && !r.Absent() && slot.Target != kv.Quarantine && digestOf(it.Key, r) == it.Digest {
			tx.Put(slot, r.Reaped(it.Reaping))
			done = true
		}
	}
	return done
}

// examiner decides whether this member agrees to the removal of each record that a garbage collection request
// proposes. It is used within one store transaction.
type examiner struct {
	Tx

	partition    uint16
	activeActors []vclock.Actor // actor IDs under which this node still adds increments to a counter

	own ownRecord // the last check of a collection's parent record, cached because the next element often has the same parent

	// The following fields cache the last lookup of a key's committed but unapplied writes, which only
	// linearizable buckets have. Related keys keep those writes in one shared record, so one read often
	// serves several keys.
	logKey kv.Key
	log    kv.Record
	logErr error
}

// ownRecord says whether this node has the same version of a key's main record as the node that proposes
// garbage collection. The main record holds the key's expiry, which also applies to the elements of the key's
// collections.
type ownRecord struct {
	key     kv.Key
	want    uint64
	present bool // this node holds the expected version
	ok      bool // this node holds no other version
}

// canConfirm reports whether this node agrees to garbage-collect the record it.Key. The node must hold either
// the exact version that it.Digest names, or no copy. The node also refuses while other local records, such
// as the key's collection items, still depend on this one.
//
// A copy that was quarantined after a disk rollback makes the node refuse too, because the copy's history is
// unknown.
func (e *examiner) canConfirm(it Item) bool {
	if len(it.Trims) > 0 {
		return e.canTrim(it)
	}
	held, ok := e.getIfMatches(it.Key, it.Digest)
	if !ok || e.hasPending(it.Key) || it.OwnDigest != 0 && !e.ownRecordMatches(it, !held.Absent()) {
		return false
	}
	if it.removesKeyState() && e.hasItems(it.Key) || it.IsCounter && e.hasItemsOfKind(it.Key, kv.ItemReceipt, it.Key.Receipts()) {
		return false
	}
	// A receipt with one attempt cancels nothing. This node may never receive it, if the counter has a larger n than the receipt.
	if of, _, ok := it.Key.Received(); ok && len(it.Drop) > 1 && !e.isReceiptApplied(of, held) {
		return false
	}
	return e.checkTotals(it, held)
}

// missesRemoval reports whether the item removes data that concerns watchers, and that this node does not hold as a replica.
func (e *examiner) missesRemoval(it Item) bool {
	if len(it.Drop) == 0 || it.Key.Kind == kv.ItemReceipt {
		return false
	}
	r, err := e.Get(kv.Slot{Partition: e.partition, Key: it.Key})
	return err != nil || r.Absent()
}

// hasPending reports whether an unapplied write blocks garbage collection of the key. In a linearizable
// bucket, a write is first committed to a log record, and applied to its key later. There are two cases:
//
//   - The key has an unapplied write. That write might be a PERSIST, which cancels the key's expiry.
//   - The key is itself a log record with unapplied writes. Such a record must not change.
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
			held = r // the node's own copy comes first, so it takes precedence over copies held as hints
		}
	}
	return held, true
}

// ownRecordMatches reports whether this node may remove a collection item, such as a hash field, whose key
// has expired. The expiry is stored in the key's main record, so this node must have the same version of that
// record as the sender of the request.
//
// If this node lacks the main record, the result is true only if it lacks the item too. A node with only the
// item would not know of the expiry, and might still update the item.
func (e *examiner) ownRecordMatches(it Item, holdsItem bool) bool {
	if key := it.Key.Own(); e.own.key != key || e.own.want != it.OwnDigest {
		held, ok := e.getIfMatches(key, it.OwnDigest)
		e.own = ownRecord{key: key, want: it.OwnDigest, present: !held.Absent() || it.OwnDigest == digestOf(key, kv.Record{}), ok: ok}
	}
	return e.own.ok && (e.own.present || !holdsItem)
}

func (e *examiner) hasItems(key kv.Key) bool {
	for kind := range kv.ItemKinds() {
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

// isReceiptApplied reports whether this node has finished deduplicating one retried increment of a counter.
// The first argument is the counter's key.
//
// A retried increment may be counted once per attempt. A separate record, the receipt, lists the attempts so
// that the counter can cancel all but one. The receipt must not be garbage-collected until every local copy
// of the counter has done that. If this node has the counter but not the receipt, it cannot tell, and the
// result is false.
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

// checkTotals keeps garbage collection from compacting a part of a counter that is still in use. A counter
// has one subtotal per actor (writer), and the Item proposes to combine some of them. If this node still adds
// to one of those subtotals, checkTotals excludes it by appending its actor to e.activeActors. The result is
// false if that leaves nothing to garbage-collect.
func (e *examiner) checkTotals(it Item, held kv.Record) bool {
	for _, own := range held.Mine.ListActors() {
		if held.Mine.Session == e.Session() && slices.Contains(it.Totals, own) {
			e.activeActors = append(e.activeActors, own)
		}
	}
	_, ok := it.withoutTotals(e.activeActors)
	return ok
}

// slotsOf returns every storage address at which the node may hold the key: as a replica, in quarantine, and
// as a hint for each other node.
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
