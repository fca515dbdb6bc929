package quarantine

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// Writer writes the values of old records as new ones, for a person who wants them back.
type Writer struct {
	Requests Requests
	Now      func() time.Time
	// Latest says that of a key the latest value alone is shown: then none is written that is
	// older than what is there, for it would take its place.
	Latest bool
	// Own is the old record of the key itself, if an item is to be written: it may say when
	// the key ends.
	Own kv.Record
}

// Write writes the values of an old record of a key that do not live, as writes that have
// seen nothing, and says of each sibling what became of it. value returns their bytes. The
// same id again is the same write.
func (w Writer) Write(
	ctx context.Context, key kv.Key, old kv.Record, id kv.WriteID, value func(kv.Version) ([]byte, error),
) ([]Fate, error) {
	if single(key, old) {
		return w.writeSingle(ctx, key, old, id, value)
	}
	old = endingWithKey(old)
	got, err := w.Requests.Get(ctx, coordinator.Get{Options: optionsOf(old), Key: key})
	if err != nil {
		return nil, err
	}
	became := make([]Fate, len(old.Live))
	for i, v := range old.Live {
		became[i] = fate(old, v, got, w.Now())
		if became[i] != Restored {
			continue
		}
		data, err := value(v)
		if errors.Is(err, ErrDamaged) {
			became[i] = Damaged
			continue
		}
		if err != nil {
			return became, err
		}
		there := coordinator.Value{Version: v, Data: data}
		if became[i], err = w.restore(ctx, key, old, there, id, got); err != nil {
			return became, err
		}
		if became[i] == Restored {
			got.Values = append(got.Values, there)
		}
	}
	if slices.Contains(became, There) {
		err = w.hold(ctx, key, old, got)
	}
	return became, err
}

// endingWithKey returns the old record of a key with values that end when the key was told
// to.
func endingWithKey(old kv.Record) kv.Record {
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

// restore writes a value that neither lives nor was seen, beside what a read returned, unless
// an equal one is there, or one that would be hidden.
func (w Writer) restore(
	ctx context.Context, key kv.Key, old kv.Record, v coordinator.Value, id kv.WriteID, got coordinator.Got,
) (Fate, error) {
	switch {
	case slices.ContainsFunc(got.Values, func(o coordinator.Value) bool { return stands(o, v) }):
		return There, nil
	case w.Latest && outdated(old, v.Version, got):
		return Replaced, nil
	}
	err := w.write(ctx, key, old, v, id, w.condition(got))
	told, _ := errors.AsType[*kv.Error](err)
	if w.Latest && told != nil && told.Code == kv.CodePrecondition && told.Outcome == kv.NotApplied {
		return Replaced, nil // meanwhile
	}
	return Restored, err
}

// outdated reports whether a later value than v is there, or in the old record.
func outdated(old kv.Record, v kv.Version, got coordinator.Got) bool {
	last, _ := old.Latest(0)
	return last.Dot != v.Dot || slices.ContainsFunc(got.Values, func(o coordinator.Value) bool { return o.Value.Stamp >= v.Value.Stamp })
}

// condition has a write that is to replace nothing later meet what was read.
func (w Writer) condition(got coordinator.Got) coordinator.Condition {
	switch {
	case !w.Latest:
		return coordinator.Condition{}
	case len(got.Values) == 0:
		return coordinator.Condition{IfAbsent: true}
	}
	return coordinator.Condition{IfMatch: []uint64{got.ETag}}
}

// hold returns once a quorum of the owners holds the values that a read has returned:
// they may be of a write that was never acknowledged. The old record may have asked for
// more owners than the key has now.
func (w Writer) hold(ctx context.Context, key kv.Key, old kv.Record, got coordinator.Got) error {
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

// write writes v as a value that has seen nothing.
func (w Writer) write(ctx context.Context, key kv.Key, old kv.Record, v coordinator.Value, id kv.WriteID, c coordinator.Condition) error {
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
