package node

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	redis "github.com/redis/go-redis/v9"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/diagnostics/slowlog"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/storage"
)

const exampleTraceparent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"

// traceRequest sends a request, such as "GET /kv/b/k?r=all", with trace=true to one node, and fetches its trace from another.
func traceRequest(t *testing.T, at, from *Node, line, body string) (got schema.Trace) {
	t.Helper()
	method, target, _ := strings.Cut(line, " ")
	header := map[string]string{"traceparent": exampleTraceparent}
	res := doRequest(t, method, at.ClientURL()+"/v1"+target+"&trace=true", header, strings.NewReader(body))
	found := doRequest(t, http.MethodGet, from.ClientURL()+"/v1/traces/"+res.header.Get(schema.HeaderTrace), nil, nil)
	err := json.Unmarshal([]byte(found.body), &got)
	if err != nil || !got.Complete || got.Status != res.status || got.Traceparent != exampleTraceparent {
		t.Fatalf("%s: got %d %s, with the trace %s (%v)", line, res.status, res.body, found.body, err)
	}
	if strings.Contains(found.body, "hidden") {
		t.Errorf("%s: the trace has a value: %s", line, found.body)
	}
	return got
}

// findEvent returns the first event of a kind that has happened on a node. peer may be nil.
func findEvent(t *testing.T, in schema.Trace, kind trace.Kind, on, peer *Node) trace.Event {
	t.Helper()
	at := slices.IndexFunc(in.Events, func(e trace.Event) bool {
		return e.Kind == kind && e.Node == on.cfg.Name && (peer == nil || e.Peer == peer.cfg.Name)
	})
	if at < 0 {
		t.Fatalf("no event %q on %s in %+v", kind, on.cfg.Name, in)
	}
	return in.Events[at]
}

// findReplicas returns the three replicas of a key in their order, followed by the other nodes.
func findReplicas(t *testing.T, nodes []*Node, key string) []*Node {
	t.Helper()
	plan := findEvent(t, traceRequest(t, nodes[0], nodes[0], "GET /kv/"+key+"?n=4", ""), trace.KindPlan, nodes[0], nil)
	return slices.SortedFunc(slices.Values(nodes), func(a, b *Node) int {
		return slices.Index(plan.Placement.Replicas, a.cfg.Name) - slices.Index(plan.Placement.Replicas, b.cfg.Name)
	})
}

// diskStall is long enough to stand out on a busy machine, and too short to make a request try another node.
const diskStall = 300 * time.Millisecond

// stallDisk occupies a node's store for diskStall.
func stallDisk(t *testing.T, n *Node) {
	t.Helper()
	begun := make(chan struct{})
	if err := n.Store().SubmitStep(storage.Step{Done: func(error) {}, Run: func(*storage.Tx) error {
		close(begun)
		<-time.After(diskStall)
		return nil
	}}); err != nil {
		t.Fatal(err)
	}
	<-begun
}

func readNewestSlow(t *testing.T, n *Node) slowlog.Entry {
	t.Helper()
	var log schema.SlowLog
	res := doRequest(t, http.MethodGet, n.AdminURL()+"/v1/slowlog?self=true", nil, nil)
	if err := json.Unmarshal([]byte(res.body), &log); err != nil || len(log.Entries) == 0 {
		t.Fatalf("got the slow log %s (%v)", res.body, err)
	}
	return log.Entries[0]
}

// The subtests share a cluster, and the last one stops a node.
func TestTraces(t *testing.T) {
	nodes, seeds := make([]*Node, 4), make([]string, 0, 4)
	for i := range nodes {
		cfg := testConfig(t, i, len(nodes), seeds)
		cfg.Redis, cfg.SlowLogThreshold, cfg.Async, cfg.Partitions = RedisSettings{Listen: "127.0.0.1:0"}, time.Nanosecond, true, 8
		nodes[i] = startNode(t, cfg)
		seeds = append(seeds, nodes[i].gossip.Address())
	}
	for _, n := range nodes {
		waitReady(t, n)
		waitFor(t, "the releases of all nodes", func() bool { return n.OldestRelease() == n.ReleaseOf(n.ID()) })
	}
	if res := doRequest(t, http.MethodPut, nodes[0].ClientURL()+"/v1/buckets/h", nil, strings.NewReader(`{"home": true}`)); res.status != 200 {
		t.Fatal(res.body)
	}
	t.Run("routes", func(t *testing.T) { checkTracedRoutes(t, nodes) })
	t.Run("forward", func(t *testing.T) { checkForwardTrace(t, findReplicas(t, nodes, "b/forwarded")) })
	t.Run("home", func(t *testing.T) { checkHomeTrace(t, findReplicas(t, nodes, "h/k")) })
	t.Run("redis", func(t *testing.T) { checkRedisWaits(t, nodes) })
	t.Run("read repair", func(t *testing.T) { checkRepairTrace(t, findReplicas(t, nodes, "b/stale")) })
	t.Run("node down", func(t *testing.T) { checkFailureTraces(t, findReplicas(t, nodes, "b/down")) })
}

