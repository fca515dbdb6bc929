package fanout

import (
	"cmp"
	"context"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
)

// Before a node forwards a write, it pings the best replica, and the next one too if that reply is late. The write goes only to the first
// that replies. Hedging the write itself would save that round trip, but two attempts count as one only while the key remembers their ID:
//
//  1. A slow replica gives the first attempt a version, and has not sent it yet.
//  2. The second attempt is acknowledged. Further writes replace its value, and after 128 of them the key has forgotten the ID.
//  3. The first attempt arrives, and the replaced value returns as a sibling.
//
// A write takes that risk only when its coordinator seems to have failed, after [RescueDelay].

// recentReply is how long a reply shows that a node is responsive. Busy nodes therefore need no pings. A longer time would send more
// writes to a node that has just paused.
const recentReply = 2 * HedgeFloor

// FindResponsive returns the index of the replica that should coordinate a forwarded write. ids are other nodes, best first. It sends no
// ping if the best one has just replied, or is so far away that the ping would slow the write down.
func (p *Pool) FindResponsive(ctx context.Context, ids []kv.NodeID, hedge message.Hedge) int {
	p.HedgeBudget.Earn(1)
	if len(ids) < 2 || hedge == message.HedgeOff || deadline.IsDistant(p.RoundTrip(ids[0])) ||
		p.Latencies.measureSilence(ids[0]) < p.LimitHedgeDelay(recentReply) {
		return 0
	}
	pings := pings{Calls: NewCalls[int, uint64](p, len(ids)), ids: ids}
	for pings.sendNext(ctx); hedge == message.HedgeAll && pings.hasNext(); {
		pings.sendNext(ctx)
	}
	defer pings.observeUnanswered()
	return pings.awaitReply(ctx)
}

// pings are the pings of one write. A call is identified by its index in ids.
type pings struct {
	*Calls[int, uint64]

	ids  []kv.NodeID
	sent []time.Time // by index; zero for the ping that was answered
}

func (ps *pings) hasNext() bool { return len(ps.sent) < len(ps.ids) }

func (ps *pings) sendNext(ctx context.Context) {
	i := len(ps.sent)
	ps.sent = append(ps.sent, time.Now())
	ps.pool.Counters.Pings.Add(1)
	ps.pool.Replicas.Progress(ctx, ps.ids[i], ps.Expect(i))
}

// awaitReply returns the index of the first node that replies. It pings the next node after a failure, and whenever a reply is late.
// If none replies in time, it chooses one that it has not pinged, or else the first.
//
// A hedged ping is charged to the budget for hedges, but is sent even if that is empty, as it often is after probes of slow nodes. Pings
// cannot overload a cluster: a node answers them without any work, and gets none while it keeps replying.
func (ps *pings) awaitReply(ctx context.Context) int {
	p, end := ps.pool, time.Now().Add(RescueDelay(ctx, 0)/4)
	timer := p.AcquireTimer(ps.chooseWait(end))
	defer p.ReleaseTimer(timer)
	for ; ps.Open > 0; timer.Reset(ps.chooseWait(end)) {
		select {
		case r := <-ps.Results:
			ps.Open--
			if r.Err == nil {
				p.Latencies.Observe(ps.ids[r.From], time.Since(ps.sent[r.From]), true)
				ps.sent[r.From] = time.Time{}
				return r.From
			}
			if ps.hasNext() {
				ps.sendNext(ctx)
			}
		case <-timer.C:
			if len(ps.Results) > 0 {
				continue
			}
			if !time.Now().Before(end) {
				return len(ps.sent) % len(ps.ids)
			}
			if ps.hasNext() {
				p.HedgeBudget.Spend(1)
				p.Counters.Hedges.Add(1)
				trace.From(ctx).MarkPeer(trace.KindHedge, ps.ids[len(ps.sent)], "hedge: the reply to a ping is late, so ping %s too")
				ps.sendNext(ctx)
			}
		}
	}
	return 0
}

// chooseWait returns the time until the next hedge, or until end if that is sooner.
func (ps *pings) chooseWait(end time.Time) time.Duration {
	if !ps.hasNext() {
		return time.Until(end)
	}
	return min(ps.pool.Latencies.HedgeDelay(ps.ids[len(ps.sent)-1]), time.Until(end))
}

// observeUnanswered updates the latency estimates of the nodes that have not replied. Later writes soon try such a node last.
func (ps *pings) observeUnanswered() {
	for i, sent := range ps.sent {
		if !sent.IsZero() {
			ps.pool.Latencies.Observe(ps.ids[i], time.Since(sent), false)
		}
	}
}

// LimitHedgeDelay applies [Config.MaxHedgeDelay] to d.
func (p *Pool) LimitHedgeDelay(d time.Duration) time.Duration {
	return min(d, cmp.Or(p.MaxHedgeDelay, d))
}
