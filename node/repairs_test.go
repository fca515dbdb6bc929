package node

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/internal/recovery"
	"github.com/starling-kv/starling/internal/recovery/quarantine"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
)

// The admin API lists quarantined records page by page and shows their values, and a metric counts them.
func TestQuarantineIsListed(t *testing.T) {
	t.Parallel()
	n := startCluster(t, 1)[0]
	large := strings.Repeat("x", 2*kv.InlineLimit)
	for i := range 3 {
		target := fmt.Sprintf("%s/v1/kv/b/k%d?n=1", n.ClientURL(), i)
		if res := doRequest(t, http.MethodPut, target, nil, strings.NewReader(large)); res.status != http.StatusNoContent {
			t.Fatalf("%d %s", res.status, res.body)
		}
	}
	if moved, err := n.Quarantine().QuarantineAll(t.Context()); err != nil || moved != 3 {
		t.Fatalf("%d records were quarantined, error %v", moved, err)
	}
	scrapeUntil(t, n, "starling_quarantine_records 3\n")

	type record struct {
		Key       string `json:"key"`
		Why       string `json:"why"`
		Since     string `json:"since"`
		Partition uint16 `json:"partition"`
	}
	var page struct {
		Total   int      `json:"total"`
		Records []record `json:"records"`
		Next    string   `json:"next"`
	}
	found := make(map[string]record)
	for next, pages := "?limit=2", 0; next != ""; pages++ {
		page.Next, page.Records = "", nil
		res := doRequest(t, http.MethodGet, n.AdminURL()+"/v1/quarantine"+next, nil, nil)
		if err := json.Unmarshal([]byte(res.body), &page); err != nil || page.Total != 3 || pages > 1 {
			t.Fatalf("page %d: %v, %d %s", pages, err, res.status, res.body)
		}
		for _, r := range page.Records {
			found[r.Key] = r
		}
		if next = ""; page.Next != "" {
			next = "?limit=2&after=" + url.QueryEscape(page.Next)
		}
	}
	if len(found) != 3 || found["k1"].Why != "waits" || found["k1"].Since == "" {
		t.Fatalf("%+v", found)
	}

	p := found["k1"].Partition
	if err := n.Replica().RecoverReapNumber(t.Context(), p, n.Replica().ReapNumber(p)+1); err != nil {
		t.Fatal(err)
	}
	res := doRequest(t, http.MethodGet, n.AdminURL()+"/v1/quarantine", nil, nil)
	if !strings.Contains(res.body, "maybe_deleted") {
		t.Errorf("after a garbage collection round: %s", res.body)
	}
	res = doRequest(t, http.MethodGet, n.AdminURL()+"/v1/replica/b/k1?values=true", nil, nil)
	if !strings.Contains(res.body, `"record":null`) || !strings.Contains(res.body, `"quarantine":{`) || len(res.body) < len(large) {
		t.Errorf("/replica shows %.500s", res.body)
	}
}

