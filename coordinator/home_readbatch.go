package coordinator

import (
	"context"
	"sync"

	"github.com/starling-kv/starling/kv"
)

// A read at the home needs its key to itself, and so waits for the writes before it. If each read took a turn of its own,
// the writes between two reads could not share a round with the others. Reads that wait for the same key therefore take one
// turn together, and one confirmation serves all of them.

// maxBatchedReads bounds how long a batch keeps writers from their key.
const maxBatchedReads = 128

// readBatch is a set of reads of one key that have arrived before the first of them got its turn.
type readBatch struct {
	id      readBatchID
	queries []*Under // guarded by readBatches.mu while the batch is open

	done    chan struct{} // closed once the fields below are set
	replies []FetchReply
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
func (r *readBatches) join(id readBatchID, under *Under) (b *readBatch, index int) {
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
func (c *Sequencer) serveExact(ctx context.Context, pl Plan, key kv.Key, under *Under) (FetchReply, error) {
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
		return FetchReply{}, c.markBusy(ErrQueueTimeout)
	}
	if c.Turn != nil {
		c.Turn(place)
	}
	if b.expired && ctx.Err() == nil {
		return c.serveExact(ctx, pl, key, under)
	}
	return b.result(index)
}

func (b *readBatch) result(index int) (FetchReply, error) {
	if b.err != nil {
		return FetchReply{}, b.err
	}
	return b.replies[index], nil
}

// readAll runs the reads of a batch in this node's store, and has a quorum confirm that this node is still the home.
func (d *decision) readAll(ctx context.Context, b *readBatch) error {
	d.homes.reads.seal(b)
	b.replies = b.replies[:0]
	for _, under := range b.queries {
		q := ReadRequest{Key: b.id.key, LocalOnly: true}
		if under != nil {
			d.Clock.Hear(under.Clock)
			q.Under = new(*under) // collect changes it, and the caller may be sending it to another node
		}
		found, err := d.Collect(ctx, d.pl, q)
		if err != nil {
			return NotStarted(err)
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
