package virtual

import (
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/internal/sim/random"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// DetectionTime is how long a link may be cut before its ends notice: the time after
// which the real transport gives up a silent connection.
const DetectionTime = 5 * time.Second

// Link is one direction between two nodes.
type Link struct{ From, To kv.NodeID }

// Network decides what becomes of messages. That is done by the gate's
// goroutine; nodes only read, whenever they like, who listens and what is cut.
type Network struct {
	linkFaults

	sched *Scheduler
	seed  uint64

	endpoints    sync.Map               // of *endpoint, by kv.NodeID: the last of each node
	secondary    sync.Map               // likewise: of a second process of a node, until the first ends
	cuts         atomic.Pointer[[]*cut] // never changed, but replaced
	disconnected atomic.Pointer[[]Link] // likewise: by nodes to which the caller is gone, see [world.reviewConnections]
	pausedUntil  map[kv.NodeID]time.Duration
	open         []*call // in the order of their admission

	// OnSend, if set, is called by the gate after a node has sent a request.
	OnSend func(from kv.NodeID)
}

// linkFaults is what faults make of the links at the moment.
type linkFaults struct {
	loss        []*float64
	duplication []*float64
	delays      []*time.Duration
	lags        []*lag
}

// lag holds up all that goes over a link, for up to a time.
type lag struct {
	Link

	maxDelay time.Duration
}

// cut keeps everything that one node sends from arriving at another.
type cut struct {
	from, to kv.NodeID
	since    time.Duration
}

func NewNetwork(g *Scheduler, seed uint64) *Network {
	n := &Network{sched: g, seed: seed, pausedUntil: make(map[kv.NodeID]time.Duration)}
	n.cuts.Store(new([]*cut))
	return n
}

// Cut cuts links and returns what heals them.
func (n *Network) Cut(links ...Link) (heal func()) {
	made := make([]*cut, len(links))
	for i, l := range links {
		made[i] = &cut{from: l.From, to: l.To, since: n.sched.Now()}
	}
	cuts := slices.Concat(*n.cuts.Load(), made)
	n.cuts.Store(&cuts)
	return func() {
		left := slices.DeleteFunc(slices.Clone(*n.cuts.Load()), func(c *cut) bool { return slices.Contains(made, c) })
		n.cuts.Store(&left)
	}
}

// Pause keeps a node from sending and receiving for the duration d.
func (n *Network) Pause(id kv.NodeID, d time.Duration) {
	n.pausedUntil[id] = max(n.pausedUntil[id], n.sched.Now()+d)
}

// AddLoss drops messages with probability p until heal is called.
func (n *Network) AddLoss(p float64) (heal func()) { return addFault(&n.loss, p) }

// AddDuplication delivers requests twice with probability p until heal is called.
func (n *Network) AddDuplication(p float64) (heal func()) { return addFault(&n.duplication, p) }

// AddDelay raises the maximum delay of all messages by d until heal is called.
func (n *Network) AddDelay(d time.Duration) (heal func()) { return addFault(&n.delays, d) }

// AddLag raises the maximum delay on one link by d until heal is called.
func (n *Network) AddLag(l Link, d time.Duration) (heal func()) { return addFault(&n.lags, lag{l, d}) }

// addFault appends a fault to a list, and returns a function that removes it again.
func addFault[T any](list *[]*T, fault T) (heal func()) {
	*list = append(*list, &fault)
	return func() { *list = slices.DeleteFunc(*list, func(f *T) bool { return f == &fault }) }
}

// SetDisconnected replaces the set of links whose connections are closed because the receiver has removed the sender from the cluster.
func (n *Network) SetDisconnected(links []Link) { n.disconnected.Store(&links) }

// Heal makes the weather fair.
func (n *Network) Heal() {
	clear(n.pausedUntil)
	n.linkFaults = linkFaults{}
	n.cuts.Store(new([]*cut))
}

func (n *Network) isCut(from, to kv.NodeID) bool {
	return slices.ContainsFunc(*n.cuts.Load(), func(c *cut) bool { return c.from == from && c.to == to })
}

// IsKnownCut reports whether the link has been cut for so long that it is known.
func (n *Network) IsKnownCut(a, b kv.NodeID) bool {
	now := n.sched.Now()
	return slices.ContainsFunc(*n.cuts.Load(), func(c *cut) bool {
		return (c.from == a && c.to == b || c.from == b && c.to == a) && now-c.since > DetectionTime
	})
}

// isDisconnected reports whether a node has lost its connection to one that knows it to be gone.
func (n *Network) isDisconnected(from, to kv.NodeID) bool {
	ended := n.disconnected.Load()
	return ended != nil && slices.Contains(*ended, Link{From: from, To: to})
}

// IsUp reports whether a process listens at the node's address.
func (n *Network) IsUp(id kv.NodeID) bool {
	e := n.endpointOf(id)
	return e != nil && !e.dead.Load()
}

// endpointOf returns that of the last start of a node, nil before the first.
func (n *Network) endpointOf(id kv.NodeID) *Endpoint {
	first, ok := n.endpoints.Load(id)
	if !ok {
		return nil
	}
	e := first.(*Endpoint) //nolint:forcetypeassert,errcheck // the map holds nothing else
	if second, ok := n.secondary.Load(id); ok && e.dead.Load() {
		if s := second.(*Endpoint); !s.dead.Load() { //nolint:forcetypeassert,errcheck // nor does this one
			return s
		}
	}
	return e
}

// isLost reports whether the message is lost although no link is cut.
func (n *Network) isLost(id uint64) bool { return n.drawFault(n.loss, id, random.SaltLoss) }

// isDuplicated reports whether the message arrives twice.
func (n *Network) isDuplicated(id uint64) bool {
	return n.drawFault(n.duplication, id, random.SaltDuplicate)
}

func (n *Network) drawFault(list []*float64, id, salt uint64) bool {
	p := 0.0
	for _, q := range list {
		p = max(p, *q)
	}
	return p > 0 && random.Fraction(random.Mix(n.seed, salt, id)) < p
}

// drawDelay is how long a message takes: mostly under two milliseconds, sometimes
// far longer, so that messages overtake one another.
func (n *Network) drawDelay(from, to kv.NodeID, id uint64) time.Duration {
	x := random.Mix(n.seed, random.SaltDelay, id)
	longest := 2 * time.Millisecond
	if x%16 == 0 {
		longest = 40 * time.Millisecond
	}
	for _, d := range n.delays {
		longest += *d
	}
	for _, l := range n.lags {
		if l.Link == (Link{From: from, To: to}) {
			longest += l.maxDelay
		}
	}
	return 100*time.Microsecond + time.Duration(random.Fraction(x)*float64(longest))
}

// DepartureTime is when a message that the node sends now goes out: once it is not
// paused.
func (n *Network) DepartureTime(from kv.NodeID, id uint64) time.Duration {
	if until, ok := n.PausedUntil(from); ok {
		return until + n.drawJitter(id)
	}
	return n.sched.Now()
}

// drawJitter keeps what waited for one moment from happening at one moment: what a
// node begins at the same time, it may end in any order.
func (n *Network) drawJitter(id uint64) time.Duration {
	return time.Duration(random.Mix(n.seed, random.SaltDelay, id) % uint64(time.Millisecond))
}

// PausedUntil reports until when the node does nothing, if it does.
func (n *Network) PausedUntil(id kv.NodeID) (time.Duration, bool) {
	until := n.pausedUntil[id]
	return until, until > n.sched.Now()
}

// dropCalls ends all that a dead node took part in. Who called it learns of its end
// by a reset connection, or not at all where the power went.
func (n *Network) dropCalls(e *Endpoint, reset bool) {
	for _, x := range slices.Clone(n.open) {
		switch {
		case x.from == e:
			x.finish(x.errorReply(true, transport.ErrLost))
		case x.serving == e && reset && !n.isCut(e.id, x.from.id):
			n.sched.Schedule(n.sched.Now()+n.drawDelay(e.id, x.from.id, random.Mix(x.id, random.SaltReset)), "reset "+x.name, func() {
				if !n.isCut(e.id, x.from.id) {
					x.finish(x.errorReply(true, transport.ErrLost))
				}
			})
		}
	}
}
