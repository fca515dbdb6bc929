package virtual

import (
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/chaos/sim/random"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// DetectionTime is how long a link must be cut before the nodes at its ends notice. It is the time after
// which the real transport closes a silent connection.
const DetectionTime = 5 * time.Second

// Link is one direction of the connection between two nodes.
type Link struct{ From, To kv.NodeID }

// Network delivers, delays, drops and duplicates the messages between nodes. Only the scheduler's goroutine
// may change it. Nodes may read at any time which endpoints are up and which links are cut.
type Network struct {
	linkFaults

	sched *Scheduler
	seed  uint64

	endpoints sync.Map // maps each kv.NodeID to the node's latest *Endpoint
	// secondary maps a kv.NodeID to the *Endpoint of a second process that was started with the same ID. That
	// process receives the node's messages once the first one is dead.
	secondary sync.Map
	cuts      atomic.Pointer[[]*cut] // links that are cut; the slice is replaced, never modified
	// disconnected lists the links that SetDisconnected has closed. The slice is replaced, never modified.
	disconnected atomic.Pointer[[]Link]
	pausedUntil  map[kv.NodeID]time.Duration
	open         []*call // unfinished calls, in the order in which they were sent

	// Distance returns the round-trip time between two nodes, to which the random delays are added. It must not be
	// replaced once a node has started.
	Distance func(a, b kv.NodeID) time.Duration
	// IsSteady turns off the occasional long delays, for a test that bounds the latency of requests.
	IsSteady bool
	// OnSend, if set, is called on the scheduler's goroutine after a node has sent a request.
	OnSend func(from kv.NodeID)
	// OnRequest, if set, lets a test inspect each request as it is sent.
	OnRequest func(m transport.Method, body []byte)
	// Drops, if set, selects requests that are lost.
	Drops func(l Link, m transport.Method) bool
	// Name precedes the names of the calls, which must differ between networks that share a scheduler.
	Name string
}

// linkFaults holds the active faults that drop, duplicate or delay messages.
type linkFaults struct {
	loss        []*float64
	duplication []*float64
	delays      []*time.Duration
	lags        []*lag
	stalls      []*[]Link
}

// lag is an injected fault that delays every message on a link by up to maxDelay.
type lag struct {
	Link

	maxDelay time.Duration
}

// cut is an injected fault that drops all messages from one node to another.
type cut struct {
	from, to kv.NodeID
	since    time.Duration
}

// NewNetwork returns a network without endpoints or faults.
func NewNetwork(g *Scheduler, seed uint64) *Network {
	n := &Network{sched: g, seed: seed, pausedUntil: make(map[kv.NodeID]time.Duration)}
	n.cuts.Store(new([]*cut))
	n.Distance = func(_, _ kv.NodeID) time.Duration { return 0 }
	return n
}

// Cut drops all messages on the given links until heal is called.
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

// Stall holds back all messages on the given links until resume is called. The nodes do not take the links for cut.
func (n *Network) Stall(links ...Link) (resume func()) { return addFault(&n.stalls, links) }

// stallCheckInterval is how often a message checks whether its link is still stalled.
const stallCheckInterval = 20 * time.Millisecond

// heldUntil reports whether a message that arrives now must wait, because its link is stalled or its receiver is paused. It
// also returns when to try the delivery again.
func (n *Network) heldUntil(l Link) (time.Duration, bool) {
	if slices.ContainsFunc(n.stalls, func(links *[]Link) bool { return slices.Contains(*links, l) }) {
		return n.sched.Now() + stallCheckInterval, true
	}
	return n.PausedUntil(l.To)
}

// addFault appends a fault to a list, and returns a function that removes it again.
func addFault[T any](list *[]*T, fault T) (heal func()) {
	*list = append(*list, &fault)
	return func() { *list = slices.DeleteFunc(*list, func(f *T) bool { return f == &fault }) }
}

// SetDisconnected replaces the set of links whose connections are closed because the receiver has removed the sender from the cluster.
func (n *Network) SetDisconnected(links []Link) { n.disconnected.Store(&links) }

// Heal ends all network faults and pauses.
func (n *Network) Heal() {
	clear(n.pausedUntil)
	n.linkFaults = linkFaults{}
	n.cuts.Store(new([]*cut))
}

func (n *Network) isCut(from, to kv.NodeID) bool {
	return slices.ContainsFunc(*n.cuts.Load(), func(c *cut) bool { return c.from == from && c.to == to })
}

// IsKnownCut reports whether the link between two nodes has been cut, in either direction, for longer than
// DetectionTime.
func (n *Network) IsKnownCut(a, b kv.NodeID) bool {
	now := n.sched.Now()
	return slices.ContainsFunc(*n.cuts.Load(), func(c *cut) bool {
		return (c.from == a && c.to == b || c.from == b && c.to == a) && now-c.since > DetectionTime
	})
}

// isDisconnected reports whether the receiver (to) has closed its connection with the sender (from), because
// the sender was removed from the cluster.
func (n *Network) isDisconnected(from, to kv.NodeID) bool {
	ended := n.disconnected.Load()
	return ended != nil && slices.Contains(*ended, Link{From: from, To: to})
}

// IsUp reports whether a process listens at the node's address.
func (n *Network) IsUp(id kv.NodeID) bool {
	e := n.endpointOf(id)
	return e != nil && !e.dead.Load()
}

// endpointOf returns the endpoint at a node's address, which may be dead, or nil if the node has never
// started.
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

// isLost reports whether random message loss drops the message with the given ID.
func (n *Network) isLost(id uint64) bool { return n.drawFault(n.loss, id, random.SaltLoss) }

// isDuplicated reports whether the message with the given ID is delivered twice.
func (n *Network) isDuplicated(id uint64) bool {
	return n.drawFault(n.duplication, id, random.SaltDuplicate)
}

// drawFault decides pseudo-randomly whether a fault hits the message with the given ID. Each element of list
// is the probability of one active fault. The highest probability applies.
func (n *Network) drawFault(list []*float64, id, salt uint64) bool {
	p := 0.0
	for _, q := range list {
		p = max(p, *q)
	}
	return p > 0 && random.Fraction(random.Mix(n.seed, salt, id)) < p
}

// drawDelay returns the travel time of a message. Between nearby nodes without faults, it is usually up to 2 ms, and
// sometimes up to 40 ms, so that messages overtake each other.
func (n *Network) drawDelay(from, to kv.NodeID, id uint64) time.Duration {
	x := random.Mix(n.seed, random.SaltDelay, id)
	longest := 2 * time.Millisecond
	if x%16 == 0 && !n.IsSteady {
		longest = maxJitter
	}
	longest += n.sumInjectedDelays(Link{From: from, To: to})
	return n.Distance(from, to)/2 + 100*time.Microsecond + time.Duration(random.Fraction(x)*float64(longest))
}

// maxJitter is the longest random delay of a message without faults.
const maxJitter = 40 * time.Millisecond

func (n *Network) sumInjectedDelays(link Link) (sum time.Duration) {
	for _, d := range n.delays {
		sum += *d
	}
	for _, l := range n.lags {
		if l.Link == link {
			sum += l.maxDelay
		}
	}
	return sum
}

// LongestDelay returns how long a message on a link may travel now. isReliable is false if it may be lost or held back instead.
func (n *Network) LongestDelay(l Link) (delay time.Duration, isReliable bool) {
	_, isHeld := n.heldUntil(l)
	isReliable = !isHeld && len(n.loss) == 0 && !n.isCut(l.From, l.To) && !n.isDisconnected(l.From, l.To)
	return n.Distance(l.From, l.To)/2 + maxJitter + n.sumInjectedDelays(l), isReliable
}

// DepartureTime returns when a message that a node sends now actually leaves: immediately, or shortly after
// the node's pause ends.
func (n *Network) DepartureTime(from kv.NodeID, id uint64) time.Duration {
	if until, ok := n.PausedUntil(from); ok {
		return until + n.drawJitter(id)
	}
	return n.sched.Now()
}

// drawJitter returns an extra delay of up to 1 ms for a message that was held back while its node was paused.
// The delay is derived from the seed, and so gives the held messages a reproducible order. Without it, the
// node would handle them all at the same instant, in an order that the Go scheduler chooses.
func (n *Network) drawJitter(id uint64) time.Duration {
	return time.Duration(random.Mix(n.seed, random.SaltDelay, id) % uint64(time.Millisecond))
}

// PausedUntil returns the time at which a node's pause ends, and whether the node is paused now.
func (n *Network) PausedUntil(id kv.NodeID) (time.Duration, bool) {
	until := n.pausedUntil[id]
	return until, until > n.sched.Now()
}

// dropCalls fails the unfinished calls that the crashed endpoint e has made. If reset is true, the nodes that
// were calling e see their connections reset. Otherwise, as after a power cut, they receive nothing.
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
