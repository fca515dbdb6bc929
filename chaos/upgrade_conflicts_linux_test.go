//go:build e2e

package chaos

import (
	"encoding/json"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/kv/kvjson"
)

// TestUpgradeWithConflicts makes replicas diverge after the upgrade of each node, in the ways that need special rules of a
// merge. They must converge each time. It then rolls back all nodes, which must show the same data.
func TestUpgradeWithConflicts(t *testing.T) {
	t.Parallel()
	previous := findPreviousRelease(t)
	if !runIsolated(t) {
		return
	}
	c := newConflictCluster(t, previous)
	c.mustSend(c.nodes[0], "PUT /buckets/sessions", `{"ttl": "1h"}`)
	var l *conflictLoad
	// The node that is cut off runs this release, then the previous one, and then this one again.
	for i, lone := range []int{0, 2, 1} {
		c.restartAs(clustertest.Binary, c.nodes[i])
		l = &conflictLoad{conflictCluster: c, prefix: fmt.Sprintf("%d-", i+1)}
		l.run(c.nodes[lone])
		l.checkResults()
		l.checkMarkers()
	}

	shown := make(map[string][]string)
	for _, path := range l.paths {
		shown[path] = c.readValues(c.nodes[0], path+"?r=all")
	}
	for _, node := range c.nodes {
		c.restartAs(previous, node)
		for path, want := range shown {
			if got := c.readValues(node, path+"?r=all"); !slices.Equal(got, want) {
				t.Errorf("broken: %s at %s is %.40q after the rollback, and was %.40q", path, node.Name, got, want)
			}
		}
		c.awaitEqualRecords()
	}
	for i, path := range l.paths {
		if node := c.nodes[i%founders]; strings.HasPrefix(path, "/kv/") {
			c.mustSend(node, "PUT "+path+"?overwrite=true", "later")
			l.expect(path, "later")
		}
	}
	c.mustSend(c.nodes[1], "POST /counter/shop/"+l.prefix+"stock", `{"add": -1}`)
	l.expect("/counter/shop/"+l.prefix+"stock", `{"value":97}`)
	c.awaitEqualRecords()
}

// conflictCluster is three nodes on a network that the test can partition. Each is a replica of every key.
type conflictCluster struct {
	mixedCluster
	network *testNetwork
}

func newConflictCluster(t *testing.T, program string) *conflictCluster {
	t.Helper()
	c := &conflictCluster{network: newTestNetwork(t, founders)}
	c.Cluster = c.network.newCluster()
	c.Program = program
	c.nodes = c.StartFounders(longTimeout, "--partitions=4", "--exchange-every=1s")
	awaitStable(c.nodes)
	return c
}

// isolateAll cuts every node off from the others.
func (c *conflictCluster) isolateAll() {
	c.network.dropPackets(func(from, to int) bool { return from != to })
}

// runOnAll calls run concurrently for each node.
func (c *conflictCluster) runOnAll(run func(*clustertest.Node)) {
	var running sync.WaitGroup
	for _, node := range c.nodes {
		running.Go(func() { run(node) })
	}
	running.Wait()
}

// sendAttempt sends a request such as "PUT /kv/a/b". If id is zero, the request has neither a write ID nor an attempt number.
func (c *conflictCluster) sendAttempt(node *clustertest.Node, request, body string, id kv.WriteID, attempt int) reply {
	method, path, _ := strings.Cut(request, " ")
	header := http.Header{"Accept": {"application/json"}}
	if !id.IsZero() {
		header.Set("X-Starling-Write-Id", id.String())
		header.Set("X-Starling-Attempt", strconv.Itoa(attempt))
	}
	web := rawClient{t: c.T, http: clustertest.HTTPClient}
	return web.sendWithHeader(c.T.Context(), node.URL, method, path, body, header)
}

// mustAttempt repeats a write under the given ID until it succeeds, as the clients do.
func (c *conflictCluster) mustAttempt(node *clustertest.Node, request, body string, id kv.WriteID, attempt int) {
	c.T.Helper()
	var r reply
	if !clustertest.Poll(func() bool {
		r = c.sendAttempt(node, request, body, id, attempt)
		attempt++
		return r.ok() || r.status/100 == 4
	}) || !r.ok() {
		c.T.Errorf("broken: %s at %s: %d %s", request, node.Name, r.status, r.body)
	}
}

func (c *conflictCluster) mustSend(node *clustertest.Node, request, body string) {
	c.T.Helper()
	c.mustAttempt(node, request, body, kv.NewWriteID(time.Now(), rand.Uint64), 1)
}

