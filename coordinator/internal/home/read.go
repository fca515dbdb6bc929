package home

import (
	"context"
	"slices"
	"sync"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/internal/list"
	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

// readAtHome reads a key's own record, and the items that under names, at the key's home. It is a [read.HomeReader].
func (c *Sequencer) readAtHome(ctx context.Context, pl quorum.Plan, key kv.Key, under *message.Under) (read.Result, error) {
	e := &homeCall[read.Reply]{Sequencer: c, delay: fanout.HomeDelay, home: true}
	defer e.releaseID()
	e.send = func(ctx context.Context, pl quorum.Plan, to kv.NodeID, _ kv.WriteID, t message.Trip, done func(read.Reply, error)) {
		req := message.ExactRequest{FetchRequest: message.FetchRequest{Key: key, Under: under}, Trip: t}
		c.sendExact(ctx, pl, to, req, func(got message.FetchReply, err error) {
			done(read.Reply{FetchReply: got, From: to, Owner: to}, err)
		})
	}
	r, err := e.run(ctx, pl)
	if err != nil {
		return read.Result{}, err
	}
	found := read.Result{Plan: pl.RestrictTo(r.From), Replies: []read.Reply{r}, FromHome: true}
	if found.Tally = found.Plan.NewTally(quorum.One); under != nil {
		found.Items = under.Items
	}
	found.Merge(r)
	c.ObserveClocks(found.Replies)
	return found, nil
}

func (c *Sequencer) sendExact(
	ctx context.Context, pl quorum.Plan, to kv.NodeID, req message.ExactRequest, done func(message.FetchReply, error),
) {
	if to == c.Self {
		done(c.serveExact(ctx, pl, req.Key, req.Under))
		return
	}
	fanout.CallAsync(pl, func(f message.Fence, done func(message.FetchReply, error)) {
		req.Fence = f
		c.Replicas.Exact(ctx, to, req, done)
	}, done)
}

// Exactly serves a read that another node has sent to this node as the key's home.
func (c *Sequencer) Exactly(ctx context.Context, req message.ExactRequest) (got message.FetchReply, err error) {
	v := c.Cluster.View()
	if v.Digest() != req.Fence.Digest {
		return got, &message.StaleViewError{View: v}
	}
	b, err := c.BucketOf(req.Key)
	if err != nil {
		return got, err
	}
	pl, err := quorum.NewPlan(v, req.Key, b.Wide(c.Defaults.N))
	if err != nil {
		return got, err
	}
	if !pl.Owns(c.Self) {
		return got, message.ErrNotOwner
	}
	ctx, cancel := c.WithTimeout(ctx, fanout.ReplyTimeout(ctx))
	defer cancel()
	to := c.chooseHome(pl, &req.Trip)
	return callHome(ctx, c, to, func(done func(message.FetchReply, error)) { c.sendExact(ctx, pl.WithWidths(b.Widths), to, req, done) })
}

// readItems reads items directly from this node's store. ok is false if a full read is necessary: d is nil, a value is
// external, or the disk may have lost a record.
func (d *decision) readItems(items []message.Item) (records []kv.Record, ok bool) {
	if d == nil {
		return nil, false
	}
	records = make([]kv.Record, len(items))
	for i, item := range items {
		if records[i], ok = d.Local.Item(kv.Slot{Partition: uint16(d.pl.Partition), Key: item.Of(d.key)}); !ok || records[i].Outside() {
			return nil, false
		}
	}
	return records, true
}

// A read at the home locks its key exclusively, and so waits for the writes before it. If each read took the lock
// separately, the writes between two reads could not share a round with the others. Reads that wait for the same key
// therefore take the lock together, and one confirmation serves all of them.

// maxBatchedReads bounds how long a batch keeps writers from their key.
const maxBatchedReads = 128

// readBatch is a set of reads of one key that arrived before the first of them got the lock.
type readBatch struct {
	id      readBatchID
	queries []*message.Under // guarded by readBatches.mu while the batch is open

	done    chan struct{} // closed once the fields below are set
	replies []message.FetchReply
	err     error
	expired bool // the first read has run out of time; the others may have more
}

// readBatchID says which reads may share a batch: they must count the same quorum.
type readBatchID struct {
	key     kv.Key
	view    uint64
	n, wide int
}

// readBatches has the batches that still take reads. The zero value is ready, and safe for concurrent use.
type readBatches struct {
	mu   sync.Mutex
	open map[readBatchID]*readBatch
}

// join adds a read to a batch, and returns its index there. The read with index 0 must run the batch.
func (r *readBatches) join(id readBatchID, under *message.Under) (b *readBatch, index int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if b = r.open[id]; b == nil || len(b.queries) == maxBatchedReads {
		if r.open == nil {
			r.open = make(map[readBatchID]*readBatch)
		}
		b = &readBatch{id: id, done: make(chan struct{})}
		r.open[id] = b
	}
	b.queries = append(b.queries, under)
	return b, len(b.queries) - 1
}

// seal makes a batch take no more reads. A read that arrives later must see the writes that follow this batch.
func (r *readBatches) seal(b *readBatch) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.open[b.id] == b {
		delete(r.open, b.id)
	}
}

