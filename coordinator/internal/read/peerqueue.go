package read

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/base/notify"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
)

// This file sends and hedges the calls of all batched reads: the matches of [Reader.ReadValues], and the fetches of a
// [Round].

const (
	// maxCallsInFlight is the number of unanswered calls for one target from which further keys wait, and gather in the next
	// call. An idle node thus sends every key immediately, and the calls grow with the load.
	maxCallsInFlight = 2
	// maxSharedFetches limits the fetches that gather in one call, because each may return a record and items.
	maxSharedFetches = 128
	// latencyPerFetch is about how long a node takes for each additional fetch of a call. This time is left out of the node's
	// latency estimate, so that large calls do not make the node look slow.
	latencyPerFetch = 20 * time.Microsecond
)

// callTarget is what all keys of a call have in common. A call waits only for others with the same target, so a match is
// never held up by fetches that wait for a disk.
type callTarget struct {
	node    kv.NodeID
	timeout time.Duration

	// These are zero for fetches, each of which has its own.
	fence  uint64
	bucket string
}

// peerQueues combines the keys of concurrent reads into shared calls. The zero value is ready.
//
// Invariant: a key joins only a call that has not been sent. The reply to an earlier call could predate a write
// that was acknowledged before the read began.
type peerQueues struct {
	mu     sync.Mutex
	byPeer map[kv.NodeID][]*sharedCall // the calls that wait or are in flight, until they are overdue
}

// sharedCall is one call of [message.Matcher.Match] or [message.Replicas.FetchAll].
type sharedCall struct {
	rd         *Reader
	target     callTarget
	ctx        deadline.Context
	begun      time.Time // when the first key joined, so that the time in the queue counts toward the hedge delay
	hedgeDelay time.Duration

	// The mutex of the queues guards these fields.
	match     message.MatchRequest
	fetches   message.FetchRequests
	timer     *time.Timer
	waiters   []chan struct{} // signaled whenever the state changes
	isSent    bool
	isOverdue bool // the hedge delay has passed

	state atomic.Int32
	reply sharedReply   // valid once the call has ended
	took  time.Duration // likewise
}

// sharedReply has one result for each key of a call, or none if the call has failed.
type sharedReply struct {
	same      []bool
	fetched   message.FetchReplies
	isMissing bool // the node has not responded at all
}

// The states of a [sharedCall].
const (
	callPending = iota
	callHedged  // the reads should also ask another replica
	callEnded
)

// enqueueMatches adds keys to the target's next call. It returns that call, and the index of the first key in it.
func (rd *Reader) enqueueMatches(target callTarget, keys []message.KeyDigest, wake chan struct{}) (c *sharedCall, first int) {
	return rd.joinCall(target, message.MaxMatchKeys-len(keys), wake, func(c *sharedCall) { c.match.Keys = append(c.match.Keys, keys...) })
}

// beginFetch sends fetches to a node, and takes ownership of reqs. It returns their call, and the index of the first of them in it.
//
//nolint:contextcheck,fatcontext // a call may serve several requests, so it has a context of its own
func (rd *Reader) beginFetch(
	ctx context.Context, to kv.NodeID, timeout time.Duration, reqs message.FetchRequests, wake chan struct{},
) (c *sharedCall, first int) {
	target, rec := callTarget{node: to, timeout: timeout}, trace.From(ctx)
	// A trace cannot follow a call that other reads share, and waiting for a distant node would cost a long round trip.
	if to != rd.pool.Self && !rec.IsTracing() && !deadline.IsDistant(rd.pool.RoundTrip(to)) {
		return rd.joinCall(target, maxSharedFetches-len(reqs), wake, func(c *sharedCall) { c.addFetches(reqs) })
	}
	c = rd.newCall(target)
	c.ctx.Parent, c.fetches, c.waiters = rd.pool.LifetimeFor(rec), reqs, []chan struct{}{wake}
	c.sendUnshared()
	return c, 0
}

// joinCall lets addKeys extend the target's waiting call. If that has more than maxEarlier keys, it leaves, and a new one takes
// its place. joinCall returns the extended call, and the index of the first new key.
func (rd *Reader) joinCall(target callTarget, maxEarlier int, wake chan struct{}, addKeys func(*sharedCall)) (c *sharedCall, first int) {
	qs := &rd.queues
	qs.mu.Lock()
	var full *sharedCall
	if c, _ = qs.findWaiting(target); c != nil && c.countKeys() > maxEarlier {
		full, c = c, nil
		full.isSent = true
	}
	if c == nil {
		c = rd.newCall(target)
		c.timer = time.AfterFunc(c.hedgeDelay, c.handleDelay)
		if qs.byPeer == nil {
			qs.byPeer = make(map[kv.NodeID][]*sharedCall)
		}
		qs.byPeer[target.node] = append(qs.byPeer[target.node], c)
	}
	first, c.waiters = c.countKeys(), append(c.waiters, wake)
	addKeys(c)
	next := qs.takeNext(target)
	qs.mu.Unlock()
	full.send()
	next.send()
	return c, first
}

// findWaiting returns the target's call that has not been sent, if any, and counts its others. The caller holds mu.
func (qs *peerQueues) findWaiting(target callTarget) (waiting *sharedCall, inFlight int) {
	for _, c := range qs.byPeer[target.node] {
		switch {
		case c.target != target:
		case c.isSent:
			inFlight++
		default:
			waiting = c
		}
	}
	return waiting, inFlight
}

