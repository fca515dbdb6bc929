package coordinator

import (
	"context"
	"slices"
	"time"

	"github.com/starling-kv/starling/kv"
)

// This file has a home catch up: it merges a key's records from a quorum into its own store, and writes back those that differ.
// The records keep their versions, as they do in any repair.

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
	if more = len(unlike) > 0 || len(found.behind()) > 0; more {
		if err := d.take(ctx, unlike); err != nil {
			return false, err
		}
	}
	d.homes.learn(d.key, d.number)
	return more, nil
}

// answered reports whether a node has said what it holds, in a reply that counts. Other replies take no part in comparisons.
func (f *findings) answered(id kv.NodeID) bool {
	return slices.ContainsFunc(f.replies, func(r reply) bool { return r.from == id && r.err == nil && r.Standing })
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

// take copies the key's own record, and the items of some kinds on which replicas differ: from then on a quorum has them.
func (d *decision) take(ctx context.Context, kinds []kv.ItemKind) error {
	if err := d.copyRecords(ctx, nil); err != nil {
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
	size := 0
	for i, item := range items {
		if one := of(i); len(one.behind()) > 0 || !found.answered(d.Self) {
			unlike, size = append(unlike, item), size+4*item.Of(d.key).Size()+kv.SizeHint(one.merged)
		}
		if len(unlike) > 0 && (i == len(items)-1 || len(unlike) == MaxOps-1 || size > roundBytes) {
			if err := d.copyRecords(ctx, unlike); err != nil {
				return err
			}
			unlike, size = nil, 0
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

// copyRecords merges the key's own record and some items from a quorum, and stores them on a quorum that includes this node.
func (d *decision) copyRecords(ctx context.Context, items []Item) error {
	ops := append(make([]Op, 0, 1+len(items)), Op{Verb: verbResend})
	for _, i := range items {
		ops = append(ops, Op{Verb: verbResend, Item: i})
	}
	in := intent{Put: Put{Options: Options{N: d.pl.n, W: Quorum}, Key: d.key, Ops: ops}, n: max(d.pl.n, d.pl.wide), fresh: true}
	in.home, in.copies = d, true
	s, err := d.assignKnowing(ctx, d.pl, in, d.query(in.under()))
	if err != nil || len(s.all) == 0 {
		return err
	}
	if _, err = s.run(ctx); err != nil {
		return beforeWrite(err)
	}
	return d.settle(s)
}
