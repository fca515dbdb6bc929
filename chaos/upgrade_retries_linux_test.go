//go:build e2e

package chaos

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
	"github.com/starling-kv/starling/internal/dev/rig"
	"github.com/starling-kv/starling/kv"
)

// TestUpgradeWithStrandedAttempts cuts off a node that has just stored first attempts, whose retries then succeed on the other nodes.
// Values with a TTL are written beside sets meanwhile. This happens after the upgrade of each node, and the replicas must converge
// each time. The rest of the upgrade must neither bring back expired data nor change an expiry. Finally all nodes are rolled back.
func TestUpgradeWithStrandedAttempts(t *testing.T) {
	t.Parallel()
	previous := findPreviousRelease(t)
	if !runIsolated(t) {
		return
	}
	c := newConflictCluster(t, previous)
	load := &conflictLoad{conflictCluster: c, prefix: "0-"}
	ended := []string{load.putValuesBesideSets(c.nodes[0], "")}
	load.expect(ended[0], noItems)
	shown := load.readAll()

	// The node that is cut off runs this release, then the previous one, and then this one again.
	for i, lone := range []int{0, 2, 1} {
		c.restartAs(clustertest.Binary, c.nodes[i])
		for path, want := range shown {
			load.expect(path, want...)
		}
		load = &conflictLoad{conflictCluster: c, prefix: fmt.Sprintf("%d-", i+1)}
		isUpgraded := i == founders-1
		sets := load.runStrandedAttempts(c.nodes[lone], isUpgraded)
		for _, path := range sets {
			if isUpgraded {
				load.expect(path, `{"items":["milk"]}`)
			} else if slices.Equal(c.readValues(c.nodes[0], path+"?r=all"), []string{noItems}) {
				ended = append(ended, path)
			}
		}
		maps.Copy(shown, load.readAll())
	}

	// A write replaces the expired value, which may be the only evidence that the set has expired too.
	for i, path := range ended {
		c.mustSend(c.nodes[i%founders], "PUT "+strings.Replace(path, "/set/", "/kv/", 1)+"?overwrite=true", "later")
		c.mustSend(c.nodes[i%founders], "POST "+path, `{"add": ["rice"]}`)
		load.expect(path, `{"items":["rice"]}`)
	}
	c.awaitEqualRecords()

	// The previous release would apply each value's TTL to its set, so the guide has those values deleted first.
	for _, key := range []string{"missed", "a-ended", "b-ended", "a-lasting", "b-lasting"} {
		c.mustSend(c.nodes[0], "DELETE "+load.makePath("/kv/shop", key)+"?overwrite=true&w=all", "")
		load.expect(load.makePath("/set/shop", key), `{"items":["milk"]}`)
	}
	load.paths = slices.AppendSeq(load.paths, maps.Keys(shown))
	shown = load.readAll()
	for _, node := range c.nodes {
		c.restartAs(previous, node)
		for path, want := range shown {
			load.expect(path, want...)
		}
		c.awaitEqualRecords()
	}
}

const (
	noItems  = `{"items":[]}`
	noExpiry = `{"expires":null}`
	// manyWrites is more than the number of write IDs that a record of the previous release keeps.
	manyWrites = 130
)

// A keyRequest is sent to the path ROUTE/shop/KEY?QUERY. The action is a method and a route, such as "PUT /kv".
type keyRequest struct{ action, query, body string }

func (r keyRequest) formatLine(key string) string { return r.action + "/shop/" + key + "?" + r.query }

// A retryCase is a write whose first attempt is stranded on one node.
type retryCase struct {
	name          string
	before, after []keyRequest // the writes before the first attempt, and after the retry
	retried       keyRequest
	want          map[string][]string // the results of reads, by route
	// holdsIfMixed means that the previous release gives the same results.
	holdsIfMixed bool
}