// readValues returns the sorted values of a key under /kv. For other routes, it returns the response without spaces.
func (c *conflictCluster) readValues(node *clustertest.Node, target string) (values []string) {
	c.T.Helper()
	var r reply
	if !clustertest.Poll(func() bool {
		r = c.sendAttempt(node, "GET "+target, "", kv.WriteID{}, 0)
		return r.status != 0 && r.status != http.StatusServiceUnavailable && r.status != http.StatusGatewayTimeout
	}) {
		c.T.Fatalf("broken: GET %s at %s: %d %s", target, node.Name, r.status, r.body)
	}
	var found struct {
		Siblings []struct {
			Value []byte `json:"value"`
		} `json:"siblings"`
	}
	switch {
	case r.status == http.StatusNotFound:
		return nil
	case r.ok() && strings.HasPrefix(target, "/kv/"):
		return []string{string(r.body)}
	case r.ok():
		return []string{strings.Join(strings.Fields(string(r.body)), "")}
	case r.status != http.StatusMultipleChoices || json.Unmarshal(r.body, &found) != nil:
		c.T.Fatalf("broken: GET %s at %s: %d %.200s", target, node.Name, r.status, r.body)
	}
	for _, s := range found.Siblings {
		values = append(values, string(s.Value))
	}
	slices.Sort(values)
	return values
}

// dumpRecords returns all records that a node stores. A key's own record has the name BUCKET/KEY. Unlike a read, a dump repairs nothing.
func (c *conflictCluster) dumpRecords(node *clustertest.Node) map[string]kvjson.Record {
	c.T.Helper()
	status, text := clustertest.Send(http.MethodGet, node.Admin, "/v1/replica?partition=0-3", "")
	records := make(map[string]kvjson.Record)
	for line := range strings.Lines(text) {
		var r kvjson.Record
		if err := json.Unmarshal([]byte(line), &r); err != nil || status != http.StatusOK {
			c.T.Fatalf("broken: the records of %s: %d %.200s", node.Name, status, line)
		}
		records[r.Bucket+"/"+r.Key+r.Kind+r.Item] = r
	}
	return records
}

// awaitEqualRecords waits until all nodes store the same records. It passes each dump to the given checks.
func (c *conflictCluster) awaitEqualRecords(checks ...func(map[string]kvjson.Record)) {
	c.T.Helper()
	var unequal map[string][founders]string
	if !clustertest.Poll(func() bool {
		unequal = make(map[string][founders]string)
		for i, node := range c.nodes {
			records := c.dumpRecords(node)
			for _, check := range checks {
				check(records)
			}
			for name := range records {
				hashes := unequal[name]
				hashes[i] = records[name].Hash
				unequal[name] = hashes
			}
		}
		maps.DeleteFunc(unequal, func(_ string, h [founders]string) bool { return len(slices.Compact(h[:])) == 1 })
		return len(unequal) == 0
	}) {
		c.T.Fatalf("broken: the replicas do not converge on %v", slices.Sorted(maps.Keys(unequal)))
	}
}

// A cycle is a set of overwrites of one key with w=1, whose retries replace each other. Node i stores the first attempt at
// write i, and replaces it with a retry of the previous write.
type cycle struct {
	path   string
	values []string
	ids    []kv.WriteID
}

func newCycle(path string, values ...string) cycle {
	y, issued := cycle{path: path, values: values}, time.Now().Add(time.Second)
	for range values { // an overwrite with w=1 would spare a value with a later ID
		y.ids = append(y.ids, kv.NewWriteID(issued, rand.Uint64))
	}
	return y
}

// writeCycles writes the given cycles concurrently. All nodes must be isolated.
func (c *conflictCluster) writeCycles(cycles ...cycle) {
	c.T.Helper()
	var writers sync.WaitGroup
	for _, y := range cycles {
		for own, node := range c.nodes[:len(y.values)] {
			writers.Go(func() {
				retried := (own + len(y.values) - 1) % len(y.values)
				c.mustAttempt(node, "PUT "+y.path+"?overwrite=true&w=1", y.values[own], y.ids[own], 1)
				c.mustAttempt(node, "PUT "+y.path+"?overwrite=true&w=1", y.values[retried], y.ids[retried], 2)
				if r := c.sendAttempt(node, "GET "+y.path+"?r=1", "", kv.WriteID{}, 0); r.ok() && string(r.body) == y.values[retried] {
					return
				}
				c.T.Errorf("the retry has not replaced the other write of %s at %s", y.path, node.Name)
			})
		}
	}
	writers.Wait()
}

