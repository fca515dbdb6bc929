package home

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/internal/list"
	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// ReadAtHome reads a key's record, and the collection items that query names, at the key's home (the replica
// that orders its writes). It is a [read.HomeReader].
func (sq *Sequencer) ReadAtHome(ctx context.Context, pl quorum.Plan, key kv.Key, query *message.ItemQuery) (read.Result, error) {
	// The read may have an n of its own, but a home must catch up and take over with the bucket's quorums.
	pl, err := sq.planForHome(pl.View, key)
	if err != nil {
		return read.Result{}, err
	}
	fanout.NoteReadPlan(trace.From(ctx), &pl, key, quorum.Quorum)
	c := &homeCall[read.Reply]{sq: sq, isRead: true}
	defer c.releaseID()
	c.send = func(ctx context.Context, pl quorum.Plan, to kv.NodeID, _ kv.WriteID, retry message.RetryInfo, done func(read.Reply, error)) {
		req := message.ExactRequest{FetchRequest: message.FetchRequest{Key: key, ItemQuery: query}, Retry: retry}
		sq.sendExact(ctx, pl, to, req, func(got message.FetchReply, err error) {
			done(read.Reply{FetchReply: got, From: to, Owner: to}, err)
		})
	}
	r, err := c.run(ctx, pl)
	if err != nil {
		return read.Result{}, err
	}
	found := read.Result{Plan: pl.RestrictTo(r.From), Replies: []read.Reply{r}, FromHome: true}
	if found.Tally = found.Plan.NewTally(quorum.One); query != nil {
		found.Items = query.Items
	}
	found.Merge(r)
	sq.reader.ObserveClocks(found.Replies)
	return found, nil
}

// planForHome returns the quorums that the home of a key must use.
func (sq *Sequencer) planForHome(v ring.View, key kv.Key) (quorum.Plan, error) {
	b, err := sq.pool.BucketOf(key)
	if err != nil {
		return quorum.Plan{}, err
	}
	return sq.pool.ResolveN(key.Bucket, &b, message.Options{}).BuildPlan(v, key)
}

func (sq *Sequencer) sendExact(
	ctx context.Context, pl quorum.Plan, to kv.NodeID, req message.ExactRequest, done func(message.FetchReply, error),
) {
	if to == sq.pool.Self {
		done(sq.readAsHome(ctx, pl, req.Key, req.ItemQuery))
		return
	}
	fanout.CallAsync(pl, func(f message.Fence, done func(message.FetchReply, error)) {
		req.Fence = f
		sq.pool.Replicas.Exact(ctx, to, req, done)
	}, done)
}

// ServeExact serves a linearizable read that another node has sent here because this node is the key's
// leader.
func (sq *Sequencer) ServeExact(ctx context.Context, req message.ExactRequest) (got message.FetchReply, err error) {
	v := sq.pool.Cluster.View()
	if v.Digest() != req.Fence.Digest {
		return got, &message.StaleViewError{View: v}
	}
	pl, err := sq.planForHome(v, req.Key)
	if err != nil {
		return got, err
	}
	if !pl.Owns(sq.pool.Self) {
		return got, message.ErrNotOwner
	}
	ctx, cancel := sq.pool.WithTimeout(ctx, fanout.ReplyTimeout(ctx))
	defer cancel()
	to := sq.chooseHome(pl, &req.Retry)
	return callHome(ctx, sq, to, func(to kv.NodeID, done func(message.FetchReply, error)) {
		sq.sendExact(ctx, pl, to, req, done)
	})
}

// readItems reads collection items directly from this node's store. ok is false if a full read is necessary:
// a value is stored outside its record, or the disk may have lost a record.
func (hr *homeRequest) readItems(items []message.Item) (records []kv.Record, ok bool) {
	records = make([]kv.Record, len(items))
	for i, item := range items {
		slot := kv.Slot{Partition: uint16(hr.pl.Partition), Key: item.Of(hr.key)}
		if records[i], ok = hr.sq.pool.Local.Item(slot); !ok || records[i].Outside() {
			return nil, false
		}
	}
	return records, true
}