// The quarantined items of collections can be restored and discarded one by one. Restoring an item never
// replaces a newer one.
func TestItemsComeOutOfQuarantine(t *testing.T) {
	t.Parallel()
	n := startCluster(t, 1)[0]
	ask := func(method, url, body string) string {
		t.Helper()
		res := doRequest(t, method, url, nil, strings.NewReader(body))
		if res.status >= http.StatusBadRequest {
			t.Fatalf("%s %s: %d %s", method, url, res.status, res.body)
		}
		return strings.TrimSpace(res.body)
	}
	post := func(target, body string) { t.Helper(); ask(http.MethodPost, n.ClientURL()+target+"?n=1", body) }
	get := func(target string) string { t.Helper(); return ask(http.MethodGet, n.ClientURL()+target+"?n=1", "") }
	post("/v1/set/cart/ann", `{"add": ["milk", "a/b c&d", {"base64": "/w=="}]}`)
	post("/v1/hash/cart/ann", `{"set": {"name": "Ann", "city": "Rome"}, "add": {"logins": 3}}`)
	post("/v1/set/cart/bob", `{"add": ["tea"]}`)
	post("/v1/expire/cart/bob", `{"ttl": "1h"}`)
	ends := get("/v1/expire/cart/bob")
	post("/v1/zset/game/top", `{"set": {"cid": 3}, "add": {"bob": 1.5}}`)
	post("/v1/counter/site/visits", `{"add": 5}`)
	if _, err := n.Quarantine().QuarantineAll(t.Context()); err != nil {
		t.Fatal(err)
	}
	post("/v1/hash/cart/ann", `{"set": {"city": "Oslo"}}`)

	type record struct {
		Bucket   string `json:"bucket"`
		Key      string `json:"key"`
		ItemKind string `json:"item_kind"`
		Item     string `json:"item"`
		Hash     string `json:"hash"`
	}
	listed := func() (all []record) {
		t.Helper()
		for after := ""; ; {
			var page struct {
				Records []record `json:"records"`
				Next    string   `json:"next"`
			}
			body := ask(http.MethodGet, n.AdminURL()+"/v1/quarantine?limit=1"+after, "")
			if err := json.Unmarshal([]byte(body), &page); err != nil {
				t.Fatal(err)
			}
			all = append(all, page.Records...)
			if after = "&after=" + url.QueryEscape(page.Next); page.Next == "" {
				return all
			}
		}
	}
	decide := func(what string, records []record) {
		t.Helper()
		for _, r := range records {
			target := fmt.Sprintf("%s/v1/quarantine/%s/%s/%s?hash=%s", n.AdminURL(), what, r.Bucket, r.Key, r.Hash)
			if r.ItemKind != "" {
				target += "&item_kind=" + r.ItemKind + "&item=" + r.Item
			}
			ask(http.MethodPost, target, "")
		}
	}
	all := listed()
	decide("restore", all)
	left := listed()
	if len(all) != 11 || len(left) != 2 || left[0].Item+left[1].Item != "city" || left[0].Key == left[1].Key {
		t.Errorf("%d records were quarantined and %+v remain; want an expiry and an overwritten field", len(all), left)
	}
	decide("discard", left)
	if left = listed(); len(left) > 0 {
		t.Errorf("not discarded: %+v", left)
	}
	for target, want := range map[string]string{
		"/v1/set/cart/ann":        `{"items":["a/b c&d","milk",{"base64":"/w=="}]}`,
		"/v1/hash/cart/ann":       `{"items":{"city":"Oslo","logins":"3","name":"Ann"}}`,
		"/v1/set/cart/bob":        `{"items":["tea"]}`,
		"/v1/expire/cart/bob":     ends,
		"/v1/zset/game/top":       `{"items":[{"item":"bob","score":1.5},{"item":"cid","score":3}]}`,
		"/v1/counter/site/visits": `{"value":5}`,
	} {
		if got := get(target); got != want {
			t.Errorf("%s: %s, want %s", target, got, want)
		}
	}
}

// quarantineEntry is one record in the response of /quarantine.
type quarantineEntry struct {
	Key  string `json:"key"`
	Why  string `json:"why"`
	Hash string `json:"hash"`
}

func listQuarantine(t *testing.T, n *Node) map[string]quarantineEntry {
	t.Helper()
	var page struct {
		Records []quarantineEntry `json:"records"`
	}
	res := doRequest(t, http.MethodGet, n.AdminURL()+"/v1/quarantine", nil, nil)
	if err := json.Unmarshal([]byte(res.body), &page); err != nil {
		t.Fatalf("%v: %d %s", err, res.status, res.body)
	}
	out := make(map[string]quarantineEntry)
	for _, r := range page.Records {
		out[r.Key] = r
	}
	return out
}

// resolveQuarantined restores or discards a quarantined record. It returns what became of the record's
// siblings, and whether the record has left quarantine.
func resolveQuarantined(t *testing.T, n *Node, what string, r quarantineEntry) (became quarantine.SiblingResult, removed bool) {
	t.Helper()
	var out struct {
		Removed  bool `json:"removed"`
		Siblings []struct {
			Became string `json:"became"`
		} `json:"siblings"`
	}
	res := doRequest(t, http.MethodPost, n.AdminURL()+"/v1/quarantine/"+what+"/b/"+r.Key+"?hash="+r.Hash, nil, nil)
	if err := json.Unmarshal([]byte(res.body), &out); err != nil || res.status != http.StatusOK {
		t.Fatalf("%s %s: %v, %d %s", what, r.Key, err, res.status, res.body)
	}
	parts := make([]string, len(out.Siblings))
	for i, s := range out.Siblings {
		parts[i] = s.Became
	}
	return quarantine.SiblingResult(strings.Join(parts, " ")), out.Removed
}

