package node

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"go.uber.org/goleak"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/base/invariant"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
)

func TestMain(m *testing.M) {
	trials.SetParallel(4)
	invariant.EnableForTests()
	// memberlist does not wait for its last probe, which ends by itself.
	goleak.VerifyTestMain(m, goleak.IgnoreAnyFunction("github.com/hashicorp/memberlist.(*Memberlist).probeNode"))
}

// startCluster starts k nodes on loopback and waits until all are ready.
func startCluster(tb testing.TB, k int) []*Node {
	tb.Helper()
	nodes := make([]*Node, k)
	seeds := make([]string, 0, len(nodes))
	for i := range nodes {
		nodes[i] = startNode(tb, testConfig(tb, i, k, seeds))
		seeds = append(seeds, nodes[i].gossip.Address())
	}
	for _, n := range nodes {
		waitReady(tb, n)
	}
	return nodes
}

// fastTests are the tests of real nodes that run without SLOW=1. They cover the HTTP, admin and Redis ports.
var fastTests = []string{"TestClusterServes", "TestRestartKeepsData", "TestAdminRequestsAreProxied", "TestStandaloneMode"}

// testConfig returns the configuration of node i of k. It marks the test as slow, unless it is in [fastTests].
func testConfig(tb testing.TB, i, k int, seeds []string) Config {
	tb.Helper()
	if name, _, _ := strings.Cut(tb.Name(), "/"); !slices.Contains(fastTests, name) {
		trials.SkipUnlessSlow(tb)
	}
	return Config{
		Name: fmt.Sprintf("n%d", i+1), Dir: tb.TempDir(),
		Listen: "127.0.0.1:0", Admin: "127.0.0.1:0", Peer: "127.0.0.1:0", Gossip: "127.0.0.1:0",
		Seeds: seeds, Secrets: secret.Set{bytes.Repeat([]byte{7}, 32)}, Bootstrap: i == 0, Expect: k, Partitions: 64, MinFree: 1 << 20,
	}
}

func startNode(tb testing.TB, cfg Config) *Node {
	tb.Helper()
	n, err := Start(tb.Context(), cfg, zaptest.NewLogger(tb, zaptest.Level(zap.WarnLevel)))
	if err != nil {
		tb.Fatal(err)
	}
	tb.Cleanup(func() {
		if err := n.Close(); err != nil {
			tb.Errorf("close %s: %v", cfg.Name, err)
		}
	})
	return n
}

// waitReady polls /readyz, as a load balancer would, until the node is ready.
func waitReady(tb testing.TB, n *Node) {
	tb.Helper()
	ctx, cancel := context.WithTimeout(tb.Context(), 30*time.Second)
	defer cancel()
	poll := time.NewTicker(20 * time.Millisecond)
	defer poll.Stop()
	for {
		res := doRequest(tb, http.MethodGet, n.ClientURL()+"/readyz?verbose", nil, nil)
		if res.status == http.StatusOK {
			return
		}
		select {
		case <-ctx.Done():
			tb.Fatalf("%s is not ready: %s", n.cfg.Name, res.body)
		case <-poll.C:
		}
	}
}

type response struct {
	status int
	body   string
	header http.Header
}

func doRequest(tb testing.TB, method, url string, header map[string]string, body io.Reader) response {
	tb.Helper()
	req, err := http.NewRequestWithContext(tb.Context(), method, url, body)
	if err != nil {
		tb.Fatal(err)
	}
	for k, v := range header {
		req.Header.Set(k, v)
	}
	client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
	res, err := client.Do(req)
	if err != nil {
		tb.Fatal(err)
	}
	defer res.Body.Close()
	b, err := io.ReadAll(res.Body)
	if err != nil {
		tb.Fatal(err)
	}
	return response{res.StatusCode, string(b), res.Header}
}

