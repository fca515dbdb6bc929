package quarantine

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// Fate says what became of a sibling of a record that a person had restored or
// discarded.
type Fate string

// The fates.
const (
	// Restored: it was written again, and a quorum of owners has it.
	Restored Fate = "restored"
	// There: a quorum of owners holds it, or an equal value, already.
	There Fate = "there"
	// Replaced: a write or delete that had seen it took its place.
	Replaced Fate = "replaced"
	// Expired: its time to live has ended.
	Expired Fate = "expired"
	// Deletion: it is a tombstone, which holds nothing to restore.
	Deletion Fate = "delete"
	// Beside: another value is there, and only one can be. A person may set the one that is wanted.
	Beside Fate = "beside"
	// Nothing: it is the end of a key, or the receipt of an increment, which alone hold
	// nothing to restore.
	Nothing Fate = "nothing"
	// Damaged: the disk has lost its bytes.
	Damaged Fate = "damaged"
	// Discarded: it is gone for good.
	Discarded Fate = "discarded"
)

// classifySibling says what restoring makes of a sibling of old, beside what a quorum holds
// of its key. A value that nobody holds and nobody has seen is to be restored.
func classifySibling(old kv.Record, v kv.Version, got coordinator.Got, now time.Time) Fate {
	lives := func(o coordinator.Value) bool {
		return o.Dot == v.Dot || !v.Value.WriteID.IsZero() && o.Value.WriteID == v.Value.WriteID
	}
	seen := got.Token.Seen.Covers
	switch {
	case v.Value.Kind == kv.KindTombstone:
		return Deletion
	case v.Value.Kind != kv.KindValue:
		return Nothing
	case slices.ContainsFunc(got.Values, lives):
		return There
	case seen(v.Dot), slices.ContainsFunc(old.Attempts(v.Value.WriteID), seen): // with one attempt, all are replaced
		return Replaced
	case v.Value.Expires != 0 && timeLeft(v.Value, now) < coordinator.MinTTL:
		return Expired
	}
	return Restored
}

// isEquivalent reports whether v need not be restored beside o, a present value of the key:
// readers see the same in both, and o expires no earlier, differences of clocks apart.
func isEquivalent(o, v coordinator.Value) bool {
	lasts := o.Value.Expires == 0 || v.Value.Expires != 0 && v.Value.Expires-o.Value.Expires <= coordinator.MinTTL.Milliseconds()
	return lasts && o.Value.ContentType == v.Value.ContentType && slices.Equal(o.Value.Meta, v.Value.Meta) && bytes.Equal(o.Data, v.Data)
}

func timeLeft(s kv.Sibling, now time.Time) time.Duration { return time.UnixMilli(s.Expires).Sub(now) }

// Writer writes the values of old records as new ones, for a person who wants them back.
type Writer struct {
	Requests Requests
	Now      func() time.Time
	// LastWriteWins says that of a key the latest value alone is shown: then none is written that is
	// older than what is there, for it would take its place.
	LastWriteWins bool
	// KeyRecord is the old record of the key itself, if an item is to be written: it may say when
	// the key ends.
	KeyRecord kv.Record
}

// Write writes the values of an old record of a key that do not live, as writes that have
// seen nothing, and says of each sibling what became of it. value returns their bytes. The
// same id again is the same write.
func (w Writer) Write(
	ctx context.Context, key kv.Key, old kv.Record, id kv.WriteID, value func(kv.Version) ([]byte, error),
) ([]Fate, error) {
	if isSingleValued(key, old) {
		return w.writeSingle(ctx, key, old, id, value)
	}
	old = applyKeyExpiry(old)
	got, err := w.Requests.Get(ctx, coordinator.Get{Options: optionsOf(old), Key: key})
	if err != nil {
		return nil, err
	}
	results := make([]Fate, len(old.Live))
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
	if slices.Contains(results, There) {
		err = w.ensureOnQuorum(ctx, key, old, got)
	}
	return results, err
}

// applyKeyExpiry returns the old record of a key with values that end when the key was told
// to.
func applyKeyExpiry(old kv.Record) kv.Record {
	if old.Told() == 0 {
		return old
	}
	end := old.End()
	old.Live = slices.Clone(old.Live)
	for i := range old.Live {
		if v := &old.Live[i].Value; v.Kind == kv.KindValue {
			v.Expires = end
		}
	}
	return old
}

