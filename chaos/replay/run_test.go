//go:build e2e

package replay

import (
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/starling-kv/starling/chaos/linear"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
	"github.com/starling-kv/starling/internal/dev/rig"
)

var (
	duration      = flag.Duration("replay.for", 50*time.Second, "how long to inject faults")
	source        = flag.String("replay.source", ownSource, "the source tree of the server")
	onlyFaults    = flag.String("replay.faults", "", "the faults to inject, separated by commas; all by default")
	maxViolations = flag.Int("replay.violations", 5, "stop after this many violations")
)

const (
	ownSource         = "../.."
	nodeCount         = 5
	partitionBits     = 4
	workerCount       = 4 // histories that run concurrently
	clientsPerHistory = 3
	requestsPerClient = 5
	maxUnknown        = 3       // writes with unknown outcomes after which a history only reads, because each multiplies the search
	siblingsBucket    = "plain" // has only the property home=true
	slotBucket        = "redis-0~slot"
	maxParked         = 1000
)

// run is one execution of TestLinearizable.
type run struct {
	t       *testing.T
	cluster *clustertest.Cluster
	nodes   []*clustertest.Node
	down    [nodeCount]atomic.Bool  // whether a node is killed or paused
	idle    [nodeCount]chan *Client // clients that can be reused
	begun   time.Time
	stop    context.CancelFunc
	numbers atomic.Uint64 // of histories
	names   atomic.Uint64 // of keys
	faults  map[string]int
	weights map[string]int // by node name

	quiet sync.RWMutex // locked by a fault that needs the workers to send nothing

	oracleMu sync.Mutex
	oracle   *Oracle

	mu        sync.Mutex
	parked    []parkedHistory
	results   map[linear.Result]int
	total     Counts
	succeeded map[string]bool
}

// parkedHistory is a history whose keys stay untouched for a while.
type parkedHistory struct {
	history         *History
	expired, resume time.Time // when its short TTLs have run out, and when it continues
}

// TestLinearizable runs every data command and route on real nodes under faults. See chaos/README.md.
func TestLinearizable(t *testing.T) {
	r := startRun(t)
	ctx, stop := context.WithCancel(t.Context())
	r.stop = stop
	var workers sync.WaitGroup
	defer workers.Wait()
	defer stop()

	r.checkFlushAll()
	for range workerCount {
		workers.Go(func() {
			for ctx.Err() == nil {
				r.quiet.RLock()
				r.runNextHistory()
				r.quiet.RUnlock()
			}
		})
	}
	workers.Go(func() { r.runDatabaseHistories(ctx) })
	r.injectFaults(ctx)
	// A slow machine needs more time to get through all commands.
	if !clustertest.Poll(func() bool { return ctx.Err() != nil || len(r.listMissing()) == 0 }) {
		t.Errorf("broken: these commands never succeeded: %q", r.listMissing())
	}
	stop()
	workers.Wait()
	r.finishParked()
	r.requireRunning()

	r.logTotals()
	if undecided := r.results[linear.Undecided]; undecided > 1+r.results[linear.Legal]/100 {
		t.Errorf("broken: the search gave up on %d histories", undecided)
	}
}

func startRun(t *testing.T) *run {
	t.Helper()
	r := &run{
		t: t, oracle: startOracle(t), cluster: clustertest.New(t, nodeCount, nodeCount),
		faults: map[string]int{}, weights: map[string]int{}, results: map[linear.Result]int{}, succeeded: map[string]bool{},
	}
	texts, err := ShrinkConstants(*source)
	if err != nil && *source == ownSource {
		t.Fatal(err)
	} else if err != nil {
		t.Log(err) // another release has other constants
	}
	if clustertest.Binary, err = rig.Build(t.Context(), *source, t.TempDir(), texts); err != nil {
		t.Fatal(err)
	}
	r.cluster.Program, r.cluster.Redis = clustertest.Binary, true
	r.nodes = r.cluster.StartFounders(fmt.Sprint("--partitions=", 1<<partitionBits), "--reap-after=2s", "--reap-every=2s")
	clustertest.Await(t, "the bucket with siblings exists", func() bool {
		_, err := r.cluster.CLI(r.nodes[0].URL, "bucket", "set", siblingsBucket, "--home")
		return err == nil
	})
	clustertest.Await(t, "database 0 has the key groups of cluster mode", func() bool {
		_, err := r.cluster.CLI(r.nodes[0].URL, "bucket", "set", slotBucket, "--home", "--policy=lww")
		return err == nil
	})
	for _, n := range r.nodes {
		clustertest.Await(t, "all nodes know the buckets", func() bool {
			first, _ := clustertest.Send(http.MethodGet, n.Listen, "/v1/buckets/"+siblingsBucket, "")
			second, _ := clustertest.Send(http.MethodGet, n.Listen, "/v1/buckets/"+slotBucket, "")
			return first == http.StatusOK && second == http.StatusOK
		})
	}
	for i := range r.idle {
		r.idle[i] = make(chan *Client, workerCount*clientsPerHistory)
		t.Cleanup(func() { r.closeClients(i) })
	}
	// HTTP requests do not create the bucket of a database.
	for _, database := range append([]int{0, 8}, privateDatabases...) {
		clustertest.Await(t, "the database exists", func() bool { return r.audit(NewHistory(newKeys(database, OneGroup, "x"), 0)) })
	}
	r.numbers.Store(uint64(rand.Uint32()))
	r.begun = time.Now()
	return r
}