func listRetryCases() []retryCase {
	overwrites := slices.Repeat([]keyRequest{{"PUT /kv", "overwrite=true", "later"}}, manyWrites)
	increment, hundred := keyRequest{"POST /counter", "", `{"add": 1}`}, keyRequest{"POST /counter", "w=all", `{"add": 100}`}
	return []retryCase{
		{
			name: "put", retried: keyRequest{"PUT /kv", "", "old"},
			after: slices.Concat(overwrites, []keyRequest{{"DELETE /kv", "overwrite=true", ""}}),
			want:  map[string][]string{"/kv": nil},
		},
		{
			name: "expire", before: []keyRequest{{"PUT /kv", "w=all", "first"}}, retried: keyRequest{"POST /expire", "", `{"ttl": "1h"}`},
			after: overwrites,
			want:  map[string][]string{"/kv": {"later"}, "/expire": {noExpiry}},
		},
		{
			name: "cart", retried: keyRequest{"POST /set", "ttl=1h", `{"add": ["milk"]}`},
			after: []keyRequest{{"DELETE /kv", "items=true", ""}, {"POST /set", "", `{"add": ["tea"]}`}},
			want:  map[string][]string{"/set": {`{"items":["tea"]}`}, "/expire": {noExpiry}},
		},
		{
			name: "session", before: []keyRequest{{"POST /set", "w=all", `{"add": ["ann"]}`}},
			retried: keyRequest{"POST /set", "ttl=1h", `{"add": ["admin"]}`},
			after:   []keyRequest{{"POST /expire", "", `{"ttl": "1s"}`}},
			want:    map[string][]string{"/set": {noItems}, "/expire": nil},
		},
		{
			name: "hits", before: []keyRequest{hundred}, retried: increment, after: slices.Repeat([]keyRequest{increment}, manyWrites),
			want: map[string][]string{"/counter": {fmt.Sprintf(`{"value":%d}`, 101+manyWrites)}}, holdsIfMixed: true,
		},
		{
			name: "quota", before: []keyRequest{hundred}, retried: keyRequest{"POST /counter", "ttl=1h", `{"add": 1}`},
			after: []keyRequest{{"POST /expire", "", `{"ttl": "1s"}`}},
			want:  map[string][]string{"/counter": {`{"value":0}`}, "/expire": nil},
		},
	}
}

// A strandedAttempt is a first attempt that only one node has stored.
type strandedAttempt struct {
	key string
	id  kv.WriteID
}

// runStrandedAttempts plays all retry cases with the node lone cut off, and waits until the replicas have converged. It returns the
// paths of the sets whose keys had a value that has expired.
func (l *conflictLoad) runStrandedAttempts(lone *clustertest.Node, isUpgraded bool) (sets []string) {
	cases, others := listRetryCases(), slices.Delete(slices.Clone(l.nodes), lone.Slot, lone.Slot+1)
	missed := l.makePath("/set/shop", "missed")
	l.mustSend(lone, "POST "+missed+"?w=all", `{"add": ["milk"]}`)
	attempts := l.strandAttempts(lone, others[0], cases)

	var writers sync.WaitGroup
	for i, r := range cases {
		writers.Go(func() {
			a := attempts[i]
			l.mustAttempt(others[i%2], r.retried.formatLine(a.key), r.retried.body, a.id, 2)
			for j, later := range r.after {
				l.mustSend(others[j%2], later.formatLine(a.key), later.body)
			}
		})
	}
	writers.Wait()
	l.mustSend(lone, "PUT "+l.makePath("/kv/shop", "missed")+"?w=1&ttl=1s", "eggs")
	sets = []string{missed, l.putValuesBesideSets(others[0], "a-"), l.putValuesBesideSets(others[1], "b-")} // outlasts the TTLs of 1 s

	l.network.heal()
	awaitStable(l.nodes)
	l.awaitEqualRecords()
	for i, r := range cases {
		for route, want := range r.want {
			if path := l.makePath(route+"/shop", strings.TrimPrefix(attempts[i].key, l.prefix)); isUpgraded || r.holdsIfMixed {
				l.expect(path, want...)
			}
		}
	}
	return sets
}