// A key's leader runs concurrent reads of the key in batches, one batch at a time. That has two benefits. The
// leader asks a quorum only once per batch whether it is still the leader. And it locks the key at most once
// per batch, which interrupts the queued writes less often, so that more of them commit together.

// maxBatchedReads bounds the reads of one batch, and so how long the batch blocks writers of its key.
const maxBatchedReads = 128

// readBatch is a set of reads of one key that run together. Reads may join until the batch starts reading.
type readBatch struct {
	id      readBatchID
	queries []*message.ItemQuery // guarded by readBatches.mu until the batch is sealed
	sealed  bool                 // guarded by readBatches.mu
	after   <-chan struct{}      // closed when the previous readBatch of the key has ended; nil if there was none

	done    chan struct{} // closed once the fields below are set
	replies []message.FetchReply
	err     error
	expired bool // the goroutine that ran this batch hit its deadline; reads with later deadlines may retry
}

// readBatchID identifies the reads that may share a batch: they must have the same key and need the same
// quorum.
type readBatchID struct {
	key     kv.Key
	view    uint64
	n, maxN int
}

// readBatches tracks the newest unfinished [readBatch] of each key. The zero value is ready, and safe for
// concurrent use.
type readBatches struct {
	mu     sync.Mutex
	latest map[readBatchID]*readBatch
}

// joinBatch adds a read to a batch, and returns its index there. The read with index 0 must run the batch.
func (r *readBatches) joinBatch(id readBatchID, query *message.ItemQuery) (b *readBatch, index int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if b = r.latest[id]; b == nil || b.sealed || len(b.queries) == maxBatchedReads {
		if r.latest == nil {
			r.latest = make(map[readBatchID]*readBatch)
		}
		next := &readBatch{id: id, done: make(chan struct{})}
		if b != nil && b.sealed {
			next.after = b.done
		}
		b, r.latest[id] = next, next
	}
	b.queries = append(b.queries, query)
	return b, len(b.queries) - 1
}

// sealBatch stops further reads from joining b, which is about to read the store. A read that joined later
// could miss a write that was acknowledged before that read began.
func (r *readBatches) sealBatch(b *readBatch) {
	r.mu.Lock()
	defer r.mu.Unlock()
	b.sealed = true
}

// endBatch wakes the other reads of a batch, and the key's next batch.
func (r *readBatches) endBatch(b *readBatch) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.latest[b.id] == b {
		delete(r.latest, b.id)
	}
	close(b.done)
}

// readAsHome reads a key on this node, as the key's home (leader). The reply shows every acknowledged write,
// and only committed ones.
func (sq *Sequencer) readAsHome(ctx context.Context, pl quorum.Plan, key kv.Key, query *message.ItemQuery) (message.FetchReply, error) {
	b, index := sq.homes.reads.joinBatch(readBatchID{key, pl.View.Digest(), pl.N, pl.MaxN}, query)
	if index == 0 {
		b.err = sq.runReadBatch(ctx, pl, b)
		b.expired = b.err != nil && ctx.Err() != nil
		sq.homes.reads.endBatch(b)
		return b.resultAt(index)
	}
	arrival := sq.homes.arrivals.Add(1)
	if !awaitBatch(ctx, b.done) {
		return message.FetchReply{}, sq.markBusy(fanout.ErrQueueTimeout)
	}
	if sq.pool.OnResume != nil {
		sq.pool.OnResume(arrival)
	}
	if b.expired && ctx.Err() == nil {
		return sq.readAsHome(ctx, pl, key, query)
	}
	return b.resultAt(index)
}

// awaitBatch waits for a batch that another read runs. It returns false if ctx ends first.
func awaitBatch(ctx context.Context, done <-chan struct{}) bool {
	defer trace.From(ctx).EndWait(trace.StageKey, 0, time.Now())
	select {
	case <-done:
		return true
	case <-ctx.Done():
		return false
	}
}

