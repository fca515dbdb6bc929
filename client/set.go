package client

import (
	"context"
	"iter"
	"net/url"

	"github.com/starling-kv/starling/internal/base/jsontext"
)

// Set accesses the set under a key. A removal affects only the additions that it has seen, so if one client
// removes an item while another adds it, the item remains.
type Set struct {
	client *Client
	key    Key
}

// Set returns a handle for the set under key. The key does not have to exist.
func (c *Client) Set(key Key) Set { return Set{c, key} }

// Add adds items to the set and returns how many of them are new.
func (s Set) Add(ctx context.Context, items []string, w Write) (added int, err error) {
	done, err := s.Change(ctx, items, nil, w)
	return done.Added, err
}

// Remove removes items from the set and returns how many of them existed.
func (s Set) Remove(ctx context.Context, items []string, w Write) (removed int, err error) {
	done, err := s.Change(ctx, nil, items, w)
	return done.Removed, err
}

// Change atomically adds and removes items, up to 1000 in total.
func (s Set) Change(ctx context.Context, add, remove []string, w Write) (Changed, error) {
	return s.client.changeItems(ctx, kindSet, "change", s.key, changeJSON{Add: toTexts(add), Remove: toTexts(remove)}, w)
}

// Has reports whether an item is in the set.
func (s Set) Has(ctx context.Context, item string, r Read) (bool, error) {
	var result struct{ Items []jsontext.Text }
	err := s.client.queryKind(ctx, kindSet, "get", s.key, url.Values{"item": {item}}, r, &result)
	return len(result.Items) > 0, err
}

// Items iterates over the items in span, in bytewise order. The iteration stops after an error.
func (s Set) Items(ctx context.Context, span Span, r Read) iter.Seq2[string, error] {
	return paginate(span, func(left Span) (Page[string], error) { return s.ItemsPage(ctx, left, r) })
}

// ItemsPage returns one page of [Set.Items].
func (s Set) ItemsPage(ctx context.Context, span Span, r Read) (Page[string], error) {
	var result struct {
		Items []jsontext.Text
		Next  jsontext.Text
	}
	if err := s.client.queryKind(ctx, kindSet, "list", s.key, span.queryParams(), r, &result); err != nil {
		return Page[string]{}, err
	}
	items := convertItems(result.Items, func(item jsontext.Text) string { return string(item) })
	return Page[string]{Items: items, Next: string(result.Next)}, nil
}

// Count returns the number of items in the set.
func (s Set) Count(ctx context.Context, r Read) (int, error) {
	return s.client.countItems(ctx, kindSet, s.key, r)
}

// Delete removes the whole set and returns how many items it had.
func (s Set) Delete(ctx context.Context, w Write) (removed int, err error) {
	return s.client.deleteKind(ctx, kindSet, s.key, w)
}