// strandAttempts cuts the node lone off, and returns one attempt for each case that lone has stored but other has not.
//
// The attempts have the default quorums, so the cut must fall between their last read and their replication. The network is therefore
// slow, and each case is sent for many keys, at intervals that are shorter than the network's delay.
func (l *conflictLoad) strandAttempts(lone, other *clustertest.Node, cases []retryCase) []strandedAttempt {
	const delay, keys = 250 * time.Millisecond, 14
	formatKey := func(r retryCase, i int) string { return fmt.Sprintf("%s%s%d", l.prefix, r.name, i) }
	var writers sync.WaitGroup
	for _, r := range cases {
		writers.Go(func() {
			for i := range keys {
				for _, first := range r.before {
					l.mustSend(lone, first.formatLine(formatKey(r, i)), first.body)
				}
			}
		})
	}
	writers.Wait()
	before := l.hashKeys(other)

	l.network.network.SetNoise(rig.Noise{Delay: delay})
	ids, replies := make(map[string]kv.WriteID), make([][keys]reply, len(cases))
	for i := range keys {
		if pause(l.T, delay/2); i == keys-1 { // a write that reads nothing is stranded only if it follows the cut
			l.network.partition(lone.Slot)
		}
		for n, r := range cases {
			key, id := formatKey(r, i), kv.NewWriteID(time.Now(), rand.Uint64)
			ids[key] = id
			first := r.retried
			first.query = strings.TrimPrefix(first.query+"&timeout=2500ms", "&")
			writers.Go(func() { replies[n][i] = l.sendAttempt(lone, first.formatLine(key), first.body, id, 1) })
		}
	}
	writers.Wait()
	l.network.network.SetNoise(rig.Noise{})

	atLone, atOther := l.hashKeys(lone), l.hashKeys(other)
	attempts := make([]strandedAttempt, len(cases))
	for n, r := range cases {
		for i := range keys {
			if key := formatKey(r, i); attempts[n].key == "" && atLone[key] != before[key] && atOther[key] == before[key] {
				attempts[n] = strandedAttempt{key, ids[key]}
			}
		}
		if attempts[n].key == "" {
			l.T.Fatalf("no attempt of the case %q is stranded on %s, and the last got %s", r.name, lone.Name, replies[n][keys-1].body)
		}
	}
	return attempts
}

// hashKeys returns, for each key, the hashes of all its records on a node.
func (c *conflictCluster) hashKeys(node *clustertest.Node) map[string]string {
	records, hashes := c.dumpRecords(node), make(map[string]string)
	for _, name := range slices.Sorted(maps.Keys(records)) {
		hashes[records[name].Key] += records[name].Hash
	}
	return hashes
}

// putValuesBesideSets gives two sets a value with a TTL, and waits until the shorter TTL has passed. It returns the path of that set.
func (l *conflictLoad) putValuesBesideSets(node *clustertest.Node, prefix string) string {
	for key, ttl := range map[string]string{prefix + "ended": "1s", prefix + "lasting": "1h"} {
		l.mustSend(node, "POST "+l.makePath("/set/shop", key), `{"add": ["milk"]}`)
		l.mustSend(node, "PUT "+l.makePath("/kv/shop", key)+"?ttl="+ttl, "eggs")
		l.makePath("/expire/shop", key)
	}
	clustertest.Await(l.T, "the value expires", func() bool { return l.readValues(node, l.makePath("/kv/shop", prefix+"ended")) == nil })
	return l.makePath("/set/shop", prefix+"ended")
}

// readAll returns the result of reading each of l.paths, on which all nodes must agree.
func (l *conflictLoad) readAll() map[string][]string {
	shown := make(map[string][]string)
	for _, path := range l.paths {
		shown[path] = l.readValues(l.nodes[0], path+"?r=all")
		l.expect(path, shown[path]...)
	}
	return shown
}
