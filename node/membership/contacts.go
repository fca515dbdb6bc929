package membership

import (
	"context"
	"fmt"
	"net"
	"strings"
	"sync"
	"time"

	"go.uber.org/zap"
)

// contactLoop keeps this node in touch with all others, because memberlist forgets a dead node for good after
// 30 seconds. It starts state exchanges with the seeds, with nodes that are not alive, with nodes whose view
// of the layouts differs, and with nodes for which either side's information may be stale.
type contactLoop struct {
	*Gossip
	schedule       *contactSchedule
	reached        map[string]bool // seeds that have replied at least once
	results        chan contactResult
	inFlight       int
	started        bool // whether the addresses known at startup have been scheduled
	isolationTimer problemTimer
}

type contactResult struct {
	address string
	err     error
}

// These are the fixed values of [contactRequest.cause]. For a node whose view differs, the cause is derived
// from the two view digests.
const (
	causeMissing = 0
	causeStale   = 1
)

func (g *Gossip) runContacts() {
	c := &contactLoop{
		Gossip:   g,
		schedule: newContactSchedule(g.cfg.Random),
		reached:  make(map[string]bool),
		results:  make(chan contactResult, maxContacts),
	}
	timer := time.NewTimer(0)
	defer timer.Stop()
	for {
		due, wake := c.schedule.takeDue(time.Now(), c.wantedContacts(), maxContacts-c.inFlight)
		c.started = true
		for _, address := range due {
			c.inFlight++
			g.running.Go(func() { c.results <- contactResult{address, g.exchangeState(address)} })
		}
		timer.Stop()
		if !wake.IsZero() {
			timer.Reset(time.Until(wake))
		}
		select {
		case <-g.ctx.Done():
			return
		case <-timer.C:
		case <-g.contactsChanged:
		case result := <-c.results:
			c.handleResult(result)
		}
	}
}

// wantedContacts returns the addresses that need a state exchange, without duplicates.
func (c *contactLoop) wantedContacts() []contactRequest {
	roster, digest := c.table.snapshot(), c.views.Durable().Digest()
	live := roster.livePeers()
	known := map[string]bool{c.address: true}
	var wanted []contactRequest
	add := func(w contactRequest) {
		if !known[w.address] {
			known[w.address] = true
			wanted = append(wanted, w)
		}
	}
	for _, p := range live {
		if p.ViewDigest != digest {
			add(contactRequest{address: p.Address, urgent: true, cause: p.ViewDigest ^ digest})
		}
		if address, stale := c.stale.staleAddress(p); stale {
			add(contactRequest{address: address, cause: causeStale})
		}
		known[p.Address] = true
	}
	for _, p := range roster.peers {
		if c.isTransient(p) {
			continue
		}
		add(contactRequest{address: p.Address, urgent: !c.started, cause: causeMissing})
	}
	for _, seed := range c.cfg.Seeds {
		if len(live) == 1 || !c.reached[seed] {
			add(contactRequest{address: seed, urgent: !c.started, cause: causeMissing})
		}
	}
	return wanted
}

func (c *contactLoop) handleResult(result contactResult) {
	c.inFlight--
	c.schedule.markFinished(time.Now(), result.address)
	if result.err == nil {
		c.reached[result.address] = true
	}
	if !c.Gossip.isAlone() {
		c.isolation.Store(nil)
		c.isolationTimer.shouldWarn(time.Now(), "")
		return
	}
	if result.err != nil {
		why := explainIsolation(result.address, result.err)
		c.isolation.Store(&why)
		if c.isolationTimer.shouldWarn(time.Now(), "alone") {
			c.log.Warn("no other node is in reach", zap.String("why", why))
		}
	}
}

// explainIsolation returns a message that tells the operator why this node cannot reach any other, given the
// error of its last attempt.
func explainIsolation(address string, err error) string {
	text := err.Error()
	if strings.Contains(text, "no installed keys could decrypt") {
		return fmt.Sprintf("the node at %s has another cluster secret: give all nodes of a cluster the same one", address)
	}
	if _, first, many := strings.Cut(text, "* "); many { // memberlist formats even a single error as a list
		text, _, _ = strings.Cut(first, "\n")
	}
	return fmt.Sprintf("no member could be reached or the cluster secret differs; the last attempt, at %s: %s", address, text)
}

// exchangeState performs a memberlist state exchange (push/pull) with the node at address.
func (g *Gossip) exchangeState(address string) error {
	g.stats.contacts.Add(1)
	found, err := g.lookupAddress(address)
	if err == nil {
		_, err = g.list.Join(found)
	}
	if err != nil {
		g.stats.contactsFailed.Add(1)
	}
	return err
}

// lookupAddress resolves the host name in address, taking at most connectTimeout. Memberlist's own lookup has
// no timeout.
func (g *Gossip) lookupAddress(address string) ([]string, error) {
	host, port, err := net.SplitHostPort(address)
	if err != nil || net.ParseIP(host) != nil {
		return []string{address}, err
	}
	ctx, cancel := context.WithTimeout(g.ctx, connectTimeout)
	defer cancel()
	found, err := net.DefaultResolver.LookupHost(ctx, host)
	for i := range found {
		found[i] = net.JoinHostPort(found[i], port)
	}
	return found, err
}

// staleTracker records the live nodes for which gossip information may be out of date, either here or on that
// node. A direct state exchange corrects this. It is safe for concurrent use.
type staleTracker struct {
	mu       sync.Mutex
	newer    map[string]announcement // restarts that memberlist may have ignored, by gossip name
	unlisted map[string]bool         // gossip names of the nodes that do not list this process as alive
}

// announcement holds the start number and gossip address that a node has announced.
type announcement struct {
	start   uint64
	address string
}

// noteAnnouncement records that the named node has announced a restart.
func (d *staleTracker) noteAnnouncement(name string, l announcement) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.newer == nil {
		d.newer = make(map[string]announcement)
	}
	d.newer[name] = l
}

// noteListing records whether the named node lists this process as alive.
func (d *staleTracker) noteListing(name string, listed bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.unlisted == nil {
		d.unlisted = make(map[string]bool)
	}
	if listed {
		delete(d.unlisted, name)
	} else {
		d.unlisted[name] = true
	}
}

// staleAddress reports whether information about the live node p, or p's information about this node, may be
// stale. If so, it also returns the address to contact.
func (d *staleTracker) staleAddress(p Peer) (address string, stale bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if l := d.newer[p.gossipName()]; l.start > p.Start {
		return l.address, true
	}
	return p.Address, d.unlisted[p.gossipName()]
}
