package read

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/internal/notify"
	"github.com/starling-kv/starling/kv"
)

// maxMatchesInFlight is the number of unanswered batches from which further keys wait, and gather in the next batch.
// An idle node thus sends every key immediately, and the batches grow with the load.
const maxMatchesInFlight = 2

// matchTarget is what all keys of a batch have in common.
type matchTarget struct {
	node   kv.NodeID
	fence  uint64
	bucket string
}

// matchQueues combines the keys of concurrent reads into batches. The zero value is ready.
//
// Invariant: a key joins only a batch that has not been sent. The reply to an earlier batch could predate a write
// that was acknowledged before the read began.
type matchQueues struct {
	mu   sync.Mutex
	busy map[matchTarget]matchQueue // only the targets with batches in flight
}

type matchQueue struct {
	inFlight int
	waiting  *matchBatch // nil if no key waits
}

// matchBatch is one call of [message.Matcher.Match].
type matchBatch struct {
	rd      *Reader
	target  matchTarget
	request message.MatchRequest
	ctx     deadline.Context
	begun   time.Time // when the first key joined, so that the time in the queue counts toward the hedge delay

	// The mutex of the queues guards these fields.
	timer     *time.Timer
	waiters   []chan struct{} // signaled whenever the state changes
	isOverdue bool            // the hedge delay has passed, and the batch no longer counts as in flight

	state atomic.Int32
	same  []bool // the reply, once the batch has ended; nil if there is none
}

// The states of a [matchBatch].
const (
	matchPending = iota
	matchHedged  // the reads should also ask another replica
	matchEnded
)

// enqueueMatches adds keys to the target's next batch. It returns that batch, and the index of the first key in it.
func (rd *Reader) enqueueMatches(target matchTarget, keys []message.KeyDigest, wake chan struct{}) (b *matchBatch, first int) {
	qs := &rd.matches
	qs.mu.Lock()
	q := qs.busy[target]
	if q.waiting == nil {
		q.waiting = rd.newMatchBatch(target)
	}
	b, first = q.waiting, len(q.waiting.request.Keys)
	b.request.Keys, b.waiters = append(b.request.Keys, keys...), append(b.waiters, wake)
	isFull := len(b.request.Keys) > message.MaxMatchKeys-MaxValueReads
	next := qs.advanceQueue(target, q, isFull)
	qs.mu.Unlock()
	next.send()
	return b, first
}

// advanceQueue stores q as the target's queue. If its waiting batch may leave, or if force is set, it returns that
// batch, which the caller must send. The caller holds mu.
func (qs *matchQueues) advanceQueue(target matchTarget, q matchQueue, force bool) (next *matchBatch) {
	if q.waiting != nil && (force || q.inFlight < maxMatchesInFlight) {
		next, q = q.waiting, matchQueue{inFlight: q.inFlight + 1}
	}
	switch {
	case q.inFlight == 0:
		delete(qs.busy, target)
	case qs.busy == nil:
		qs.busy = map[matchTarget]matchQueue{target: q}
	default:
		qs.busy[target] = q
	}
	return next
}

func (rd *Reader) newMatchBatch(target matchTarget) *matchBatch {
	b := &matchBatch{rd: rd, target: target, begun: time.Now()}
	b.request = message.MatchRequest{Fence: target.fence, Bucket: target.bucket}
	b.ctx = deadline.Context{Parent: rd.pool.Lifetime, At: b.begun.Add(rd.pool.Defaults.Timeout)}
	b.timer = time.AfterFunc(rd.pool.Latencies.HedgeDelay(target.node), b.handleDelay)
	return b
}

// send makes the call. It does nothing if b is nil.
func (b *matchBatch) send() {
	if b == nil {
		return
	}
	pool := b.rd.pool
	b.request.Clock = pool.Clock.Now()
	pool.Matcher.Match(&b.ctx, b.target.node, &b.request, func(reply message.MatchReply, err error) {
		b.ctx.Cancel()
		took := time.Since(b.begun)
		if err != nil || len(reply.Same) != len(b.request.Keys) {
			b.end(nil, max(took, fanout.HedgeCap)) // a quick failure must not make the node look fast
			return
		}
		pool.Clock.Hear(reply.Clock)
		b.end(reply.Same, took)
	})
}

// handleDelay is called after the hedge delay, and again when the reads must give the node up. The first call sends
// the keys that wait for the node, so that a frozen node or a lost message holds nothing back.
func (b *matchBatch) handleDelay() {
	pool, qs := b.rd.pool, &b.rd.matches
	qs.mu.Lock()
	keys := len(b.request.Keys)
	if state := b.state.Load(); b.isOverdue || state == matchEnded {
		if qs.mu.Unlock(); state == matchPending {
			pool.Counters.Rescues.Add(uint64(keys))
		}
		b.end(nil, time.Since(b.begun))
		return
	}
	b.isOverdue = true
	b.timer.Reset(fanout.ReplicaDelay(&b.ctx, 0))
	next := qs.leaveQueue(b)
	pool.Latencies.Observe(b.target.node, fanout.HedgeCap, false) // counts as one late reply, whatever the estimate is
	if pool.HedgeBudget.Spend(min(keys, fanout.BudgetBurst)) {
		pool.Counters.Hedges.Add(uint64(keys))
		b.state.Store(matchHedged)
		defer b.wakeReads()
	}
	qs.mu.Unlock()
	next.send()
}

// leaveQueue stops counting b as in flight. It returns the batch that the caller must send, which is b itself if that
// was still waiting. The caller holds mu.
func (qs *matchQueues) leaveQueue(b *matchBatch) (next *matchBatch) {
	q := qs.busy[b.target]
	q.inFlight--
	return qs.advanceQueue(b.target, q, q.waiting == b)
}

// end sets the result of a batch that has been sent. Only the first call has an effect.
func (b *matchBatch) end(same []bool, took time.Duration) {
	qs := &b.rd.matches
	qs.mu.Lock()
	if b.state.Load() == matchEnded {
		qs.mu.Unlock()
		return
	}
	var next *matchBatch
	if !b.isOverdue {
		next = qs.leaveQueue(b)
		b.rd.pool.Latencies.Observe(b.target.node, took, same != nil)
	}
	b.same = same
	b.state.Store(matchEnded)
	b.timer.Stop()
	qs.mu.Unlock()
	next.send()
	b.wakeReads()
}

// wakeReads needs no lock, because no read joins a batch that has left its queue.
func (b *matchBatch) wakeReads() {
	for _, wake := range b.waiters {
		notify.Set(wake)
	}
}
