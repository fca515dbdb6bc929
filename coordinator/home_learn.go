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

// catchUp has this node hold all that a quorum holds of the key. It reports whether that may be more
// than before.
func (d *decision) catchUp(ctx context.Context) (more bool, err error) {
	if running := d.homes.catchUps.find(d.catchUpID()); running != nil {
		return true, running.wait(ctx, d)
	}
	found, err := d.readQuorum(ctx, &Under{Counts: ItemKinds})
	if err != nil {
		return false, err
	}
	unlike := differingKinds(&found)
	if !found.HasReplyFrom(d.Self) {
		unlike = ItemKinds
	}
	if len(unlike) == 0 && len(found.StaleOwners()) == 0 {
		d.homes.markCaughtUp(d.key, d.number)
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
		return d.copyKey(ctx, kinds)
	}
	if isNew {
		own := &decision{Sequencer: d.Sequencer, pl: d.pl, key: d.key, term: d.term, number: d.number}
		run := func() { own.homes.catchUps.finish(id, own.blameRivals(own.copyKey(own.Lifetime, kinds))) }
		if !d.Spawn(run) {
			d.homes.catchUps.finish(id, ErrShuttingDown)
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

// readPage is [decision.readQuorum] with a timeout of its own. A catch-up has no deadline, but each of its calls does.
func (d *decision) readPage(ctx context.Context, under *Under) (ReadResult, error) {
	if d.homes.findTerm(d.pl.Partition, d.number) == nil {
		return ReadResult{}, errDeposed
	}
	ctx, cancel := d.WithTimeout(ctx, d.Defaults.Timeout)
	defer cancel()
	return d.readQuorum(ctx, under)
}

// HasReplyFrom reports whether a node has said what it holds, in a reply that counts. Other replies take no part in comparisons.
func (f *ReadResult) HasReplyFrom(id kv.NodeID) bool {
	return slices.ContainsFunc(f.Replies, func(r Reply) bool { return r.From == id && r.Err == nil && r.Standing })
}

// differingKinds lists the kinds of whose items the owners do not hold the same.
func differingKinds(f *ReadResult) (kinds []kv.ItemKind) {
	for i, sum := range f.ItemSums() {
		if !sum.Known {
			kinds = append(kinds, ItemKinds[i])
		}
	}
	return kinds
}

// copyKey copies the key's own record, and the items of some kinds on which replicas differ: from then on a quorum has them.
func (d *decision) copyKey(ctx context.Context, kinds []kv.ItemKind) error {
	if err := d.copyRecords(ctx, nil); err != nil {
		return err
	}
	for _, kind := range kinds {
		alike, err := d.copyRecent(ctx, kind)
		if err == nil && !alike {
			err = d.eachPage(ctx, kind, func(found *ReadResult, names []string) error {
				return d.copyDiffering(ctx, found, itemsOf(kind, names), func(i int) ReadResult { return resultOfItem(found, names[i]) })
			})
		}
		if err != nil {
			return err
		}
	}
	d.homes.markCaughtUp(d.key, d.number)
	return nil
}

// copyRecent takes the items of a kind that owners have stored last, and reports whether the owners then hold the same.
// To read all items of a long queue would stop it for seconds.
func (d *decision) copyRecent(ctx context.Context, kind kv.ItemKind) (alike bool, err error) {
	found, err := d.readPage(ctx, &Under{Ranges: []Range{{Kind: kind, Limit: MaxItems}}, Recent: true})
	if err != nil {
		return false, err
	}
	names, _, _ := found.ListNames(0)
	for some := range slices.Chunk(itemsOf(kind, names), recentAtOnce) {
		found, err := d.readPage(ctx, &Under{Items: some})
		if err == nil {
			err = d.copyDiffering(ctx, &found, some, func(i int) ReadResult { return found.RecordAt(i + 1) })
		}
		if err != nil {
			return false, err
		}
	}
	if found, err = d.readPage(ctx, &Under{Counts: []kv.ItemKind{kind}}); err != nil || quorumMatches(&found, d.Self) {
		return err == nil, err
	}
	// An owner that is far behind may have answered first.
	q := d.quorumRequest(&Under{Counts: []kv.ItemKind{kind}})
	q.Need, q.Hedge, q.AwaitAll = All, HedgeAll, true
	q.Timeout = func(context.Context) time.Duration { return WatchDelay }
	found, err = d.Collect(ctx, d.pl, q)
	return err == nil && quorumMatches(&found, d.Self), err
}

// recentAtOnce keeps an answer below some MiB.
const recentAtOnce = MaxOps / 2

// quorumMatches reports whether a quorum holds the same items as a node, of the one kind that was counted.
func quorumMatches(f *ReadResult, id kv.NodeID) bool {
	counted := func(r Reply) bool {
		return r.Err == nil && r.Standing && r.Under != nil && len(r.Under.Counts) == 1 && r.Under.Counts[0].Known
	}
	own := slices.IndexFunc(f.Replies, func(r Reply) bool { return r.From == id && counted(r) })
	t := f.Plan.NewTally(Quorum)
	for _, r := range f.Replies {
		if own >= 0 && counted(r) && r.Under.Counts[0].Alike(f.Replies[own].Under.Counts[0].Items) {
			t.Yes(r.From)
		}
	}
	return t.Progress() == Reached
}

// copyDiffering stores again those of the items on which the owners differ. of returns the findings on each.
func (d *decision) copyDiffering(ctx context.Context, found *ReadResult, items []Item, of func(i int) ReadResult) error {
	var unlike []Item
	size := 0
	for i, item := range items {
		if one := of(i); len(one.StaleOwners()) > 0 || !found.HasReplyFrom(d.Self) {
			unlike, size = append(unlike, item), size+4*item.Of(d.key).Size()+kv.SizeHint(one.Merged)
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
func (d *decision) eachPage(ctx context.Context, kind kv.ItemKind, do func(found *ReadResult, names []string) error) error {
	for from, more := "", true; more; {
		found, err := d.readPage(ctx, &Under{Ranges: []Range{{Kind: kind, From: from, Limit: MaxOps}}})
		if err != nil {
			return err
		}
		names, end, cut := found.ListNames(0)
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

// resultOfItem returns the findings on an item of the first range.
func resultOfItem(f *ReadResult, name string) ReadResult {
	return f.Project(func(h *Found) kv.Record { return h.Pages[0].FindRecord(name) })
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
	ctx, cancel := d.WithTimeout(ctx, d.Defaults.Timeout)
	defer cancel()
	ops := append(make([]Op, 0, 1+len(items)), Op{Verb: VerbResend})
	for _, i := range items {
		ops = append(ops, Op{Verb: VerbResend, Item: i})
	}
	in := WriteRequest{Put: Put{Options: Options{N: d.pl.N, W: Quorum}, Key: d.key, Ops: ops}, Width: max(d.pl.N, d.pl.MaxN), Fresh: true}
	in.Home, in.IsCopy = d, true
	s, err := d.AssignAfterRead(ctx, d.pl, in, d.quorumRequest(in.ItemsToRead()))
	if err != nil || len(s.Changes) == 0 {
		return err
	}
	if _, err = s.Run(ctx); err != nil {
		return NotStarted(err)
	}
	return d.awaitLocalCommit(s)
}