func checkTracedRoutes(t *testing.T, nodes []*Node) {
	t.Helper()
	for line, body := range map[string]string{
		"PUT /kv/b/k?w=2": "hidden", "GET /kv/b/k?r=2": "", "DELETE /kv/b/k?overwrite=true": "", "GET /kv/b?include=values": "",
		"POST /counter/b/c?w=2": `{"add": 1}`, "POST /set/b/s?w=2": `{"add": ["hidden"]}`, "GET /hash/b/h?field=hidden": "",
		"GET /zset/b/z?count=true": "", "DELETE /set/b/s?w=2": "", "GET /expire/b/k?r=2": "", "GET /kv/h/x?exact=true": "",
		"POST /batch?w=2": `{"atomic": true, "requests": [{"put": "h/a", "value": "hidden", "overwrite": true}]}`,
	} {
		got := traceRequest(t, nodes[0], nodes[1], line, body)
		if got.Quorum.N != 3 || !slices.ContainsFunc(got.Events, func(e trace.Event) bool { return e.PeerMicroseconds > 0 }) {
			t.Errorf("%s: the trace lacks the quorum or a call: %+v", line, got)
		}
	}
	got := traceRequest(t, nodes[0], nodes[1], "POST /batch?r=2", `{"requests": [`+strings.Repeat(`{"get": "b/k"},`, 199)+`{"get": "b/k"}]}`)
	if len(got.Events) != trace.MaxEvents+1 || got.Dropped == 0 {
		t.Errorf("a large batch has %d events, and has dropped %d", len(got.Events), got.Dropped)
	}
	for target, want := range map[string]string{
		"/kv/b/none?trace=false": "404 false", "/kv/b/none?tr%61ce=true": "404 true", "/kv/b/k?trace=1": "400 false",
		"/kv/b/k?trace=true&r=9": "400 true", "/watch/b?trace=true": "400 false", "/export/b?trace=true": "400 false",
		"/node/n2/kv/b/none?trace=true": "404 true", "/traces/x": "404 false", "/traces/" + got.ID + "?wait=2h": "400 false",
		"/traces/" + got.ID[:16] + "0000000000000000": "404 false", "/traces/" + strings.Repeat("1", 32): "404 false",
	} {
		res := doRequest(t, http.MethodGet, nodes[2].AdminURL()+"/v1"+target, nil, nil)
		if got := fmt.Sprint(res.status, res.header.Get(schema.HeaderTrace) != ""); got != want {
			t.Errorf("%s: got the status and trace %s, want %s", target, got, want)
		}
	}
}

// checkForwardTrace expects the commits of all replicas, although the coordinating one replies after the first.
func checkForwardTrace(t *testing.T, ordered []*Node) {
	t.Helper()
	got := traceRequest(t, ordered[3], ordered[0], "PUT /kv/b/forwarded?w=1", "hidden")
	findEvent(t, got, trace.KindForward, ordered[3], nil)
	for _, replica := range ordered[:3] {
		if e := findEvent(t, got, trace.KindSync, replica, nil); e.Parent == 0 || e.Pending {
			t.Errorf("got the commit %+v", e)
		}
	}
}

// checkHomeTrace follows writes across two hops, to a replica with a slow disk.
func checkHomeTrace(t *testing.T, ordered []*Node) {
	t.Helper()
	home, slow, outsider := ordered[0], ordered[2], ordered[3]
	putValue(t, outsider, "h/k?w=all", "v")
	stallDisk(t, slow)
	got := traceRequest(t, outsider, slow, "POST /set/h/k?w=2", `{"add": ["hidden"]}`)
	findEvent(t, got, trace.KindHome, outsider, home)
	forward, write := findEvent(t, got, trace.KindForward, outsider, home), findEvent(t, got, trace.KindWrite, home, slow)
	queue := findEvent(t, got, trace.KindQueue, slow, nil)
	if write.Parent != forward.ID || queue.Parent != write.ID || !write.Late || write.Pending || queue.Microseconds < 50_000 {
		t.Errorf("the trace does not show the late replica's queue: %+v", got)
	}
	stallDisk(t, slow)
	doRequest(t, http.MethodPut, outsider.ClientURL()+"/v1/kv/h/k?w=all", map[string]string{"traceparent": exampleTraceparent}, nil)
	e, want := readNewestSlow(t, outsider), "replica "+slow.cfg.Name+" via "+home.cfg.Name
	if e.Quorum.String() != "n=3 w=all" || !strings.HasPrefix(e.WaitedFor.String(), want) || e.Traceparent != exampleTraceparent {
		t.Errorf("got the slow log entry %+v, want a wait for %s", e, want)
	}
}

