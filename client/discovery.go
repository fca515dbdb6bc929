package client

import (
	"context"
	"net/http"
	"net/url"
	"slices"
	"sync"
	"time"
	"weak"
)

// The delay between two searches for cluster members (rounds of discovery) is maxRoundDelay while all
// endpoints work. After a failure it starts at minRoundDelay and doubles. Jitter shortens each delay by up to
// half.
const (
	minRoundDelay = time.Second
	maxRoundDelay = time.Minute
)

// Limits on one round of discovery, which fetches the member list and looks for nodes to replace failed
// endpoints.
const (
	roundTimeout  = 10 * time.Second
	rosterTimeout = 3 * time.Second // time limit for one node's response
	// maxProbes limits one round of discovery. A round probes at most this many failed endpoints, and at most
	// this many nodes that could replace them.
	maxProbes   = 16
	maxSearches = 4 // maximum number of possible replacement nodes that are probed concurrently
)

// discoveryState schedules the periodic searches (rounds) for nodes that can replace failed endpoints.
// Between rounds there is only a timer and no goroutine, so discovery also stops if a client is
// garbage-collected without [Client.Close].
type discoveryState struct {
	mu      sync.Mutex
	timer   *time.Timer        // starts the next search for nodes; nil if discovery is off or stopped
	due     time.Time          // start time of the next search for nodes; zero if it is not scheduled yet
	pause   time.Duration      // current backoff between searches for nodes, used while an endpoint keeps failing
	cancel  context.CancelFunc // cancels the running search for nodes; nil if none is running
	running sync.WaitGroup

	afterFirstCall sync.Once // runs a round for [Client.Call]
	afterFirstPage sync.Once // starts a round, so that a listing can continue at another node even in the client's first second

	// lastRoster is the most recently received member list. The first list determines the cluster's ID. Later
	// lists with another ID are ignored, because another cluster may have taken over an address.
	lastRoster roster
}

// startDiscovery schedules the first search for other nodes of the cluster.
func (c *Client) startDiscovery() {
	d, self := &c.discovery, weak.Make(c)
	wait := c.addJitter(minRoundDelay)
	d.mu.Lock()
	defer d.mu.Unlock()
	d.pause, d.due = minRoundDelay, time.Now().Add(wait)
	d.timer = time.AfterFunc(wait, func() {
		if c := self.Value(); c != nil {
			c.runDiscoveryRound()
		}
	})
}

// stopDiscovery stops the periodic search for other nodes. If a search is running, it cancels it and waits
// for it to finish.
func (c *Client) stopDiscovery() {
	d := &c.discovery
	d.mu.Lock()
	if d.timer != nil {
		d.timer.Stop()
		d.timer = nil
	}
	if d.cancel != nil {
		d.cancel()
	}
	d.mu.Unlock()
	d.running.Wait()
}

// onEndpointDown is called when an endpoint stops responding. It schedules a search for a replacement node
// soon, or immediately if no other endpoint works.
func (c *Client) onEndpointDown() {
	wait := time.Duration(0)
	if c.pool.hasHealthy() {
		wait = c.addJitter(minRoundDelay)
	}
	d := &c.discovery
	d.mu.Lock()
	defer d.mu.Unlock()
	d.pause = minRoundDelay
	d.scheduleRound(wait)
}

// startRound starts a search for nodes in the background.
func (d *discoveryState) startRound() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.scheduleRound(0)
}

// scheduleRound schedules a search for nodes after the given delay, unless one is due earlier. The caller
// must hold d.mu.
func (d *discoveryState) scheduleRound(wait time.Duration) {
	if at := time.Now().Add(wait); d.due.IsZero() || at.Before(d.due) {
		d.due = at
	}
	if d.timer != nil && d.cancel == nil {
		d.timer.Reset(time.Until(d.due))
	}
}

// runDiscoveryRound runs one round of discovery and schedules the next.
//
//nolint:contextcheck,nolintlint // rounds outlive the call of New, whose callers the linter would blame
func (c *Client) runDiscoveryRound() {
	d := &c.discovery
	d.mu.Lock()
	if d.timer == nil || d.cancel != nil {
		d.mu.Unlock()
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), roundTimeout)
	defer cancel()
	d.cancel, d.due = cancel, time.Time{}
	d.running.Add(1)
	defer d.running.Done()
	d.mu.Unlock()

	c.discoverNodes(ctx)

	d.mu.Lock()
	defer d.mu.Unlock()
	d.cancel = nil
	wait := d.pause
	if d.pause = min(2*d.pause, maxRoundDelay); len(c.pool.failedEndpoints()) == 0 {
		wait = maxRoundDelay
	}
	d.scheduleRound(c.addJitter(wait))
}

// discoverNodes fetches the member list from one healthy endpoint, checks whether the failed endpoints have
// recovered, and looks for nodes to replace those that have not.
func (c *Client) discoverNodes(ctx context.Context) {
	var probes sync.WaitGroup
	defer probes.Wait()
	for _, e := range pickRandom(c.pool.failedEndpoints(), maxProbes, c.cfg.Random) {
		probes.Go(func() { c.recheckEndpoint(ctx, e) })
	}
	if e := c.pool.pickHealthy(c.cfg.Random()); e != nil {
		c.refreshRoster(ctx, e)
	}
	if !c.pool.needsSubstitute() {
		return
	}
	unused := c.pool.unusedNodes(c.discovery.lastRoster.listMembers(true), c.dialer.resolvesTo)
	candidates := make(chan node, maxProbes)
	for _, n := range pickRandom(unused, maxProbes, c.cfg.Random) {
		candidates <- n
	}
	close(candidates)
	for range maxSearches {
		probes.Go(func() { c.findSubstitutes(ctx, candidates) })
	}
}

