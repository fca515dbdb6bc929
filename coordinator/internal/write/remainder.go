package write

import (
	"context"
	"slices"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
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
//
// A value with a TTL does not take the expiry's place either, because that TTL does not apply to the items. Such a write
// counts them only if the key expires.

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
	return !in.hasCheckedItems() && (len(in.Ops) == 1 || (len(in.Ops) == 2 && in.isClearBatch()))
}

// setsValueTTL is [Request.deletesValue] for a write that does nothing but store a value with a TTL.
func (in *Request) setsValueTTL() bool {
	if len(in.Ops) != 1 {
		return len(in.Ops) == 0 && !in.Tombstone && in.TTL > 0
	}
	op := &in.Ops[0]
	hasTTL := op.Ends != 0 || in.TTL > 0
	return op.Item.Kind == 0 && op.Verb == message.VerbSet && hasTTL && !in.RenewsKey && !in.hasCheckedItems()
}

func (in *Request) hasCheckedItems() bool {
	return in.ReadSet != nil || in.At != 0 || in.GroupChanges != nil || in.Precondition != message.PreconditionNone
}

// needsRemainder reports whether the write must know the key's collections if the key expires.
func (in *Request) needsRemainder() bool {
	return in.deletesValue() || (in.isUpgraded && in.setsValueTTL())
}

// countsItems reports whether the next read before the write counts the key's items.
func (pre *preReader) countsItems() bool { return pre.deletesValue() || pre.hasSoughtItems }

// protectsExpiry reports whether the write must keep the expiry in own if it leaves data. A linked bucket
// has TTLs or collections, but never both, and no expiry of a whole key may cross its links.
func (in *Request) protectsExpiry(own kv.Record) bool {
	return in.needsRemainder() && !in.isLinked && (own.End() != 0 || own.Told() != 0 || (in.deletesValue() && own.ValueEnd() != 0))
}

// mayLeaveData reports whether the key may still hold data after a delete that results in the record next. For a new value, it
// reports whether the key is known to have items.
func (in *Request) mayLeaveData(next kv.Record) bool {
	if !in.OnlyRemoves() {
		return len(in.left.kinds) > 0 || (in.left.hasItems && !in.left.isCertain)
	}
	return in.left.hasItems || !in.left.isCertain || next.Shows(0)
}

// carryExpiry is [kv.Author.CarryExpiry] for a delete that keeps the expiry. Without a majority, the value in old may have
// been replaced by one without a TTL, which the new expiry would remove.
func (in *Request) carryExpiry(by kv.Author, old, next kv.Record) kv.Record {
	if !in.left.isCertain {
		return next
	}
	if by.TTL = 0; !in.left.hasItems && old.Told() == 0 {
		by.TTL = in.defaultTTL
	}
	return by.CarryExpiry(old, next)
}

// keepExpiry returns next with an expiry for the data that a put or delete leaves. base is the record before the write, live is its
// unexpired part, and s is the new version.
func (a *assigner) keepExpiry(base, live, next kv.Record, s *kv.Sibling) kv.Record {
	by := kv.Author{N: s.N, Stamp: s.Stamp, Session: a.incarnation, Mint: a.mint, ExpiryID: a.nameExpiry(base)}
	if a.Tombstone {
		return a.carryExpiry(by, live, next)
	}
	return by.ExtendExpiry(live, next, s.Expires)
}

// followMissedExpiry returns when s, the new value of a put, expires. If the key's expiry in live was set after the read whose
// context the put carries, the two are concurrent and the later time wins: see [assigner.missesExpiry].
func (a *assigner) followMissedExpiry(live kv.Record, s *kv.Sibling) int64 {
	isUnseen := func(v kv.Version) bool { return v.Value.Kind == kv.KindEnd && !a.Token.Seen.Covers(v.Dot) }
	if s.Expires == 0 || !a.isUpgraded || a.Overwrite || len(a.Token.Seen) == 0 || !slices.ContainsFunc(live.Live, isUnseen) {
		return s.Expires
	}
	if end := live.ExplicitEnd(); live.Overridden(s.Stamp.Time()) && (end == 0 || end > s.Expires) {
		return end
	}
	return s.Expires
}