// TestRestoreFromQuarantine rolls a node's disk back to before several rounds of tombstone garbage
// collection. The old records go to quarantine, from where an operator can restore or discard them.
func TestRestoreFromQuarantine(t *testing.T) {
	t.Parallel()
	nodes, cfgs := startReaping(t, 3)
	n1 := nodes[0]
	const held, stopped = 1, 2 // indexes of the node that is rolled back, and of a node that is down for a while
	url := func(key, query string) string { return n1.ClientURL() + "/v1/kv/b/" + key + query }
	put := func(key, query, value string, header map[string]string) {
		t.Helper()
		if res := doRequest(t, http.MethodPut, url(key, query), header, strings.NewReader(value)); res.status != http.StatusNoContent {
			t.Fatalf("put %s: %d %s", key, res.status, res.body)
		}
	}
	remove := func(key, w string) {
		t.Helper()
		if res := doRequest(t, http.MethodDelete, url(key, "?overwrite=true&w="+w), nil, nil); res.status != http.StatusNoContent {
			t.Fatalf("delete %s: %d %s", key, res.status, res.body)
		}
	}
	reaped := func(key string) {
		t.Helper()
		waitFor(t, key+" is garbage-collected", func() bool {
			return !slices.ContainsFunc(nodes, func(n *Node) bool {
				return !strings.Contains(doRequest(t, http.MethodGet, n.AdminURL()+"/v1/replica/b/"+key, nil, nil).body, `"record":null`)
			})
		})
	}

	large := strings.Repeat("x", 3*kv.InlineLimit)
	kind := map[string]string{"Content-Type": "image/x-cat", "X-Starling-Meta-Name": "Tom"}
	put("only", "?w=3&ttl=1h", large, kind)
	for _, key := range []string{"beside", "same", "unwanted"} {
		put(key, "?w=3", "old", nil)
	}
	put("tombstone", "?w=3", "old", nil)
	put("replaced", "?w=3", "old", nil)
	expires := doRequest(t, http.MethodGet, url("only", ""), nil, nil).header.Get("X-Starling-Expires")
	// Stop one member, which pauses garbage collection. The delete below then leaves a tombstone that is
	// still there when copyDataDir runs.
	if err := nodes[stopped].Close(); err != nil {
		t.Fatal(err)
	}
	remove("tombstone", "2")
	backup := copyDataDir(t, nodes[held])
	// Start both nodes before waiting for either, because each becomes ready only after the other has
	// confirmed that its disk was not rolled back.
	for _, i := range []int{held, stopped} {
		nodes[i] = startNode(t, cfgs[i])
	}
	waitReady(t, nodes[held])
	waitReady(t, nodes[stopped])
	for _, key := range []string{"only", "beside", "same", "unwanted"} {
		remove(key, "3")
		reaped(key)
	}
	reaped("tombstone")
	put("replaced", "?w=3&overwrite=true", "new", nil)
	put("beside", "?w=3", "new", nil)
	put("same", "?w=3", "old", nil)

	rollBackDataDir(t, nodes[held], backup)
	nodes[held] = startNode(t, cfgs[held])
	waitReady(t, nodes[held])
	n2 := nodes[held]
	waitFor(t, "exactly four records, none of them a tombstone, remain in quarantine", func() bool {
		all := slices.Collect(maps.Values(listQuarantine(t, n2)))
		return len(all) == 4 && !slices.ContainsFunc(all, func(r quarantineEntry) bool { return r.Why != string(quarantine.MaybeDeleted) })
	})
	all := listQuarantine(t, n2)

	if became, removed := resolveQuarantined(t, n2, "restore", all["only"]); became != quarantine.Restored || !removed {
		t.Errorf("restoring a key that no other node has: %s, removed=%v", became, removed)
	}
	got := doRequest(t, http.MethodGet, url("only", "?r=3"), nil, nil)
	if got.body != large || got.header.Get("Content-Type") != "image/x-cat" || got.header.Get("X-Starling-Meta-Name") != "Tom" {
		t.Errorf("restored: %d, %d bytes, %v", got.status, len(got.body), got.header)
	}
	was, _ := time.Parse(time.RFC3339, expires)
	is, err := time.Parse(time.RFC3339, got.header.Get("X-Starling-Expires"))
	if d := is.Sub(was).Abs(); err != nil || d > time.Second {
		t.Errorf("the expiry was %s, and is %s after the restore", expires, got.header.Get("X-Starling-Expires"))
	}

	if became, removed := resolveQuarantined(t, n2, "restore", all["beside"]); became != quarantine.Restored || !removed {
		t.Errorf("beside another value: %s, removed=%v", became, removed)
	}
	two := doRequest(t, http.MethodGet, url("beside", "?r=3"), nil, nil)
	if two.status != http.StatusMultipleChoices || !strings.Contains(two.body, "old") || !strings.Contains(two.body, "new") {
		t.Errorf("beside another value: %d %s", two.status, two.body)
	}
	if became, removed := resolveQuarantined(t, n2, "restore", all["same"]); became != quarantine.AlreadyPresent || !removed {
		t.Errorf("beside an equal value: %s, removed=%v", became, removed)
	}
	for key, want := range map[string]string{"same": "old", "replaced": "new"} {
		if one := doRequest(t, http.MethodGet, url(key, "?r=3"), nil, nil); one.status != http.StatusOK || one.body != want {
			t.Errorf("%s: %d %q", key, one.status, one.body)
		}
	}
	if became, removed := resolveQuarantined(t, n2, "discard", all["unwanted"]); became != quarantine.Discarded || !removed {
		t.Errorf("discarding a record: %s, removed=%v", became, removed)
	}
	if rest := listQuarantine(t, n2); len(rest) > 0 {
		t.Errorf("left in quarantine: %v", rest)
	}
	scrapeUntil(t, n2, "starling_quarantine_records 0\n")
	waitFor(t, "the quarantine has deleted its metadata for the partition", func() bool {
		note, err := n2.Store().GetMeta("standing/quarantine/0000")
		return err == nil && note == nil
	})
}