// recheckEndpoint probes a failed endpoint, and puts it back into use if it has recovered.
func (c *Client) recheckEndpoint(ctx context.Context, e *endpoint) {
	res, err := c.fetchRoster(ctx, e)
	if err != nil || res.status >= http.StatusInternalServerError {
		return
	}
	if r := parseRoster(res); r.isReady() && (e.node == nil || r.isFrom(*e.node)) {
		c.pool.markRecovered(e, r.Cluster, c.cfg.Now())
	}
}

// refreshRoster fetches the member list from e, and stops using discovered nodes that have left the cluster.
func (c *Client) refreshRoster(ctx context.Context, e *endpoint) {
	res, err := c.fetchRoster(ctx, e)
	r := parseRoster(res)
	switch {
	case ctx.Err() != nil:
	case err != nil, e.node != nil && !r.isFrom(*e.node):
		if c.pool.markFailed(e, c.cfg.Now()) {
			c.onEndpointDown()
		}
	case r.Cluster != "" && (c.discovery.lastRoster.Cluster == "" || c.discovery.lastRoster.Cluster == r.Cluster):
		c.discovery.lastRoster = r
		c.pool.retainSubstitutes(r.listMembers(false))
	}
}

// pickRandom returns up to limit random elements of the given slice, which it reorders.
func pickRandom[T any](all []T, limit int, random func() uint64) []T {
	limit = min(limit, len(all))
	for i := range limit {
		j := i + int(random()%uint64(len(all)-i))
		all[i], all[j] = all[j], all[i]
	}
	return all[:limit]
}

// findSubstitutes probes the candidate nodes and uses them in place of failed endpoints, until all of those
// are replaced. It verifies each candidate's identity, because an advertised address may be unreachable from
// the client, for example behind a proxy, or may lead to another server.
func (c *Client) findSubstitutes(ctx context.Context, candidates <-chan node) {
	for n := range candidates {
		e := n.toEndpoint(c.scheme)
		if e == nil {
			continue
		}
		if !c.pool.needsSubstitute() {
			return
		}
		res, err := c.fetchRoster(ctx, e)
		if r := parseRoster(res); err == nil && r.isFrom(n) && (r.isReady() || !c.pool.hasHealthy()) {
			c.pool.addSubstitute(e)
		}
	}
}

// fetchRoster requests the member list from the node at e.
func (c *Client) fetchRoster(ctx context.Context, e *endpoint) (response, error) {
	ctx, cancel := context.WithTimeout(e.withExpectedNode(ctx), rosterTimeout)
	defer cancel()
	u := &url.URL{Scheme: e.base.Scheme, Host: e.base.Host, Path: e.base.Path + rosterPath}
	return c.roundTrip(ctx, u, &request{method: http.MethodGet, header: rosterHeader()})
}

// rosterPath is the URL path at which a node serves its member list.
const rosterPath = apiPrefix + "/cluster"

// roster is the member list of a cluster, as reported by one node.
type roster struct {
	Cluster string       `json:"cluster_id"` // empty if the node has not joined a cluster
	Node    string       `json:"node"`       // name of the reporting node
	Nodes   []rosterNode `json:"nodes"`
}

type rosterNode struct {
	Name       string   `json:"name"`
	ClientAddr string   `json:"client_addr"`
	Alive      bool     `json:"alive"`
	Member     bool     `json:"member"`
	Problems   []string `json:"problems"` // reasons why the node is not ready; set only for the reporting node
}

// node identifies a member of a cluster, and the address at which it is expected.
type node struct{ cluster, name, host string }

// parseRoster parses a node's response to a request for the member list. It returns an empty list if the
// server is not a Starling node.
func parseRoster(a response) roster {
	var r roster
	if !a.isJSON() || a.decodeJSON(&r) != nil {
		return roster{}
	}
	return r
}

// listMembers returns the members that advertise a client address. If alive is true, it returns only the
// members that appear to be up.
func (r roster) listMembers(alive bool) []node {
	var all []node
	for _, n := range r.Nodes {
		if n.Member && n.ClientAddr != "" && r.Cluster != "" && (n.Alive || !alive) {
			all = append(all, node{cluster: r.Cluster, name: n.Name, host: n.ClientAddr})
		}
	}
	return all
}

// isFrom reports whether n is the node that sent the member list.
func (r roster) isFrom(n node) bool { return r.Cluster == n.cluster && r.Node == n.name }

// isReady reports whether the node that sent the member list is ready to serve requests.
func (r roster) isReady() bool {
	return !slices.ContainsFunc(r.Nodes, func(n rosterNode) bool { return n.Name == r.Node && len(n.Problems) > 0 })
}

// toEndpoint returns an endpoint for n with the given scheme, or nil if n's address is invalid.
func (n node) toEndpoint(scheme string) *endpoint {
	base, err := ParseEndpoint(scheme + "://" + n.host)
	if err != nil {
		return nil
	}
	return &endpoint{base: base, node: &n}
}

// rosterHeader returns the headers that request a minimal member list.
func rosterHeader() header { return header{{"Prefer", "return=minimal"}} }
