package node

import (
	"fmt"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/redis"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/usage"
)

// setQuota replaces a bucket's properties, which succeeds once the node knows the releases of all members.
func setQuota(t *testing.T, n *Node, name, properties string) {
	t.Helper()
	expectStatus(t, n, "PUT /v1/buckets/"+name+" "+properties, nil, http.StatusOK)
}

// expectStatus sends a line such as "PUT /v1/kv/b/k body", and returns the response's body. A status of 200 stands for any success.
func expectStatus(t *testing.T, n *Node, line string, header map[string]string, want int) string {
	t.Helper()
	parts := strings.SplitN(line+" ", " ", 3)
	res := doRequest(t, parts[0], n.ClientURL()+parts[1], header, strings.NewReader(strings.TrimSpace(parts[2])))
	if res.status != want && (want != http.StatusOK || res.status != http.StatusNoContent) {
		t.Errorf("%.100s: %d %s, want %d", line, res.status, res.body, want)
	}
	return res.body
}

func awaitQuota(t *testing.T, nodes []*Node, name string, isReached bool) {
	t.Helper()
	for _, n := range nodes {
		waitFor(t, fmt.Sprintf("the quota of %s is reached: %v", name, isReached), func() bool {
			return (n.Coordinator().CheckQuota(name) != nil) == isReached
		})
	}
}

func newWriteIDHeader() map[string]string {
	return map[string]string{"X-Starling-Write-Id": kv.NewWriteID(time.Now(), rand.Uint64).String()}
}

func TestQuotaOverHTTP(t *testing.T) {
	t.Parallel()
	nodes := startCluster(t, 3)
	n, large := nodes[0], strings.Repeat("x", 10_000)
	expectStatus(t, n, `PUT /v1/buckets/b {"quota": -1}`, nil, http.StatusBadRequest)
	for name, home := range map[string]bool{"plain": false, "homed": true} {
		setQuota(t, n, name, fmt.Sprintf(`{"quota": "15kB", "policy": "lww", "home": %v}`, home))
		id := newWriteIDHeader()
		writes := []string{"PUT /v1/kv/B/k v", `POST /v1/counter/B/c {"add":1}`, `POST /v1/set/B/s {"add":["a","b"]}`}
		sendAll := func(header map[string]string, want int, lines ...string) {
			for i, line := range lines {
				expectStatus(t, nodes[i%3], strings.Replace(line, "/B", "/"+name, 1), header, want)
			}
		}
		sendAll(id, http.StatusOK, writes...)
		sendAll(nil, http.StatusOK, "PUT /v1/kv/B/a "+large, "PUT /v1/kv/B/a "+large, "PUT /v1/kv/B/a "+large, "PUT /v1/kv/B/b "+large)
		awaitQuota(t, nodes, name, true)
		sendAll(id, http.StatusOK, writes...)
		sendAll(nil, http.StatusInsufficientStorage, writes...)
		sendAll(newWriteIDHeader(), http.StatusInsufficientStorage, writes...)
		sendAll(nil, http.StatusOK, "GET /v1/kv/B/k", "PUT /v1/kv/other/k v", "DELETE /v1/kv/B/k", "DELETE /v1/counter/B/c",
			`POST /v1/set/B/s {"remove":["a"]}`, "DELETE /v1/set/B/s", `POST /v1/expire/B/b {"ttl":"1s"}`)
		awaitQuota(t, nodes, name, false) // the key that was written three times counts once
		sendAll(nil, http.StatusOK, "PUT /v1/kv/B/b "+large)
	}
	awaitQuota(t, nodes, "plain", true)
	scrapeUntil(t, n, `starling_bucket_used_bytes{bucket="plain"} 20002`)
	expectOutcome := func(header map[string]string, want kv.Outcome) {
		t.Helper()
		got := expectStatus(t, n, "PUT /v1/kv/plain/k v", header, http.StatusInsufficientStorage)
		if !strings.Contains(got, `"code":"over_quota"`) || !strings.Contains(got, `"outcome":"`+string(want)) {
			t.Errorf("%s, want the outcome %s", got, want)
		}
	}
	expectOutcome(newWriteIDHeader(), kv.NotApplied)
	stopNodes(t, nodes[2])
	expectOutcome(nil, kv.NotApplied)
	expectOutcome(newWriteIDHeader(), kv.Unknown) // the stopped node may hold an earlier attempt
	expectStatus(t, n, "DELETE /v1/kv/plain/b", nil, http.StatusOK)
	awaitQuota(t, nodes[:2], "plain", false)
	stopNodes(t, nodes[:2]...)
	if startNode(t, restartConfig(nodes[2])).Coordinator().CheckQuota("plain") == nil {
		t.Error("a restart has lifted the quota before any measurement")
	}
}