// startReaping starts a cluster with one partition that garbage-collects tombstones quickly. The returned
// configurations restart the nodes on the same addresses.
func startReaping(t *testing.T, k int) (nodes []*Node, cfgs []Config) {
	t.Helper()
	// Also shorten the time for which write ids are remembered to detect retries (IDMemory). A forwarded
	// delete has such an id, and its tombstone cannot be garbage-collected before that time is over.
	return startReapingWith(t, k, reap.Rules{After: time.Second, IDMemory: time.Second})
}

func startReapingWith(t *testing.T, k int, rules reap.Rules) (nodes []*Node, cfgs []Config) {
	t.Helper()
	seeds := make([]string, 0, k)
	for i := range k {
		cfg := testConfig(t, i, k, seeds)
		cfg.Partitions = 1
		cfg.Repairs = RepairOptions{ReapEvery: 200 * time.Millisecond, Reap: rules}
		n := startNode(t, cfg)
		cfg.Listen, cfg.Admin, cfg.Peer = n.listeners.client.Addr().String(), n.listeners.admin.Addr().String(), n.listeners.peer.Addr().String()
		cfg.Gossip = n.gossip.Address()
		seeds = append(seeds, cfg.Gossip)
		nodes, cfgs = append(nodes, n), append(cfgs, cfg)
	}
	for _, n := range nodes {
		waitReady(t, n)
	}
	return nodes, cfgs
}

// copyDataDir closes a node and returns the path of a copy of its data directory.
func copyDataDir(t *testing.T, n *Node) (backup string) {
	t.Helper()
	if err := n.Close(); err != nil {
		t.Fatal(err)
	}
	backup = t.TempDir() + "/backup"
	if err := os.CopyFS(backup, os.DirFS(n.cfg.Dir)); err != nil {
		t.Fatal(err)
	}
	return backup
}

