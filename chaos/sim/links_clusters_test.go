package sim

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"strconv"
	"testing"
	"testing/cryptotest"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/chaos/sim/random"
	"github.com/starling-kv/starling/chaos/sim/virtual"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/internal/link"
	"github.com/starling-kv/starling/internal/link/setup"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/ring"
)

// This file connects several simulated clusters, and has their operator.

const (
	linkedBucket = "b"
	// linkedTimeout limits a client's request. Write IDs must be remembered for longer, and for the longest pause of a node.
	linkedTimeout, linkedIDMemory = 1500 * time.Millisecond, 5 * time.Second
	// maxClusterSkew stands for the minute by which real clocks may differ.
	maxClusterSkew = 2 * time.Second
)

// linkRun is one history of linked clusters. They share a scheduler, and only its goroutine uses the run.
type linkRun struct {
	linkHistory

	t        *testing.T
	seed     uint64
	sched    *virtual.Scheduler
	clusters []*linkedCluster
	policy   bucket.Policy
	types    bool

	latency time.Duration
	// intercept, if set, takes over each request between clusters. It may deliver or refuse the request at any time.
	intercept func(*linkMessage)
	calls     int
}

// linkedCluster is one cluster of a [linkRun].
type linkedCluster struct {
	*world

	name   string
	n      int
	source *linkedCluster // the cluster that it joins in a random history

	isJoining    bool // clients must wait, because the bucket has to be empty
	isAbandoned  bool // its link is removed, so the others may never see its writes
	isRolledBack bool
	losesDisk    bool // a write without a majority may be lost
}

// runLinked plays a history in virtual time, and returns the finished run.
func runLinked(t *testing.T, seed uint64, play func(*linkRun)) (r *linkRun) {
	t.Helper()
	trials.SkipUnlessSlow(t)
	cryptotest.SetGlobalRandom(t, seed) // for the signatures of the CAs
	synctest.Test(t, func(t *testing.T) {
		r = &linkRun{t: t, seed: seed, sched: virtual.NewScheduler(), latency: 20 * time.Millisecond, linkHistory: newLinkHistory()}
		if *logFlag {
			r.sched.Log = os.Stdout
		}
		defer r.stopClusters()
		play(r)
	})
	return r
}

func (r *linkRun) stopClusters() {
	r.counts["seconds"], r.counts["events"] = int(r.sched.Now().Seconds()), r.sched.Released
	r.trace = r.sched.TraceHash()
	r.checkSightings()
	for _, c := range r.clusters {
		c.reportInvariants()
		for _, v := range c.violations {
			r.failf("%s: %v", c.name, v)
		}
		c.stop()
		r.counts["narrow rounds"] += int(c.narrow)
	}
}

// addCluster starts a cluster whose clocks are ahead by the given amount. It has one spare machine.
func (r *linkRun) addCluster(nodes, n int, ahead time.Duration) *linkedCluster {
	index := len(r.clusters)
	w := newWorldOn(r.sched, plan.Plan{Seed: random.Mix(r.seed, uint64(index)), Nodes: nodes, Repairs: core.RepairOptions{
		Exchange: 6 * time.Second, SecondLook: 200 * time.Millisecond, Chapter: 900 * time.Millisecond, Scrub: time.Hour,
		ReapEvery: time.Second, OldWrites: linkedIDMemory, Reap: reap.Rules{
			After: 500 * time.Millisecond, Skew: maxClusterSkew, IDMemory: linkedIDMemory, FoldEntries: 2, FoldTotals: 1, FoldQuiet: time.Second,
		},
	}})
	c := &linkedCluster{world: w, name: string(rune('a' + index)), n: n}
	layout, err := ring.Compute(ring.ClusterID{byte(index + 1)}, 1, plan.Members(nodes), 2<<(nodes/3), nil)
	r.require(err)
	w.view, err = ring.View{}.With(layout)
	r.require(err)
	r.clusters, w.machines, w.net.Name = append(r.clusters, c), append(w.machines, newMachine(w, nodes)), c.name+"."
	w.configure = func(m *machine, world *core.World, o *core.Options) {
		o.Defaults.N, o.Defaults.Timeout = n, linkedTimeout
		world.Links, world.LinkAddresses = linkTransport{r, c, m, m.starts}, c.listAddresses
	}
	for _, m := range w.machines {
		m.clock.offset.Store(int64(ahead))
	}
	w.start()
	if r.policy != bucket.Siblings {
		r.changeBucket(c, bucket.Properties{})
	}
	return c
}