func (b *readBatch) resultAt(index int) (message.FetchReply, error) {
	if b.err != nil {
		return message.FetchReply{}, b.err
	}
	return b.replies[index], nil
}

// runReadBatch runs the reads of a batch in this node's store, and has a quorum confirm that this node is
// still the key's leader.
func (sq *Sequencer) runReadBatch(ctx context.Context, pl quorum.Plan, b *readBatch) error {
	unlocked := &homeRequest{sq: sq, pl: pl, key: b.id.key.Own(), arrival: sq.homes.arrivals.Add(1)}
	if b.after != nil {
		if !awaitBatch(ctx, b.after) {
			return sq.markBusy(fanout.ErrQueueTimeout)
		}
		unlocked.noteResume()
	}
	if unlocked.readUnlocked(ctx, b) {
		_, err := unlocked.readQuorum(ctx, nil)
		if err = unlocked.handleError(err); !errors.Is(err, errDeposed) {
			return sq.markBusy(err)
		}
	}
	return sq.runAsHome(ctx, pl, b.id.key, true, func(hr *homeRequest) error {
		if err := hr.readBatchLocally(ctx, b); err != nil {
			return err
		}
		hr.sq.homes.unlock(hr.locks) // the reads are done, so writers need not wait while a quorum confirms the leadership
		hr.locks = heldLocks{}
		_, err := hr.readQuorum(ctx, nil)
		return err
	})
}

// readBatchLocally stops further reads from joining b, and runs b's reads against this node's store.
func (hr *homeRequest) readBatchLocally(ctx context.Context, b *readBatch) error {
	hr.sq.homes.reads.sealBatch(b)
	b.replies = b.replies[:0]
	for _, query := range b.queries {
		q := read.Request{Key: b.id.key, LocalOnly: true}
		if query != nil {
			hr.sq.pool.Clock.Hear(query.Clock)
			q.ItemQuery = new(*query) // copy the query: Collect changes it, and the caller may be sending it to another node
		}
		found, err := hr.sq.reader.Collect(ctx, hr.pl, q)
		if err != nil {
			return message.NotStarted(err)
		}
		b.replies = append(b.replies, found.Replies[0].FetchReply)
	}
	return hr.checkOwnLog()
}

// fetchNames lists the keys that req selects on a quorum of replicas, which includes this node. It returns
// one list for each replica.
func (hr *homeRequest) fetchNames(ctx context.Context, req message.ListRequest) ([]list.NodeList, error) {
	pl, tally := hr.pl, hr.pl.NewTally(quorum.Quorum)
	owners := tally.Owners()
	calls := fanout.NewCalls[kv.NodeID, message.ListReply](hr.sq.pool, len(owners))
	for _, id := range owners {
		calls.Go(id, func() (message.ListReply, error) {
			return fanout.Call(pl, func(f message.Fence) (message.ListReply, error) {
				fenced := req
				fenced.Fence = f
				return hr.sq.pool.Replicas.Names(ctx, id, fenced)
			})
		})
	}
	var lists []list.NodeList
	for hasOwn := false; !hasOwn || tally.Progress() != quorum.Reached; calls.Open-- {
		if calls.Open == 0 || tally.Progress() == quorum.Lost {
			return nil, message.NotStarted(list.ShortfallError(ctx, pl, tally))
		}
		a := <-calls.Results // cannot block forever, because each call returns when ctx ends
		if stale := message.NewerView(pl, a.Err); stale != nil {
			return nil, stale
		}
		switch {
		case a.Err != nil && a.From == hr.sq.pool.Self:
			return nil, message.NotStarted(a.Err)
		case a.Err != nil:
			tally.No(a.From, a.Err)
			continue
		case slices.Contains(a.Value.OutOfSync, uint16(pl.Partition)):
			tally.No(a.From, quorum.ErrNotInSync)
		default:
			tally.Yes(a.From)
		}
		lists, hasOwn = append(lists, list.NodeList{ListReply: a.Value, From: a.From}), hasOwn || a.From == hr.sq.pool.Self
	}
	return lists, nil
}