// rollBackDataDir closes a node and replaces its data directory with an earlier copy.
func rollBackDataDir(t *testing.T, n *Node, backup string) {
	t.Helper()
	if err := n.Close(); err != nil {
		t.Fatal(err)
	}
	if err := os.RemoveAll(n.cfg.Dir); err != nil {
		t.Fatal(err)
	}
	if err := os.CopyFS(n.cfg.Dir, os.DirFS(backup)); err != nil {
		t.Fatal(err)
	}
}

// A quarantined record cannot be restored or discarded with the wrong hash, or while the node has yet to
// review it automatically.
func TestQuarantineRequestsRefused(t *testing.T) {
	t.Parallel()
	nodes := startCluster(t, 2)
	n := nodes[0]
	putValue(t, n, "b/k?n=2&w=2", "milk")
	if err := nodes[1].Close(); err != nil {
		t.Fatal(err)
	}
	if moved, err := n.Quarantine().QuarantineAll(t.Context()); err != nil || moved != 1 {
		t.Fatalf("%d records were quarantined, error %v", moved, err)
	}
	k := listQuarantine(t, n)["k"]
	refused := func(why, key, hash string, status int, want string) {
		t.Helper()
		for _, what := range []string{"restore", "discard"} {
			target := fmt.Sprintf("%s/v1/quarantine/%s/b/%s?hash=%s", n.AdminURL(), what, key, hash)
			if res := doRequest(t, http.MethodPost, target, nil, nil); res.status != status || !strings.Contains(res.body, want) {
				t.Errorf("%s %s: %d %s", what, why, res.status, res.body)
			}
		}
		if again := listQuarantine(t, n)["k"]; again.Hash != k.Hash {
			t.Fatalf("%s: the quarantined record changed", why)
		}
	}
	refused("a missing record", "x", k.Hash, http.StatusNotFound, "see starling quarantine")
	refused("a wrong hash", "k", "0123456789abcdef", http.StatusPreconditionFailed, "list it again")

	target := n.AdminURL() + "/v1/quarantine/restore/b/k?hash=" + k.Hash
	res := doRequest(t, http.MethodPost, target, nil, nil)
	if res.status == http.StatusOK || !strings.Contains(res.body, "n2") || listQuarantine(t, n)["k"] != k {
		t.Errorf("without a quorum: %d %s", res.status, res.body)
	}
	if err := n.Tracker().RecordDataLoss(recovery.CauseRollback); err != nil {
		t.Fatal(err)
	}
	refused("a record that awaits review", "k", k.Hash, http.StatusServiceUnavailable, "n2 must be up")
}

// failingRequests wraps the reads with which a node compares quarantined records to the cluster's data. While
// failing is true, every read returns an error.
type failingRequests struct {
	quarantine.Requests

	failing *atomic.Bool
}

func (d failingRequests) Get(ctx context.Context, req coordinator.Get) (coordinator.GetResult, error) {
	if d.failing.Load() {
		return coordinator.GetResult{}, errors.New("no replica responds")
	}
	return d.Requests.Get(ctx, req)
}