// takeNext returns the target's waiting call if that may leave. The caller holds mu, and must send the call.
func (qs *peerQueues) takeNext(target callTarget) *sharedCall {
	next, inFlight := qs.findWaiting(target)
	if next == nil || inFlight >= maxCallsInFlight {
		return nil
	}
	next.isSent = true
	return next
}

// leaveQueue removes c from its queue. It returns the call that the caller must send, which is c itself if that
// was still waiting. The caller holds mu.
func (qs *peerQueues) leaveQueue(c *sharedCall) (next *sharedCall) {
	queue := qs.byPeer[c.target.node]
	if at := slices.Index(queue, c); at >= 0 {
		qs.byPeer[c.target.node] = slices.Delete(queue, at, at+1)
	}
	if !c.isSent {
		c.isSent = true
		return c
	}
	return qs.takeNext(c.target)
}

func (rd *Reader) newCall(target callTarget) *sharedCall {
	c := &sharedCall{rd: rd, target: target, begun: time.Now(), hedgeDelay: rd.pool.Latencies.HedgeDelay(target.node)}
	c.ctx = deadline.Context{Parent: rd.pool.Lifetime, At: c.begun.Add(target.timeout)}
	return c
}

func (c *sharedCall) addFetches(reqs message.FetchRequests) {
	if c.fetches == nil {
		c.fetches = reqs
	} else {
		c.fetches = append(c.fetches, reqs...)
	}
}

func (c *sharedCall) countKeys() int { return len(c.match.Keys) + len(c.fetches) }

// measureLatency returns how long the call would have taken so far if it had only one key.
func (c *sharedCall) measureLatency() time.Duration {
	return time.Since(c.begun) - time.Duration(max(0, len(c.fetches)-1))*latencyPerFetch
}

// sendUnshared sends a call that is in no queue. A local call usually ends immediately, and then needs no timer.
func (c *sharedCall) sendUnshared() {
	c.isSent = true
	c.send()
	c.rd.queues.mu.Lock()
	defer c.rd.queues.mu.Unlock()
	if c.state.Load() != callEnded {
		c.timer = time.AfterFunc(c.hedgeDelay, c.handleDelay)
	}
}

// send makes the call. It does nothing if c is nil.
func (c *sharedCall) send() {
	if c == nil {
		return
	}
	pool := c.rd.pool
	if c.fetches != nil {
		pool.Replicas.FetchAll(&c.ctx, c.target.node, c.fetches, func(replies message.FetchReplies, err error) {
			c.handleReply(sharedReply{fetched: replies}, err)
		})
		return
	}
	c.match.Fence, c.match.Bucket, c.match.Clock = c.target.fence, c.target.bucket, pool.Clock.Now()
	pool.Matcher.Match(&c.ctx, c.target.node, &c.match, func(reply message.MatchReply, err error) {
		if err == nil {
			pool.Clock.Hear(reply.Clock)
		}
		c.handleReply(sharedReply{same: reply.Same}, err)
	})
}

func (c *sharedCall) handleReply(reply sharedReply, err error) {
	c.ctx.Cancel()
	if err != nil || len(reply.same)+len(reply.fetched) != c.countKeys() {
		reply = sharedReply{}
	}
	c.end(reply)
}

// handleDelay is called after the hedge delay, and again when the reads must give the node up. The first call sends
// the keys that wait for the node, so that a frozen node or a lost message holds nothing back.
func (c *sharedCall) handleDelay() {
	pool, qs := c.rd.pool, &c.rd.queues
	qs.mu.Lock()
	keys := c.countKeys()
	if state := c.state.Load(); c.isOverdue || state == callEnded {
		if qs.mu.Unlock(); state == callPending {
			pool.Counters.Rescues.Add(uint64(keys))
		}
		c.end(sharedReply{isMissing: true})
		return
	}
	if left := c.hedgeDelay - c.measureLatency(); left > 0 {
		c.timer.Reset(left)
		qs.mu.Unlock()
		return
	}
	c.isOverdue = true
	c.timer.Reset(fanout.ReplicaDelay(&c.ctx, pool.RoundTrip(c.target.node)))
	next := qs.leaveQueue(c)
	c.observeFailure()
	if pool.HedgeBudget.Spend(min(keys, fanout.BudgetBurst)) {
		pool.Counters.Hedges.Add(uint64(keys))
		c.state.Store(callHedged)
		defer c.wakeReads()
	}
	qs.mu.Unlock()
	next.send()
}

// observeFailure counts the call as one late reply, whatever the node's estimate is. A quick failure must not make the node
// look fast.
func (c *sharedCall) observeFailure() {
	c.rd.pool.Latencies.Observe(c.target.node, c.rd.pool.RoundTrip(c.target.node)+fanout.HedgeCap, false)
}

// end sets the result of a call that has been sent. Only the first result counts.
func (c *sharedCall) end(reply sharedReply) {
	qs := &c.rd.queues
	qs.mu.Lock()
	if c.state.Load() == callEnded {
		qs.mu.Unlock()
		return
	}
	next := qs.leaveQueue(c)
	switch {
	case c.isOverdue: // handleDelay has counted it
	case reply.same == nil && reply.fetched == nil:
		c.observeFailure()
	default:
		c.rd.pool.Latencies.Observe(c.target.node, c.measureLatency(), true)
	}
	c.reply, c.took = reply, time.Since(c.begun)
	if c.state.Store(callEnded); c.timer != nil {
		c.timer.Stop()
	}
	qs.mu.Unlock()
	next.send()
	c.wakeReads()
}

// wakeReads needs no lock, because no read joins a call that has left its queue.
func (c *sharedCall) wakeReads() {
	for _, wake := range c.waiters {
		notify.Set(wake)
	}
}
