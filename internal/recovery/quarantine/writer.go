package quarantine

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// SiblingResult describes what happened to one sibling of a record that an operator restored or discarded.
type SiblingResult string

// These values appear in the JSON of the admin API.
const (
	// Restored means that the value was written again, and a quorum of replicas has it.
	Restored SiblingResult = "restored"
	// AlreadyPresent means that a quorum of replicas already has the value, or an equal one.
	AlreadyPresent SiblingResult = "there"
	// Replaced means that a later write or delete has superseded the value.
	Replaced SiblingResult = "replaced"
	// Expired means that the value's TTL has run out.
	Expired SiblingResult = "expired"
	// Deletion means that the sibling is a tombstone, so there is nothing to restore.
	Deletion SiblingResult = "delete"
	// Conflicting means that the item or counter has a different value now, and can hold only one. It also applies
	// to a value that is concurrent with a counter. The operator can set the wanted value by hand.
	Conflicting SiblingResult = "beside"
	// NotRestorable means that the sibling is bookkeeping without a value of its own, such as a key's expiry
	// or the receipt of an increment.
	NotRestorable SiblingResult = "nothing"
	// Damaged means that the value cannot be read from the disk.
	Damaged SiblingResult = "damaged"
	// Discarded means that the value was permanently deleted from quarantine.
	Discarded SiblingResult = "discarded"
)

// classifySibling decides what restoring does with v, a sibling of old, given the result of a quorum read of
// its key. It returns Restored if v must be written, because the replicas neither hold it nor have seen it.
//
// It also restores a value that a concurrent overwrite hides, because that overwrite may be the late duplicate of a
// write that v has replaced.
func classifySibling(old kv.Record, v kv.Version, got coordinator.GetResult, now time.Time) SiblingResult {
	lives := func(o coordinator.Value) bool {
		return o.Dot == v.Dot || !v.Value.WriteID.IsZero() && o.Value.WriteID == v.Value.WriteID
	}
	seen := got.Token.Seen.Covers
	switch {
	case v.Value.Kind == kv.KindTombstone:
		return Deletion
	case v.Value.Kind != kv.KindValue:
		return NotRestorable
	case slices.ContainsFunc(got.Values, lives):
		return AlreadyPresent
	// A retried write has one version per attempt. The write counts as replaced if the cluster has seen any
	// of them.
	case seen(v.Dot), slices.ContainsFunc(old.Attempts(v.Value.WriteID), seen):
		return Replaced
	case v.Value.Expires != 0 && timeLeft(v.Value, now) < coordinator.MinTTL:
		return Expired
	}
	return Restored
}

// isEquivalent reports whether the current value o makes restoring v unnecessary. That is the case if readers
// cannot tell them apart, and o expires no earlier than v, allowing for clock skew.
func isEquivalent(o, v coordinator.Value) bool {
	lasts := o.Value.Expires == 0 || v.Value.Expires != 0 && v.Value.Expires-o.Value.Expires <= coordinator.MinTTL.Milliseconds()
	return lasts && o.Value.ContentType == v.Value.ContentType && slices.Equal(o.Value.Meta, v.Value.Meta) && bytes.Equal(o.Data, v.Data)
}

func timeLeft(s kv.Sibling, now time.Time) time.Duration { return time.UnixMilli(s.Expires).Sub(now) }

// Writer writes the values of old records back to the cluster as new writes, on an operator's request.
type Writer struct {
	Requests Requests
	Now      func() time.Time
	// LastWriteWins is set if the bucket shows only the latest value of each key. A value older than the
	// current one is then not restored, because the new write would hide the current value.
	LastWriteWins bool
	// KeyRecord is set when a collection item is restored. It is the old record of the item's parent key,
	// which may hold the key's expiry.
	KeyRecord kv.Record
}