// TestClusterServes follows a user over real sockets and disks. It writes on one node and reads on each,
// creates and resolves a conflict, and deletes a key while one node is down.
func TestClusterServes(t *testing.T) {
	t.Parallel()
	nodes := startCluster(t, 4)
	url := func(i int, key, query string) string { return nodes[i].ClientURL() + "/v1/kv/cart/" + key + query }
	const context = "X-Starling-Context"

	large := strings.Repeat("x", 1<<20)
	for i := range nodes {
		for key, value := range map[string]string{fmt.Sprintf("small%d", i): "milk", fmt.Sprintf("large%d", i): large} {
			if res := doRequest(t, http.MethodPut, url(i, key, ""), nil, strings.NewReader(value)); res.status != http.StatusNoContent {
				t.Fatalf("put %s: %d %s", key, res.status, res.body)
			}
			for j := range nodes {
				if res := doRequest(t, http.MethodGet, url(j, key, ""), nil, nil); res.status != http.StatusOK || res.body != value {
					t.Fatalf("get %s at %d: %d, %d bytes", key, j, res.status, len(res.body))
				}
			}
		}
	}

	doRequest(t, http.MethodPut, url(0, "ann", ""), nil, strings.NewReader("milk"))
	doRequest(t, http.MethodPut, url(1, "ann", ""), nil, strings.NewReader("eggs"))
	both := doRequest(t, http.MethodGet, url(2, "ann", ""), map[string]string{"Accept": "application/json"}, nil)
	if both.status != http.StatusMultipleChoices {
		t.Fatalf("two blind writes: %d %s", both.status, both.body)
	}
	put := doRequest(t, http.MethodPut, url(3, "ann", ""), map[string]string{context: both.header.Get(context)},
		strings.NewReader("milk, eggs"))
	if put.status != http.StatusNoContent {
		t.Fatalf("resolve: %d %s", put.status, put.body)
	}

	if err := nodes[3].Close(); err != nil {
		t.Fatal(err)
	}
	for i := range nodes[:3] {
		got := doRequest(t, http.MethodGet, url(i, "ann", ""), nil, nil)
		if got.status != http.StatusOK || got.body != "milk, eggs" {
			t.Fatalf("resolved value at %d: %d %q", i, got.status, got.body)
		}
	}
	del := doRequest(t, http.MethodDelete, url(0, "ann", ""), map[string]string{context: put.header.Get(context)}, nil)
	if del.status != http.StatusNoContent {
		t.Fatalf("delete: %d %s", del.status, del.body)
	}
	gone := doRequest(t, http.MethodGet, url(1, "ann", ""), nil, nil)
	if gone.status != http.StatusNotFound || gone.header.Get(context) == "" {
		t.Fatalf("deleted key: %d %s, token %q", gone.status, gone.body, gone.header.Get(context))
	}
	res := doRequest(t, http.MethodPut, url(0, "all", "?n=4&w=4"), nil, strings.NewReader("x"))
	if res.status != http.StatusServiceUnavailable || !strings.Contains(res.body, `"not_applied"`) || !strings.Contains(res.body, "n4") {
		t.Fatalf("w=4 with three nodes: %d %s", res.status, res.body)
	}
}

// TestRestartKeepsData stops all nodes, restarts them on the same directories, and checks that their ids and
// data have survived.
func TestRestartKeepsData(t *testing.T) {
	t.Parallel()
	nodes := startCluster(t, 3)
	for i := range 20 {
		url := fmt.Sprintf("%s/v1/kv/b/k%d", nodes[i%3].ClientURL(), i)
		if res := doRequest(t, http.MethodPut, url, nil, strings.NewReader("v")); res.status != http.StatusNoContent {
			t.Fatalf("put: %d %s", res.status, res.body)
		}
	}
	configs := make([]Config, len(nodes))
	for i, n := range nodes {
		configs[i] = n.cfg
		configs[i].Seeds = nil
		if err := n.Close(); err != nil {
			t.Fatal(err)
		}
	}
	seeds := make([]string, 0, len(nodes))
	for i := range nodes {
		configs[i].Seeds = seeds
		before := nodes[i].ID()
		nodes[i] = startNode(t, configs[i])
		seeds = append(seeds, nodes[i].gossip.Address())
		if nodes[i].ID() != before {
			t.Errorf("%s changed its id", configs[i].Name)
		}
		if got := nodes[i].Store().Starts(); got != 2 {
			t.Errorf("%s: start %d, want 2", configs[i].Name, got)
		}
	}
	for _, n := range nodes {
		waitReady(t, n)
	}
	for _, n := range nodes {
		for i := range 20 {
			if res := doRequest(t, http.MethodGet, fmt.Sprintf("%s/v1/kv/b/k%d", n.ClientURL(), i), nil, nil); res.body != "v" {
				t.Fatalf("k%d after the restart: %d %s", i, res.status, res.body)
			}
		}
	}
}