// checkRedisWaits stalls all nodes but the home, for each path that a Redis write can take.
func checkRedisWaits(t *testing.T, nodes []*Node) {
	t.Helper()
	c, ctx := connectRedis(t, nodes[1], "", 0), t.Context()
	createSlotDatabase(t, nodes[1])
	c.Set(ctx, "first", "v", 0)
	key := listHomedAt(t, nodes[0])
	for name, send := range map[string]func(redis.Pipeliner){
		"mutation":  func(p redis.Pipeliner) { p.Set(ctx, key, "v", 0) },
		"procedure": func(p redis.Pipeliner) { p.LPush(ctx, "{"+key+"}list", "v") },
		"pipeline":  func(p redis.Pipeliner) { p.Set(ctx, key, "v", 0); p.Get(ctx, "other") },
	} {
		for _, stalled := range [][]*Node{nil, nodes[1:]} {
			for _, n := range stalled {
				stallDisk(t, n)
			}
			if _, err := c.Pipelined(ctx, func(p redis.Pipeliner) error { send(p); return nil }); err != nil && !errors.Is(err, redis.Nil) {
				t.Fatal(err)
			}
		}
		if e := readNewestSlow(t, nodes[1]); e.Quorum.W != "quorum" || e.WaitedFor.Stage != "replica" || e.WaitedFor.Via != "n1" {
			t.Errorf("%s: got %+v, want a wait for a replica via n1", name, e)
		}
	}
	c.Ping(ctx)
	if e := readNewestSlow(t, nodes[1]); e.Summary != (trace.Summary{}) {
		t.Errorf("PING has inherited a summary: %+v", e)
	}
}

// checkRepairTrace reads from a replica whose disk has yet to store a write.
func checkRepairTrace(t *testing.T, ordered []*Node) {
	t.Helper()
	first, stale := ordered[0], ordered[2]
	stallDisk(t, stale)
	putValue(t, first, "b/stale", "hidden")
	got := traceRequest(t, first, first, "GET /kv/b/stale?r=all", "")
	findEvent(t, got, trace.KindStale, first, stale)
	if repair := findEvent(t, got, trace.KindRepair, first, nil); !repair.Late || repair.Error != "" {
		t.Errorf("got the repair %+v", repair)
	}
}

func checkFailureTraces(t *testing.T, ordered []*Node) {
	t.Helper()
	first, down, outsider := ordered[0], ordered[2], ordered[3]
	stallDisk(t, down)
	got := traceRequest(t, first, first, "PUT /kv/b/down?w=all&timeout=150ms", "hidden")
	if got.Error != "timeout" || got.WaitedFor.Node != down.cfg.Name {
		t.Errorf("the trace does not blame %s for a timeout: %+v", down.cfg.Name, got)
	}
	lost := traceRequest(t, down, down, "GET /kv/b/down?r=1", "")
	stopNodes(t, down)
	got = traceRequest(t, first, outsider, "PUT /kv/b/down?w=all&sloppy=true", "hidden")
	findEvent(t, got, trace.KindFallback, first, outsider)
	findEvent(t, got, trace.KindSync, outsider, nil)
	findEvent(t, got, trace.KindHint, first, down)
	got = traceRequest(t, first, outsider, "GET /kv/b/down?r=all", "")
	if findEvent(t, got, trace.KindQuorum, first, nil).Error == "" || findEvent(t, got, trace.KindRead, first, down).Error == "" {
		t.Errorf("the trace does not show the failure: %+v", got)
	}
	if res := doRequest(t, http.MethodGet, first.ClientURL()+"/v1/traces/"+lost.ID, nil, nil); res.status != http.StatusBadGateway {
		t.Errorf("the trace of a stopped node: got %d %s", res.status, res.body)
	}
}