// Write restores an old record's values to the cluster, as writes without causal context. It skips values
// that the cluster already holds, and returns one result per sibling. The callback supplies the bytes of a
// sibling. Calling Write again with the same id retries the same writes.
func (w Writer) Write(
	ctx context.Context, key kv.Key, old kv.Record, id kv.WriteID, value func(kv.Version) ([]byte, error),
) ([]SiblingResult, error) {
	if isSingleValued(key, old) {
		return w.writeSingle(ctx, key, old, id, value)
	}
	old = applyKeyExpiry(old)
	got, err := w.Requests.Get(ctx, coordinator.Get{Options: optionsOf(old), Key: key})
	if err != nil {
		return nil, err
	}
	results := make([]SiblingResult, len(old.Live))
	for i, v := range old.Live {
		results[i] = classifySibling(old, v, got, w.Now())
		if results[i] != Restored {
			continue
		}
		data, err := value(v)
		if errors.Is(err, ErrDamaged) {
			results[i] = Damaged
			continue
		}
		if err != nil {
			return results, err
		}
		candidate := coordinator.Value{Version: v, Data: data}
		if results[i], err = w.restoreValue(ctx, key, old, candidate, id, got); err != nil {
			return results, err
		}
		if results[i] == Restored {
			got.Values = append(got.Values, candidate)
		}
	}
	if slices.Contains(results, AlreadyPresent) {
		err = w.ensureOnQuorum(ctx, key, old, got)
	}
	return results, err
}

// applyKeyExpiry returns a copy of the record in which each value expires by itself when it would have expired with the key.
// A value that was written after the key's expiry keeps its own TTL, unless [kv.Record.SecondEnd] cuts that short.
func applyKeyExpiry(old kv.Record) kv.Record {
	isSet, end, second := old.Told() != 0, old.ExplicitEnd(), old.SecondEnd()
	stored := old
	old.Live = slices.Clone(old.Live)
	for i := range old.Live {
		switch v := &old.Live[i].Value; {
		case v.Kind != kv.KindValue, stored.EndsAlone(v):
		case isSet && (end == 0 || v.Stamp < kv.Instant(end)):
			v.Expires = end
		case v.Stamp < kv.Instant(second):
			v.Expires = min(cmp.Or(v.Expires, second), second)
		}
	}
	return old
}

// restoreValue writes a value that the replicas have never seen. It skips the write if the earlier quorum
// read (got) found an equal value, or a newer value that the write would hide.
func (w Writer) restoreValue(
	ctx context.Context, key kv.Key, old kv.Record, v coordinator.Value, id kv.WriteID, got coordinator.GetResult,
) (SiblingResult, error) {
	switch {
	case slices.ContainsFunc(got.Values, func(o coordinator.Value) bool { return isEquivalent(o, v) }):
		return AlreadyPresent, nil
	case w.LastWriteWins && hasNewerValue(old, v.Version, got):
		return Replaced, nil
	}
	err := w.putValue(ctx, key, old, v, id, w.writeCondition(got))
	kvErr, _ := errors.AsType[*kv.Error](err)
	if w.LastWriteWins && kvErr != nil && kvErr.Code == kv.CodePrecondition && kvErr.Outcome == kv.NotApplied {
		return Replaced, nil // another value was written after the read
	}
	return Restored, err
}

// hasNewerValue reports whether a value newer than v exists, either in the old record or in the result of the
// quorum read (got).
func hasNewerValue(old kv.Record, v kv.Version, got coordinator.GetResult) bool {
	last, _ := old.Latest(0)
	return last.Dot != v.Dot || slices.ContainsFunc(got.Values, func(o coordinator.Value) bool { return o.Value.Stamp >= v.Value.Stamp })
}

// writeCondition returns the precondition for restoring a value. In a last-write-wins bucket, the key must be
// unchanged since it was read (got), so that the restore cannot hide a newer value.
func (w Writer) writeCondition(got coordinator.GetResult) coordinator.Condition {
	switch {
	case !w.LastWriteWins:
		return coordinator.Condition{}
	case len(got.Values) == 0:
		return coordinator.Condition{IfAbsent: true}
	}
	return coordinator.Condition{IfMatch: []uint64{got.ETag}}
}