// A restore from quarantine can be retried after an error that leaves open whether it was applied. A record
// that two nodes hold in quarantine is restored only once.
func TestQuarantineRestoreIsIdempotent(t *testing.T) {
	t.Parallel()
	first := testConfig(t, 0, 2, nil)
	first.Defaults = coordinator.Defaults{Timeout: time.Second}
	n1 := startNode(t, first)
	n2 := startNode(t, testConfig(t, 1, 2, []string{n1.gossip.Address()}))
	waitReady(t, n1)
	waitReady(t, n2)
	res := doRequest(t, http.MethodPut, n1.ClientURL()+"/v1/kv/b/k?n=2&w=2", nil, strings.NewReader("milk"))
	if res.status != http.StatusNoContent {
		t.Fatalf("%d %s", res.status, res.body)
	}
	// A node automatically discards a quarantined record if a read shows that the cluster still has the data.
	// Make those reads fail until both nodes have quarantined the record. Otherwise n1 would find the data on
	// n2, and discard its copy.
	var failing atomic.Bool
	failing.Store(true)
	for _, n := range []*Node{n1, n2} {
		n.Quarantine().Requests = failingRequests{n.Quarantine().Requests, &failing}
	}
	for _, n := range []*Node{n1, n2} {
		if moved, err := n.Quarantine().QuarantineAll(t.Context()); err != nil || moved != 1 {
			t.Fatalf("%d records were quarantined, error %v", moved, err)
		}
	}
	failing.Store(false)
	k := listQuarantine(t, n1)["k"]
	release := make(chan struct{})
	var once sync.Once
	free := func() { once.Do(func() { close(release) }) }
	t.Cleanup(free)
	busy := func(*storage.Tx) error { <-release; return nil }
	if err := n2.Store().SubmitStep(storage.Step{Run: busy, Done: func(error) {}}); err != nil {
		t.Fatal(err)
	}
	target := n1.AdminURL() + "/v1/quarantine/restore/b/k?hash=" + k.Hash
	res = doRequest(t, http.MethodPost, target, nil, nil)
	if res.status == http.StatusOK || !strings.Contains(res.body, `"outcome":"unknown"`) {
		t.Fatalf("while a replica's store is blocked: %d %s", res.status, res.body)
	}
	if listQuarantine(t, n1)["k"] != k {
		t.Error("the record left quarantine without a quorum")
	}
	free()
	for _, n := range []*Node{n1, n2} {
		if became, removed := resolveQuarantined(t, n, "restore", k); became != quarantine.AlreadyPresent || !removed {
			t.Errorf("%s: %s, removed=%v", n.cfg.Name, became, removed)
		}
	}
	if got := doRequest(t, http.MethodGet, n2.ClientURL()+"/v1/kv/b/k?n=2&r=2", nil, nil); got.status != http.StatusOK || got.body != "milk" {
		t.Errorf("%d %s", got.status, got.body)
	}
}

// After garbage collection, an expired or cleared key leaves no record on any disk, whatever value and
// collections it had.
func TestExpiredKeysAreReaped(t *testing.T) {
	t.Parallel()
	const moment = 200 * time.Millisecond
	nodes, _ := startReapingWith(t, 3, reap.Rules{After: moment, Skew: moment, IDMemory: 5 * moment, FoldQuiet: moment})
	under := func(name string) coordinator.Mutation {
		return coordinator.Mutation{Key: kv.Key{Bucket: "b", Name: name}}
	}
	edit := func(name string, ops ...coordinator.Op) {
		e := under(name)
		e.Ops, e.WriteID = ops, kv.NewWriteID(time.Now(), randomUint64)
		if _, err := nodes[0].Coordinator().Mutate(t.Context(), e); err != nil {
			t.Fatal(err)
		}
	}
	milk := coordinator.Op{Verb: coordinator.VerbSet, Item: coordinator.Item{Kind: kv.ItemSet, Name: "milk"}}
	logins := coordinator.Op{
		Verb: coordinator.VerbAdd, Item: coordinator.Item{Kind: kv.ItemHash, Name: "logins"}, Amount: kv.Number{Whole: 1},
	}
	visits := coordinator.Op{Verb: coordinator.VerbAdd, Amount: kv.Number{Whole: 1}}
	for _, name := range []string{"expired", "cleared"} {
		edit(name, milk, logins)
		edit(name, visits)
	}
	if _, err := nodes[1].Coordinator().Expire(t.Context(), under("expired"), time.Second); err != nil {
		t.Fatal(err)
	}
	if n, err := nodes[2].Coordinator().Clear(t.Context(), under("cleared"), kv.ItemSet, kv.ItemHash, 0); err != nil || n != 3 {
		t.Fatalf("cleared %d, %v", n, err)
	}
	for _, n := range nodes {
		waitFor(t, "no record is left", func() bool {
			left := 0
			err := n.Store().ScanPartition(0, func(kv.Key, kv.Record) error { left++; return nil })
			return err == nil && left == 0
		})
	}
}