// TestStartRefuses checks that Start fails with a helpful error for each kind of bad configuration.
func TestStartRefuses(t *testing.T) {
	running := startCluster(t, 1)[0]
	base := running.cfg
	base.Dir, base.Name, base.Bootstrap = t.TempDir(), "other", false
	base.Listen, base.Admin, base.Peer, base.Gossip = "127.0.0.1:0", "127.0.0.1:0", "127.0.0.1:0", "127.0.0.1:0"
	for name, c := range map[string]struct {
		change func(*Config)
		want   string
	}{
		"port in use":                 {func(c *Config) { c.Listen = running.listeners.client.Addr().String() }, "address already in use"},
		"directory in use":            {func(c *Config) { c.Dir, c.Name = running.cfg.Dir, running.cfg.Name }, "in use"},
		"short secret":                {func(c *Config) { c.Secrets = secret.Set{c.Secrets[0][:8]} }, "secret"},
		"no name":                     {func(c *Config) { c.Name = "" }, "needs a name"},
		"no directory":                {func(c *Config) { c.Dir = "" }, "data directory"},
		"listening on all interfaces": {func(c *Config) { c.Peer, c.AdvertiseHost = "0.0.0.0:0", "" }, "advertise-host"},
		"huge values":                 {func(c *Config) { c.MaxValue = 1 << 30 }, "maximum value size"},
	} {
		t.Run(name, func(t *testing.T) {
			cfg := base
			c.change(&cfg)
			n, err := Start(t.Context(), cfg, zaptest.NewLogger(t, zaptest.Level(zap.ErrorLevel)))
			if err == nil {
				_ = n.Close()
				t.Fatal("Start succeeded, want an error")
			}
			if !strings.Contains(err.Error(), c.want) {
				t.Errorf("error %q does not say %q", err, c.want)
			}
		})
	}
}

// Wherever the file that identifies a data directory is damaged, the node must refuse to serve, and name the remedy.
func TestDamagedMarkerNamesRemedy(t *testing.T) {
	t.Parallel()
	first := startCluster(t, 1)[0]
	path := filepath.Join(first.cfg.Dir, "STARLING")
	intact, err := os.ReadFile(path)
	if err := errors.Join(err, first.Close()); err != nil {
		t.Fatal(err)
	}
	for at := range intact {
		damaged := bytes.Clone(intact)
		damaged[at] ^= 2
		if err := os.WriteFile(path, damaged, 0o600); err != nil {
			t.Fatal(err)
		}
		n, err := Start(t.Context(), first.cfg, zap.NewNop())
		if err == nil {
			err = n.Close()
		}
		if err == nil || !strings.Contains(err.Error(), "--rejoin-empty") {
			t.Errorf("with byte %d changed, Start returned %v:\n%s", at, err, damaged)
		}
	}
}

// A second node that starts with a member's name and its own data directory detects the conflict and exits.
func TestTakenName(t *testing.T) {
	t.Parallel()
	first := startCluster(t, 1)[0]
	cfg := testConfig(t, 1, 1, []string{first.gossip.Address()})
	cfg.Name = first.cfg.Name
	second := startNode(t, cfg)
	ended := make(chan error, 1)
	go func() { ended <- second.Wait() }()
	select {
	case err := <-ended:
		if err == nil || !strings.Contains(err.Error(), "belongs to node") {
			t.Errorf("the second node exited with %v, want a name conflict", err)
		}
	case <-time.After(20 * time.Second):
		t.Error("still running after 20 s")
	}
}