// ensureOnQuorum makes sure that a quorum of replicas stores the values in got, the result of an earlier
// read. A read can return a write that reached only one replica.
//
// The replication factor is taken from those values and not from the old record, because it may have been
// lowered since.
func (w Writer) ensureOnQuorum(ctx context.Context, key kv.Key, old kv.Record, got coordinator.GetResult) error {
	o := optionsOf(old)
	o.N = 1
	if len(got.Values) == 0 { // a read of a counter returns no sibling values, only its totals
		o.N = int(old.NMax)
	}
	for _, v := range got.Values {
		o.N = max(o.N, int(v.Value.N))
	}
	_, err := w.Requests.Get(ctx, coordinator.Get{
		Options: o, Key: key, Monotonic: true, Floor: got.Token.Floor, FloorReap: got.Token.Reap, NoValues: true,
	})
	return err
}

// optionsOf returns quorum options for the replication factor of the given record. They require synced
// writes, because the quarantined copy may be deleted afterwards.
func optionsOf(old kv.Record) coordinator.Options {
	return coordinator.Options{N: int(old.NMax), R: coordinator.Quorum, W: coordinator.Quorum, Durability: coordinator.DurabilitySync}
}

// putValue writes v without causal context, so that it replaces no other value.
func (w Writer) putValue(
	ctx context.Context, key kv.Key, old kv.Record, v coordinator.Value, id kv.WriteID, c coordinator.Condition,
) error {
	put := coordinator.Put{
		Options: optionsOf(old), Key: key, Value: v.Data, ContentType: v.Value.ContentType, Meta: v.Value.Meta,
		WriteID: writeIDOf(id, v.Dot), Condition: c,
	}
	if v.Value.Expires != 0 {
		put.TTL = min(timeLeft(v.Value, w.Now()), coordinator.MaxTTL)
	}
	_, err := w.Requests.Put(ctx, put)
	return err
}

// writeIDOf derives the write ID of one restored value from the ID of the restore and the value's dot.
func writeIDOf(restore kv.WriteID, dot vclock.Dot) kv.WriteID {
	sum := xxhash.Sum64(vclock.AppendDot(restore[:], dot))
	return kv.NewWriteID(restore.Issued(), func() uint64 { return sum })
}

// The code below restores collection items and counters. They cannot have siblings, so writing an old value
// would overwrite the current value, or be added to it. The old value is therefore written only if there is
// no current value.

// isSingleValued reports whether a record is a collection item or a counter. These have at most one visible
// value, whatever the bucket's settings.
func isSingleValued(key kv.Key, old kv.Record) bool {
	return key.Kind != 0 || slices.ContainsFunc(old.Live, func(v kv.Version) bool { return v.Value.Kind == kv.KindTotal })
}

// targetState is the current state of the item or counter that is being restored, as read from a quorum.
type targetState struct {
	got           coordinator.GetResult // the result of reading the record itself
	current       coordinator.Entry
	expiredBefore kv.HLC // values with an earlier timestamp have expired
	nextExpiry    int64  // when the restored data must expire, in Unix milliseconds, or 0
	setsExpiry    bool   // the key has no data that nextExpiry would cut short
}

// readTarget reads the current state of an item or counter from a quorum.
func (w Writer) readTarget(ctx context.Context, key kv.Key, old kv.Record) (at targetState, err error) {
	l := coordinator.Query{Options: optionsOf(old), Key: key.Own(), Kinds: true}
	if key.Kind != 0 {
		l.Items = []coordinator.Item{{Kind: key.Kind, Name: key.Item}}
	}
	at.got, err = w.Requests.Get(ctx, coordinator.Get{Options: l.Options, Key: key, NoValues: true})
	if err != nil || key.Kind == kv.ItemReceipt {
		return at, err
	}
	looked, err := w.Requests.Query(ctx, l)
	if err != nil {
		return at, err
	}
	own := old
	if at.current = looked.Own; key.Kind != 0 {
		at.current, own = looked.Items[0], w.KeyRecord
	}
	cutoff, nextExpiry := w.findOldExpiry(key, own)
	at.expiredBefore, at.nextExpiry = max(looked.Cutoff, cutoff), nextExpiry
	// A restored value carries the key's expiry only as its own TTL, so the first item sets that expiry again.
	isFirstItem := key.Kind != 0 && !slices.ContainsFunc(looked.Kinds, func(kind kv.ItemKind) bool { return kind != 0 })
	isCovered := isFirstItem && looked.Expiry != 0 && looked.Expiry <= at.nextExpiry+coordinator.MinTTL.Milliseconds()
	if at.setsExpiry = isCovered || (!looked.Own.Exists && !at.current.Exists && len(looked.Kinds) == 0); !at.setsExpiry {
		at.nextExpiry = looked.Expiry // the old expiry would remove the key's current data too
	}
	return at, nil
}

