package write

import (
	"context"
	"slices"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/kv"
)

// A key's expiry is stored in the same record as its value, but applies to its items too. A delete of the value
// may therefore remove the expiry only if it leaves nothing. It must not always keep it either, or a key that is
// written again would inherit it. The coordinator's own items are not enough to decide that:
//
//  1. Replicas 1 and 2 acknowledge an item, which replica 3 misses.
//  2. Replica 3 coordinates a delete, finds no item, and removes the expiry.
//  3. The item never expires.
//
// So every read before a delete also counts the key's items, and a delete of an expiring key needs such a read.

// remainder is what a delete knows of the collections that it leaves.
type remainder struct {
	kinds []kv.ItemKind
	// hasItems is also set for items that a passed expiry hides, as long as that expiry is not recorded.
	hasItems bool
	// isCertain says that a majority or the key's home has supplied both the items and the expiry.
	isCertain bool
}

// deletesValue reports whether the write does nothing but remove the key's value or its expiry. It is false if a
// procedure or a precondition has dealt with the key's items.
func (in *Request) deletesValue() bool {
	if len(in.Ops) == 0 {
		return in.Tombstone
	}
	op := &in.Ops[0]
	if op.Item.Kind != 0 || (op.Verb != message.VerbRemove && op.Verb != message.VerbSettle) {
		return false
	}
	isProcedure := in.ReadSet != nil || in.At != 0 || in.AtHome.GroupChanges != nil
	return !isProcedure && in.Precondition == message.PreconditionNone && (len(in.Ops) == 1 || (len(in.Ops) == 2 && in.isClearBatch()))
}

// protectsExpiry reports whether the write is a delete that must keep the expiry in own if it leaves data. A linked bucket
// has TTLs or collections, but never both, and no expiry of a whole key may cross its links.
func (in *Request) protectsExpiry(own kv.Record) bool {
	return in.deletesValue() && !in.isLinked && (own.End() != 0 || own.Told() != 0)
}

// mayLeaveData reports whether the key may still hold data after a delete that results in the record next.
func (in *Request) mayLeaveData(next kv.Record) bool {
	return in.left.hasItems || !in.left.isCertain || next.Shows(0)
}

// carryExpiry is [kv.Author.CarryExpiry] for a delete that keeps the expiry. Without a majority, the value in old may have
// been replaced by one without a TTL, which the new expiry would remove.
func (in *Request) carryExpiry(by kv.Author, old, next kv.Record) kv.Record {
	if !in.left.isCertain {
		return next
	}
	return by.CarryExpiry(old, next)
}

// countRemainder returns what found, the result of a read with counts, says about the key's collections.
func (wr *Writer) countRemainder(ctx context.Context, in *Request, found read.Result, isLocal bool) remainder {
	left := remainder{hasItems: found.MayHaveItems()}
	left.isCertain = isLocal || (in.needsMajority() && hasHalfInSync(&found)) || found.Recount(quorum.Quorum).Progress() == quorum.Reached
	if !left.hasItems || !left.isCertain {
		return left
	}
	o := in.Options
	o.LocalOnly, o.Sloppy, o.Session = isLocal, false, nil
	if wr.fillKinds(ctx, in, o, &found) != nil { // the delete goes on, as it does without a majority
		return remainder{hasItems: true}
	}
	left.kinds = slices.DeleteFunc(found.Kinds, func(kind kv.ItemKind) bool { return kind == 0 })
	left.hasItems = len(left.kinds) > 0 || found.Merged.HasUnrecordedExpiry(wr.pool.Clock.Now())
	return left
}

// findRemainder completes rep.Request.left in the store's commit order, where own is the key's local record. It returns
// [ErrKindsUnknown] if the delete must read first.
func (rep *Replication) findRemainder(own kv.Record) error {
	in := &rep.Request
	if !in.deletesValue() || in.left.isCertain {
		return nil
	}
	if in.PreRead != nil {
		own = own.Merge(in.PreRead.Merged)
	}
	var known bool
	in.left.kinds, known = rep.listLocalKinds(own)
	// A write below a majority does not wait for one because of a value's TTL, unless there is a sign of other data.
	mayHaveMore := in.left.hasItems || len(in.left.kinds) > 0 || !known || own.HasCounterOrExpiry()
	if !in.hasSoughtItems && in.protectsExpiry(own) && (in.needsMajority() || mayHaveMore) {
		return ErrKindsUnknown
	}
	return nil
}

// findRemainderAtHome is [Replication.findRemainder] for the key's home. If the key expires, it needs the exclusive lock,
// because a concurrent write may add or remove an item.
func (rep *Replication) findRemainderAtHome(own kv.Record) error {
	in := &rep.Request
	if !in.deletesValue() {
		return nil
	}
	switch kinds, known := rep.listLocalKinds(own); {
	case !in.protectsExpiry(own), known && in.AtHome.Home.TryLock():
		in.left = remainder{kinds: kinds, hasItems: len(kinds) > 0, isCertain: true}
	case !in.AtHome.Home.HoldsLock():
		return ErrNeedsLock
	case !in.hasSoughtItems:
		return ErrKindsUnknown
	}
	return nil
}

func (rep *Replication) listLocalKinds(own kv.Record) (kinds []kv.ItemKind, known bool) {
	slot := kv.Slot{Partition: rep.Slots[0].Partition, Key: rep.Request.Key}
	return rep.wr.pool.Local.Kinds(slot, own.Over(rep.wr.pool.Clock.Now()))
}

// planItemSearch makes the next read of a delete wait for a majority, but no longer than its w justifies.
func (wr *Writer) planItemSearch(ctx context.Context, in *Request, plan *readPlan) {
	in.hasSoughtItems = true
	q := &plan.query
	switch q.Hedge = message.HedgeAll; {
	case q.LocalOnly:
	case in.needsMajority() && (!plan.hasRead || q.Timeout != nil):
		q.Timeout, q.Suffices = nil, hasHalfReplied
	case !plan.hasRead:
		*q = q.BestEffort()
	}
	if in.W.IsLocal() {
		q.Linger = fanout.ReplicaDelay(ctx, wr.pool.RoundTripAcross())
	}
}

// applyRemoval applies a [message.VerbRemove] to old, whose unexpired part is live.
func (m *mutator) applyRemoval(op *message.Op, old, live kv.Record) (kv.Record, message.OpDone, error) {
	by := m.chooseAuthor(op, live)
	next, done, err := by.Apply(m.Key, op, old)
	if err == nil && op.Item.Kind == 0 && m.protectsExpiry(live) && m.mayLeaveData(next) {
		by.KeepsExpiry = true
		next, done, err = by.Apply(m.Key, op, old)
		next = m.carryExpiry(by, live, next)
	}
	return next, done, err
}

// applySettle applies a [message.VerbSettle], unless data may have arrived since its sender found the key empty.
func (m *mutator) applySettle(op *message.Op, old, live kv.Record) (kv.Record, message.OpDone, error) {
	if len(m.Token.Seen) > 0 {
		return m.author.ClearExpiries(old, m.Token.Seen), message.OpDone{}, nil
	}
	if m.deletesValue() && m.mayLeaveData(live) {
		return old, message.OpDone{}, nil
	}
	return m.author.Apply(m.Key, op, old)
}

// listRemainingKinds returns the collections that a delete leaves, for its reply. Release 0.7 could not decode them.
func (rep *Replication) listRemainingKinds() []kv.ItemKind {
	if len(rep.Request.left.kinds) == 0 || rep.wr.pool.OldestRelease() < release.V08 {
		return nil
	}
	return rep.Request.left.kinds
}