func TestTracesRespectTokens(t *testing.T) {
	t.Parallel()
	n, tokens := startObserved(t), map[string]string{}
	for _, buckets := range []string{"a", "a b"} {
		token, _, _, err := n.AccessAdmin().Create(t.Context(), access.Grant{Role: access.Read, Buckets: strings.Fields(buckets)})
		if tokens[buckets] = token; err != nil {
			t.Fatal(err)
		}
	}
	if _, err := n.AccessAdmin().Set(t.Context(), true); err != nil {
		t.Fatal(err)
	}
	send := func(want int, token, method, target, body string) response {
		t.Helper()
		res := doRequest(t, method, n.ClientURL()+"/v1"+target, map[string]string{"Authorization": "Bearer " + token}, strings.NewReader(body))
		if res.status != want {
			t.Errorf("%s %s: got %d %s, want %d", method, target, res.status, res.body, want)
		}
		return res
	}
	var derived struct {
		Token string `json:"token"`
	}
	res := send(200, tokens["a"], "POST", "/tokens/derive", `{"role": "read", "bucket": "a", "prefix": "k"}`)
	if err := json.Unmarshal([]byte(res.body), &derived); err != nil {
		t.Fatal(err)
	}
	const batch = `{"requests": [{"get": "a/k"}, {"get": "b/k"}]}`
	send(404, derived.Token, "GET", "/kv/a/k", "")
	send(403, derived.Token, "GET", "/kv/a/k?trace=true", "")
	send(403, derived.Token, "POST", "/batch?trace=true", batch)
	for id, withOnlyA := range map[string]int{
		send(404, tokens["a b"], "GET", "/kv/a/k?trace=true", "").header.Get(schema.HeaderTrace):    200,
		send(200, tokens["a b"], "GET", "/kv/b?trace=true", "").header.Get(schema.HeaderTrace):      404,
		send(200, tokens["a b"], "POST", "/batch?trace=true", batch).header.Get(schema.HeaderTrace): 404,
	} {
		send(200, tokens["a b"], "GET", "/traces/"+id, "")
		send(withOnlyA, tokens["a"], "GET", "/traces/"+id, "")
		send(403, derived.Token, "GET", "/traces/"+id, "")
	}
}

// recordingExporter samples every request. It keeps the latest tracestate, and queues the timelines.
type recordingExporter struct {
	state     atomic.Value
	timelines chan *trace.Timeline
}

func (*recordingExporter) Stats() trace.ExportStats { return trace.ExportStats{} }

func (e *recordingExporter) Sample(_, tracestate []byte) func(*trace.Timeline) {
	e.state.Store(string(tracestate))
	return func(t *trace.Timeline) { e.timelines <- t }
}

func TestExporterReceivesOutcomes(t *testing.T) {
	e, cfg := &recordingExporter{timelines: make(chan *trace.Timeline, 100)}, testConfig(t, 0, 1, nil)
	cfg.TraceExporter, cfg.Redis = e, RedisSettings{Listen: "127.0.0.1:0"}
	n := startNode(t, cfg)
	waitReady(t, n)

	req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, n.ClientURL()+"/v1/hash/b/k?field=hidden", nil)
	if err != nil {
		t.Fatal(err)
	}
	req.Header["Tracestate"], req.Close = []string{"a=1", "b=2"}, true
	res, err := http.DefaultClient.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	res.Body.Close()
	if got := <-e.timelines; got.Scheme != "http" || got.Path != "/v1/hash/b/REDACTED" || e.state.Load() != "a=1,b=2" {
		t.Errorf("got %+v, with the tracestate %q", got.Request, e.state.Load())
	}

	conn, err := net.Dial("tcp", n.RedisAddress())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	for _, step := range [][2]string{
		{`SET k "a\r\n-ERR in a value"`, ""},
		{"LPUSH k 1", "WRONGTYPE"},
		{"XADD s 0-0 f v", "ERR"},
		{`EVAL "return redis.call('lpush', KEYS[1], 1)" 1 k`, "WRONGTYPE"},
		{`EVAL "return {err='BUSY with hidden'}" 1 k`, "BUSY"},
		{`EVAL "return {err='hidden value'}" 1 k`, "ERR"},
		{"MULTI\r\nGET k\r\nGET {k}none\r\nEXEC", ""},
		{"MULTI\r\nGET k\r\nGET {k}none\r\nLPUSH k 1\r\nEXEC", "WRONGTYPE"},
		{"LPUSH l 1\r\nLPUSH l 2", ""},
		{"LPUSH l 1\r\nLPUSH k 1\r\nLPUSH k 2", "WRONGTYPE"},
	} {
		if _, err := io.WriteString(conn, step[0]+"\r\n"); err != nil {
			t.Fatal(err)
		}
		if got := <-e.timelines; got.Error != step[1] {
			t.Errorf("%q: the trace of %s has the error %q, want %q", step[0], got.Command, got.Error, step[1])
		}
	}
}