// findOldExpiry returns how own, the quarantined record of a key, limits the life of an item or counter. Values from before cutoff
// have expired. The others expire at next, in Unix milliseconds, unless that is 0.
func (w Writer) findOldExpiry(key kv.Key, own kv.Record) (cutoff kv.HLC, next int64) {
	now := kv.Instant(w.Now().UnixMilli())
	cutoff = own.Over(now)
	next = own.NextEnd(cutoff)
	if end := own.ValueEnd(); key.Kind == 0 && end != own.End() { // the counter has a TTL of its own
		if kv.Instant(end) > now {
			next = end
		} else {
			cutoff = max(cutoff, kv.Instant(end))
		}
	}
	return cutoff, next
}

// classifySibling decides whether to restore v, one version of a counter or of a collection item such as a
// hash field. old is the record from the backup or quarantine that contains v. The decision depends on the
// value that the cluster holds now. primary is the only value that may be written, and id is the write ID of the restore.
func (at targetState) classifySibling(old kv.Record, v kv.Version, primary vclock.Dot, id kv.WriteID) SiblingResult {
	value := v.Value.Kind == kv.KindValue
	switch {
	case v.Value.Kind == kv.KindTombstone:
		return Deletion
	case !value && v.Value.Kind != kv.KindTotal:
		return NotRestorable
	case at.containsValue(v):
		return AlreadyPresent
	case at.hasSeen(old, v):
		return Replaced
	case v.Value.Stamp < at.expiredBefore:
		return Expired
	case value && v.Dot != primary:
		return Replaced
	case slices.ContainsFunc(at.got.Values, func(o coordinator.Value) bool { return o.Value.WriteID == id }):
		return AlreadyPresent // an earlier attempt at this restore has written it
	case !at.current.Exists:
		return Restored
	case value && at.current.Stamp >= v.Value.Stamp:
		return Replaced
	}
	return Conflicting
}

// hasSeen reports whether the replicas have seen v, a sibling of old, or another attempt at the same write.
func (at targetState) hasSeen(old kv.Record, v kv.Version) bool {
	seen := at.got.Token.Seen.Covers
	return seen(v.Dot) || slices.ContainsFunc(old.Attempts(v.Value.WriteID), seen)
}

// containsValue reports whether the current item or counter already includes the old value v. That is so in
// any of these cases:
//
//   - It holds the same version as v.
//   - It is an item with an equal value.
//   - It is a counter whose vector clock covers v. An equal number is not enough, because it may be the sum
//     of other increments.
func (at targetState) containsValue(v kv.Version) bool {
	if v.Value.Kind == kv.KindTotal {
		if at.current.Exists && at.got.Token.Seen.Covers(v.Dot) {
			return true
		}
	} else if s := at.current; s.Exists && kv.Checksum(s.Data) == v.Value.Checksum && uint64(len(s.Data)) == v.Value.Length &&
		s.ContentType == v.Value.ContentType && slices.Equal(s.Meta, v.Value.Meta) {
		return true
	}
	return slices.ContainsFunc(at.got.Values, func(o coordinator.Value) bool { return o.Dot == v.Dot })
}

// findPrimaryValue returns the dot of the value that readers see in an item, or that a counter's increments add to. If the
// bucket keeps siblings, or once did, a counter's initial value need not be the latest one, and there may be none.
func (w Writer) findPrimaryValue(key kv.Key, old kv.Record, expiredBefore kv.HLC) vclock.Dot {
	if _, initial, isCounter := old.Counter(expiredBefore); isCounter && key.Kind == 0 && (!w.LastWriteWins || old.Crowded()) {
		return initial
	}
	latest, _ := old.Latest(expiredBefore)
	return latest.Dot
}

