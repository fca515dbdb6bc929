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
	got.Own, got.Expiry, got.IsExemptFromTTL = buf.own.toEntry(""), buf.own.current.End(), buf.isExemptFromTTL()
	buf.usedOpenState = buf.usedOpenState || len(q.Items)+len(q.Ranges) == 0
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

// readRange returns a page of a range of items, merged from the stored records and the buffered writes.
func (buf *WriteBuffer) readRange(ctx context.Context, r coordinator.Range) (out coordinator.EntryPage, err error) {
	c := &buf.kinds[r.Kind]
	if !c.complete && c.changed == 0 {
		page, err := buf.readPage(ctx, r)
		for n, name := range page.Names {
			i := item{current: page.Records[n]}
			out.Items = append(out.Items, i.toEntry(name))
		}
		out.Next = nextStart(page)
		return out, err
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
		r.From, r.RandomStart = next, 0
	}
	return out, nil
}

// loadRangePage loads the first page of a range into the buffer. It returns the sorted names of the visible
// items in that page, and the name at which the range continues, or "" if it is complete.
func (buf *WriteBuffer) loadRangePage(ctx context.Context, c *collection, r coordinator.Range) (names []string, rest string, err error) {
	buf.dependOnAbsence(c)
	if !c.complete {
		page, err := buf.readPage(ctx, r)
		if err != nil {
			return nil, "", err
		}
		for n, name := range page.Names {
			buf.addStored(kv.Item{Kind: r.Kind, Name: name}, page.Records[n], true)
		}
		if r.RandomStart != 0 && len(page.Names) > 0 { // the page starts at a random position in the range
			r.From = page.Names[0]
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
	if c.complete {
		names = names[r.StartIndex(len(names)):]
	}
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
	buf.dependOnAbsence(c)
	if c.complete {
		return uint64(c.visible), nil
	}
	if n, err = buf.readCount(ctx, kind); err != nil {
		return 0, err
	}
	return n + uint64(c.added) - uint64(c.removed), nil
}

// List always fails, because a script that runs on a single key cannot see other keys.
func (buf *WriteBuffer) List(context.Context, coordinator.List) (coordinator.ListResult, error) {
	return coordinator.ListResult{}, errNoList
}