// serveExact reads a key as its home. The reply shows every acknowledged write, and only committed ones.
func (c *Sequencer) serveExact(ctx context.Context, pl quorum.Plan, key kv.Key, under *message.Under) (message.FetchReply, error) {
	b, index := c.homes.reads.join(readBatchID{key, pl.View.Digest(), pl.N, pl.MaxN}, under)
	if index == 0 {
		b.err = c.runAsHome(ctx, pl, key, true, func(d *decision) error { return d.readAll(ctx, b) })
		b.expired = b.err != nil && ctx.Err() != nil
		c.homes.reads.seal(b)
		close(b.done)
		return b.result(index)
	}
	place := c.homes.arrivals.Add(1)
	select {
	case <-b.done:
	case <-ctx.Done():
		return message.FetchReply{}, c.markBusy(fanout.ErrQueueTimeout)
	}
	if c.Turn != nil {
		c.Turn(place)
	}
	if b.expired && ctx.Err() == nil {
		return c.serveExact(ctx, pl, key, under)
	}
	return b.result(index)
}

func (b *readBatch) result(index int) (message.FetchReply, error) {
	if b.err != nil {
		return message.FetchReply{}, b.err
	}
	return b.replies[index], nil
}

// readAll runs the reads of a batch in this node's store, and has a quorum confirm that this node is still the home.
func (d *decision) readAll(ctx context.Context, b *readBatch) error {
	d.homes.reads.seal(b)
	b.replies = b.replies[:0]
	for _, under := range b.queries {
		q := read.Request{Key: b.id.key, LocalOnly: true}
		if under != nil {
			d.Clock.Hear(under.Clock)
			q.Under = new(*under) // collect changes it, and the caller may be sending it to another node
		}
		found, err := d.Collect(ctx, d.pl, q)
		if err != nil {
			return message.NotStarted(err)
		}
		b.replies = append(b.replies, found.Replies[0].FetchReply)
	}
	if err := d.checkOwnLog(); err != nil {
		return err
	}
	d.homes.unlock(d.locks) // writers need not wait for the confirmation: the reads have happened
	d.locks = heldLocks{}
	_, err := d.readQuorum(ctx, nil)
	return err
}

// fetchNames returns the lists of this node and of a quorum of the group's replicas.
func (d *decision) fetchNames(ctx context.Context, req message.ListRequest) ([]list.NodeList, error) {
	pl, tally := d.pl, d.pl.NewTally(quorum.Quorum)
	owners := tally.Owners()
	calls := fanout.NewCalls[kv.NodeID, message.ListReply](d.Pool, len(owners))
	for _, id := range owners {
		calls.Go(id, func() (message.ListReply, error) {
			return fanout.Call(pl, func(f message.Fence) (message.ListReply, error) {
				fenced := req
				fenced.Fence = f
				return d.Replicas.Names(ctx, id, fenced)
			})
		})
	}
	var lists []list.NodeList
	for hasOwn := false; !hasOwn || tally.Progress() != quorum.Reached; calls.Open-- {
		if calls.Open == 0 || tally.Progress() == quorum.Lost {
			return nil, message.NotStarted(list.ShortfallError(ctx, pl, tally))
		}
		a := <-calls.Results // every call ends with ctx
		if stale := message.NewerView(pl, a.Err); stale != nil {
			return nil, stale
		}
		switch {
		case a.Err != nil && a.From == d.Self:
			return nil, message.NotStarted(a.Err)
		case a.Err != nil:
			tally.No(a.From, a.Err)
			continue
		case slices.Contains(a.Value.Behind, uint16(pl.Partition)):
			tally.No(a.From, quorum.ErrNotInSync)
		default:
			tally.Yes(a.From)
		}
		lists, hasOwn = append(lists, list.NodeList{ListReply: a.Value, From: a.From}), hasOwn || a.From == d.Self
	}
	return lists, nil
}