func (r *linkRun) changeBucket(c *linkedCluster, to bucket.Properties) {
	r.require(r.callAndWait(c.machines[0], func(ctx context.Context, p *process) error {
		_, err := p.PutBucket(ctx, linkedBucket, bucket.Change{Policy: r.policy, Properties: to})
		return err
	}))
}

func (c *linkedCluster) formatAddress(m *machine) string { return "https://" + c.name + "." + m.name }

// listAddresses returns the addresses of the running nodes. It is safe for concurrent use.
func (c *linkedCluster) listAddresses() (all []string) {
	for _, m := range c.machines {
		if c.net.IsUp(m.id) {
			all = append(all, c.formatAddress(m))
		}
	}
	return all
}

func (r *linkRun) require(err error) {
	r.t.Helper()
	if err != nil {
		r.t.Fatalf("seed %d at %v: %v", r.seed, r.sched.Now(), err)
	}
}

func (r *linkRun) scheduleAfter(d time.Duration, name string, run func()) {
	r.sched.Schedule(r.sched.Now()+d, name, run)
}

// runUntil runs the clusters until the condition holds, and reports whether it did in time.
func (r *linkRun) runUntil(limit time.Duration, isDone func() bool) (ok bool) {
	isLate := false
	r.scheduleAfter(limit, "waited", func() { isLate = true })
	r.sched.Run(func() bool {
		r.observeDisks()
		ok = isDone()
		return ok || isLate
	})
	return ok
}

func (r *linkRun) wait(d time.Duration) { r.runUntil(d, func() bool { return false }) }

// pollUntil is like runUntil for a condition that is expensive to check.
func (r *linkRun) pollUntil(limit time.Duration, isDone func() bool) bool {
	for end := r.sched.Now() + limit; !isDone(); r.wait(500 * time.Millisecond) {
		if r.sched.Now() > end {
			return false
		}
	}
	return true
}

// startCall runs a request at a machine. It calls done once, on the scheduler's goroutine, even if the process crashes.
func (r *linkRun) startCall(m *machine, request func(context.Context, *process) error, done func(error)) {
	r.calls++
	name := "call " + strconv.Itoa(r.calls)
	finish := func(err error) {
		r.sched.Post(name, func(uint64) { r.scheduleAfter(0, "end of "+name, func() { done(err) }) })
	}
	r.scheduleAfter(time.Duration(1+r.calls%startSlots), name, func() {
		p := m.process
		if p == nil {
			done(errDown)
			return
		}
		stopWatching := context.AfterFunc(p.endpoint.Lifetime, func() { finish(errConnectionLost) })
		m.w.requests.Go(func() {
			ctx, cancel := context.WithTimeout(p.endpoint.Lifetime, link.ServeTimeout)
			defer cancel()
			if err := request(ctx, p); !p.endpoint.IsDead() && stopWatching() {
				finish(err)
			}
		})
	})
}

func (r *linkRun) callAndWait(m *machine, request func(context.Context, *process) error) error {
	result, isDone := context.DeadlineExceeded, false
	r.startCall(m, request, func(err error) { result, isDone = err, true })
	r.runUntil(healTimeout, func() bool { return isDone })
	return result
}

// linkTransport implements [link.Transport] for one process.
type linkTransport struct {
	run     *linkRun
	cluster *linkedCluster
	from    *machine
	start   int
}

// linkMessage is a request between clusters. It can arrive long after its sender has given up.
type linkMessage struct {
	linkTransport
	link.Call

	name   string
	id     uint64
	peer   *linkedCluster
	to     *machine
	result chan linkResponse

	isAbandoned func() bool // whether the sender has stopped waiting
}

type linkResponse struct {
	body []byte
	err  error
}

