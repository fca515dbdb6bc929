package transport

import (
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/base/deadline"
)

// smallCluster is the largest number of members at which a node paces neither its dials nor its pings.
const smallCluster = 16

const (
	// dialShuffle is the longest random delay before an attempt joins the queue for a dial slot. Callers list
	// the members in the same order on every node, so without it all nodes would dial the same peer together.
	dialShuffle = 50 * time.Millisecond
	// slowConnect is how long an attempt keeps its dial slot while it waits for a TCP connection. The peer's
	// kernel accepts connections even if the process is starved, so a longer wait means that the host is down
	// or far away.
	slowConnect = 250 * time.Millisecond
)

// dialSlots holds the semaphores that limit the concurrent connection attempts of a node in a large cluster.
//
// A starting node dials all members, and all members dial it. If processor time is short, these handshakes
// slow each other down until they all time out, and their repetitions fail in the same way. An attempt that
// waits for a slot uses no processor time, and its timeouts have not started.
type dialSlots struct {
	regular chan struct{}
	// silent is for peers that did not respond to the last attempt. Such attempts tend to last until their
	// timeout, and must not delay the others.
	silent chan struct{}
}

// acquireDialSlot waits until the node may dial addr. The returned function frees the slot, and may be called
// more than once.
func (p *peer) acquireDialSlot(addr string) (free func(), err error) {
	t := p.t
	if t.opts.CountMembers() <= smallCluster {
		return func() {}, nil
	}
	slots := t.dialSlots.regular
	p.mu.Lock()
	if p.backoff.checkSilent(addr) != nil {
		slots = t.dialSlots.silent
	}
	p.mu.Unlock()
	free = sync.OnceFunc(func() { <-slots })
	select {
	case slots <- struct{}{}:
		return free, nil
	default:
	}
	p.queued.Store(true)
	defer p.queued.Store(false)
	_ = deadline.Sleep(t.ctx, time.Duration(t.drawJitter()*float64(dialShuffle))) // the select checks t.ctx
	for {
		select {
		case slots <- struct{}{}:
			return free, nil
		case <-p.returned: // the peer is no longer silent, and must not wait behind those that are
			slots = t.dialSlots.regular
		case <-t.ctx.Done():
			return nil, ErrClosed
		}
	}
}

// chooseHandshakeTimeout returns the handshake timeout for a nearby peer. In a large cluster, a handshake may
// wait behind many others on both nodes, and giving up would waste the work already done. It therefore gets as
// long as a silent connection. More would not help, because the acceptor ends a link whose first lane stays
// silent for that long while the second is being opened.
func (t *TCP) chooseHandshakeTimeout() time.Duration {
	if t.opts.CountMembers() <= smallCluster {
		return t.opts.HandshakeTimeout
	}
	return max(t.opts.HandshakeTimeout, t.opts.DeadAfter)
}

// lanePace holds the timing of one lane's liveness checks, in ticks.
type lanePace struct {
	pingAfter  int // a ping is sent after this many ticks without a write
	maxSilent  int // the link ends after more ticks than this without an incoming byte
	maxStalled int // the link ends after more ticks than this in which a write makes no progress
}

// choosePace returns the timing of each lane of a link, given the size of the cluster and
// [Options.DeadAfter] in ticks. Pings are the largest cost of an idle node in a large cluster, so they become
// rarer there.
//
// The small lane keeps its limit, so a dead peer is detected equally fast at every size. The pings of the bulk
// lane only reveal the loss of that one connection, and their interval and limit grow with the cluster. They
// grow gradually, because the two nodes may count different members during a topology change.
func choosePace(members, limit int) [laneCount]lanePace {
	interval := 1 + max(members-1, 0)/smallCluster
	return [laneCount]lanePace{
		laneSmall: {pingAfter: min(interval, 2), maxSilent: limit, maxStalled: limit},
		laneBulk:  {pingAfter: interval, maxSilent: limit + interval - 1, maxStalled: limit},
	}
}
