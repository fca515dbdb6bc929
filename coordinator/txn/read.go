package txn

import (
	"context"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// This file implements the read methods of [coordinator.Coordinator] for a write buffer.

// Query returns the key's value and the requested items and ranges, with the buffered writes applied.
func (d *Draft) Look(ctx context.Context, l coordinator.Look) (got coordinator.Looked, err error) {
	if err = d.open(ctx, l.Key); err != nil {
		return got, err
	}
	if err = d.load(ctx, l.Items); err != nil {
		return got, err
	}
	got.Own, got.Ends = d.own.shown(""), d.own.is.End()
	d.asked = d.asked || len(l.Items)+len(l.Ranges) == 0
	for _, at := range l.Items {
		i, err := d.at(ctx, at)
		if err != nil {
			return got, err
		}
		got.Items = append(got.Items, i.shown(at.Name))
	}
	for _, r := range l.Ranges {
		shelf, err := d.shelf(ctx, r)
		if err != nil {
			return got, err
		}
		got.Pages = append(got.Pages, shelf)
	}
	if l.Kinds && !got.Shows() {
		got.Kinds, err = d.standing(ctx)
		got.Kinds = slices.DeleteFunc(got.Kinds, func(kind kv.ItemKind) bool { return kind == 0 })
	}
	return got, err
}

// readRange returns a page of a range of items, merged from the stored records and the buffered writes.
func (d *Draft) shelf(ctx context.Context, r coordinator.Range) (shelf coordinator.Shelf, err error) {
	c := &d.kinds[r.Kind]
	if !c.whole && c.changed == 0 {
		page, err := d.page(ctx, r)
		for n, name := range page.Names {
			i := item{is: page.Records[n]}
			shelf.Items = append(shelf.Items, i.shown(name))
		}
		shelf.Next = next(page)
		return shelf, err
	}
	for more := true; more; more = r.From != "" {
		names, next, err := d.stretch(ctx, c, r)
		if err != nil {
			return shelf, err
		}
		for _, name := range names {
			if len(shelf.Items) == r.Limit {
				shelf.Next = shelf.Items[r.Limit-1].Name + "\x00"
				return shelf, nil
			}
			shelf.Items = append(shelf.Items, c.known[name].shown(name))
		}
		r.From, r.Any = next, 0
	}
	return shelf, nil
}

// loadRangePage loads the first page of a range into the buffer. It returns the sorted names of the visible
// items in that page, and the name at which the range continues, or "" at its end.
func (d *Draft) stretch(ctx context.Context, c *collection, r coordinator.Range) (names []string, rest string, err error) {
	d.restOnNone(c)
	if !c.whole {
		page, err := d.page(ctx, r)
		if err != nil {
			return nil, "", err
		}
		for n, name := range page.Names {
			d.learn(kv.Item{Kind: r.Kind, Name: name}, page.Records[n], true)
		}
		if r.Any != 0 && len(page.Names) > 0 { // the page starts at a random position in the range
			r.From = page.Names[0]
		}
		if rest = next(page); rest != "" {
			r.To = rest
		}
	}
	for name, i := range c.known {
		if i.stands() && name >= r.From && (r.To == "" || name < r.To) {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	if c.whole {
		names = names[r.Begin(len(names)):]
	}
	return names, rest, nil
}

// KindsOf returns the kinds of visible data under the key. Kind 0 is the key's own value.
func (d *Draft) Stands(ctx context.Context, _ coordinator.Options, key kv.Key) ([]kv.ItemKind, error) {
	if err := d.open(ctx, key); err != nil {
		return nil, err
	}
	return d.standing(ctx)
}

// Count returns the number of visible items of a kind, including the buffered writes.
func (d *Draft) Count(ctx context.Context, _ coordinator.Options, key kv.Key, kind kv.ItemKind) (n uint64, err error) {
	if err := d.open(ctx, key); err != nil {
		return 0, err
	}
	c := &d.kinds[kind]
	d.restOnNone(c)
	if c.whole {
		return uint64(c.standing), nil
	}
	if n, err = d.count(ctx, kind); err != nil {
		return 0, err
	}
	return n + uint64(c.added) - uint64(c.removed), nil
}

// List always fails, because a procedure on a single key cannot see other keys.
func (d *Draft) List(context.Context, coordinator.List) (coordinator.Listed, error) {
	return coordinator.Listed{}, errNoList
}
