package quarantine

import (
	"context"
	"errors"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// An item shows one value, and so does a counter: a second one beside it would take its
// place, or be added to it. So what an old record shows is written only where nothing is.

// single reports whether a record shows one value at most, whatever its bucket says: that of
// an item, or of a counter.
func single(key kv.Key, old kv.Record) bool {
	return key.Kind != 0 || slices.ContainsFunc(old.Live, func(v kv.Version) bool { return v.Value.Kind == kv.KindTotal })
}

// spot is where the value of an old record is to be written again, as a quorum shows it.
type spot struct {
	got   coordinator.Got // of the one record
	shown coordinator.Shown
	over  kv.HLC // what was stamped before has ended
	free  bool   // nothing at all stands under the key
}

// look asks a quorum for the place of a record.
func (w Writer) look(ctx context.Context, key kv.Key, old kv.Record) (at spot, err error) {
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
	if at.shown = looked.Own; key.Kind != 0 {
		at.shown, own = looked.Items[0], w.Own
	}
	at.over = max(looked.Over, own.Over(kv.Instant(w.Now().UnixMilli())))
	at.free = !looked.Own.There && !at.shown.There && len(looked.Kinds) == 0
	return at, nil
}

// fate says what restoring makes of a sibling of old in this place. id is that of the
// restore.
func (at spot) fate(old kv.Record, v kv.Version, id kv.WriteID) Fate {
	latest, _ := old.Latest(at.over)
	value := v.Value.Kind == kv.KindValue
	switch {
	case v.Value.Kind == kv.KindTombstone:
		return Deletion
	case !value && v.Value.Kind != kv.KindTotal:
		return Nothing
	case at.holds(v, id):
		return There
	case at.knows(old, v):
		return Replaced
	case v.Value.Stamp < at.over:
		return Expired
	case value && v.Dot != latest.Dot:
		return Replaced
	case !at.shown.There:
		return Restored
	case value && at.shown.Stamp >= v.Value.Stamp:
		return Replaced
	}
	return Beside
}

// knows reports whether v, a sibling of old, or another attempt at its write was seen there.
func (at spot) knows(old kv.Record, v kv.Version) bool {
	seen := at.got.Token.Seen.Covers
	return seen(v.Dot) || slices.ContainsFunc(old.Attempts(v.Value.WriteID), seen)
}

// holds reports whether v is part of what is shown there: itself, by an earlier attempt at
// the restore, as an equal value, or in a total that went on from it. An equal number may be
// the sum of other increments.
func (at spot) holds(v kv.Version, id kv.WriteID) bool {
	if v.Value.Kind == kv.KindTotal {
		if at.shown.There && at.got.Token.Seen.Covers(v.Dot) {
			return true
		}
	} else if s := at.shown; s.There && kv.Checksum(s.Data) == v.Value.Checksum && uint64(len(s.Data)) == v.Value.Length &&
		s.ContentType == v.Value.ContentType && slices.Equal(s.Meta, v.Value.Meta) {
		return true
	}
	return slices.ContainsFunc(at.got.Values, func(o coordinator.Value) bool { return o.Dot == v.Dot || o.Value.WriteID == id })
}

// writeSingle is [Writer.Write] for a record that shows one value.
func (w Writer) writeSingle(
	ctx context.Context, key kv.Key, old kv.Record, id kv.WriteID, value func(kv.Version) ([]byte, error),
) ([]Fate, error) {
	at, err := w.look(ctx, key, old)
	if err != nil {
		return nil, err
	}
	became := make([]Fate, len(old.Live))
	for i, v := range old.Live {
		became[i] = at.fate(old, v, id)
	}
	if slices.Contains(became, Restored) {
		instead, err := w.fill(ctx, key, lost(old, became), id, at, value)
		for i := range became {
			if became[i] == Restored {
				became[i] = instead
			}
		}
		if err != nil {
			return became, err
		}
	}
	if slices.Contains(became, There) {
		err = w.hold(ctx, key, old, at.got)
	}
	return became, err
}

// lost returns of an old record the siblings that are to be restored.
func lost(old kv.Record, became []Fate) kv.Record {
	return old.Replace(func(v kv.Version) bool {
		i := slices.IndexFunc(old.Live, func(o kv.Version) bool { return o.Dot == v.Dot })
		return became[i] != Restored && !kv.IsNameTail(v)
	})
}

// fill writes what an old record shows where nothing is, and returns what became of it. The
// first item under a key brings back when the key ends.
func (w Writer) fill(
	ctx context.Context, key kv.Key, old kv.Record, id kv.WriteID, at spot, value func(kv.Version) ([]byte, error),
) (Fate, error) {
	op := coordinator.Op{Verb: coordinator.VerbSet, Item: coordinator.Item{Kind: key.Kind, Name: key.Item}, Exclusive: true}
	if v, ok := old.Latest(at.over); ok {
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
	if _, added := old.Added(at.over); added {
		if n, _, err := old.Number(at.over); err == nil { // else what was added does not show
			op.Value = []byte(n.String())
		}
	}
	ops := []coordinator.Op{op}
	if end := w.Own.End(); key.Kind == 0 {
		ops[0].Ends = old.End()
	} else if at.free && end != 0 {
		ops = append(ops, coordinator.Op{Verb: coordinator.VerbExpire, Ends: end})
	}
	_, err := w.Requests.Edit(ctx, coordinator.Edit{Options: optionsOf(old), Key: key.Own(), Ops: ops, WriteID: id})
	if told, ok := errors.AsType[*kv.Error](err); ok && told.Code == kv.CodePrecondition && told.Outcome == kv.NotApplied {
		return Beside, nil // since it was looked for
	}
	return Restored, err
}