// restoreValue writes a value that neither lives nor was seen, beside what a read returned, unless
// an equal one is there, or one that would be hidden.
func (w Writer) restoreValue(
	ctx context.Context, key kv.Key, old kv.Record, v coordinator.Value, id kv.WriteID, got coordinator.Got,
) (Fate, error) {
	switch {
	case slices.ContainsFunc(got.Values, func(o coordinator.Value) bool { return isEquivalent(o, v) }):
		return There, nil
	case w.LastWriteWins && hasNewerValue(old, v.Version, got):
		return Replaced, nil
	}
	err := w.putValue(ctx, key, old, v, id, w.writeCondition(got))
	kvErr, _ := errors.AsType[*kv.Error](err)
	if w.LastWriteWins && kvErr != nil && kvErr.Code == kv.CodePrecondition && kvErr.Outcome == kv.NotApplied {
		return Replaced, nil // meanwhile
	}
	return Restored, err
}

// hasNewerValue reports whether a later value than v is there, or in the old record.
func hasNewerValue(old kv.Record, v kv.Version, got coordinator.Got) bool {
	last, _ := old.Latest(0)
	return last.Dot != v.Dot || slices.ContainsFunc(got.Values, func(o coordinator.Value) bool { return o.Value.Stamp >= v.Value.Stamp })
}

// writeCondition has a write that is to replace nothing later meet what was read.
func (w Writer) writeCondition(got coordinator.Got) coordinator.Condition {
	switch {
	case !w.LastWriteWins:
		return coordinator.Condition{}
	case len(got.Values) == 0:
		return coordinator.Condition{IfAbsent: true}
	}
	return coordinator.Condition{IfMatch: []uint64{got.ETag}}
}

