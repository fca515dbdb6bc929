package coordinator

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/kv"
)

// This file has a home catch up: it merges a key's records from a quorum into its own store, and writes back those that differ.
// The records keep their versions, as they do in any repair.

// learnKey has this node hold all that a quorum holds of the key. It reports whether that may be more
// than before.
func (d *decision) learnKey(ctx context.Context) (more bool, err error) {
	if running := d.homes.catchUps.find(d.catchUpID()); running != nil {
		return true, running.wait(ctx, d)
	}
	found, err := d.ask(ctx, &Under{Counts: itemKinds})
	if err != nil {
		return false, err
	}
	unlike := found.unlike()
	if !found.answered(d.Self) {
		unlike = itemKinds
	}
	if len(unlike) == 0 && len(found.behind()) == 0 {
		d.homes.learn(d.key, d.number)
		return false, nil
	}
	return true, d.shareCatchUp(ctx, unlike)
}

// A catchUp copies the records of one key on which the replicas differ. For a large collection that takes longer than a
// request may wait, so it runs in a goroutine of the coordinator, and every request for the key waits for the same one.
// It needs no turn at the key, because it does only what a repair may do at any time.
type catchUp struct {
	done chan struct{} // closed once err is set
	err  error
}

type catchUpID struct {
	term *term
	key  kv.Key
}

func (d *decision) catchUpID() catchUpID { return catchUpID{d.term, d.key} }

// catchUps holds the running catch-ups. The zero value is ready, and safe for concurrent use.
type catchUps struct {
	mu      sync.Mutex
	running map[catchUpID]*catchUp
}

// maxCatchUps bounds the catch-ups that outlive their requests.
const maxCatchUps = 1024

func (c *catchUps) find(id catchUpID) *catchUp {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.running[id]
}

// join returns the catch-up with the given id, or nil if there is no room for it. If isNew, the caller must run and finish it.
func (c *catchUps) join(id catchUpID) (job *catchUp, isNew bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if job = c.running[id]; job != nil || len(c.running) >= maxCatchUps {
		return job, false
	}
	if c.running == nil {
		c.running = make(map[catchUpID]*catchUp)
	}
	job = &catchUp{done: make(chan struct{})}
	c.running[id] = job
	return job, true
}

func (c *catchUps) finish(id catchUpID, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.running[id].err = err
	close(c.running[id].done)
	delete(c.running, id)
}

// shareCatchUp starts or joins the catch-up of the key, and waits for it.
func (d *decision) shareCatchUp(ctx context.Context, kinds []kv.ItemKind) error {
	id := d.catchUpID()
	job, isNew := d.homes.catchUps.join(id)
	if job == nil {
		return d.take(ctx, kinds)
	}
	if isNew {
		own := &decision{Coordinator: d.Coordinator, pl: d.pl, key: d.key, term: d.term, number: d.number}
		run := func() { own.homes.catchUps.finish(id, own.blameRivals(own.take(own.base, kinds))) }
		if !d.spawn(run) {
			d.homes.catchUps.finish(id, errClosing)
		}
	}
	return job.wait(ctx, d)
}

// wait returns the result of the catch-up, or errStillCopying if the request ends first.
func (c *catchUp) wait(ctx context.Context, d *decision) error {
	select {
	case <-c.done:
		d.awaitTurn()
		return c.err
	case <-ctx.Done():
		return errStillCopying
	}
}

var errStillCopying = &kv.Error{
	Code: kv.CodeTimeout, Outcome: kv.NotApplied, RetryAfter: time.Second,
	Message: "the new home of the key is still copying it from the other replicas, and nothing was done: try again",
}

// readPage is [decision.ask] with a timeout of its own. A catch-up has no deadline, but each of its calls does.
func (d *decision) readPage(ctx context.Context, under *Under) (findings, error) {
	if d.homes.present(d.pl.partition, d.number) == nil {
		return findings{}, errDeposed
	}
	ctx, cancel := d.within(ctx, d.Defaults.Timeout)
	defer cancel()
	return d.ask(ctx, under)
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
	d.homes.learn(d.key, d.number)
	return nil
}

// takeRecent takes the items of a kind that owners have stored last, and reports whether the owners then hold the same.
// To read all items of a long queue would stop it for seconds.
func (d *decision) takeRecent(ctx context.Context, kind kv.ItemKind) (alike bool, err error) {
	found, err := d.readPage(ctx, &Under{Ranges: []Range{{Kind: kind, Limit: maxUnder}}, Recent: true})
	if err != nil {
		return false, err
	}
	names, _, _ := found.names(0)
	for some := range slices.Chunk(itemsOf(kind, names), recentAtOnce) {
		found, err := d.readPage(ctx, &Under{Items: some})
		if err == nil {
			err = d.takeUnlike(ctx, &found, some, func(i int) findings { return found.of(i + 1) })
		}
		if err != nil {
			return false, err
		}
	}
	if found, err = d.readPage(ctx, &Under{Counts: []kv.ItemKind{kind}}); err != nil || found.alikeWith(d.Self) {
		return err == nil, err
	}
	// An owner that is far behind may have answered first.
	q := d.query(&Under{Counts: []kv.ItemKind{kind}})
	q.need, q.hedge, q.each, q.patience = All, HedgeAll, true, func(context.Context) time.Duration { return watchDelay }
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
		found, err := d.readPage(ctx, &Under{Ranges: []Range{{Kind: kind, From: from, Limit: MaxOps}}})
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
	ctx, cancel := d.within(ctx, d.Defaults.Timeout)
	defer cancel()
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
