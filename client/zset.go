package client

import (
	"cmp"
	"context"
	"iter"
	"net/url"
	"strconv"

	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/kv"
)

// ZSet accesses the sorted set under a key, in which each item has a score. Concurrent increments of one
// score all count.
type ZSet struct {
	client *Client
	key    Key
}

// Scored is an item of a sorted set, with its score.
type Scored struct {
	Item  string
	Score float64
}

// ZSetChange is an atomic change to a sorted set. It may name up to 1000 items, each of them once.
type ZSetChange struct {
	Set    map[string]float64
	Add    map[string]float64 // amounts to add to scores; a missing item starts at 0
	Remove []string
}

// Scores selects items of a sorted set by score. The zero Scores selects all items, lowest score first.
type Scores struct {
	From, To *float64 // inclusive bounds on the score; nil means unbounded
	Highest  bool     // return the highest scores first
	After    string   // the [Page.Next] of the same range
	Limit    int      // maximum number of items; 0 means no limit
}

// ZSet returns a handle for the sorted set under key. The key does not have to exist.
func (c *Client) ZSet(key Key) ZSet { return ZSet{c, key} }

// Set sets the scores of the given items and returns how many of the items are new.
func (z ZSet) Set(ctx context.Context, scores map[string]float64, w Write) (added int, err error) {
	done, err := z.Change(ctx, ZSetChange{Set: scores}, w)
	return done.Added, err
}

// Add increments the score of an item and returns the new score.
func (z ZSet) Add(ctx context.Context, item string, by float64, w Write) (float64, error) {
	done, err := z.Change(ctx, ZSetChange{Add: map[string]float64{item: by}}, w)
	return done.Values[item].Float(), err
}

// Remove removes items from the sorted set and returns how many of them existed.
func (z ZSet) Remove(ctx context.Context, items []string, w Write) (removed int, err error) {
	done, err := z.Change(ctx, ZSetChange{Remove: items}, w)
	return done.Removed, err
}

// Change sets, increments and removes items atomically.
func (z ZSet) Change(ctx context.Context, change ZSetChange, w Write) (Changed, error) {
	return z.client.changeItems(ctx, kindZSet, "change", z.key, changeJSON{
		Set: toJSONMap(change.Set, kv.NumberOf), Add: toJSONMap(change.Add, kv.NumberOf), Remove: toTexts(change.Remove),
	}, w)
}

// Score returns the score of an item. If the item does not exist, the error satisfies [IsNotFound].
func (z ZSet) Score(ctx context.Context, item string, r Read) (float64, error) {
	var result struct{ Items []struct{ Score float64 } }
	err := z.client.queryKind(ctx, kindZSet, "get", z.key, url.Values{"item": {item}}, r, &result)
	if err != nil || len(result.Items) == 0 {
		return 0, cmp.Or(err, newMissingItemError(kindZSet, z.key, item))
	}
	return result.Items[0].Score, nil
}

// Items iterates over the items in span, sorted by name. The iteration stops after an error.
func (z ZSet) Items(ctx context.Context, span Span, r Read) iter.Seq2[Scored, error] {
	return paginate(span, func(left Span) (Page[Scored], error) { return z.ItemsPage(ctx, left, r) })
}

// ItemsPage returns one page of [ZSet.Items].
func (z ZSet) ItemsPage(ctx context.Context, span Span, r Read) (Page[Scored], error) {
	return z.loadPage(ctx, span.queryParams(), r)
}

// ByScore iterates over the items that s selects, sorted by score and then by name. The iteration stops after
// an error.
func (z ZSet) ByScore(ctx context.Context, s Scores, r Read) iter.Seq2[Scored, error] {
	return paginate(Span{After: s.After, Limit: s.Limit}, func(left Span) (Page[Scored], error) {
		page := s
		page.After, page.Limit = left.After, left.Limit
		return z.ByScorePage(ctx, page, r)
	})
}

// ByScorePage returns one page of [ZSet.ByScore].
func (z ZSet) ByScorePage(ctx context.Context, s Scores, r Read) (Page[Scored], error) {
	chosen := Span{After: s.After, Limit: s.Limit}.queryParams()
	chosen.Set("by", "score")
	for name, bound := range map[string]*float64{"from": s.From, "to": s.To} {
		if bound != nil {
			chosen.Set(name, strconv.FormatFloat(*bound, 'g', -1, 64))
		}
	}
	if s.Highest {
		chosen.Set("order", "desc")
	}
	return z.loadPage(ctx, chosen, r)
}

func (z ZSet) loadPage(ctx context.Context, query url.Values, r Read) (Page[Scored], error) {
	type scoredJSON struct {
		Item  jsontext.Text
		Score float64
	}
	var result struct {
		Items []scoredJSON
		Next  jsontext.Text
	}
	if err := z.client.queryKind(ctx, kindZSet, "list", z.key, query, r, &result); err != nil {
		return Page[Scored]{}, err
	}
	items := convertItems(result.Items, func(s scoredJSON) Scored { return Scored{string(s.Item), s.Score} })
	return Page[Scored]{Items: items, Next: string(result.Next)}, nil
}

// Count returns the number of items in the sorted set.
func (z ZSet) Count(ctx context.Context, r Read) (int, error) {
	return z.client.countItems(ctx, kindZSet, z.key, r)
}

// Delete removes the whole set and returns how many items it had.
func (z ZSet) Delete(ctx context.Context, w Write) (removed int, err error) {
	return z.client.deleteKind(ctx, kindZSet, z.key, w)
}
