package quarantine

import (
	"bytes"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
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

// fate says what restoring makes of a sibling of old, beside what a quorum holds
// of its key. A value that nobody holds and nobody has seen is to be restored.
func fate(old kv.Record, v kv.Version, got coordinator.Got, now time.Time) Fate {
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

// stands reports whether v need not be restored beside o, a present value of the key:
// readers see the same in both, and o expires no earlier, differences of clocks apart.
func stands(o, v coordinator.Value) bool {
	lasts := o.Value.Expires == 0 || v.Value.Expires != 0 && v.Value.Expires-o.Value.Expires <= coordinator.MinTTL.Milliseconds()
	return lasts && o.Value.ContentType == v.Value.ContentType && slices.Equal(o.Value.Meta, v.Value.Meta) && bytes.Equal(o.Data, v.Data)
}

func timeLeft(s kv.Sibling, now time.Time) time.Duration { return time.UnixMilli(s.Expires).Sub(now) }
