package client

import (
	"cmp"
	"fmt"
	"net"
	"net/url"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// An endpoint that does not respond is avoided for a penalty time. The penalty doubles with each consecutive
// failure, and ends when the endpoint responds.
const (
	firstPenalty = time.Second
	maxPenalty   = 30 * time.Second
)

// endpoint is the address of one node, with its health.
type endpoint struct {
	base *url.URL
	// node is the cluster member that should be at this address, if the client discovered it. It is nil for
	// an endpoint that was passed to New.
	node *node

	failures int       // number of consecutive failures
	suspect  time.Time // after a failure, other endpoints are preferred until this time
	busy     time.Time // the node has asked, with Retry-After, for no requests until this time
	silence  silence
	sharing  sharing

	keepsPathsUntil atomic.Int64 // until this time in Unix nanoseconds, paths are trusted to reach the node unchanged
}

// annotate adds the address of e to err.
func (e *endpoint) annotate(err error) error { return fmt.Errorf("%s: %w", e.base.Host, err) }

// visits holds what one request's earlier attempts have met at each endpoint.
type visits map[*endpoint]visit

type visit struct {
	count     int
	notBefore time.Time // the node has asked, with Retry-After, not to repeat the request until this time
}

// pool chooses the endpoint for each attempt. It is safe for concurrent use.
type pool struct {
	mu    sync.Mutex
	given []*endpoint // the endpoints passed to New
	// endpoints are the endpoints in use. Element i is either given[i], or a discovered node that replaces it
	// while it is failing.
	endpoints []*endpoint
	turn      int // index of the next endpoint in round-robin order

	latencies map[requestKind]latency
	hedgeDebt int // how many requests it takes to refill the budget for hedges
}

func newPool(given []*endpoint) *pool {
	return &pool{given: given, endpoints: slices.Clone(given), latencies: map[requestKind]latency{}}
}

// pick returns the endpoint for the next attempt of a request, and how long to wait before using it.
//
// pick prefers the endpoints with the least trouble. Among those it takes the least tried, and then the one
// with the shortest silence. It breaks ties in round-robin order. An endpoint keeps its turn while requests
// to it are about to be written, because larger writes cost the client and the node less.
func (p *pool) pick(now time.Time, tried visits) (*endpoint, time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if last := (p.turn + len(p.endpoints) - 1) % len(p.endpoints); p.endpoints[last].sharing.hasRoomInNextWrite() {
		p.turn = last
	}
	best := 0
	for i := range p.endpoints {
		if i != best && p.compare(i, best, now, tried) < 0 {
			best = i
		}
	}
	e := p.endpoints[best]
	p.turn = (best + 1) % len(p.endpoints)
	if e.failures > 0 {
		// this request tests whether the failed endpoint has recovered; keep other requests away from it
		// meanwhile
		e.suspect = now.Add(penaltyFor(e.failures))
	}
	return e, max(0, e.busy.Sub(now), tried[e].notBefore.Sub(now))
}

func (p *pool) compare(i, j int, now time.Time, tried visits) int {
	a, b := p.endpoints[i], p.endpoints[j]
	return cmp.Or(
		cmp.Compare(a.rankTrouble(now, tried[a]), b.rankTrouble(now, tried[b])),
		cmp.Compare(tried[a].count, tried[b].count),
		cmp.Compare(a.silence.measure(now), b.silence.measure(now)),
		cmp.Compare(p.turnsAway(i), p.turnsAway(j)),
	)
}

// turnsAway returns how many other endpoints come before endpoint i in the round-robin order.
func (p *pool) turnsAway(i int) int {
	return (i - p.turn + len(p.endpoints)) % len(p.endpoints)
}

// trouble is a reason to avoid an endpoint. A higher value is a stronger reason.
type trouble int

const (
	troubleNone    trouble = iota
	troubleSilent          // it may only be slow
	troubleDelayed         // it has failed recently, or has asked for a delay
	troubleDown            // it has failed, and has served nothing since
)

func (e *endpoint) rankTrouble(now time.Time, v visit) trouble {
	isSilent := e.silence.hasBegun(now)
	switch {
	case isSilent && e.failures > 0:
		return troubleDown
	case e.suspect.After(now) || e.busy.After(now) || v.notBefore.After(now):
		return troubleDelayed
	case isSilent:
		return troubleSilent
	}
	return troubleNone
}

// markResponded records that e responded, and that it wants no requests for retryAfter.
func (p *pool) markResponded(e *endpoint, now time.Time, retryAfter time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	e.failures, e.suspect, e.busy = 0, time.Time{}, now.Add(retryAfter)
}

// markFailed records that e did not respond. It reports whether e was healthy until now.
func (p *pool) markFailed(e *endpoint, now time.Time) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	e.failures++
	if e.silence.from.After(now) {
		e.silence.from = now
	}
	e.suspect = now.Add(penaltyFor(e.failures))
	return e.failures == 1
}