// Dumping a range of partitions gives the same output as dumping each partition in order.
func TestPartitionsAreDumped(t *testing.T) {
	t.Parallel()
	n := startCluster(t, 1)[0]
	for i := range 40 {
		target := fmt.Sprintf("%s/v1/kv/b/k%d?n=1", n.ClientURL(), i)
		if res := doRequest(t, http.MethodPut, target, nil, strings.NewReader("milk")); res.status != http.StatusNoContent {
			t.Fatalf("%d %s", res.status, res.body)
		}
	}
	var each strings.Builder
	for p := range 64 {
		each.WriteString(doRequest(t, http.MethodGet, fmt.Sprintf("%s/v1/replica?partition=%d&brief=true", n.AdminURL(), p), nil, nil).body)
	}
	all := doRequest(t, http.MethodGet, n.AdminURL()+"/v1/replica?partition=0-63&brief=true", nil, nil).body
	if all != each.String() || strings.Count(all, "\n") != 40 {
		t.Errorf("all partitions:\n%s\none after the other:\n%s", all, each.String())
	}
}

// waitFor polls until holds returns true, and fails the test after 30 seconds.
func waitFor(t *testing.T, what string, holds func() bool) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	poll := time.NewTicker(20 * time.Millisecond)
	defer poll.Stop()
	for !holds() {
		select {
		case <-ctx.Done():
			t.Fatal("timed out waiting until ", what)
		case <-poll.C:
		}
	}
}

// Concurrent counter increments and set additions on three real nodes are all visible on every node.
func TestTypedOperationsOnRealNodes(t *testing.T) {
	t.Parallel()
	nodes := startCluster(t, 3)
	key := kv.Key{Bucket: "cart", Name: "ann"}
	var clients sync.WaitGroup
	for i := range 12 {
		clients.Go(func() {
			for j := range 20 {
				_, err := nodes[(i+j)%3].Coordinator().Mutate(context.Background(), coordinator.Mutation{Key: key, Ops: []coordinator.Op{
					{Verb: coordinator.VerbAdd, Amount: kv.Number{Whole: 1}},
					{Verb: coordinator.VerbSet, Item: coordinator.Item{Kind: kv.ItemSet, Name: fmt.Sprintf("%02d-%02d", i, j)}},
				}})
				if err != nil {
					t.Errorf("client %d: %v", i, err)
				}
			}
		})
	}
	clients.Wait()
	for _, n := range nodes {
		got, err := n.Coordinator().Query(context.Background(), coordinator.Query{
			Key: key, Ranges: []coordinator.Range{{Kind: kv.ItemSet, Limit: 1000}},
		})
		if err != nil {
			t.Fatal(err)
		}
		if len(got.Pages[0].Items) != 240 || string(got.Own.Data) != "240" {
			t.Errorf("%d items and the counter at %s, want 240 of both", len(got.Pages[0].Items), got.Own.Data)
		}
	}
}

// A value expires exactly at the time in the parameter expires, whichever node coordinates the write.
func TestPutKeepsExpiryTime(t *testing.T) {
	t.Parallel()
	nodes := startCluster(t, 3)
	for name, properties := range map[string]string{"plain": `{"n": 1, "ttl": 600}`, "homed": `{"home": true, "ttl": 600}`} {
		if r := doRequest(t, http.MethodPut, nodes[0].ClientURL()+"/v1/buckets/"+name, nil, strings.NewReader(properties)); r.status/100 != 2 {
			t.Fatalf("%d %s", r.status, r.body)
		}
		for i, n := range nodes {
			url := fmt.Sprintf("%s/v1/kv/%s/k", n.ClientURL(), name)
			want := time.Now().Add(time.Hour).UTC().Format("2006-01-02T15:04:05.000Z")
			put := doRequest(t, http.MethodPut, url+"?overwrite=true&expires="+want, nil, strings.NewReader("v"))
			if got := doRequest(t, http.MethodGet, url, nil, nil).header.Get("X-Starling-Expires"); got != want {
				t.Errorf("%s, node %d: the value expires at %q, want %s; the write returned %d %s", name, i, got, want, put.status, put.body)
			}
			doRequest(t, http.MethodPut, url+"?overwrite=true&expires=never", nil, strings.NewReader("v"))
			if got := doRequest(t, http.MethodGet, url, nil, nil); got.status != http.StatusOK || got.header.Get("X-Starling-Expires") != "" {
				t.Errorf("%s, node %d: with never, the read returned %d and %v", name, i, got.status, got.header)
			}
			put = doRequest(t, http.MethodPut, url+"?overwrite=true&expires=2020-01-01T00:00:00Z", nil, strings.NewReader("v"))
			if got := doRequest(t, http.MethodGet, url, nil, nil); put.status != http.StatusNoContent || got.status != http.StatusNotFound {
				t.Errorf("%s, node %d: with a past time, the write returned %d and the read %d", name, i, put.status, got.status)
			}
		}
	}
}

