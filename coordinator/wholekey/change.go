package wholekey

import (
	"bytes"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/chunklist"
	"github.com/starling-kv/starling/kv"
)

// Change gives one key new contents.
type Change struct {
	Key kv.Key
	To  Contents
	// IsPatch means that To.Items lists only the items to set or remove. All others stay.
	IsPatch bool
	// Guard, if not nil, keeps the change from replacing data that its author has not seen.
	Guard *Guard
	// MinN and MaxN bound the replication factors with which the key's records were written. They are 0 if unknown.
	MinN, MaxN uint8
}

// Guard describes the contents that a [Change] expects.
type Guard struct {
	// Before and After are the key's digests. Finding After means that an earlier attempt has made the change.
	Before, After uint64
	Expiry        int64 // when the expected contents expire
	// IsForced makes the change even if the key has other contents, unless it is a patch. The outcome then names the key.
	IsForced bool
}

const (
	// recordBytes is about how much of an atomic change a record takes, apart from its names and value.
	recordBytes = 112
	// minPatchBytes is the size from which a key with an expiry is patched. A patch is useless if the key expires before it
	// arrives, and that would make its whole group fail.
	minPatchBytes = 64 << 10
)

func estimateBytes(key kv.Key, ops ...kv.Op) (size int) {
	for i := range ops {
		size += recordBytes + len(key.Name) + ops[i].Size() + len(ops[i].ContentType)
		for _, m := range ops[i].Meta {
			size += len(m.Name) + len(m.Value)
		}
	}
	return size
}

func (c *Change) estimateBytes() int {
	return max(estimateBytes(c.Key, kv.Op{}), estimateBytes(c.Key, c.To.Values...)) + estimateBytes(c.Key, c.To.Items...)
}

// dropExpired removes the data that has expired by now.
func (c *Change) dropExpired(now int64) {
	if hasPassed(c.To.ItemExpiry, now) {
		c.To.Items, c.To.ItemExpiry, c.IsPatch = nil, 0, false
	}
	c.To.Values = slices.DeleteFunc(slices.Clone(c.To.Values), func(v kv.Op) bool { return hasPassed(v.Ends, now) })
}

// prefersCut reports whether a home should hide all old items with one record, and write the wanted ones again.
func prefersCut(removed int, to Contents) bool {
	return removed > max(coordinator.MaxOps, len(to.Items))
}

// PlanChange returns the change that turns one contents into another, and how much of an atomic step it takes.
func PlanChange(key kv.Key, from, to Contents, isForced bool) (c Change, stepBytes int) {
	c = Change{Key: key, To: to, Guard: &Guard{Before: from.Digest(), After: to.Digest(), Expiry: from.expiry(), IsForced: isForced}}
	d := compareItems(from, to)
	switch size := c.estimateBytes(); {
	case prefersCut(len(d.removals), to):
		return c, size
	case isForced, len(d.same) == 0, from.expiry() != 0 && size < minPatchBytes:
		return c, size + estimateBytes(key, d.removals...)
	}
	c.To.Items, c.IsPatch = d.listOps(), true
	return c, c.estimateBytes()
}

// SplitChange is like [PlanChange], but returns changes with about maxBytes of items each. They must be applied in order.
// Only the first is guarded.
func SplitChange(key kv.Key, from, to Contents, isForced bool, maxBytes int) (parts []Change) {
	whole, _ := PlanChange(key, from, to, isForced)
	ops := compareItems(from, to).listOps()
	if max(estimateBytes(key, ops...), estimateBytes(key, whole.To.Items...)) <= maxBytes {
		return []Change{whole}
	}
	for len(ops) > 0 || parts == nil {
		n := 0
		for size := 0; n < len(ops) && size < maxBytes; n++ {
			size += estimateBytes(key, ops[n])
		}
		part := Change{Key: key, To: to, IsPatch: true}
		if !to.Exists() {
			part.To.ItemExpiry = from.expiry()
		}
		part.To.Items, ops = ops[:n], ops[n:]
		parts = append(parts, part)
	}
	if len(to.Items) == 0 { // a patch would leave an expiry on the empty key
		parts[len(parts)-1] = Change{Key: key, To: to}
	}
	parts[0].Guard = whole.Guard
	return parts
}

// itemDiff compares the wanted items of a key with its present ones, which it need not hold in memory.
type itemDiff struct {
	wanted   []kv.Op
	position map[kv.Item]int // indexes into wanted
	same     map[int]bool    // the wanted items that are present already
	removals []kv.Op
}

func newItemDiff(wanted []kv.Op) *itemDiff {
	d := &itemDiff{wanted: wanted, position: make(map[kv.Item]int, len(wanted)), same: map[int]bool{}}
	for i := range wanted {
		d.position[wanted[i].Item] = i
	}
	return d
}

func compareItems(from, to Contents) *itemDiff {
	d := newItemDiff(to.Items)
	for i := range from.Items {
		d.addPresent(&from.Items[i])
	}
	return d
}

func (d *itemDiff) addPresent(op *kv.Op) {
	if i, isWanted := d.position[op.Item]; !isWanted {
		d.removals = append(d.removals, kv.Op{Verb: kv.VerbRemove, Item: op.Item})
	} else if bytes.Equal(d.wanted[i].Value, op.Value) {
		d.same[i] = true
	}
}

// listOps returns the operations that give the key the wanted items. If an item is wanted twice, the last one counts.
//
// The order matters if they take several steps. The head of a list comes first, because Redis commands remove chunks that
// have none. Removals come last, so that the key is never empty, and a quota refuses the write before anything is lost.
func (d *itemDiff) listOps() []kv.Op {
	var heads, others []kv.Op
	for i, op := range d.wanted {
		switch {
		case d.same[i] || d.position[op.Item] != i:
		case kv.IsChunked(op.Item.Kind) && op.Item.Name == chunklist.HeadName:
			heads = append(heads, op)
		default:
			others = append(others, op)
		}
	}
	return slices.Concat(heads, others, d.removals)
}