// markNotReady records that e reported that it is not serving requests. It reports whether e was healthy
// until now.
func (p *pool) markNotReady(e *endpoint, now time.Time, retryAfter time.Duration) bool {
	first := p.markFailed(e, now)
	p.mu.Lock()
	defer p.mu.Unlock()
	e.busy = now.Add(retryAfter)
	return first
}

func penaltyFor(failures int) time.Duration {
	return min(maxPenalty, firstPenalty<<min(failures-1, 10))
}

// hasUntried reports whether an endpoint other than current has no trouble, and has not been tried by the request.
func (p *pool) hasUntried(now time.Time, tried visits, current *endpoint) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.hasUntriedLocked(now, tried, current)
}

func (p *pool) hasUntriedLocked(now time.Time, tried visits, current *endpoint) bool {
	return slices.ContainsFunc(p.endpoints, func(e *endpoint) bool {
		return e != current && tried[e].count == 0 && e.rankTrouble(now, visit{}) == troubleNone
	})
}

// hasHealthy reports whether any endpoint responded to its last request.
func (p *pool) hasHealthy() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.ContainsFunc(p.endpoints, func(e *endpoint) bool { return e.failures == 0 })
}

// pickHealthy returns a random endpoint that responded to its last request, or nil if there is none.
func (p *pool) pickHealthy(random uint64) *endpoint {
	p.mu.Lock()
	defer p.mu.Unlock()
	working := slices.DeleteFunc(slices.Clone(p.endpoints), func(e *endpoint) bool { return e.failures > 0 })
	if len(working) == 0 {
		return nil
	}
	return working[random%uint64(len(working))]
}

// failedEndpoints returns the endpoints that did not respond to their last request. This includes configured
// endpoints that are out of use because the client has switched to a discovered node.
func (p *pool) failedEndpoints() []*endpoint {
	p.mu.Lock()
	defer p.mu.Unlock()
	var all []*endpoint
	for i, e := range p.endpoints {
		if e.failures > 0 {
			all = append(all, e)
		}
		if e != p.given[i] {
			all = append(all, p.given[i])
		}
	}
	return all
}

// needsSubstitute reports whether an endpoint in use is failing.
func (p *pool) needsSubstitute() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.ContainsFunc(p.endpoints, func(e *endpoint) bool { return e.failures > 0 })
}

// markRecovered records that e responds again. cluster is the cluster ID that e reported, or empty if
// unknown.
//
// If the client had switched from e to a discovered node, it normally switches back. But an IP address may
// have been reassigned meanwhile. So if e is an IP address and does not report the discovered node's cluster
// ID, the client keeps using that node for as long as it works. Host names are trusted to lead to the right
// cluster.
func (p *pool) markRecovered(e *endpoint, cluster string, now time.Time) {
	p.mu.Lock()
	defer p.mu.Unlock()
	i := slices.Index(p.given, e)
	if i >= 0 && p.endpoints[i] != e {
		other := p.endpoints[i]
		if net.ParseIP(e.base.Hostname()) != nil && other.failures == 0 && other.node.cluster != cluster {
			return
		}
		p.endpoints[i] = e
	}
	e.failures, e.suspect, e.busy = 0, time.Time{}, now
}

// addSubstitute puts e in the place of a failing endpoint, if there is one.
func (p *pool) addSubstitute(e *endpoint) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if i := slices.IndexFunc(p.endpoints, func(old *endpoint) bool { return old.failures > 0 }); i >= 0 {
		p.endpoints[i] = e
	}
}

// retainSubstitutes keeps only those discovered endpoints that are still listed in nodes. For each one that
// it drops, the pool goes back to the original configured endpoint.
func (p *pool) retainSubstitutes(nodes []node) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for i, e := range p.endpoints {
		if e.node != nil && !slices.Contains(nodes, *e.node) {
			p.endpoints[i] = p.given[i]
		}
	}
}

// unusedNodes returns those of the given nodes that no endpoint points to yet. The function resolvesTo
// reports whether an endpoint's host name resolves to an address.
func (p *pool) unusedNodes(nodes []node, resolvesTo func(host, address string) bool) []node {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.DeleteFunc(nodes, func(n node) bool {
		at := func(e *endpoint) bool {
			return e.base.Host == n.host || e.failures == 0 && resolvesTo(e.base.Host, n.host)
		}
		return slices.ContainsFunc(p.given, at) || slices.ContainsFunc(p.endpoints, at)
	})
}

// findOtherHealthy returns an endpoint other than e that has not failed and is not silent, or nil if there is none.
func (p *pool) findOtherHealthy(e *endpoint, now time.Time) *endpoint {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, other := range p.endpoints {
		if other != e && other.failures == 0 && !other.silence.hasBegun(now) {
			return other
		}
	}
	return nil
}
