package client

import (
	"net"
	"slices"
	"time"
)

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

// failedEndpoints returns the endpoints in use that did not respond to their last request, and the given
// endpoints that a substitute has replaced.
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

// markRecovered records that e responds again, as a node of the given cluster if that is not empty. A given
// endpoint takes its place back from its substitute. The exception is an IP address that now reports a
// different cluster while the substitute works, because the address may have been reassigned. Host names are
// trusted to lead to the right cluster.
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

// retainSubstitutes replaces each substitute that is not in nodes with the given endpoint that it stood for.
func (p *pool) retainSubstitutes(nodes []node) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for i, e := range p.endpoints {
		if e.node != nil && !slices.Contains(nodes, *e.node) {
			p.endpoints[i] = p.given[i]
		}
	}
}

// unusedNodes returns the nodes whose addresses are not already endpoints. The function resolvesTo reports
// whether an endpoint's host name resolves to an address.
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