// A few large values among many small ones count once, however many other buckets have a quota. The list of buckets, the
// doctor's source and the refusal agree on the size.
func TestQuotaWithMixedSizes(t *testing.T) {
	t.Parallel()
	nodes := startCluster(t, 1)
	n := nodes[0]
	for i := range 300 {
		expectStatus(t, n, fmt.Sprintf("PUT /v1/kv/mixed/d%03d v", i), nil, http.StatusOK)
	}
	for i := range 3 {
		expectStatus(t, n, fmt.Sprintf("PUT /v1/kv/mixed/p%03d %s", i, strings.Repeat("x", 100_000)), nil, http.StatusOK)
	}
	const size = 300*5 + 3*100_004
	for i := range 200 {
		setQuota(t, n, fmt.Sprint("tenant", i), `{"quota": "1MB"}`)
	}
	setQuota(t, n, "mixed", fmt.Sprintf(`{"quota": %d}`, size+1))
	scrapeUntil(t, n, fmt.Sprintf(`starling_bucket_used_bytes{bucket="mixed"} %d`, size))
	want := fmt.Sprintf(`{"keys":303,"bytes":%d,"exact":true}`, size)
	if got := expectStatus(t, n, "GET /v1/buckets?usage=true", nil, http.StatusOK); !strings.Contains(got, want) {
		t.Errorf("the list lacks %s: %.500s", want, got)
	}
	expectStatus(t, n, "PUT /v1/kv/mixed/k v", nil, http.StatusOK)
	awaitQuota(t, nodes, "mixed", true)
	if got := expectStatus(t, n, "PUT /v1/kv/mixed/l v", nil, http.StatusInsufficientStorage); !strings.Contains(got, "294 KiB of 294 KiB") {
		t.Errorf("the refusal lacks the size: %s", got)
	}
}

// The only replica of most data is down, and the other nodes restart. They still enforce and list the bucket's true size.
func TestQuotaWithUnreachableData(t *testing.T) {
	t.Parallel()
	nodes := startCluster(t, 3)
	setQuota(t, nodes[0], "b", `{"quota": 10000, "n": 1, "policy": "lww"}`)
	layout, paths := nodes[0].Views().Current().Roots()[0], make(map[kv.NodeID]string)
	for i := 100; len(paths) < len(nodes); i++ {
		key := kv.Key{Bucket: "b", Name: strconv.Itoa(i)}
		paths[layout.Owners(layout.Partition(key.Hash()))[0]] = "/v1/kv/b/" + key.Name
	}
	awaitSize := func(size int, running ...*Node) {
		t.Helper()
		for _, n := range running {
			scrapeUntil(t, n, fmt.Sprintf("starling_bucket_used_bytes{bucket=\"b\"} %d\n", size))
			waitFor(t, "the size is saved", func() bool {
				value, _ := n.Store().GetMeta(knownSizesPrefix + "b")
				saved, _ := schema.DecodePartitionSizes(value)
				return usage.KnownSizes{"b": saved}.SumBuckets()["b"] == uint64(size)
			})
			got := expectStatus(t, n, "GET /v1/buckets?usage=true", nil, http.StatusOK)
			if !strings.Contains(got, fmt.Sprintf(`"bytes":%d,`, size)) {
				t.Errorf("the list lacks the size %d: %s", size, got)
			}
		}
	}
	expectStatus(t, nodes[2], "PUT "+paths[nodes[2].ID()]+" "+strings.Repeat("x", 7997), nil, http.StatusOK)
	awaitSize(8000, nodes[:2]...)
	stopNodes(t, nodes...)
	nodes[0] = startNode(t, restartConfig(nodes[0]))
	nodes[1] = startNode(t, restartConfig(nodes[1], nodes[0]))
	waitFor(t, "a write succeeds", func() bool {
		res := doRequest(t, http.MethodPut, nodes[0].ClientURL()+paths[nodes[0].ID()], nil, strings.NewReader(strings.Repeat("x", 2997)))
		return res.status < http.StatusMultipleChoices
	})
	awaitSize(11000, nodes[:2]...)
	awaitQuota(t, nodes[:2], "b", true)
	expectStatus(t, nodes[0], "DELETE "+paths[nodes[0].ID()], nil, http.StatusOK)
	awaitSize(8000, nodes[:2]...)
}

