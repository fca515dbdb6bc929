package executor

import (
	"context"
	"slices"
	"sync"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/node/resp/command"
)

// The home of a script sends the script's messages, because only the home knows the order in which scripts ran. The
// reply that it stores for retries has the messages too. If the client's node gets that stored reply, the home may have
// died before it sent them, so that node sends them again, and each hub drops what it has already delivered.

// Batch is the messages of one script or transaction.
type Batch struct {
	ID     uint64 // random, and never 0
	Bucket string
	Parts  [][]byte // each channel, followed by its message
}

// LocalSubscribers delivers pub/sub messages to the clients of this node.
type LocalSubscribers interface {
	// DeliverOnce delivers the parts of a [Batch], unless a batch with that id was delivered recently.
	DeliverOnce(id uint64, bucket string, parts [][]byte)
}

// RemoteSubscribers delivers pub/sub messages to the clients of the other live nodes.
type RemoteSubscribers interface {
	// PublishBatches has the nodes deliver the batches in order, and returns when they have replied or timed out.
	PublishBatches(ctx context.Context, batches []Batch)
}

// outbox sends batches to the subscribers of all nodes, in the order in which they were added. It has no goroutine:
// the request that has added a batch also waits for it, and sends whatever is queued when no other request does. So the
// limits on requests bound the queue.
type outbox struct {
	local   LocalSubscribers
	remote  RemoteSubscribers
	sending chan struct{} // holds a token while a request sends

	mu    sync.Mutex
	queue []queuedBatch
}

type queuedBatch struct {
	Batch

	sent chan struct{} // closed once all live nodes have replied or timed out
}

// outboxBytes bounds the batches that are sent together, unless the first one is larger.
const outboxBytes = 1 << 20

// newEffect returns the effect of a program that has published a batch.
func (o *outbox) newEffect(b Batch) coordinator.Effect {
	return func() func(context.Context) {
		sent := make(chan struct{})
		o.mu.Lock()
		defer o.mu.Unlock()
		o.queue = append(o.queue, queuedBatch{b, sent})
		// The sending has a deadline of its own, and must not end with the request that happens to do it.
		return func(ctx context.Context) { o.sendUntil(context.WithoutCancel(ctx), sent) }
	}
}

// sendUntil sends queued batches, or waits for another request that does, until sent is closed.
func (o *outbox) sendUntil(ctx context.Context, sent <-chan struct{}) {
	for {
		select {
		case <-sent:
			return
		case o.sending <- struct{}{}:
		}
		select {
		case <-sent:
		default:
			o.sendNext(ctx)
		}
		<-o.sending
	}
}

// sendNext sends the first batches of the queue, which is not empty.
func (o *outbox) sendNext(ctx context.Context) {
	var batches []Batch
	o.mu.Lock()
	size := 0
	for _, q := range o.queue {
		if size += command.TotalLength(q.Parts) + len(q.Parts); size > outboxBytes && len(batches) > 0 {
			break
		}
		batches = append(batches, q.Batch)
	}
	taken := slices.Clone(o.queue[:len(batches)])
	o.queue = slices.Delete(o.queue, 0, len(batches))
	o.mu.Unlock()
	PublishBatches(ctx, o.local, o.remote, batches)
	for _, q := range taken {
		close(q.sent)
	}
}

// PublishBatches delivers batches first to the subscribers on this node and then to those on other nodes.
func PublishBatches(ctx context.Context, hub LocalSubscribers, others RemoteSubscribers, batches []Batch) {
	for _, b := range batches {
		hub.DeliverOnce(b.ID, b.Bucket, b.Parts)
	}
	others.PublishBatches(ctx, batches)
}
