package client

import (
	"cmp"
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

	keepsPathsUntil atomic.Int64 // until this time in Unix nanoseconds, paths are trusted to reach the node unchanged
}

// pool chooses the endpoint for each attempt. It is safe for concurrent use.
type pool struct {
	mu    sync.Mutex
	given []*endpoint // the endpoints passed to New
	// endpoints are the endpoints in use. Element i is either given[i], or a discovered node that replaces it
	// while it is failing.
	endpoints []*endpoint
	turn      int // index of the next endpoint in round-robin order
}

func newPool(given []*endpoint) *pool { return &pool{given: given, endpoints: slices.Clone(given)} }

// pick returns the endpoint for the next attempt of a request, and how long to wait before using it. tried[e]
// is the number of earlier attempts at endpoint e.
//
// pick prefers endpoints that have neither failed recently nor asked for a delay. Among those it takes the
// least tried, and breaks ties in round-robin order.
func (p *pool) pick(now time.Time, tried map[*endpoint]int) (*endpoint, time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	best := 0
	for i := range p.endpoints {
		if p.compare(i, best, now, tried) < 0 {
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
	return e, max(0, e.busy.Sub(now))
}

func (p *pool) compare(i, j int, now time.Time, tried map[*endpoint]int) int {
	a, b := p.endpoints[i], p.endpoints[j]
	return cmp.Or(
		cmp.Compare(a.troubleRank(now), b.troubleRank(now)),
		cmp.Compare(tried[a], tried[b]),
		cmp.Compare(p.turnsAway(i), p.turnsAway(j)),
	)
}

// turnsAway returns how many other endpoints come before endpoint i in the round-robin order.
func (p *pool) turnsAway(i int) int {
	return (i - p.turn + len(p.endpoints)) % len(p.endpoints)
}

func (e *endpoint) troubleRank(now time.Time) int {
	if e.suspect.After(now) || e.busy.After(now) {
		return 1
	}
	return 0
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

// hasUntried reports whether there is an endpoint that the request has not tried, and that has neither failed
// recently nor asked for a delay.
func (p *pool) hasUntried(now time.Time, tried map[*endpoint]int) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.ContainsFunc(p.endpoints, func(e *endpoint) bool { return tried[e] == 0 && e.troubleRank(now) == 0 })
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

// findOtherHealthy returns an endpoint other than e that has not failed, or nil if there is none.
func (p *pool) findOtherHealthy(e *endpoint) *endpoint {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, other := range p.endpoints {
		if other != e && other.failures == 0 {
			return other
		}
	}
	return nil
}