// writeSingle implements [Writer.Write] for a collection item or a counter.
func (w Writer) writeSingle(
	ctx context.Context, key kv.Key, old kv.Record, id kv.WriteID, value func(kv.Version) ([]byte, error),
) ([]SiblingResult, error) {
	at, err := w.readTarget(ctx, key, old)
	if err != nil {
		return nil, err
	}
	results := make([]SiblingResult, len(old.Live))
	// A counter is restored as one sum. A concurrent value that this leaves out must stay in quarantine.
	hasSibling := key.Kind == 0 && old.View(w.LastWriteWins, w.Now()).Count() > 1
	primary := w.findPrimaryValue(key, old, at.expiredBefore)
	for i, v := range old.Live {
		results[i] = at.classifySibling(old, v, primary, id)
		if hasSibling && results[i] == Replaced && !at.hasSeen(old, v) {
			results[i] = Conflicting
		}
	}
	if slices.Contains(results, Restored) {
		instead, err := w.writeIfAbsent(ctx, key, siblingsToRestore(old, results), id, at, value)
		for i := range results {
			if results[i] == Restored {
				results[i] = instead
			}
		}
		if err != nil {
			return results, err
		}
	}
	if slices.Contains(results, AlreadyPresent) {
		err = w.ensureOnQuorum(ctx, key, old, at.got)
	}
	return results, err
}

// siblingsToRestore returns a copy of the old record with only the siblings that are to be written back. If a
// collection item has a very long name, an extra sibling holds the end of the name. That sibling is kept too.
func siblingsToRestore(old kv.Record, results []SiblingResult) kv.Record {
	return old.Replace(func(v kv.Version) bool {
		i := slices.IndexFunc(old.Live, func(o kv.Version) bool { return o.Dot == v.Dot })
		return results[i] != Restored && !kv.IsNameTail(v)
	})
}

// writeIfAbsent writes a collection item or counter from the old record back to the cluster, unless a current
// value exists. If the item's collection is currently empty, writeIfAbsent also restores the collection's
// expiry.
func (w Writer) writeIfAbsent(
	ctx context.Context, key kv.Key, old kv.Record, id kv.WriteID, at targetState, value func(kv.Version) ([]byte, error),
) (SiblingResult, error) {
	op := coordinator.Op{Verb: coordinator.VerbSet, Item: coordinator.Item{Kind: key.Kind, Name: key.Item}, Exclusive: true}
	if v, ok := old.Latest(at.expiredBefore); ok {
		data, err := value(v)
		if errors.Is(err, ErrDamaged) {
			return Damaged, nil
		}
		if err != nil {
			return Restored, err
		}
		op.Value, op.ContentType, op.Meta = data, v.Value.ContentType, v.Value.Meta
	}
	if v, ok := old.NameTail(); ok {
		tail, err := value(v)
		if errors.Is(err, ErrDamaged) {
			return Damaged, nil
		}
		if err != nil {
			return Restored, err
		}
		op.NameTail = string(tail)
	}
	if _, added := old.Added(at.expiredBefore); added {
		// A counter is restored as one sum. If its increments were added to a value that is not a number,
		// readers never saw them, so there is nothing to restore.
		if n, _, err := old.Number(at.expiredBefore); err == nil {
			op.Value = []byte(n.String())
		}
	}
	ops := []coordinator.Op{op}
	if key.Kind == 0 {
		ops[0].Ends = at.nextExpiry
	} else if at.setsExpiry && at.nextExpiry != 0 {
		ops = append(ops, coordinator.Op{Verb: coordinator.VerbExpire, Ends: at.nextExpiry})
	}
	_, err := w.Requests.Mutate(ctx, coordinator.Mutation{Options: optionsOf(old), Key: key.Own(), Ops: ops, WriteID: id})
	if kvErr, ok := errors.AsType[*kv.Error](err); ok && kvErr.Code == kv.CodePrecondition && kvErr.Outcome == kv.NotApplied {
		return Conflicting, nil // another value was written after readTarget
	}
	return Restored, err
}