// ensureOnQuorum returns once a quorum of the owners holds the values that a read has returned:
// they may be of a write that was never acknowledged. The old record may have asked for
// more owners than the key has now.
func (w Writer) ensureOnQuorum(ctx context.Context, key kv.Key, old kv.Record, got coordinator.Got) error {
	o := optionsOf(old)
	o.N = 1
	if len(got.Values) == 0 { // it is a counter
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

// optionsOf asks of all owners that the record had that a quorum answers and, since the old
// copy may go, has on its disks what it acknowledges.
func optionsOf(old kv.Record) coordinator.Options {
	return coordinator.Options{N: int(old.NMax), R: coordinator.Quorum, W: coordinator.Quorum, Durability: coordinator.DurabilitySync}
}

// putValue writes v as a value that has seen nothing.
func (w Writer) putValue(ctx context.Context, key kv.Key, old kv.Record, v coordinator.Value, id kv.WriteID, c coordinator.Condition) error {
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

// writeIDOf names the write of one value among those that a restore writes.
func writeIDOf(restore kv.WriteID, dot vclock.Dot) kv.WriteID {
	sum := xxhash.Sum64(vclock.AppendDot(restore[:], dot))
	return kv.NewWriteID(restore.Issued(), func() uint64 { return sum })
}

// An item shows one value, and so does a counter: a second one beside it would take its
// place, or be added to it. So what an old record shows is written only where nothing is.

// isSingleValued reports whether a record shows one value at most, whatever its bucket says: that of
// an item, or of a counter.
func isSingleValued(key kv.Key, old kv.Record) bool {
	return key.Kind != 0 || slices.ContainsFunc(old.Live, func(v kv.Version) bool { return v.Value.Kind == kv.KindTotal })
}

// targetState is where the value of an old record is to be written again, as a quorum shows it.
type targetState struct {
	got           coordinator.Got // of the one record
	current       coordinator.Shown
	expiredBefore kv.HLC // what was stamped before has ended
	keyEmpty      bool   // nothing at all stands under the key
}

// readTarget asks a quorum for the place of a record.
func (w Writer) readTarget(ctx context.Context, key kv.Key, old kv.Record) (at targetState, err error) {
	l := coordinator.Look{Options: optionsOf(old), Key: key.Own(), Kinds: true}
	if key.Kind != 0 {
		l.Items = []coordinator.Item{{Kind: key.Kind, Name: key.Item}}
	}
	at.got, err = w.Requests.Get(ctx, coordinator.Get{Options: l.Options, Key: key, NoValues: true})
	if err != nil || key.Kind == kv.ItemReceipt {
		return at, err
	}
	looked, err := w.Requests.Look(ctx, l)
	if err != nil {
		return at, err
	}
	own := old
	if at.current = looked.Own; key.Kind != 0 {
		at.current, own = looked.Items[0], w.KeyRecord
	}
	at.expiredBefore = max(looked.Over, own.Over(kv.Instant(w.Now().UnixMilli())))
	at.keyEmpty = !looked.Own.There && !at.current.There && len(looked.Kinds) == 0
	return at, nil
}

// classifySibling says what restoring makes of a sibling of old in this place. id is that of the
// restore.
func (at targetState) classifySibling(old kv.Record, v kv.Version, id kv.WriteID) Fate {
	latest, _ := old.Latest(at.expiredBefore)
	value := v.Value.Kind == kv.KindValue
	switch {
	case v.Value.Kind == kv.KindTombstone:
		return Deletion
	case !value && v.Value.Kind != kv.KindTotal:
		return Nothing
	case at.containsValue(v, id):
		return There
	case at.hasSeen(old, v):
		return Replaced
	case v.Value.Stamp < at.expiredBefore:
		return Expired
	case value && v.Dot != latest.Dot:
		return Replaced
	case !at.current.There:
		return Restored
	case value && at.current.Stamp >= v.Value.Stamp:
		return Replaced
	}
	return Beside
}

// hasSeen reports whether v, a sibling of old, or another attempt at its write was seen there.
func (at targetState) hasSeen(old kv.Record, v kv.Version) bool {
	seen := at.got.Token.Seen.Covers
	return seen(v.Dot) || slices.ContainsFunc(old.Attempts(v.Value.WriteID), seen)
}

// containsValue reports whether v is part of what is shown there: itself, by an earlier attempt at
// the restore, as an equal value, or in a total that went on from it. An equal number may be
// the sum of other increments.
func (at targetState) containsValue(v kv.Version, id kv.WriteID) bool {
	if v.Value.Kind == kv.KindTotal {
		if at.current.There && at.got.Token.Seen.Covers(v.Dot) {
			return true
		}
	} else if s := at.current; s.There && kv.Checksum(s.Data) == v.Value.Checksum && uint64(len(s.Data)) == v.Value.Length &&
		s.ContentType == v.Value.ContentType && slices.Equal(s.Meta, v.Value.Meta) {
		return true
	}
	return slices.ContainsFunc(at.got.Values, func(o coordinator.Value) bool { return o.Dot == v.Dot || o.Value.WriteID == id })
}

// writeSingle is [Writer.Write] for a record that shows one value.
func (w Writer) writeSingle(
	ctx context.Context, key kv.Key, old kv.Record, id kv.WriteID, value func(kv.Version) ([]byte, error),
) ([]Fate, error) {
	at, err := w.readTarget(ctx, key, old)
	if err != nil {
		return nil, err
	}
	results := make([]Fate, len(old.Live))
	for i, v := range old.Live {
		results[i] = at.classifySibling(old, v, id)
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
	if slices.Contains(results, There) {
		err = w.ensureOnQuorum(ctx, key, old, at.got)
	}
	return results, err
}

// siblingsToRestore returns of an old record the siblings that are to be restored.
func siblingsToRestore(old kv.Record, results []Fate) kv.Record {
	return old.Replace(func(v kv.Version) bool {
		i := slices.IndexFunc(old.Live, func(o kv.Version) bool { return o.Dot == v.Dot })
		return results[i] != Restored && !kv.IsNameTail(v)
	})
}

// writeIfAbsent writes what an old record shows where nothing is, and returns what became of it. The
// first item under a key brings back when the key ends.
func (w Writer) writeIfAbsent(
	ctx context.Context, key kv.Key, old kv.Record, id kv.WriteID, at targetState, value func(kv.Version) ([]byte, error),
) (Fate, error) {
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
		if n, _, err := old.Number(at.expiredBefore); err == nil { // else what was added does not show
			op.Value = []byte(n.String())
		}
	}
	ops := []coordinator.Op{op}
	if end := w.KeyRecord.End(); key.Kind == 0 {
		ops[0].Ends = old.End()
	} else if at.keyEmpty && end != 0 {
		ops = append(ops, coordinator.Op{Verb: coordinator.VerbExpire, Ends: end})
	}
	_, err := w.Requests.Edit(ctx, coordinator.Edit{Options: optionsOf(old), Key: key.Own(), Ops: ops, WriteID: id})
	if kvErr, ok := errors.AsType[*kv.Error](err); ok && kvErr.Code == kv.CodePrecondition && kvErr.Outcome == kv.NotApplied {
		return Beside, nil // since it was looked for
	}
	return Restored, err
}