// countRemainder returns what found, the result of a read with counts, says about the key's collections.
func (pre *preReader) countRemainder(ctx context.Context, found read.Result, isLocal bool) remainder {
	left := remainder{hasItems: found.MayHaveItems()}
	left.isCertain = isLocal || (pre.needsMajority() && hasHalfInSync(&found)) || found.Recount(quorum.Quorum).Progress() == quorum.Reached
	if !left.hasItems || !left.isCertain {
		return left
	}
	o := pre.Options
	o.LocalOnly, o.Sloppy, o.Session = isLocal, false, nil
	if pre.fillKinds(ctx, o, &found) != nil { // the delete goes on, as it does without a majority
		return remainder{hasItems: true}
	}
	left.kinds = slices.DeleteFunc(found.Kinds, func(kind kv.ItemKind) bool { return kind == 0 })
	left.hasItems = len(left.kinds) > 0 || found.Merged.HasUnrecordedExpiry(pre.pool.Clock.Now())
	return left
}

// findRemainder completes rep.Request.left in the store's commit order, where own is the key's local record. It returns
// [ErrKindsUnknown] if the delete must read first.
func (rep *Replication) findRemainder(own kv.Record) error {
	in := rep.Request
	if !in.needsRemainder() || in.left.isCertain {
		return nil
	}
	if !in.deletesValue() && !in.protectsExpiry(own) && (in.PreRead == nil || !in.protectsExpiry(in.PreRead.Merged)) {
		return nil
	}
	if in.PreRead != nil {
		own = own.Merge(in.PreRead.Merged)
	}
	var known bool
	in.left.kinds, known = rep.listLocalKinds(own)
	// A write below a majority does not wait for one because of a value's TTL, unless there is a sign of other data.
	if !in.hasSoughtItems && in.protectsExpiry(own) && (in.needsMajority() || !known || in.hasSignOfOtherData(own)) {
		return ErrKindsUnknown
	}
	return nil
}

// hasSignOfOtherData reports whether in.left or the key's record own suggests that the key holds more than a value.
func (in *Request) hasSignOfOtherData(own kv.Record) bool {
	return in.left.hasItems || len(in.left.kinds) > 0 || (in.deletesValue() && own.HasCounterOrExpiry())
}

// findRemainderAtHome is [Replication.findRemainder] for the key's home. If the key expires, it needs the exclusive lock,
// because a concurrent write may add or remove an item.
func (hw *HomeWrite) findRemainderAtHome(own kv.Record) error {
	in := &hw.Step
	if !in.deletesValue() && !in.protectsExpiry(own) {
		return nil
	}
	switch kinds, known := hw.listLocalKinds(own); {
	case !in.protectsExpiry(own), known && in.Home.TryLock():
		in.left = remainder{kinds: kinds, hasItems: len(kinds) > 0, isCertain: true}
	case !in.Home.HoldsLock():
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
func (pre *preReader) planItemSearch(ctx context.Context) {
	pre.hasSoughtItems = true
	q := &pre.query
	switch q.Hedge = message.HedgeAll; {
	case q.LocalOnly:
	case pre.needsMajority() && (!pre.hasRead || q.Timeout != nil):
		q.Timeout, q.Suffices = nil, hasHalfReplied
	case !pre.hasRead:
		*q = q.BestEffort()
	}
	if pre.W.IsLocal() {
		q.Linger = fanout.ReplicaDelay(ctx, pre.pool.RoundTripAcross())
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

// applySet applies a [message.VerbSet] to old, whose unexpired part is live.
func (m *mutator) applySet(op *message.Op, old, live kv.Record) (kv.Record, message.OpDone, error) {
	by := m.chooseAuthor(op, live)
	if op.Item.Kind != 0 {
		return by.Apply(m.Key, op, old)
	}
	if slices.ContainsFunc(m.Ops, func(op message.Op) bool { return op.Verb == message.VerbExpire }) {
		by.TTL = 0 // an expiry does not override a TTL from the same write
	}
	by.KeepsExpiry = m.protectsExpiry(live) && m.mayLeaveData(live)
	next, done, err := by.Apply(m.Key, op, old)
	if err == nil && by.KeepsExpiry {
		next = by.ExtendExpiry(live, next, by.ChooseEnd(op))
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

// listRemainingKinds returns the collections that a delete leaves, for its reply.
func (rep *Replication) listRemainingKinds() []kv.ItemKind {
	if len(rep.Request.left.kinds) == 0 || !rep.Request.deletesValue() {
		return nil
	}
	return rep.Request.left.kinds
}