func newKeys(database int, scope Scope, names ...string) Keys {
	suffix := "slot"
	if database >= 8 {
		suffix = "one"
	}
	return Keys{Database: database, Bucket: fmt.Sprintf("redis-%d~%s", database, suffix), Names: names, Scope: scope}
}

// pickKeys returns unused keys.
func (r *run) pickKeys() Keys {
	name := fmt.Sprint("k", r.names.Add(1))
	tagged := "{" + name + "}"
	all := []Keys{
		newKeys(0, OneGroup, name),
		newKeys(0, OneGroup, name),
		newKeys(0, OneGroup, name, tagged+"b"),
		newKeys(0, OneGroup, tagged+"a", tagged+"b"),
		{Bucket: siblingsBucket, Siblings: true, Names: []string{name}},
		newKeys(8, OneGroup, name),
		newKeys(8, OneGroup, name+"a", name+"b"),
	}
	return all[rand.IntN(len(all))]
}

// newHistory prefers the commands that have not succeeded yet.
func (r *run) newHistory(keys Keys) *History {
	missing := r.listMissing()
	isMissing := func(t template) bool { return slices.Contains(missing, t.name()) }
	for tries := 0; ; tries++ {
		if h := NewHistory(keys, r.numbers.Add(1)); len(missing) == 0 || tries == 30 || slices.ContainsFunc(h.generator.templates, isMissing) {
			return h
		}
	}
}

// pickNode returns a node that is up, if there is one.
func (r *run) pickNode() *clustertest.Node {
	for _, i := range rand.Perm(nodeCount) {
		if !r.down[i].Load() {
			return r.nodes[i]
		}
	}
	return r.nodes[0]
}

func (r *run) withClient(n *clustertest.Node, use func(context.Context, *Client)) {
	c := &Client{Node: n.Name, Redis: n.Redis, URL: n.URL, HTTP: clustertest.HTTPClient}
	select {
	case c = <-r.idle[n.Slot]:
	default:
	}
	use(r.t.Context(), c)
	select {
	case r.idle[n.Slot] <- c:
	default:
		c.Close()
	}
}

func (r *run) closeClients(slot int) {
	for {
		select {
		case c := <-r.idle[slot]:
			c.Close()
		default:
			return
		}
	}
}

func (r *run) wait(d time.Duration) { _ = deadline.Sleep(r.t.Context(), d) }

// runNextHistory continues a parked history that is due, or starts a new one.
func (r *run) runNextHistory() {
	if h := r.takeDue(); h != nil {
		if rand.IntN(2) == 0 { // otherwise a write may be the first to touch the keys
			r.audit(h)
		}
		r.sendConcurrently(h, 2)
		r.finish(h)
		return
	}
	h := r.newHistory(r.pickKeys())
	r.withClient(r.pickNode(), h.Fill)
	if rand.IntN(4) == 0 && !h.Keys.Siblings {
		r.recreateKey(h)
	}
	r.sendConcurrently(h, requestsPerClient)
	switch n := h.Count(); {
	case n.Commands == 0: // the cluster is down
		r.park(h, ExpiryTime)
		r.wait(200 * time.Millisecond)
	case n.Expires || n.Unknown > 0:
		r.audit(h)
		r.park(h, ExpiryTime)
	case rand.IntN(8) == 0:
		r.park(h, rand.N(2*time.Minute))
	default:
		r.finish(h)
	}
	if rand.IntN(5) == 0 { // keys that are written only once before they rest
		cold := NewHistory(r.pickKeys(), uint64(rand.Uint32()))
		r.withClient(r.pickNode(), cold.Fill)
		r.park(cold, rand.N(2*time.Minute))
	}
}

// recreateKey removes a key with a TTL while another client adds to it. Nothing of the old key may reach the new one.
func (r *run) recreateKey(h *History) {
	r.change(h, r.pickNode(), "EXPIRE $key $long")
	var drain sync.WaitGroup
	drain.Go(func() { r.withClient(r.pickNode(), h.Drain) })
	r.wait(rand.N(5 * time.Millisecond))
	r.change(h, r.pickNode(), "TTL $key")
	drain.Wait()
	r.audit(h)
}

func (r *run) sendConcurrently(h *History, requests int) {
	var clients sync.WaitGroup
	for range clientsPerHistory {
		clients.Go(func() {
			for i := 0; i < requests && h.Count().Unknown < maxUnknown; i++ {
				r.withClient(r.pickNode(), h.SendRandom)
			}
		})
	}
	clients.Wait()
}