// Counters, collections and locks that are changed over HTTP on one node are visible on the others.
func TestItemsOverHTTPOnRealNodes(t *testing.T) {
	t.Parallel()
	nodes := startCluster(t, 3)
	ask := func(i int, method, target, body string) string {
		t.Helper()
		r, err := http.NewRequestWithContext(t.Context(), method, nodes[i].ClientURL()+target, strings.NewReader(body))
		if err != nil {
			t.Fatal(err)
		}
		resp, err := http.DefaultClient.Do(r)
		if err != nil {
			t.Fatal(err)
		}
		defer resp.Body.Close()
		reply, err := io.ReadAll(resp.Body)
		if err != nil {
			t.Fatal(err)
		}
		return fmt.Sprintf("%d %s", resp.StatusCode, strings.TrimSpace(string(reply)))
	}
	defer http.DefaultClient.CloseIdleConnections()
	for i, s := range []struct{ method, target, body, want string }{
		{"POST", "/v1/counter/site/visits", `{"add": 5}`, `200 {"value":5}`},
		{"POST", "/v1/counter/site/visits", `{"add": 7}`, `200 {"value":12}`},
		{"GET", "/v1/kv/site/visits", "", "200 12"},
		{"POST", "/v1/set/cart/ann", `{"add": ["milk", "tea"], "remove": ["egg"]}`, `200 {"added":2,"removed":0}`},
		{"GET", "/v1/set/cart/ann?after=milk&limit=100", "", `200 {"items":["tea"]}`},
		{"POST", "/v1/hash/cart/ann", `{"set": {"name": "Ann"}, "add": {"logins": 1}}`, `200 {"added":2,"removed":0,"values":{"logins":1}}`},
		{"GET", "/v1/hash/cart/ann?field=name", "", `200 {"items":{"name":"Ann"}}`},
		{"POST", "/v1/zset/game/top", `{"set": {"ann": 12.5, "cid": 3}, "add": {"bob": 1}}`, `200 {"added":3,"removed":0,"values":{"bob":1}}`},
		{"GET", "/v1/zset/game/top?by=score&from=2&limit=1", "", `200 {"items":[{"item":"cid","score":3}],"next":"3/cid"}`},
		{"GET", "/v1/zset/game/top?by=score&order=desc&after=12.5/ann", "", `200 {"items":[{"item":"cid","score":3},{"item":"bob","score":1}]}`},
		{"DELETE", "/v1/kv/cart/ann?items=true", "", "204 "},
		{"GET", "/v1/set/cart/ann", "", `200 {"items":[]}`},
		{"POST", "/v1/expire/cart/ann", `{"ttl": "30m"}`, "404"},
		{"PUT", "/v1/kv/lock/job?exclusive=true&ttl=1s", "me", "204 "},
		{"PUT", "/v1/kv/lock/job?exclusive=true&ttl=1s", "you", "412"},
	} {
		if got := ask(i%3, s.method, s.target, s.body); got != s.want && (s.want[0] != '4' || !strings.HasPrefix(got, s.want)) {
			t.Errorf("%s %s %s: %s\nwant %s", s.method, s.target, s.body, got, s.want)
		}
	}
	deadline := time.Now().Add(10 * time.Second)
	for ask(1, "PUT", "/v1/kv/lock/job?exclusive=true", "you") != "204 " {
		if time.Now().After(deadline) {
			t.Fatal("the lock does not expire")
		}
	}
}
