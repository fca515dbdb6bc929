package coordinator

import (
	"context"
	"slices"
	"time"

	"github.com/starling-kv/starling/kv"
)

// This file has a home learn what earlier homes have made of a key.

// learnKey has this node hold all that a quorum holds of the key. It reports whether that may be more
// than before.
func (d *decision) learnKey(ctx context.Context) (more bool, err error) {
	found, err := d.ask(ctx, &Under{Counts: itemKinds})
	if err != nil {
		return false, err
	}
	unlike := found.unlike()
	if !found.answered(d.Self) {
		unlike = itemKinds
	}
	if more = len(unlike) > 0 || len(found.behind()) > 0 || d.owes(found.merged); more {
		if err := d.take(ctx, found.merged, unlike); err != nil {
			d.homes.leave(d.pl.partition, d.number) // the key's own record may name this home, as if the key were complete
			return false, err
		}
	}
	d.homes.learn(d.key, d.number)
	return more, nil
}

// answered reports whether a node is among those that have told what they hold.
func (f *findings) answered(id kv.NodeID) bool {
	return slices.ContainsFunc(f.replies, func(r reply) bool { return r.from == id && r.err == nil })
}

// unlike lists the kinds of whose items the owners do not hold the same.
func (f *findings) unlike() (kinds []kv.ItemKind) {
	for i, sum := range f.sums() {
		if !sum.known {
			kinds = append(kinds, itemKinds[i])
		}
	}
	return kinds
}

// take stores again, as this home, the key's own record and the items of some kinds on which owners differ: from then on
// a quorum has them.
func (d *decision) take(ctx context.Context, own kv.Record, kinds []kv.ItemKind) error {
	if err := d.takeOwn(ctx, own); err != nil {
		return err
	}
	for _, kind := range kinds {
		alike, err := d.takeRecent(ctx, kind)
		if err == nil && !alike {
			err = d.eachPage(ctx, kind, func(found *findings, names []string) error {
				return d.takeUnlike(ctx, found, itemsOf(kind, names), func(i int) findings { return found.listed(names[i]) })
			})
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// takeRecent takes the items of a kind that owners have stored last, and reports whether the owners then hold the same.
// To read all items of a long queue takes longer than other nodes wait: each home would be deposed before it has ended.
func (d *decision) takeRecent(ctx context.Context, kind kv.ItemKind) (alike bool, err error) {
	found, err := d.ask(ctx, &Under{Ranges: []Range{{Kind: kind, Limit: maxUnder}}, Recent: true})
	if err != nil {
		return false, err
	}
	names, _, _ := found.names(0)
	for some := range slices.Chunk(itemsOf(kind, names), recentAtOnce) {
		found, err := d.ask(ctx, &Under{Items: some})
		if err == nil {
			err = d.takeUnlike(ctx, &found, some, func(i int) findings { return found.of(i + 1) })
		}
		if err != nil {
			return false, err
		}
	}
	q := d.query(&Under{Counts: []kv.ItemKind{kind}})
	if found, err = d.collect(ctx, d.pl, q); err != nil || found.alikeWith(d.Self) {
		return err == nil, err
	}
	// An owner that is far behind may have answered first.
	q.need, q.hedge, q.each, q.patience = All, HedgeAll, true, func(context.Context) time.Duration { return signPatience }
	found, err = d.collect(ctx, d.pl, q)
	return err == nil && found.alikeWith(d.Self), err
}

// recentAtOnce keeps an answer below some MiB.
const recentAtOnce = MaxOps / 2

// alikeWith reports whether a quorum holds the same items as a node, of the one kind that was counted.
func (f *findings) alikeWith(id kv.NodeID) bool {
	counted := func(r reply) bool {
		return r.err == nil && r.Standing && r.Under != nil && len(r.Under.Counts) == 1 && r.Under.Counts[0].Known
	}
	own := slices.IndexFunc(f.replies, func(r reply) bool { return r.from == id && counted(r) })
	t := f.plan.tally(Quorum)
	for _, r := range f.replies {
		if own >= 0 && counted(r) && r.Under.Counts[0].Alike(f.replies[own].Under.Counts[0].Items) {
			t.Yes(r.from)
		}
	}
	return t.progress() == reached
}

// takeUnlike stores again those of the items on which the owners differ. of returns the findings on each.
func (d *decision) takeUnlike(ctx context.Context, found *findings, items []Item, of func(i int) findings) error {
	var unlike []Item
	for i, item := range items {
		if one := of(i); len(one.behind()) > 0 || !found.answered(d.Self) {
			unlike = append(unlike, item)
		}
	}
	for some := range slices.Chunk(unlike, MaxOps-1) {
		if err := d.restore(ctx, d.resending(some)); err != nil {
			return err
		}
	}
	return nil
}

// eachPage calls do with what a quorum holds of the items of a kind, page by page.
func (d *decision) eachPage(ctx context.Context, kind kv.ItemKind, do func(found *findings, names []string) error) error {
	for from, more := "", true; more; {
		found, err := d.ask(ctx, &Under{Ranges: []Range{{Kind: kind, From: from, Limit: MaxOps}}})
		if err != nil {
			return err
		}
		names, end, cut := found.names(0)
		if at, there := slices.BinarySearch(names, end); cut && there {
			names = names[:at+1]
		}
		if err := do(&found, names); err != nil {
			return err
		}
		from, more = end+"\x00", cut
	}
	return nil
}

// listed returns the findings on an item of the first range.
func (f *findings) listed(name string) findings {
	return f.part(func(h *Found) kv.Record { return h.Pages[0].record(name) })
}

func itemsOf(kind kv.ItemKind, names []string) []Item {
	items := make([]Item, len(names))
	for i, name := range names {
		items[i] = Item{Kind: kind, Name: name}
	}
	return items
}

// resending is the write that stores the key's own record again, and those of items.
func (d *decision) resending(items []Item) intent {
	ops := append(make([]Op, 0, 1+len(items)), Op{Verb: verbResend})
	for _, i := range items {
		ops = append(ops, Op{Verb: verbResend, Item: i})
	}
	return intent{Put: Put{Options: Options{N: d.pl.n, W: Quorum}, Key: d.key, Ops: ops}, n: max(d.pl.n, d.pl.wide), fresh: true, home: d}
}

// restore stores records again, merged from a quorum.
func (d *decision) restore(ctx context.Context, in intent) error {
	s, err := d.assignKnowing(ctx, d.pl, in, d.query(in.under()))
	if err == nil && len(s.all) > 0 {
		if _, err = s.run(ctx); err == nil {
			err = d.settle(s)
		}
	}
	return err
}