// conflictLoad writes one set of conflicts, to keys that begin with prefix.
type conflictLoad struct {
	*conflictCluster
	prefix string
	paths  []string // the paths that show the results
}

// makePath returns the path of a key, such as /kv/shop/1-ring, and adds it to l.paths.
func (l *conflictLoad) makePath(route, key string) string {
	path := route + "/" + l.prefix + key
	if !slices.Contains(l.paths, path) {
		l.paths = append(l.paths, path)
	}
	return path
}

// run writes the conflicts, and waits until the replicas have converged. The node lone misses some writes, and then takes others.
func (l *conflictLoad) run(lone *clustertest.Node) {
	l.raceOverwrites()
	grants := l.raceLocks()
	l.replaceRareValues()

	stock, hits := l.makePath("/counter/shop", "stock"), l.makePath("/counter/shop", "hits")
	cart, cartExpiry, roles := l.makePath("/set/shop", "cart"), l.makePath("/expire/shop", "cart"), l.makePath("/set/sessions", "ann")
	overwritten, deleted := l.makePath("/kv/shop", "missed-put"), l.makePath("/kv/shop", "missed-delete")
	l.mustSend(lone, "POST "+hits+"?w=all", `{"add": 20}`)
	l.mustSend(lone, "POST "+cart+"?w=all", `{"add": ["milk"]}`)
	l.mustSend(lone, "POST "+cartExpiry+"?w=all", `{"ttl": "1h"}`)

	others := slices.Delete(slices.Clone(l.nodes), lone.Slot, lone.Slot+1)
	l.network.partition(lone.Slot)
	l.mustSend(others[0], "POST "+stock, `{"set": 100}`)
	l.mustSend(others[0], "POST "+cart, `{"add": ["tea"]}`)
	l.mustSend(others[1], "POST "+roles, `{"add": ["admin"]}`)
	l.mustSend(others[1], "POST /expire/sessions/"+l.prefix+"ann", `{"ttl": "1s"}`)
	l.mustSend(others[1], "POST /expire/shop/"+l.prefix+"hits", `{"ttl": "1s"}`)
	l.mustSend(others[0], "PUT "+overwritten, largeText)
	l.mustSend(others[1], "PUT "+deleted, largeText)
	clustertest.Await(l.T, "the counter expires", func() bool { return l.readValues(others[1], hits)[0] == `{"value":0}` })

	l.isolateAll()
	l.writeCycles(newCycle(l.makePath("/kv/shop", "pair"), "A", "B"), newCycle(l.makePath("/kv/shop", "ring"), "A", "B", "C"))
	l.mustSend(lone, "POST "+stock+"?w=1", `{"add": -1}`)
	l.mustSend(lone, "POST "+hits+"?w=1", `{"add": 1}`)
	l.mustSend(lone, "POST "+roles+"?w=1", `{"add": ["guest"]}`)
	l.mustSend(lone, "POST "+cart+"?w=1", `{"remove": ["milk"]}`)

	l.network.heal()
	l.mustSend(lone, "PUT "+overwritten+"?overwrite=true", "new")
	l.mustSend(lone, "DELETE "+deleted+"?overwrite=true", "")
	l.mustSend(others[0], "POST "+stock+"?w=all", `{"add": -1}`)
	awaitStable(l.nodes)
	l.awaitEqualRecords()

	l.expect(overwritten, "new")
	l.expect(deleted)
	for path, holders := range grants {
		l.expect(path, holders...)
	}
}

var largeText = strings.Repeat("0123456789", 30_000)

// raceOverwrites overwrites keys through all nodes concurrently, until each key stores several values.
func (l *conflictLoad) raceOverwrites() {
	for i := range 5 {
		path := l.makePath("/kv/shop", "race"+strconv.Itoa(i))
		clustertest.Await(l.T, "overwrites overlap", func() bool {
			l.runOnAll(func(node *clustertest.Node) { l.mustSend(node, "PUT "+path+"?overwrite=true&w=all", node.Name) })
			return len(l.dumpRecords(l.nodes[0])[strings.TrimPrefix(path, "/kv/")].Siblings) > 1
		})
	}
}