// The first replica misses writes to one bucket and deletes in another. It stays stale after its return, because the node with its
// hints is down and anti-entropy is off.
func TestQuotaWithStaleReplica(t *testing.T) {
	t.Parallel()
	faults := filepath.Join(t.TempDir(), "faults.json")
	nodes, seeds := make([]*Node, 0, 3), make([]string, 0, 3)
	for i := range 3 {
		cfg := testConfig(t, i, 3, seeds)
		cfg.DevFaults = faults
		nodes = append(nodes, startNode(t, cfg))
		seeds = append(seeds, nodes[i].gossip.Address())
	}
	for _, n := range nodes {
		waitReady(t, n)
	}
	stale, holder, fresh := nodes[0], nodes[1], nodes[2]
	layout := stale.Views().Current().Roots()[0]
	findPath := func(bucket string) string {
		for i := 100; ; i++ {
			if key := (kv.Key{Bucket: bucket, Name: strconv.Itoa(i)}); layout.Owners(layout.Partition(key.Hash()))[0] == stale.ID() {
				return "/v1/kv/" + bucket + "/" + key.Name
			}
		}
	}
	awaitSizes := func(filled, emptied int, running ...*Node) {
		t.Helper()
		for _, n := range running {
			scrapeUntil(t, n, fmt.Sprintf("starling_bucket_used_bytes{bucket=\"filled\"} %d\n", filled))
			scrapeUntil(t, n, fmt.Sprintf("starling_bucket_used_bytes{bucket=\"emptied\"} %d\n", emptied))
		}
	}
	for _, name := range []string{"filled", "emptied"} {
		setQuota(t, holder, name, `{"quota": 5000, "policy": "lww"}`)
	}
	value := strings.Repeat("x", 7997)
	expectStatus(t, holder, "PUT "+findPath("emptied")+"?w=all "+value, nil, http.StatusOK)
	awaitSizes(0, 8000, nodes...)
	if err := os.WriteFile(faults, []byte(`{"anti_entropy_off": true}`), 0o600); err != nil {
		t.Fatal(err)
	}
	stopNodes(t, stale)
	expectStatus(t, holder, "PUT "+findPath("filled")+" "+value, nil, http.StatusOK)
	expectStatus(t, holder, "DELETE "+findPath("emptied"), nil, http.StatusOK)
	awaitSizes(8000, 0, holder, fresh)
	stopNodes(t, holder)
	stale = startNode(t, restartConfig(stale, fresh))
	waitFor(t, "the stale node is admitted", stale.IsAdmitted)
	if got := stale.QuotaUsage(); got["filled"] != 8000 || got["emptied"] != 0 {
		t.Errorf("the node serves writes with the sizes %v", got)
	}
	// The fresh node counts as up to date until it notices that it has lost the holder.
	waitFor(t, "the stale node counts its keys, and the list does not claim to be exact", func() bool {
		list := expectStatus(t, fresh, "GET /v1/buckets?usage=true", nil, http.StatusOK)
		if !strings.Contains(list, `"bytes":8000,`) {
			t.Fatalf("the list is stale: %s", list)
		}
		return !strings.Contains(list, `"n1":`) && !strings.Contains(list, `"exact":true`)
	})

	stopNodes(t, fresh)
	waitFor(t, "the stale node has measured by itself", func() bool {
		reports := stale.sizes.last.Load().source.Reports
		return len(reports) == 1 && reports[stale.ID()].Layout != ""
	})
	expectStatus(t, stale, "PUT /v1/kv/emptied/new?w=1 "+strings.Repeat("x", 97), nil, http.StatusOK)
	awaitSizes(8000, 100, stale)
}

func TestQuotaOfRedisDatabase(t *testing.T) {
	t.Parallel()
	nodes, name := startModes(t, redis.StandaloneMode), "redis-0~one"
	n, large := nodes[0], strings.Repeat("x", 10_000)
	expect := func(commands, want string) {
		t.Helper()
		if got := sendCommands(t, n, commands); !strings.HasPrefix(got, want) {
			t.Errorf("%.100s: %.200s, want %s", commands, got, want)
		}
	}
	awaitReply(t, n, "SET large "+large, "OK")
	expect("RPUSH jobs a b c d e f", "6")
	setQuota(t, n, name, `{"quota": 9000}`)
	awaitQuota(t, nodes, name, true)
	const takeJob = "EVAL return(redis.call('set','job',redis.call('lpop','jobs'))) 0"
	for _, step := range [][2]string{
		{"SET k v", "OOM bucket redis-0~one has reached its quota"},
		{"RPUSH jobs g", "OOM"},
		{"RPUSH jobs g; LPOP jobs; RPUSH jobs g; LPOP jobs", "b"},
		{"MULTI; DEL jobs; RPUSH jobs g; EXEC", "EXECABORT"},
		{"MULTI; LPOP jobs; LLEN jobs; EXEC", "[c 3]"},
		{"EVAL redis.call('set','k','v') 0", "OOM"},
		{"MULTI; DEL jobs; EVAL redis.call('set','k','v') 0; EXEC", "OOM"},
		{takeJob, "OK"},
		{"SELECT 1; SET k v", "OK"},
	} {
		expect(step[0], step[1])
	}
	setQuota(t, n, name, `{"quota": 4000}`)
	expect(takeJob, "OOM")
	expect("LLEN jobs", "2")
	expect("FLUSHDB", "OK")
	awaitReply(t, n, "SET k v", "OK")
}
