package client

import (
	"cmp"
	"context"
	"iter"
	"net/url"
	"slices"

	"github.com/starling-kv/starling/internal/base/jsontext"
)

// Hash accesses the hash under a key, which maps field names to values. Changes to different fields never
// conflict. For concurrent changes to the same field, the last write wins.
type Hash struct {
	client *Client
	key    Key
}

// Field is a field of a hash.
type Field struct{ Name, Value string }

// HashChange is an atomic change to a hash. It may name up to 1000 fields, each of them once.
type HashChange struct {
	Set    map[string]string
	Add    map[string]Number // amounts to add to numeric fields; a missing field counts as 0
	Remove []string
}

// Hash returns a handle for the hash under key. The key does not have to exist.
func (c *Client) Hash(key Key) Hash { return Hash{c, key} }

// Set sets the given fields and returns how many of them are new.
func (h Hash) Set(ctx context.Context, fields map[string]string, w Write) (added int, err error) {
	done, err := h.Change(ctx, HashChange{Set: fields}, w)
	return done.Added, err
}

// Add increments the number in a field and returns its new value.
func (h Hash) Add(ctx context.Context, field string, by int64, w Write) (Number, error) {
	done, err := h.Change(ctx, HashChange{Add: map[string]Number{field: {Whole: by}}}, w)
	return done.Values[field], err
}

// Remove removes the given fields and returns how many of them existed.
func (h Hash) Remove(ctx context.Context, fields []string, w Write) (removed int, err error) {
	done, err := h.Change(ctx, HashChange{Remove: fields}, w)
	return done.Removed, err
}

// Change sets, increments and removes fields atomically.
func (h Hash) Change(ctx context.Context, change HashChange, w Write) (Changed, error) {
	return h.client.changeItems(ctx, kindHash, "change", h.key, changeJSON{
		Set: toJSONMap(change.Set, func(v string) jsontext.Text { return jsontext.Text(v) }),
		Add: toJSONMap(change.Add, identity), Remove: toTexts(change.Remove),
	}, w)
}

// Get returns the value of a field. If the field does not exist, the error satisfies [IsNotFound].
func (h Hash) Get(ctx context.Context, field string, r Read) (string, error) {
	page, err := h.loadPage(ctx, "get", url.Values{"field": {field}}, r)
	if err != nil || len(page.Items) == 0 {
		return "", cmp.Or(err, newMissingItemError(kindHash, h.key, field))
	}
	return page.Items[0].Value, nil
}

// Fields returns the values of the named fields. Fields that do not exist are omitted.
func (h Hash) Fields(ctx context.Context, names []string, r Read) (map[string]string, error) {
	if len(names) == 0 {
		return map[string]string{}, nil
	}
	page, err := h.loadPage(ctx, "list", url.Values{"field": names}, r)
	out := make(map[string]string, len(page.Items))
	for _, f := range page.Items {
		out[f.Name] = f.Value
	}
	return out, err
}

// Items iterates over the fields in span, sorted by name. The iteration stops after an error.
func (h Hash) Items(ctx context.Context, span Span, r Read) iter.Seq2[Field, error] {
	return paginate(span, func(left Span) (Page[Field], error) { return h.ItemsPage(ctx, left, r) })
}

// ItemsPage returns one page of [Hash.Items].
func (h Hash) ItemsPage(ctx context.Context, span Span, r Read) (Page[Field], error) {
	return h.loadPage(ctx, "list", span.queryParams(), r)
}

func (h Hash) loadPage(ctx context.Context, op string, query url.Values, r Read) (Page[Field], error) {
	var result struct {
		Items map[jsontext.Name]jsontext.Text
		Next  jsontext.Text
	}
	err := h.client.queryKind(ctx, kindHash, op, h.key, query, r, &result)
	fields := make([]Field, 0, len(result.Items))
	for name, value := range result.Items {
		fields = append(fields, Field{string(name), string(value)})
	}
	slices.SortFunc(fields, func(a, b Field) int { return cmp.Compare(a.Name, b.Name) })
	return Page[Field]{Items: fields, Next: string(result.Next)}, err
}

// Count returns the number of fields in the hash.
func (h Hash) Count(ctx context.Context, r Read) (int, error) {
	return h.client.countItems(ctx, kindHash, h.key, r)
}

// Delete removes the whole hash and returns how many fields it had.
func (h Hash) Delete(ctx context.Context, w Write) (removed int, err error) {
	return h.client.deleteKind(ctx, kindHash, h.key, w)
}