// raceLocks sends exclusive writes without IDs through all nodes concurrently. It returns the granted values of each key,
// but omits a key if an outcome is unknown.
func (l *conflictLoad) raceLocks() map[string][]string {
	grants := make(map[string][]string)
	for i := range 20 {
		path := l.makePath("/kv/shop", "lock"+strconv.Itoa(i))
		var replies [founders]reply
		l.runOnAll(func(node *clustertest.Node) {
			replies[node.Slot] = l.sendAttempt(node, "PUT "+path+"?exclusive=true", node.Name, kv.WriteID{}, 0)
		})
		var holders []string
		for slot, r := range replies {
			if r.ok() {
				holders = append(holders, l.nodes[slot].Name)
			}
		}
		if len(holders) > 1 {
			l.T.Errorf("broken: %s was granted to %v", path, holders)
		}
		if !slices.ContainsFunc(replies[:], func(r reply) bool { return r.outcome == kv.Unknown }) {
			grants[path] = holders
		}
	}
	if len(grants) == 0 {
		l.T.Error("every race for a lock has an unknown outcome")
	}
	return grants
}

// replaceRareValues overwrites and deletes large values that only one replica holds. They have n=1, so no repair can copy them first.
// They have a bucket of their own, because every key of that bucket then depends on its first replica. Their writes are sloppy, so
// that they keep their n even before all nodes know of it.
func (l *conflictLoad) replaceRareValues() {
	for _, node := range l.nodes {
		overwritten, deleted := l.makePath("/kv/rare", "rare-put-"+node.Name), l.makePath("/kv/rare", "rare-delete-"+node.Name)
		l.mustSend(node, "PUT "+overwritten+"?n=1&sloppy=true", largeText)
		l.mustSend(node, "PUT "+deleted+"?n=1&sloppy=true", largeText)
		l.mustSend(node, "PUT "+overwritten+"?overwrite=true&w=all", "new")
		l.mustSend(node, "DELETE "+deleted+"?overwrite=true&w=all", "")
		l.expect(overwritten, "new")
		l.expect(deleted)
	}
}

// expect checks the result of [conflictCluster.readValues] at every node.
func (l *conflictLoad) expect(path string, want ...string) {
	l.T.Helper()
	for _, node := range l.nodes {
		if got := l.readValues(node, path+"?r=all"); !slices.Equal(got, want) {
			l.T.Errorf("broken: %s at %s is %.80q, want %q", path, node.Name, got, want)
		}
	}
}

// checkResults checks the results of the conflicts.
func (l *conflictLoad) checkResults() {
	l.expect(l.makePath("/counter/shop", "stock"), `{"value":98}`)
	l.expect(l.makePath("/counter/shop", "hits"), `{"value":1}`)
	l.expect(l.makePath("/set/sessions", "ann"), `{"items":["guest"]}`)
	l.expect(l.makePath("/set/shop", "cart"), `{"items":["tea"]}`)
	for _, path := range l.paths {
		got := l.readValues(l.nodes[0], path+"?r=all")
		switch {
		case strings.Contains(path, "race") && len(got) != 1,
			(strings.HasSuffix(path, "pair") || strings.HasSuffix(path, "ring")) && len(got) == 0,
			slices.Contains(got, `{"expires":null}`):
			l.T.Errorf("broken: %s is %q", path, got)
		}
	}
}

// These actors of markers in a version vector are part of the disk format. Package kv explains them.
const (
	restorableMarker = 0x7265_7472_6965_6425
	noticeMarker     = 0x7265_7472_6965_6426
	flagMarkerMask   = 0x666c_6167_6765_6421 // turns an actor into the actor of its flags
)

// listActors returns the actors in the version vector of a key in the bucket shop, or in rare if its name begins with that.
func (l *conflictLoad) listActors(key string) (actors []uint64) {
	bucket := "shop/"
	if strings.HasPrefix(key, "rare-") {
		bucket = "rare/"
	}
	for _, dot := range l.dumpRecords(l.nodes[0])[bucket+l.prefix+key].Clock {
		actor, err := strconv.ParseUint(dot.Actor, 16, 64)
		if err != nil {
			l.T.Fatal(err)
		}
		actors = append(actors, actor)
	}
	return actors
}

func (l *conflictLoad) hasMarker(key string, marker uint64) bool {
	return slices.Contains(l.listActors(key), marker)
}

// checkMarkers ensures that the load has left the markers that both releases must interpret alike.
func (l *conflictLoad) checkMarkers() {
	for key, marker := range map[string]uint64{"ring": restorableMarker, "rare-put-n1": noticeMarker, "rare-delete-n1": noticeMarker} {
		if !l.hasMarker(key, marker) {
			l.T.Errorf("%s lacks the marker %x", key, marker)
		}
	}
	for _, key := range []string{"race0", "stock"} {
		actors := l.listActors(key)
		if !slices.ContainsFunc(actors, func(a uint64) bool { return slices.Contains(actors, a^flagMarkerMask) }) {
			l.T.Errorf("%s has no flags", key)
		}
	}
}