func (t linkTransport) Send(ctx context.Context, call link.Call) ([]byte, error) {
	r, m := t.run, &linkMessage{linkTransport: t, Call: call, result: make(chan linkResponse, 1)}
	m.isAbandoned = func() bool { return ctx.Err() != nil }
	m.name = fmt.Sprintf("%s.%s/%d>%s %s %x", t.cluster.name, t.from.name, t.start, call.Address, call.Method, kv.Checksum(call.Body))
	r.sched.Post(m.name, func(id uint64) { //nolint:contextcheck // a message outlives the call that sent it
		m.id = random.Mix(r.seed, id)
		switch m.peer, m.to = r.resolveAddress(call.Address); {
		case t.from.process == nil || t.from.starts != t.start:
		case r.intercept != nil:
			r.intercept(m)
		default:
			m.deliver(0, 0)
		}
	})
	select {
	case got := <-m.result:
		return got.body, got.err
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

func (r *linkRun) resolveAddress(address string) (*linkedCluster, *machine) {
	c := r.clusters[address[len("https://")]-'a']
	return c, c.machines[address[len(address)-1]-'0']
}

func (m *linkMessage) isBatch() bool {
	return m.Method == link.MethodOffer || m.Method == link.MethodMerge
}

func (m *linkMessage) drawLatency() time.Duration {
	return m.run.latency + time.Duration(m.id%uint64(5*time.Millisecond))
}

// deliver serves the request, with the given extra delays for it and for its response.
func (m *linkMessage) deliver(there, back time.Duration) {
	m.run.scheduleAfter(m.drawLatency()+there, m.name, func() {
		m.run.observeMessage(m)
		var body []byte
		m.run.startCall(m.to, func(ctx context.Context, p *process) (err error) {
			body, err = m.serve(ctx, p)
			return err
		}, func(err error) {
			if err != nil {
				m.respond(back, linkResponse{err: err})
			} else {
				m.respond(back, linkResponse{body: body})
			}
		})
	})
}

func (m *linkMessage) refuse() { m.respond(0, linkResponse{err: errDown}) }

func (m *linkMessage) respond(delay time.Duration, with linkResponse) {
	m.run.scheduleAfter(m.drawLatency()+delay, fmt.Sprint("answer ", m.name, " ", with.err), func() { m.result <- with })
}

// serve does the work of the HTTP routes.
func (m *linkMessage) serve(ctx context.Context, p *process) ([]byte, error) {
	if m.Method == link.MethodSetup {
		return p.LinkSetup().ServeSetup(ctx, m.Bucket, m.Body)
	}
	if err := p.CheckLinkToken(m.Bucket, m.Token); err != nil {
		return nil, err
	}
	id := bucket.LinkID(access.ParseLinkID(m.Token))
	if m.Method == link.MethodNotice {
		return p.LinkSetup().ServeNotice(ctx, m.Bucket, id, m.Body)
	}
	return p.ServeLink(ctx, id, m.Bucket, m.Method, bytes.Clone(m.Body))
}

// buildAdd returns the command "link add", which the operator interrupts after the given time.
func (r *linkRun) buildAdd(joiner, source *linkedCluster, limit time.Duration) func(context.Context, *process) error {
	request := setup.AddLinkRequest{
		From: source.listAddresses(), PeerToken: "admin", Name: joiner.name, PeerName: source.name, Types: r.types,
	}
	return func(ctx context.Context, p *process) error {
		ctx, cancel := context.WithTimeout(ctx, limit)
		defer cancel()
		_, err := p.LinkSetup().Add(ctx, linkedBucket, request, func(setup.AddLinkProgress) error { return nil })
		return err
	}
}

func (r *linkRun) addLink(joiner, source *linkedCluster) error {
	return r.callAndWait(joiner.runningMembers()[0], r.buildAdd(joiner, source, time.Minute))
}

func buildRemove(peer *linkedCluster) func(context.Context, *process) error {
	return func(ctx context.Context, p *process) error {
		if _, err := p.LinkSetup().Remove(ctx, linkedBucket, peer.name, false); !isNotFound(err) {
			return err
		}
		return nil
	}
}

func (r *linkRun) removeLink(a, b *linkedCluster) {
	r.require(r.callAndWait(a.runningMembers()[0], buildRemove(b)))
	r.require(r.callAndWait(b.runningMembers()[0], buildRemove(a)))
}

// takeSnapshots copies all disks of a cluster, and returns a function that restarts the cluster from the copies.
func (c *linkedCluster) takeSnapshots() (rollBack func()) {
	members := c.runningMembers()
	for _, m := range members {
		m.snapshot = m.disk.Clone()
	}
	return func() {
		c.isRolledBack = true
		for _, m := range members {
			m.crash(loseNothing, true)
			m.disk.Disk = m.snapshot
		}
		for _, m := range members {
			c.restartMachine(m)
		}
	}
}

// discardQuarantine gives up the records of a rolled-back disk, which would block garbage collection.
func (r *linkRun) discardQuarantine(c *linkedCluster) {
	for _, q := range c.scanQuarantine() {
		_ = r.callAndWait(q.m, func(ctx context.Context, p *process) error { // the caller repeats this until no record is left
			_, err := p.Quarantine().Discard(ctx, q.key, q.record.Hash())
			return err
		})
	}
}
