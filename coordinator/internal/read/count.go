package read

import (
	"context"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
)

// FillKinds sets found.Kinds to the kinds of data (value, set, hash, and so on) that a key holds. The
// argument found must come from a read that counted the items of all collections. If further reads are
// needed, they use the options o.
func (rd *Reader) FillKinds(ctx context.Context, o message.Options, key kv.Key, found *Result) error {
	pr := &presenter{rd: rd, ctx: ctx, query: Query{Key: key, NoValues: true}, found: *found}
	got, err := pr.presentOwn()
	if err != nil {
		return err
	}
	found.Kinds, err = rd.ListKinds(ctx, Query{Options: o, Key: key}, pr.countKinds(message.ItemKinds))
	if got.Own.Exists {
		found.Kinds = append(found.Kinds, 0)
	}
	return err
}

// Limits on how often Count repeats a read until the replicas report the same number of items. During writes,
// one replica may be slightly ahead. If the counts never match, Count must read all items, so it tries longer
// for a large collection.
const (
	countTries     = 3
	countTriesMany = 100
	countPause     = time.Millisecond // pause between tries, once countTries tries have failed
)

// Count returns the size of a key's collection of the given kind, such as its number of hash fields. The
// error is a [kv.Error].
func (rd *Reader) Count(ctx context.Context, o message.Options, key kv.Key, kind kv.ItemKind) (n uint64, err error) {
	q := Query{Options: o, Key: key, Counts: []kv.ItemKind{kind}, NoValues: true}
	for try, tries := 0, countTries; try < tries; try++ {
		got, err := rd.Query(ctx, q)
		if err != nil {
			return 0, err
		}
		if got.Counts[0].Known {
			return got.Counts[0].visible, nil
		}
		// If the replicas hold the same items, a cut or an expiry hides some of them. They can count the others in a
		// live index, which they build when they are asked for a random item.
		if q.Ranges = nil; len(got.Sums) > 0 && got.Sums[0].Known {
			q.Ranges = []message.Range{{Kind: kind, RandomStart: 1, Limit: 1}}
		}
		if got.Counts[0].visible > message.MaxRange {
			tries = countTriesMany
		}
		if try < countTries {
			continue
		}
		if err := rd.pool.Sleep(ctx, countPause); err != nil {
			return 0, message.WithoutOutcome(err)
		}
	}
	q.Counts, q.Ranges = nil, []message.Range{{Kind: kind, Limit: message.MaxRange}}
	for {
		got, err := rd.Query(ctx, q)
		if err != nil {
			return 0, err
		}
		page := got.Pages[0]
		if n += uint64(len(page.Items)); page.Next == "" {
			return n, nil
		}
		q.Ranges[0].From = page.Next
	}
}

// KindCount is the number of a key's visible items of one kind, such as hash fields. It is an estimate unless
// Known is set.
type KindCount struct {
	visible  uint64
	Known    bool
	NonEmpty bool // every replica that replied has at least one item of this kind
}

// Len returns the number of items. It is exact only if Known is set.
func (n KindCount) Len() uint64 { return n.visible }

// countKinds returns the number of items in each of the key's collections of the given kinds.
func (pr *presenter) countKinds(kinds []kv.ItemKind) []KindCount {
	all := make([]KindCount, len(kinds))
	for i := range all {
		all[i].visible, all[i].Known = pr.countKind(i)
		all[i].NonEmpty = pr.allShowKind(i)
	}
	return all
}

// countKind returns the number of items in the i-th collection that the query counts. known is true if the
// replicas that replied agree on it.
func (pr *presenter) countKind(i int) (n uint64, known bool) {
	var first *message.ItemCount
	for at := range pr.found.Replies {
		r := &pr.found.Replies[at]
		if r.Err != nil || !r.InSync || r.ItemResult == nil {
			continue
		}
		if i >= len(r.ItemResult.Counts) || !r.ItemResult.Counts[i].Known {
			return 0, false
		}
		count := &r.ItemResult.Counts[i]
		if first == nil {
			first = count
		}
		if !first.Alike(count.Items) {
			return first.Shown, false
		}
		if !known { // earlier replies gave no exact count, but this one may
			n, known = count.Count(pr.cutoff)
		}
	}
	return n, known
}

// allShowKind reports whether every replica that replied has a live item in the i-th collection that the
// query counts. If so, the collection is not empty, even if the replicas hold different items.
func (pr *presenter) allShowKind(i int) bool {
	return !slices.ContainsFunc(pr.found.Replies, func(r Reply) bool {
		if r.Err != nil || !r.InSync || r.ItemResult == nil {
			return false
		}
		if i >= len(r.ItemResult.Counts) || !r.ItemResult.Counts[i].Known {
			return true
		}
		n, known := r.ItemResult.Counts[i].Count(pr.cutoff)
		return !known || n == 0
	})
}

// KindsOf returns the kinds of data that a key holds: kind 0 if it has a value, and each kind of collection
// in which it has items.
func (rd *Reader) KindsOf(ctx context.Context, o message.Options, key kv.Key) (kinds []kv.ItemKind, err error) {
	q := Query{Options: o, Key: key, NoValues: true, Counts: message.ItemKinds}
	got, err := rd.Query(ctx, q)
	if err != nil {
		return nil, err
	}
	if got.Own.Exists {
		kinds = append(kinds, 0)
	}
	items, err := rd.ListKinds(ctx, q, got.Counts)
	return append(kinds, items...), err
}

// ListKinds returns the kinds of collections (set, hash, and so on) in which a key has items. If the replicas
// disagree on the size of a collection, it reads that collection's first item.
func (rd *Reader) ListKinds(ctx context.Context, q Query, counts []KindCount) (kinds []kv.ItemKind, err error) {
	first := Query{Options: q.Options, Key: q.Key, NoValues: true}
	for i, n := range counts {
		if !n.Known && !n.NonEmpty {
			first.Ranges = append(first.Ranges, message.Range{Kind: message.ItemKinds[i], Limit: 1})
		} else if n.NonEmpty || n.visible > 0 {
			kinds = append(kinds, message.ItemKinds[i])
		}
	}
	if len(first.Ranges) == 0 {
		return kinds, nil
	}
	got, err := rd.Query(ctx, first)
	if err != nil {
		return nil, err
	}
	for i, p := range got.Pages {
		if len(p.Items) > 0 {
			kinds = append(kinds, first.Ranges[i].Kind)
		}
	}
	return kinds, nil
}
