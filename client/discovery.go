package client

import (
	"context"
	"net/http"
	"net/url"
	"sync"
	"time"
	"weak"
)

// The delay between rounds of discovery is maxRoundDelay while all endpoints work. After a failure it starts
// at minRoundDelay and doubles. Jitter shortens each delay by up to half.
const (
	firstRound = time.Second
	laterRound = time.Minute
)

// Limits on one round of discovery.
const (
	roundTime   = 10 * time.Second
	rosterTime  = 3 * time.Second // time limit for one node's response
	maxAsked    = 16              // maximum number of failed endpoints to probe, and of candidates
	maxSearches = 4               // maximum number of candidates probed concurrently
)

// discoveryState schedules the rounds of discovery, which find substitutes for failed endpoints. Between
// rounds there is only a timer and no goroutine, so discovery also stops if a client is garbage-collected
// without [Client.Close].
type rounds struct {
	mu      sync.Mutex
	timer   *time.Timer        // starts the next round; nil if discovery is off or stopped
	due     time.Time          // start time of the next round; zero if it is not scheduled yet
	pause   time.Duration      // delay after the next round, if an endpoint is still failing
	cancel  context.CancelFunc // cancels the running round; nil between rounds
	running sync.WaitGroup

	// lastRoster is the member list that was received last. Only lists from the cluster that responded first
	// are accepted, because an address may since have been reused by another cluster.
	told roster
}

// startDiscovery schedules the first round of discovery.
func (c *Client) startDiscovery() {
	d, self := &c.discovery, weak.Make(c)
	wait := c.jitter(firstRound)
	d.mu.Lock()
	defer d.mu.Unlock()
	d.pause, d.due = firstRound, time.Now().Add(wait)
	d.timer = time.AfterFunc(wait, func() {
		if c := self.Value(); c != nil {
			c.round()
		}
	})
}

// stopDiscovery cancels future rounds and the running round, and waits for that round to finish.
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

// onEndpointDown is called when an endpoint stops responding. It schedules a round of discovery soon, or
// immediately if no other endpoint works.
func (c *Client) lost() {
	wait := time.Duration(0)
	if c.pool.works() {
		wait = c.jitter(firstRound)
	}
	d := &c.discovery
	d.mu.Lock()
	defer d.mu.Unlock()
	d.pause = firstRound
	d.next(wait)
}

// scheduleRound schedules a round after wait, unless one is due earlier. The caller must hold d.mu.
func (d *rounds) next(wait time.Duration) {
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
func (c *Client) round() {
	d := &c.discovery
	d.mu.Lock()
	if d.timer == nil || d.cancel != nil {
		d.mu.Unlock()
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), roundTime)
	defer cancel()
	d.cancel, d.due = cancel, time.Time{}
	d.running.Add(1)
	defer d.running.Done()
	d.mu.Unlock()

	c.discover(ctx)

	d.mu.Lock()
	defer d.mu.Unlock()
	d.cancel = nil
	wait := d.pause
	if d.pause = min(2*d.pause, laterRound); len(c.pool.failing()) == 0 {
		wait = laterRound
	}
	d.next(c.jitter(wait))
}

// discoverNodes fetches the member list from one healthy endpoint, checks whether the failed endpoints have
// recovered, and looks for substitutes for the rest.
func (c *Client) discover(ctx context.Context) {
	var asked sync.WaitGroup
	defer asked.Wait()
	for _, e := range sample(c.pool.failing(), maxAsked, c.cfg.Random) {
		asked.Go(func() { c.recheck(ctx, e) })
	}
	if e := c.pool.working(c.cfg.Random()); e != nil {
		c.learn(ctx, e)
	}
	if !c.pool.vacant() {
		return
	}
	unused := c.pool.unused(c.discovery.told.members(true), c.names.leads)
	candidates := make(chan node, maxAsked)
	for _, n := range sample(unused, maxAsked, c.cfg.Random) {
		candidates <- n
	}
	close(candidates)
	for range maxSearches {
		asked.Go(func() { c.search(ctx, candidates) })
	}
}

// recheckEndpoint probes a failed endpoint, and puts it back into use if it has recovered.
func (c *Client) recheck(ctx context.Context, e *endpoint) {
	ans, err := c.ask(ctx, e)
	if err != nil || ans.status >= http.StatusInternalServerError {
		return
	}
	if r := rosterOf(ans); r.ready() && (e.node == nil || r.isFrom(*e.node)) {
		c.pool.recovered(e, r.Cluster, c.cfg.Now())
	}
}

// refreshRoster fetches the member list from e, and drops the substitutes that have left the cluster.
func (c *Client) learn(ctx context.Context, e *endpoint) {
	ans, err := c.ask(ctx, e)
	r := rosterOf(ans)
	switch {
	case ctx.Err() != nil:
	case err != nil, e.node != nil && !r.isFrom(*e.node):
		if c.pool.failed(e, c.cfg.Now()) {
			c.lost()
		}
	case r.Cluster != "" && (c.discovery.told.Cluster == "" || c.discovery.told.Cluster == r.Cluster):
		c.discovery.told = r
		c.pool.keep(r.members(false))
	}
}

// pickRandom returns up to limit random elements of all. It reorders all.
func sample[T any](all []T, most int, random func() uint64) []T {
	most = min(most, len(all))
	for i := range most {
		j := i + int(random()%uint64(len(all)-i))
		all[i], all[j] = all[j], all[i]
	}
	return all[:most]
}

// findSubstitutes probes candidates and uses them in place of failed endpoints, until no more are needed. It
// verifies each candidate's identity, because an advertised address may be unreachable from the client, for
// example behind a proxy, or may lead to another server.
func (c *Client) search(ctx context.Context, candidates <-chan node) {
	for n := range candidates {
		e := n.endpoint(c.scheme)
		if e == nil {
			continue
		}
		if !c.pool.vacant() {
			return
		}
		ans, err := c.ask(ctx, e)
		if r := rosterOf(ans); err == nil && r.isFrom(n) && (r.ready() || !c.pool.works()) {
			c.pool.substitute(e)
		}
	}
}

// fetchRoster requests the member list from the node at e.
func (c *Client) ask(ctx context.Context, e *endpoint) (answer, error) {
	ctx, cancel := context.WithTimeout(e.context(ctx), rosterTime)
	defer cancel()
	u := &url.URL{Scheme: e.base.Scheme, Host: e.base.Host, Path: rosterPath}
	return c.roundTrip(ctx, u, request{method: http.MethodGet, header: rosterHeader()})
}
