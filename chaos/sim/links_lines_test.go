package sim

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/link"
	"github.com/starling-kv/starling/kv"
)

// This file has the scenes about which replica sends a record, over which line, and to which address.

// slowLine carries one cluster's requests. Concurrent requests share its rate evenly, as TCP connections do.
type slowLine struct {
	run       *linkRun
	rate      int // bytes per second
	carried   int
	transfers []*lineTransfer
}

type lineTransfer struct {
	*linkMessage

	left int
}

const (
	lineTick = 50 * time.Millisecond
	// requestOverhead stands for the HTTP headers and the TLS framing of a request.
	requestOverhead = 300
)

func (r *linkRun) throttleLine(from *linkedCluster, rate int) *slowLine {
	l := &slowLine{run: r, rate: rate}
	r.intercept = func(m *linkMessage) {
		if m.cluster == from {
			l.transfers = append(l.transfers, &lineTransfer{m, requestOverhead + len(m.Body)})
		} else {
			m.deliver(0, 0)
		}
	}
	l.carryBytes()
	return l
}

func (l *slowLine) carryBytes() {
	l.transfers = slices.DeleteFunc(l.transfers, func(t *lineTransfer) bool { return t.left == 0 || t.isAbandoned() })
	slices.SortStableFunc(l.transfers, func(a, b *lineTransfer) int { return cmp.Compare(a.left, b.left) })
	room := l.rate / int(time.Second/lineTick)
	for i, t := range l.transfers {
		n := min(t.left, room/(len(l.transfers)-i))
		if t.left, room, l.carried = t.left-n, room-n, l.carried+n; t.left == 0 {
			t.deliver(0, 0)
		}
	}
	l.run.scheduleAfter(lineTick, "line", l.carryBytes)
}

// checkCatchUp waits until a has sent all writes so far, and compares the bytes on the line with those of the values.
func (l *slowLine) checkCatchUp(a *linkedCluster, limit time.Duration) {
	r, since, size := l.run, l.run.sched.Now(), 0
	for _, o := range r.ops {
		size += len(o.buildValue())
	}
	hasCaughtUp := r.pollUntil(limit, func() bool { return a.isQuiet(since) })
	r.t.Logf("the line has carried %d bytes for %d", l.carried, size)
	if !hasCaughtUp || 2*l.carried > 3*size {
		r.failf("the line has carried %d bytes for %d, and the link has caught up: %t", l.carried, size, hasCaughtUp)
	}
}

// linkThreeToThree returns the first of two linked clusters.
func (r *linkRun) linkThreeToThree() *linkedCluster {
	a, b := r.addCluster(3, 3, 0), r.addCluster(3, 3, 0)
	r.require(r.addLink(b, a))
	r.checkConverged()
	return a
}

// playSlowLine writes at half the rate of the line, during and after an outage. Every fourth write goes to the same key.
func playSlowLine(r *linkRun) {
	const rate, pages = 50_000, 6
	a := r.linkThreeToThree()
	writeFor := func(seconds int) {
		for range seconds {
			r.runOp(a, linkedOp{key: plan.DefaultKey(len(r.ops) * min(1, len(r.ops)%4)), pages: pages})
			r.wait(2 * pages * kv.InlineLimit * time.Second / rate)
		}
	}
	r.intercept = (*linkMessage).refuse
	writeFor(15)
	line := r.throttleLine(a, rate)
	writeFor(30)
	line.checkCatchUp(a, 5*time.Second)
}

// playSlowValue sends a value that takes over a minute.
func playSlowValue(r *linkRun) {
	a := r.linkThreeToThree()
	line := r.throttleLine(a, 12_000)
	r.runOp(a, linkedOp{pages: 200})
	line.checkCatchUp(a, 90*time.Second)
}

// playStaleTickets lets the peer raise its reap number during each transfer of a large value.
func playStaleTickets(r *linkRun) {
	a, b := r.linkPair(1)
	r.intercept = func(m *linkMessage) {
		if len(m.Body) < 100_000 {
			m.deliver(0, 0)
			return
		}
		m.deliver(10*time.Second, 0)
		r.startCall(b.machines[0], func(ctx context.Context, p *process) error {
			partition := uint16(b.view.Partition(linkedValue.Hash()))
			next := map[uint16]uint64{partition: p.Replica().ReapNumber(partition) + 1}
			return p.Replica().LearnReapNumbers(ctx, next, next)
		}, r.require)
	}
	r.awaitValue(b, r.runOp(a, linkedOp{pages: 50}))
}

// playJoinOffers counts how often a first copy offers each record. The joiner offers it back, perhaps both from its log and
// from its own first scan.
func playJoinOffers(r *linkRun) {
	const count = 20
	a, b := r.addCluster(3, 3, 0), r.addCluster(3, 3, 0)
	for i := range count {
		r.runOp(a, linkedOp{key: plan.DefaultKey(i)})
	}
	r.require(r.addLink(b, a))
	r.checkConverged()
	for c, limit := range map[*linkedCluster]uint64{a: count, b: 2 * count} {
		var offered uint64
		for _, m := range c.members() {
			offered += m.process.LinkStatus()[0].Offered
		}
		if offered > limit {
			r.failf("%s has made %d offers for %d records", c.name, offered, count)
		}
	}
}

// playOnlyCopy leaves a write on the last replica. The first has delivered an earlier version.
func playOnlyCopy(r *linkRun) {
	a, b := r.linkPair(3)
	r.runOp(b, linkedOp{})
	r.checkConverged()
	b.net.Drops = isRepair
	o := &linkedOp{key: linkedValue, isBlind: true, options: coordinator.Options{W: quorum.Exactly(1)}}
	r.startOp(b, b.ownersOf(linkedValue, 3)[2], o)
	r.awaitValue(a, o)
}

// playTakeover lets the first replica reach its own cluster, but not the peer. Only the second may send in its place.
func playTakeover(r *linkRun) {
	a, b := r.linkPair(3)
	owners := b.ownersOf(linkedValue, 3)
	r.intercept = func(m *linkMessage) {
		switch {
		case m.from == owners[0]:
			m.refuse()
		case m.Method == link.MethodMerge && m.from == owners[2]:
			r.failf("the third replica sends, although the second makes progress")
		case m.Method == link.MethodMerge:
			m.deliver(8*time.Second, 0)
		default:
			m.deliver(0, 0)
		}
	}
	r.awaitValue(a, r.runOp(b, linkedOp{}))
}

// playReplacedPeer moves both clusters to other machines, one after the other, without repeating link add.
func playReplacedPeer(r *linkRun) {
	a, b := r.linkPair(1)
	for _, c := range r.clusters {
		for _, f := range []plan.Fault{{Kind: plan.Join, Node: 1}, {Kind: plan.Leave}} {
			c.injectFault(f)
			r.wait(3 * time.Second)
			r.runUntil(time.Minute, c.isLayoutStable)
		}
		c.finishChanges()
	}
	r.awaitValue(a, r.runOp(b, linkedOp{}))
	r.require(r.callAndWait(b.runningMembers()[0], func(ctx context.Context, p *process) error {
		_, err := p.LinkSetup().Resync(ctx, linkedBucket)
		return err
	}))
}
