package txn

import (
	"context"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// This file implements the read methods of [coordinator.Coordinator] for a write buffer.

// Query returns the key's value and the requested items and ranges, with the buffered writes applied.
func (buf *WriteBuffer) Query(ctx context.Context, q coordinator.Query) (got coordinator.QueryResult, err error) {
	if err = buf.open(ctx, q.Key); err != nil {
		return got, err
	}
	if err = buf.loadItems(ctx, q.Items); err != nil {
		return got, err
	}
	if got.Own, got.OmittedBytes, err = buf.readValue(ctx, q.NoValues); err != nil {
		return got, err
	}
	got.Expiry, got.KeyExpiry, got.IsExemptFromTTL = buf.own.current.ValueEnd(), buf.own.current.End(), buf.isExemptFromTTL()
	for _, at := range q.Items {
		i, err := buf.loadItem(ctx, at)
		if err != nil {
			return got, err
		}
		got.Items = append(got.Items, i.toEntry(at.Name))
	}
	for _, r := range q.Ranges {
		out, err := buf.readRange(ctx, r)
		if err != nil {
			return got, err
		}
		got.Pages = append(got.Pages, out)
	}
	if q.Kinds && !got.HasData() {
		got.Kinds, err = buf.visibleKinds(ctx)
		got.Kinds = slices.DeleteFunc(got.Kinds, func(kind kv.ItemKind) bool { return kind == 0 })
	}
	return got, err
}

// readValue returns the key's value. With mayOmit, it returns the length of a large stored value instead of loading it.
func (buf *WriteBuffer) readValue(ctx context.Context, mayOmit bool) (e coordinator.Entry, omitted uint32, err error) {
	e = buf.own.toEntry("")
	if buf.loadValue == nil || !e.Exists || len(e.Data) > 0 {
		return e, 0, nil
	}
	switch latest, _ := buf.own.current.Latest(0); {
	case !latest.Value.External: // an empty value has replaced the stored one
		return e, 0, nil
	case mayOmit:
		return e, uint32(latest.Value.Length), nil
	case buf.storedValue == nil:
		if err := buf.source.ReserveMemory(int(latest.Value.Length)); err != nil {
			return e, 0, err
		}
		value, err := buf.loadValue(ctx)
		if err != nil {
			return e, 0, err
		}
		buf.storedValue = value
	}
	e.Data = buf.storedValue
	return e, 0, nil
}

// readRange returns a page of a range of items, merged from the stored records and the buffered writes.
func (buf *WriteBuffer) readRange(ctx context.Context, r coordinator.Range) (out coordinator.EntryPage, err error) {
	c := &buf.kinds[r.Kind]
	if !c.complete && c.changed == 0 {
		page, err := buf.source.Range(ctx, r)
		for n, name := range page.Names {
			i := item{current: page.Records[n]}
			out.Items = append(out.Items, i.toEntry(name))
		}
		out.Next = nextStart(page)
		return out, err
	}
	if r.RandomStart != 0 {
		return buf.pickItem(ctx, c, r)
	}
	for more := true; more; more = r.From != "" {
		names, next, err := buf.loadRangePage(ctx, c, r)
		if err != nil {
			return out, err
		}
		for _, name := range names {
			if len(out.Items) == r.Limit {
				out.Next = out.Items[r.Limit-1].Name + "\x00"
				return out, nil
			}
			out.Items = append(out.Items, c.known[name].toEntry(name))
		}
		r.From = next
	}
	return out, nil
}

// pickItem serves a range with a random start. It chooses evenly among the stored and the added items, and returns an
// empty page if a buffered write has removed the chosen one. Taking the next item instead would favor some.
func (buf *WriteBuffer) pickItem(ctx context.Context, c *collection, r coordinator.Range) (out coordinator.EntryPage, err error) {
	if names := c.listBuffered(); len(names) > 0 {
		var stored uint64
		if !c.complete {
			if stored, err = buf.source.Count(ctx, c.kind); err != nil {
				return out, err
			}
		}
		at := r.StartIndex(len(names) + int(stored))
		if at < len(names) {
			return coordinator.EntryPage{Items: []coordinator.Entry{c.known[names[at]].toEntry(names[at])}}, nil
		}
		r.RandomStart = uint32(at)
	}
	if c.complete {
		return out, nil
	}
	page, err := buf.source.Range(ctx, r)
	for n, name := range page.Names {
		picked := &item{current: page.Records[n]}
		if c.isChanged(name) {
			picked = c.known[name]
		}
		if picked.exists() {
			out.Items = append(out.Items, picked.toEntry(name))
		}
	}
	return out, err
}

// listBuffered returns the names of the added items, or of all visible ones if the buffer has the whole collection.
func (c *collection) listBuffered() []string {
	count := c.added
	if c.complete {
		count = c.visible
	}
	if len(c.buffered) == count {
		return c.buffered
	}
	c.buffered = make([]string, 0, count)
	for name, i := range c.known {
		if i.exists() && (c.complete || !i.existed()) {
			c.buffered = append(c.buffered, name)
		}
	}
	return c.buffered
}

// loadRangePage loads the first page of a range into the buffer. It returns the sorted names of the visible
// items in that page, and the name at which the range continues, or "" if it is complete.
func (buf *WriteBuffer) loadRangePage(ctx context.Context, c *collection, r coordinator.Range) (names []string, rest string, err error) {
	if !c.complete {
		page, err := buf.source.Range(ctx, r)
		if err != nil {
			return nil, "", err
		}
		for n, name := range page.Names {
			if err := buf.addStored(kv.Item{Kind: r.Kind, Name: name}, page.Records[n], true); err != nil {
				return nil, "", err
			}
		}
		if rest = nextStart(page); rest != "" {
			r.To = rest
		}
	}
	for name, i := range c.known {
		if i.exists() && name >= r.From && (r.To == "" || name < r.To) {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return names, rest, nil
}

// KindsOf returns the kinds of data, such as set or hash, that the key holds. Kind 0 is its plain value.
func (buf *WriteBuffer) KindsOf(ctx context.Context, _ coordinator.Options, key kv.Key) ([]kv.ItemKind, error) {
	if err := buf.open(ctx, key); err != nil {
		return nil, err
	}
	return buf.visibleKinds(ctx)
}

// Count returns the number of items in the key's collection of the given kind, taking the buffered writes
// into account.
func (buf *WriteBuffer) Count(ctx context.Context, _ coordinator.Options, key kv.Key, kind kv.ItemKind) (n uint64, err error) {
	if err := buf.open(ctx, key); err != nil {
		return 0, err
	}
	c := &buf.kinds[kind]
	if c.complete {
		return uint64(c.visible), nil
	}
	if n, err = buf.source.Count(ctx, kind); err != nil {
		return 0, err
	}
	return n + uint64(c.added) - uint64(c.removed), nil
}

// List always fails, because a script that runs on a single key cannot see other keys.
func (buf *WriteBuffer) List(context.Context, coordinator.List) (coordinator.ListResult, error) {
	return coordinator.ListResult{}, errNoList
}
