//go:build e2e

package replay

import (
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/dev/devcluster"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// fault injects a fault and heals it. It reports false if the cluster's state does not allow the fault now.
type fault struct {
	name   string
	inject func(*run) bool
}

var faults = []fault{
	{"collect", (*run).collectGarbage},
	{"stall", (*run).stallFollowers},
	{"renew", (*run).stallRenewals},
	{"orphan", (*run).orphanWrites},
	{"change-n", (*run).changeN},
	{"kill", (*run).killOne},
	{"pause", (*run).pauseInTurn},
	{"rebalance", (*run).rebalance},
	{"kill-all", (*run).killAll},
	{"migrate", (*run).awaitMigrations},
}

// injectFaults goes through the faults in order once, so that a short run has them all, and then in random orders.
func (r *run) injectFaults(ctx context.Context) {
	chosen := slices.Clone(faults)
	if *onlyFaults != "" {
		chosen = nil
		for name := range strings.SplitSeq(*onlyFaults, ",") {
			i := slices.IndexFunc(faults, func(f fault) bool { return f.name == name })
			if i < 0 {
				r.t.Fatalf("unknown fault %q: see chaos/README.md", name)
			}
			chosen = append(chosen, faults[i])
		}
	}
	for round := 1; ; round++ {
		for _, f := range chosen {
			if ctx.Err() != nil || time.Since(r.begun) > *duration {
				return
			}
			if began := time.Now(); f.inject(r) {
				r.faults[f.name]++
				r.t.Logf("%s %s, for %.1f s", began.Format("15:04:05.000"), f.name, time.Since(began).Seconds())
			}
			if round == 5 && r.faults[f.name] == 0 {
				r.t.Errorf("broken: the fault %s could never be injected", f.name)
			}
			r.wait(1500 * time.Millisecond)
			r.requireRunning()
		}
		r.logTotals()
		rand.Shuffle(len(chosen), func(i, j int) { chosen[i], chosen[j] = chosen[j], chosen[i] })
	}
}

func (r *run) requireRunning() {
	for _, n := range r.nodes {
		if !n.Running() {
			r.t.Fatalf("broken: %s has crashed\n%s", n.Name, n.Log())
		}
	}
}

func (r *run) kill(nodes ...*clustertest.Node) {
	for _, n := range nodes {
		if !n.Running() {
			r.t.Errorf("broken: %s has crashed\n%s", n.Name, n.Log())
		}
		r.down[n.Slot].Store(true)
		n.Kill()
	}
}

func (r *run) start(nodes ...*clustertest.Node) {
	clustertest.StartAll(nodes...)
	for _, n := range nodes {
		r.closeClients(n.Slot)
		r.down[n.Slot].Store(false)
	}
}

func (r *run) pause(nodes ...*clustertest.Node)  { r.signal(nodes, devcluster.Suspend, true) }
func (r *run) resume(nodes ...*clustertest.Node) { r.signal(nodes, devcluster.Resume, false) }

func (r *run) signal(nodes []*clustertest.Node, send func(pid int) error, down bool) {
	for _, n := range nodes {
		r.down[n.Slot].Store(down)
		if !n.Running() || send(n.PID()) != nil {
			r.t.Errorf("broken: %s has crashed\n%s", n.Name, n.Log())
		}
	}
}

func (r *run) killOne() bool {
	n := r.pickNode()
	r.kill(n)
	r.wait(rand.N(3 * time.Second))
	r.start(n)
	return true
}

func (r *run) killAll() bool {
	r.kill(r.nodes...)
	r.start(r.nodes...)
	return true
}

// pauseInTurn pauses several nodes in turn, so that homes move to nodes that have missed writes.
func (r *run) pauseInTurn() bool {
	for range 3 {
		n := r.pickNode()
		r.pause(n)
		r.wait(rand.N(2 * time.Second))
		r.resume(n)
	}
	return true
}

// rebalance changes a node's weight. The data moves during the following faults.
func (r *run) rebalance() bool {
	n := r.pickNode()
	weight := []int{3, 2, 1}[r.weights[n.Name]%3]
	out, err := r.cluster.CLI(n.URL, "cluster", "set", n.Name, fmt.Sprint("--weight=", weight), "--yes")
	if err != nil {
		r.t.Logf("no rebalancing now: %s", out)
		return false
	}
	r.weights[n.Name]++
	return true
}

func (r *run) getJSON(target string, into any) {
	clustertest.Await(r.t, target+" responds", func() bool {
		status, body := clustertest.Send(http.MethodGet, r.pickNode().Admin, target, "")
		return status == http.StatusOK && json.Unmarshal([]byte(body), into) == nil
	})
}

// listReplicas returns all nodes in the order of the first key's preference list, which starts with its home.
func (r *run) listReplicas(keys Keys) []*clustertest.Node {
	var e schema.Explanation
	r.getJSON("/v1/explain/"+keys.Bucket+"/"+url.PathEscape(keys.Names[0]), &e)
	rank := func(n *clustertest.Node) int {
		if i := slices.IndexFunc(e.Preference, func(s schema.ReplicaState) bool { return s.Node == n.Name }); i >= 0 {
			return i
		}
		return len(e.Preference)
	}
	return slices.SortedFunc(slices.Values(r.nodes), func(a, b *clustertest.Node) int { return rank(a) - rank(b) })
}

// prepareHistories returns two new histories of each data type, whose keys are in one partition, and its preference list.
func (r *run) prepareHistories(database int) (histories []*History, replicas []*clustertest.Node) {
	for len(histories) < 2*len(families) {
		keys := r.pickKeys()
		fits := keys.Database == database && !keys.Siblings && keys.Scope == OneGroup
		if !fits || (histories != nil && !sharePartition(keys, histories[0].Keys)) {
			continue
		}
		// Half of the histories have a single key, which takes other paths than two keys do.
		if len(keys.Names) != 1+len(histories)/len(families) {
			continue
		}
		h := NewHistory(keys, uint64(rand.Uint32()))
		for h.generator.family.name != families[len(histories)%len(families)].name {
			h = NewHistory(keys, uint64(rand.Uint32()))
		}
		histories = append(histories, h)
	}
	return histories, r.listReplicas(histories[0].Keys)
}

func sharePartition(a, b Keys) bool {
	hash := func(keys Keys) uint64 { return kv.Key{Bucket: keys.Bucket, Name: keys.Names[0]}.Hash() }
	return (hash(a)^hash(b))>>(64-partitionBits) == 0
}

func (r *run) change(h *History, n *clustertest.Node, then string) {
	r.withClient(n, func(ctx context.Context, c *Client) { h.Change(ctx, c, then) })
}

func (r *run) parkAll(histories []*History) {
	for _, h := range histories {
		r.park(h, ExpiryTime)
	}
}

// collectGarbage gives live keys the traces of an old expiry or deletion. It then leaves all nodes running, as garbage
// collection requires.
func (r *run) collectGarbage() bool {
	histories, _ := r.prepareHistories(8)
	forEach(histories, func(h *History) {
		r.withClient(r.pickNode(), func(ctx context.Context, c *Client) {
			// A transaction on two keys stores no write ID in them, which would delay their collection.
			h.Change(ctx, c, "EXPIRE $key $long; COPY $key $other")
			if rand.IntN(3) > 0 {
				h.Write(ctx, c, "PERSIST $key; PERSIST $other")
			} else {
				h.Write(ctx, c, "DEL $key $other")
				h.Change(ctx, c, "COPY $key $other")
			}
		})
		// A record is collected in several rounds, and the key must look the same after each.
		for range 6 {
			r.wait(time.Second)
			r.withClient(r.pickNode(), func(ctx context.Context, c *Client) { h.Read(ctx, c) })
		}
		r.park(h, rand.N(2*time.Minute))
	})
	return true
}

// stallFollowers keeps a home from committing for longer than the TTLs that its commands set.
func (r *run) stallFollowers() bool {
	histories, replicas := r.prepareHistories(8)
	var requests sync.WaitGroup
	r.pause(replicas[1:]...)
	for _, h := range histories {
		requests.Go(func() { r.change(h, replicas[0], "PEXPIRE $key $short") })
		r.wait(20 * time.Millisecond)
	}
	r.wait(maxShortTTL)
	r.resume(replicas[1:]...)
	requests.Wait()
	r.parkAll(histories)
	return true
}

// stallRenewals keeps a home from committing the renewals of keys until their old TTLs have run out, and reads the keys
// at that moment. A key that a client has seen expire must not come back.
func (r *run) stallRenewals() bool {
	histories, replicas := r.prepareHistories(8 * (r.faults["renew"] % 2))
	forEach(histories, func(h *History) { r.change(h, replicas[0], "EXPIRE $key $onesecond") })
	r.wait(100 * time.Millisecond)
	var requests sync.WaitGroup
	r.pause(replicas[1:]...)
	for _, h := range histories {
		requests.Go(func() {
			r.withClient(replicas[0], func(ctx context.Context, c *Client) { h.Write(ctx, c, "EXPIRE $key $long") })
		})
		requests.Go(func() { r.withClient(replicas[1], func(ctx context.Context, c *Client) { h.Read(ctx, c) }) })
	}
	r.wait(maxShortTTL)
	r.resume(replicas[1:]...)
	requests.Wait()
	r.parkAll(histories)
	return true
}

// orphanWrites leaves writes on only their home. It then reads the keys from a quorum with that node, and from one without it.
func (r *run) orphanWrites() bool {
	histories, replicas := r.prepareHistories(0)
	home, followers, reader := replicas[0], replicas[1:3], replicas[3]
	readAll := func(onReply func()) {
		ctx, cancel := context.WithTimeout(r.t.Context(), 2*time.Second)
		defer cancel()
		forEach(histories, func(h *History) {
			r.withClient(reader, func(_ context.Context, c *Client) {
				for ctx.Err() == nil && !h.Read(ctx, c) {
					r.wait(20 * time.Millisecond)
				}
				onReply()
			})
		})
	}
	changeAll := func() { forEach(histories, func(h *History) { r.change(h, home, "") }) }
	changeAll()
	r.wait(100 * time.Millisecond)
	var requests sync.WaitGroup
	r.pause(followers...)
	requests.Go(changeAll)
	r.wait(300 * time.Millisecond)
	r.kill(followers...)
	requests.Wait()
	r.pause(home)
	r.start(followers...)
	readAll(func() {})
	r.pause(followers[1])
	r.resume(home)
	readAll(sync.OnceFunc(func() { // after the first reply, before a repair can copy the writes
		r.kill(home)
		r.resume(followers[1])
	}))
	readAll(func() {})
	r.start(home)
	r.parkAll(histories)
	return true
}

func (r *run) readN(database int) (n int, migrating bool) {
	var bucket struct {
		N     int   `json:"n"`
		InUse []int `json:"n_in_use"`
	}
	r.getJSON("/v1/buckets/"+newKeys(database, OneGroup).Bucket, &bucket)
	return bucket.N, len(bucket.InUse) > 1
}

// awaitMigrations only pauses nodes until the changes of n are complete, because each restart postpones them.
func (r *run) awaitMigrations() (waited bool) {
	for began := time.Now(); time.Since(began) < time.Minute && time.Since(r.begun) < *duration; waited = true {
		if !slices.ContainsFunc([]int{0, 8}, func(database int) bool { _, migrating := r.readN(database); return migrating }) {
			break
		}
		r.pauseInTurn()
		r.wait(3 * time.Second)
	}
	return waited
}

// changeN switches a database between three and five replicas. It then silences the first three, so that another node
// becomes the home of keys that were last written under the old n.
func (r *run) changeN() bool {
	database := []int{8, 0}[r.faults["change-n"]%2]
	bucket := newKeys(database, OneGroup).Bucket
	current, migrating := r.readN(database)
	if migrating {
		return false
	}
	histories, replicas := r.prepareHistories(database)
	forEach(histories, func(h *History) { r.withClient(r.pickNode(), h.Fill) })
	r.wait(300 * time.Millisecond)
	n := "--n=5"
	if current == 5 {
		n = "--n=3"
	}
	if out, err := r.cluster.CLI(replicas[0].URL, "bucket", "set", bucket, n); err != nil {
		r.t.Logf("no change of n now: %s", out)
		return false
	}
	var requests sync.WaitGroup
	// Requests on other partitions make the fourth node skip the silent ones. If those received requests on this partition,
	// they would take it back as soon as they resume.
	r.quiet.Lock()
	defer r.quiet.Unlock()
	r.pause(replicas[:3]...)
	for range 20 {
		if keys := newKeys(0, OneGroup, fmt.Sprint("k", r.names.Add(1))); !sharePartition(keys, histories[0].Keys) {
			h := NewHistory(keys, uint64(rand.Uint32()))
			requests.Go(func() { r.change(h, replicas[3], ""); r.park(h, ExpiryTime) })
		}
	}
	r.wait(1500 * time.Millisecond)
	for _, h := range histories {
		requests.Go(func() { r.change(h, replicas[3], "") })
		r.wait(20 * time.Millisecond)
	}
	r.resume(replicas[:3]...)
	requests.Wait()
	r.parkAll(histories)
	return true
}
