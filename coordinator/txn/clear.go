package txn

import (
	"context"
	"errors"
	"maps"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// This file removes whole collections. A small one gets a tombstone for each item. A large one would block its key
// group for seconds that way, so the key's home cuts the key instead: see [kv.Author.Cut].

const (
	// itemRecordBytes is about how much of a commit a tombstone takes, apart from its key and name.
	itemRecordBytes = 96
	// maxTombstoneBytes is how much of a commit the tombstones of whole collections may take.
	maxTombstoneBytes = coordinator.ObjectBytes * 3 / 4
	// quickTombstoneBytes replaces that limit where a cut can do the same job. It allows about 1,300 items.
	quickTombstoneBytes = 128 << 10
	// modestTombstoneBytes allows about 20,000 items.
	modestTombstoneBytes = 2 << 20
	// minCutItems is the size below which a key's tombstones cost less than a cut and its sweep.
	minCutItems = 16
	// maxLoadedBytes limits the values that are read in order to remove the items of one collection.
	maxLoadedBytes = 256 << 20
)

var errTooLargeToClear = &kv.Error{
	Code: kv.CodeTooLarge, Outcome: kv.NotApplied,
	Message: "the collection is too large to be removed atomically: remove its items in parts, or delete the whole key in a separate request",
}

// FitsAsTombstones reports whether one commit can remove that many items of a key one by one, even on a node with little memory.
// nameBytes is the total length of their names.
func FitsAsTombstones(key kv.Key, items, nameBytes int) bool {
	return estimateTombstones(key, items)+nameBytes <= modestTombstoneBytes
}

func estimateTombstones(key kv.Key, items int) int {
	perItem := itemRecordBytes + len(key.Name)
	return min(items, maxTombstoneBytes/perItem+1) * perItem // the cap avoids an overflow on 32-bit machines
}

// Clear removes all of the key's data of the given kinds, and returns the number of removed entries. Kind 0 is the
// key's value.
func (buf *WriteBuffer) Clear(ctx context.Context, m coordinator.Mutation, kinds ...kv.ItemKind) (removed int, err error) {
	if err := buf.open(ctx, m.Key); err != nil {
		return 0, err
	}
	if isBetter, err := buf.prefersCut(ctx, kinds); err != nil {
		return 0, err
	} else if isBetter {
		return buf.clearByCut(ctx, kinds)
	}
	room := maxTombstoneBytes
	if buf.mayCut && buf.maxChanges > 0 {
		room = min(room, estimateTombstones(kv.Key{}, buf.maxChanges))
	}
	items, size, err := buf.loadCollections(ctx, kinds, room-*buf.tombstoneBytes)
	if errors.Is(err, errTooLargeToClear) && buf.mayCut {
		return buf.clearByCut(ctx, kinds)
	}
	if err != nil {
		return 0, err
	}
	*buf.tombstoneBytes += size
	return buf.clearByTombstones(ctx, kinds, items)
}

// prefersCut reports whether a cut would remove the data of the given kinds faster than tombstones, and with the same
// result. That requires that the key has no other data, which a cut would write again under new versions.
func (buf *WriteBuffer) prefersCut(ctx context.Context, kinds []kv.ItemKind) (bool, error) {
	if keepsOwn := !slices.Contains(kinds, 0) && (buf.hasValue() || buf.isExemptFromTTL()); keepsOwn || !buf.mayCut {
		return false, nil
	}
	var removed uint64
	for _, kind := range itemKinds {
		if c := &buf.kinds[kind]; !c.existed && c.visible == 0 {
			continue
		}
		n, err := buf.Count(ctx, coordinator.Options{}, buf.key, kind)
		if err != nil || (n > 0 && !slices.Contains(kinds, kind)) {
			return false, err
		}
		removed += n
	}
	return removed >= minCutItems && *buf.tombstoneBytes+estimateTombstones(buf.key, int(removed)) > quickTombstoneBytes, nil
}

// clearByTombstones removes the given items, which are all those of the given kinds, and the value if kinds names it.
func (buf *WriteBuffer) clearByTombstones(ctx context.Context, kinds []kv.ItemKind, items []kv.Item) (removed int, err error) {
	for _, at := range items {
		if _, err := buf.applyOp(buf.kinds[at.Kind].known[at.Name], &kv.Op{Verb: kv.VerbRemove, Item: at}); err != nil {
			return 0, err
		}
	}
	removed = len(items)
	// The tombstone of a deleted key also ends its exemption from the bucket's default TTL.
	if hadValue := buf.hasValue(); slices.Contains(kinds, 0) && (hadValue || (len(kinds) > 1 && buf.isExemptFromTTL())) {
		if err := buf.removeValue(ctx); err != nil {
			return 0, err
		}
		if hadValue {
			removed++
		}
	}
	return removed, buf.clearExpiryIfEmpty(ctx)
}

// removeValue removes the key's values. The collections that remain keep their expiry.
func (buf *WriteBuffer) removeValue(ctx context.Context) error {
	expiry, isExempt := buf.own.current.End(), buf.author.TTL != 0 && buf.own.current.Told() != 0
	if _, err := buf.applyOp(&buf.own, &kv.Op{Verb: kv.VerbRemove, Force: true}); err != nil {
		return err
	}
	buf.own.op.Force = true // the buffer does not hold an older sibling that has outlived the latest value
	if expiry == 0 && !isExempt {
		return nil
	}
	kinds, err := buf.visibleKinds(ctx)
	if err == nil && len(kinds) > 0 {
		_, err = buf.applyOp(&buf.own, &kv.Op{Verb: kv.VerbExpire, Ends: expiry})
	}
	return err
}

func (buf *WriteBuffer) hasValue() bool { return buf.own.exists() || buf.hasStoredSiblings() }

func (buf *WriteBuffer) hasStoredSiblings() bool {
	return buf.siblings > 0 && buf.own.op.Verb == 0 && !buf.isCut
}

// loadCollections reads whole collections into the buffer. It returns their visible items in order, and the size of
// the tombstones that would remove them. If that size exceeds room, it fails with errTooLargeToClear.
func (buf *WriteBuffer) loadCollections(ctx context.Context, kinds []kv.ItemKind, room int) (items []kv.Item, size int, err error) {
	for _, kind := range kinds {
		if kind == 0 {
			continue
		}
		c := &buf.kinds[kind]
		if err := buf.loadCollection(ctx, c, room-size); err != nil {
			return nil, 0, err
		}
		for _, name := range slices.Sorted(maps.Keys(c.known)) {
			if c.known[name].exists() {
				items, size = append(items, kv.Item{Kind: kind, Name: name}), size+estimateTombstones(buf.key, 1)+len(name)
			}
		}
		if size > room {
			return nil, 0, errTooLargeToClear
		}
	}
	return items, size, nil
}

// loadCollection reads the rest of a collection into the buffer. It gives up as soon as it can tell that the
// tombstones of the items would take more than room bytes.
func (buf *WriteBuffer) loadCollection(ctx context.Context, c *collection, room int) error {
	var loaded uint64
	for r := (coordinator.Range{Kind: c.kind, Limit: coordinator.MaxRange}); !c.complete; c.complete = r.From == "" {
		page, err := buf.source.Range(ctx, r)
		if err != nil {
			return err
		}
		for n, name := range page.Names {
			if err := buf.addStored(kv.Item{Kind: c.kind, Name: name}, page.Records[n], true); err != nil {
				return err
			}
			room, loaded = room-len(name), loaded+page.Records[n].Bytes()
		}
		if r.From == "" && page.More {
			count, err := buf.source.Count(ctx, c.kind)
			if err != nil {
				return err
			}
			room -= estimateTombstones(buf.key, int(count))
		}
		// A list or stream keeps its length in its head record, so a cut has no drawback for it.
		isLongList := page.More && kv.IsChunked(c.kind) && buf.mayCut
		if room < 0 || loaded > maxLoadedBytes || isLongList {
			return errTooLargeToClear
		}
		r.From = nextStart(page)
	}
	return nil
}

// clearByCut removes the data of the given kinds by cutting the key, and writes its other data again.
func (buf *WriteBuffer) clearByCut(ctx context.Context, kinds []kv.ItemKind) (removed int, err error) {
	kept, err := buf.copyOtherKinds(ctx, kinds)
	if err != nil {
		return 0, err
	}
	for _, kind := range kinds {
		var n uint64
		if kind != 0 {
			n, err = buf.Count(ctx, coordinator.Options{}, buf.key, kind)
		} else if buf.hasValue() {
			n = 1
		}
		if err != nil {
			return 0, err
		}
		removed += int(n)
	}
	if buf.cutKey(); len(kept) > 0 {
		_, err = buf.Mutate(ctx, coordinator.Mutation{Key: buf.key, Ops: kept})
	}
	return removed, err
}

// copyOtherKinds returns the operations that recreate the key, except for its data of the given kinds.
func (buf *WriteBuffer) copyOtherKinds(ctx context.Context, kinds []kv.ItemKind) (ops []kv.Op, err error) {
	others := slices.DeleteFunc(kv.CollectionKinds(), func(kind kv.ItemKind) bool { return slices.Contains(kinds, kind) })
	items, _, err := buf.loadCollections(ctx, others, maxTombstoneBytes)
	if err != nil {
		return nil, err
	}
	for _, at := range items {
		e := buf.kinds[at.Kind].known[at.Name].toEntry(at.Name)
		ops = append(ops, kv.Op{Verb: kv.VerbSet, Item: at, NameTail: e.NameTail, Value: e.Data})
	}
	if !slices.Contains(kinds, 0) && buf.hasValue() {
		if buf.hasStoredSiblings() { // a new dot would make the contexts that clients hold miss the value
			return nil, errTooLargeToClear
		}
		e, _, err := buf.readValue(ctx, false)
		if err != nil {
			return nil, err
		}
		ops = append(ops, kv.Op{Verb: kv.VerbSet, Value: e.Data, ContentType: e.ContentType, Meta: e.Meta, Ends: buf.own.current.ValueEnd()})
	}
	if len(ops) > 0 {
		ops = append(ops, kv.Op{Verb: kv.VerbExpire, Ends: buf.own.current.End()})
	}
	return ops, nil
}

// cutKey removes all data of the key without reading it. The buffered writes are dropped too: they would get the
// timestamp of the cut, which hides only older data.
func (buf *WriteBuffer) cutKey() {
	kinds, wasCut := buf.kinds, buf.isCut
	buf.saveForUndo(&buf.own)
	buf.journal[len(buf.journal)-1].uncut = func() { buf.kinds, buf.isCut = kinds, wasCut }
	for _, kind := range itemKinds {
		buf.kinds[kind] = collection{kind: kind, complete: true}
	}
	buf.own.current, buf.own.op = buf.author.Cut(buf.own.current), kv.Op{}
	buf.isCut, buf.expiryOp, buf.prefix = true, kv.Op{}, changedPrefix{}
}