func (r *run) audit(h *History) (ok bool) {
	r.withClient(r.pickNode(), func(ctx context.Context, c *Client) { ok = h.Audit(ctx, c) })
	return ok
}

func (r *run) park(h *History, d time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.parked = append(r.parked, parkedHistory{h, time.Now().Add(ExpiryTime), time.Now().Add(d)})
}

// takeDue removes and returns a parked history that should continue, or returns nil.
func (r *run) takeDue() *History {
	r.mu.Lock()
	defer r.mu.Unlock()
	now := time.Now()
	for i, p := range r.parked {
		if now.After(p.resume) || len(r.parked) > maxParked {
			r.parked = slices.Delete(r.parked, i, i+1)
			return p.history
		}
	}
	return nil
}

func (r *run) finishParked() {
	for batch := range slices.Chunk(r.parked, 16) {
		forEach(batch, func(p parkedHistory) {
			r.wait(time.Until(p.expired))
			r.finish(p.history)
		})
	}
}

// forEach calls do for all items concurrently.
func forEach[T any](items []T, do func(T)) {
	var calls sync.WaitGroup
	for _, item := range items {
		calls.Go(func() { do(item) })
	}
	calls.Wait()
}

// finish reads the keys for the last time, and checks the history.
func (r *run) finish(h *History) {
	readable := clustertest.Poll(func() bool { return r.hasFailedEnough() || r.audit(h) })
	if r.hasFailedEnough() {
		return
	}
	r.oracleMu.Lock()
	result, report, err := h.Check(r.oracle)
	r.oracleMu.Unlock()
	switch {
	case err != nil:
		result = linear.Illegal
		r.t.Errorf("broken: cannot replay a history: %v", err)
	case result == linear.Illegal:
		r.t.Errorf("broken: after %.0f s, a history is not linearizable\n%s", time.Since(r.begun).Seconds(), report)
	case !readable:
		result = linear.Illegal
		r.t.Errorf("broken: %v stayed unreadable: %s", h.Keys, h.operations[len(h.operations)-1].describe(r.begun))
	case result == linear.Undecided:
		r.t.Logf("the search gave up on a history\n%s", report)
	}
	n := h.Count()
	r.mu.Lock()
	defer r.mu.Unlock()
	r.results[result]++
	r.total.Commands += n.Commands
	r.total.Unknown += n.Unknown
	r.total.Refused += n.Refused
	for _, name := range n.Succeeded {
		r.succeeded[name] = true
	}
	if r.results[linear.Illegal] >= *maxViolations {
		r.stop()
	}
}

func (r *run) hasFailedEnough() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.results[linear.Illegal] >= *maxViolations
}

// privateDatabases are used by one history at a time.
var privateDatabases = []int{9, 10, 11, 12, 13, 14, 15}

// runAlone runs a history that has a database to itself. It reports whether all its writes have known outcomes.
func (r *run) runAlone(database int, scope Scope) (settled bool) {
	h, empty := r.newHistory(newKeys(database, scope, "x", "y", "z")), false
	r.withClient(r.pickNode(), func(ctx context.Context, c *Client) { empty = h.Write(ctx, c, "MSET x 0 y 0 z 0; DEL x y z") })
	if empty {
		r.withClient(r.pickNode(), h.Fill)
		r.sendConcurrently(h, requestsPerClient)
		r.finish(h)
	}
	return h.Count().Unknown == 0
}

// runDatabaseHistories checks the commands that use all keys of a database. A write with an unknown outcome could take
// effect during the next history, so its database rests for much longer than any request lives.
func (r *run) runDatabaseHistories(ctx context.Context) {
	restsUntil := map[int]time.Time{}
	for deadline.Sleep(ctx, 300*time.Millisecond) == nil {
		i := slices.IndexFunc(privateDatabases, func(database int) bool { return time.Now().After(restsUntil[database]) })
		if i >= 0 && !r.runAlone(privateDatabases[i], WholeDatabase) {
			restsUntil[privateDatabases[i]] = time.Now().Add(90 * time.Second)
		}
	}
}

// checkFlushAll runs before all other histories, because it would delete their keys.
func (r *run) checkFlushAll() {
	clustertest.Await(r.t, "FLUSHALL succeeds", func() bool {
		if !r.runAlone(privateDatabases[0], WholeCluster) {
			r.killAll() // ends a FLUSHALL that may still be running
		}
		return r.succeeded["FLUSHALL"] || r.hasFailedEnough()
	})
}

func (r *run) listMissing() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.DeleteFunc(CoveredNames(), func(name string) bool { return r.succeeded[name] })
}

func (r *run) logTotals() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.t.Logf("%.0f s: %d legal histories, %d violations, %d undecided; %d commands of %d kinds, %d unknown outcomes, %d refused; faults: %v",
		time.Since(r.begun).Seconds(), r.results[linear.Legal], r.results[linear.Illegal], r.results[linear.Undecided],
		r.total.Commands, len(r.succeeded), r.total.Unknown, r.total.Refused, r.faults)
}
