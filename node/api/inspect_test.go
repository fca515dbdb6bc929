package api

import (
	"bufio"
	"bytes"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/kv/kvjson"
	"github.com/starling-kv/starling/node/api/admin"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/vclock"
)

// hostileName is a key that must be escaped in paths and in JSON.
const hostileName = "a/../\x00\xff ü"

// fullRecord returns a record that uses every field: an inline value, a tombstone, an external value and
// write ids.
func fullRecord(t *testing.T) kv.Record {
	t.Helper()
	id := mustWriteID(t, testID)
	live := []kv.Version{
		newValue(1, "milk", withContentType("text/plain"), withMeta(kv.Meta{Name: "shelf", Value: "3"}),
			func(s *kv.Sibling) { s.WriteID = id }).Version,
		newValue(2, "", func(s *kv.Sibling) { s.Kind, s.Expires = kv.KindTombstone, epoch.Add(time.Hour).UnixMilli() }).Version,
		newValue(3, "12345", func(s *kv.Sibling) { s.External, s.Inline, s.Length = true, nil, 5000 }).Version,
	}
	return kv.Record{
		Set:  vclock.Set[kv.Sibling]{Clock: vclock.Clock{{Actor: 1, Counter: 4}, {Actor: 2, Counter: 1}, {Actor: 3, Counter: 1}}, Live: live},
		NMax: 5, IDs: []kv.IssuedID{{ID: id, Dots: []vclock.Dot{{Actor: 1, Counter: 1}}}}, IDFloor: kv.WriteID{15: 1},
		Mine: kv.Mine{Actor: 1, Session: 0xb007},
	}
}

func storedRecords(t *testing.T) []admin.StoredRecord {
	t.Helper()
	key := kv.Key{Bucket: "b", Name: hostileName}
	hint := fullRecord(t)
	hint.Live = hint.Live[:1]
	return []admin.StoredRecord{
		{Key: key, Partition: 17, Record: fullRecord(t), Values: [][]byte{nil, nil, []byte("12345")}},
		{Key: key, Partition: 17, Target: "n3", Record: hint},
	}
}

func (n *testServer) adminGet(target string) response {
	n.t.Helper()
	return do(n.t, n.admin, "GET", target, "")
}

func withInspector(i *fakeInspector) func(*Options) { return func(o *Options) { o.Inspector = i } }

func TestReplica(t *testing.T) {
	n := startServer(t, new(fakeKV), withInspector(&fakeInspector{held: storedRecords(t)}))
	a := n.adminGet("/replica/b/" + kv.EscapeName(hostileName) + "?values=true")
	if a.status != 200 || !json.Valid([]byte(a.body)) {
		t.Fatalf("%d %s", a.status, a.body)
	}
	checkGolden(t, "replica.json", indentJSON(t, a.body))
}

func TestReplicaOfMissingKey(t *testing.T) {
	n := startServer(t, new(fakeKV))
	if a := n.adminGet("/replica/b/k"); a.body != `{"node":"n1","bucket":"b","key":"k","record":null,"hints":[]}`+"\n" {
		t.Errorf("%d %s", a.status, a.body)
	}
}

func indentJSON(t *testing.T, text string) string {
	t.Helper()
	var out bytes.Buffer
	if err := json.Indent(&out, []byte(text), "", "  "); err != nil {
		t.Fatal(err)
	}
	return out.String()
}

// A record's hash covers the fields that are replicated, and not the fields that are local to one node.
func TestHashComparesReplicas(t *testing.T) {
	r := fullRecord(t)
	other := r
	other.Mine = kv.Mine{}
	if r.Hash() != other.Hash() {
		t.Error("a local field changed the hash")
	}
	other.NMax++
	if r.Hash() == other.Hash() {
		t.Error("a replicated field did not change the hash")
	}
}

func TestPartition(t *testing.T) {
	n := startServer(t, new(fakeKV), withInspector(&fakeInspector{held: storedRecords(t)}))
	for target, want := range map[string]string{
		"/replica?partition=1": "", "/replica?partition=1&hints=true": "n3", "/replica?partition=0-1&brief=true": "",
	} {
		a := n.adminGet(target)
		if a.status != 200 || a.Header.Get("Content-Type") != "application/x-ndjson" {
			t.Fatalf("%d %s", a.status, a.body)
		}
		var lines []kvjson.Record
		for line := range strings.Lines(a.body) {
			var h kvjson.Record
			if err := json.Unmarshal([]byte(line), &h); err != nil {
				t.Fatal(err)
			}
			lines = append(lines, h)
		}
		if len(lines) != 1 || lines[0].Target != want || lines[0].Key != kv.EscapeName(hostileName) {
			t.Errorf("%s: %s", target, a.body)
		}
	}
}

// A partition dump is streamed record by record, so its size does not affect the node's memory.
func TestPartitionStreams(t *testing.T) {
	held := storedRecords(t)[:1]
	held[0].Record.Live[0].Value.Inline = make([]byte, kv.InlineLimit)
	for len(held) < 8_000 {
		held = append(held, held...)
	}
	n := startServer(t, new(fakeKV), withInspector(&fakeInspector{held: held}))
	w := dial(t, n.admin)
	before := heapInUse()
	w.send(formatRequest("GET", "/replica?partition=0"))
	resp, err := http.ReadResponse(w.in, &http.Request{Method: http.MethodGet})
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	lines, scan := 0, bufio.NewScanner(resp.Body)
	for scan.Scan() {
		if lines++; lines == len(held)/2 {
			if grown := heapInUse() - before; grown > 16<<20 {
				t.Errorf("the heap grew by %d MiB during the dump", grown>>20)
			}
		}
	}
	if scan.Err() != nil || lines != len(held) {
		t.Errorf("%d lines, %v", lines, scan.Err())
	}
}

// A client can tell that a partition dump failed halfway.
func TestPartitionFails(t *testing.T) {
	n := startServer(t, new(fakeKV), withInspector(&fakeInspector{held: storedRecords(t), err: errBroken}))
	w := dial(t, n.admin)
	w.send(formatRequest("GET", "/replica?partition=0"))
	if _, err := w.tryReadResponse("GET"); !errors.Is(err, io.ErrUnexpectedEOF) {
		t.Errorf("got %v, want an unexpected EOF", err)
	}
}

func TestExplain(t *testing.T) {
	full := fullRecord(t)
	part := kv.Record{Set: vclock.Set[kv.Sibling]{Clock: full.Clock[:1], Live: full.Live[:1]}, NMax: 3}
	explanation := coordinator.Explanation{Partition: 17, N: 3, Replicas: []coordinator.ReplicaState{
		{Node: 0xa1, Name: "n1", Owner: true, Alive: true, InSync: true, Record: full},
		{Node: 0xa2, Name: "n2", Owner: true, Alive: true, Record: part, Stale: true},
		{Node: 0xa3, Name: "n3", Owner: true, Err: errors.New("connection refused")},
		{Node: 0xa4, Name: "n4", Alive: true, InSync: true},
	}}
	n := startServer(t, new(fakeKV), withInspector(&fakeInspector{explain: explanation}))
	a := n.adminGet("/explain/b/" + kv.EscapeName(hostileName) + "?n=4")
	if a.status != 200 {
		t.Fatalf("%d %s", a.status, a.body)
	}
	checkGolden(t, "explain.json", indentJSON(t, a.body))
}

func TestCluster(t *testing.T) {
	a := startServer(t, new(fakeKV)).do("GET", "/cluster", "")
	if a.status != 200 {
		t.Fatalf("%d %s", a.status, a.body)
	}
	checkGolden(t, "cluster.json", indentJSON(t, a.body))
}

// A client that needs only the list of nodes can ask /cluster to omit the assignment of partitions to nodes.
func TestClusterWithoutLayout(t *testing.T) {
	a := startServer(t, new(fakeKV)).do("GET", "/cluster", "", "Prefer: return=minimal")
	if a.status != 200 || !strings.Contains(a.body, `"nodes":[`) || !strings.Contains(a.body, `"layout":null`) {
		t.Errorf("%d %s", a.status, a.body)
	}
	if got := a.Header.Get("Preference-Applied"); got != "return=minimal" {
		t.Errorf("Preference-Applied is %q", got)
	}
}

func TestInspectionRefused(t *testing.T) {
	broken := &fakeInspector{err: errBroken}
	for _, c := range []struct {
		name, target string
		inspector    *fakeInspector
		status       int
		message      string
	}{
		{"no partition", "/replica", &fakeInspector{}, 400, "partition=0 to partition=1"},
		{"partition too high", "/replica?partition=2", &fakeInspector{}, 400, "partition=0 to partition=1"},
		{"partition below zero", "/replica?partition=-1", &fakeInspector{}, 400, "a range such as"},
		{"partition not a number", "/replica?partition=x", &fakeInspector{}, 400, "parameter partition"},
		{"partitions too high", "/replica?partition=0-2", &fakeInspector{}, 400, "partition=0 to partition=1"},
		{"partitions backwards", "/replica?partition=1-0", &fakeInspector{}, 400, "a range such as"},
		{"partitions without an end", "/replica?partition=1-", &fakeInspector{}, 400, "a range such as"},
		{"no layout", "/replica?partition=0", &fakeInspector{noLayout: true}, 503, "no layout"},
		{"unknown parameter", "/replica/b/k?value=true", &fakeInspector{}, 400, "this route accepts values"},
		{"no key", "/replica/b", &fakeInspector{}, 400, "missing key"},
		{"internal error", "/replica/b/k", broken, 500, "log for request"},
		{"explain: n", "/explain/b/k?n=17", &fakeInspector{}, 400, "1 to 16"},
		{"explain: key", "/explain/b/%zz", &fakeInspector{}, 400, "percent-encoding"},
		{"explain: internal error", "/explain/b/k", broken, 500, "log for request"},
		{"livez: parameter", "/livez?verbose", &fakeInspector{}, 400, "accepts no parameters"},
		{"cluster: parameter", "/cluster?x=1", &fakeInspector{}, 400, "accepts no parameters"},
		{"profile: path", "/debug/pprof/../../kv/b/k", &fakeInspector{}, 404, "no such profile"},
	} {
		t.Run(c.name, func(t *testing.T) {
			a := startServer(t, new(fakeKV), withInspector(c.inspector)).adminGet(c.target)
			if a.status != c.status || !strings.Contains(a.body, c.message) {
				t.Errorf("%d %s", a.status, a.body)
			}
		})
	}
}

func TestReadyz(t *testing.T) {
	good := schema.Check{Name: "store", OK: true, Detail: "synced"}
	bad := schema.Check{Name: "layout", Detail: "none known: waiting for a seed"}
	for _, c := range []struct {
		checks []schema.Check
		query  string
		status int
		body   string
	}{
		{nil, "", 200, "ready\n"},
		{[]schema.Check{good}, "", 200, "ready\n"},
		{[]schema.Check{good, {Name: "peers", OK: true}}, "?verbose", 200, "[+] store: synced\n[+] peers\nready\n"},
		{[]schema.Check{good, {Name: "certificate", OK: true, Warning: true, Detail: "expired"}}, "", 200, "[!] certificate: expired\nready\n"},
		{[]schema.Check{good, bad}, "", 503, "[-] layout: none known: waiting for a seed\nnot ready\n"},
		{[]schema.Check{good, bad}, "?verbose=true", 503, "[+] store: synced\n[-] layout: none known: waiting for a seed\nnot ready\n"},
		{[]schema.Check{good, bad}, "?verbose=false", 503, "[-] layout: none known: waiting for a seed\nnot ready\n"},
	} {
		a := startServer(t, new(fakeKV), withInspector(&fakeInspector{checks: c.checks})).do("GET", "/readyz"+c.query, "")
		if a.status != c.status || a.body != c.body {
			t.Errorf("%+v%s: %d %q", c.checks, c.query, a.status, a.body)
		}
	}
}

func TestReadyzAllowsOnlyFullDisksOnRequest(t *testing.T) {
	for onlyFull, want := range map[bool]int{true: 200, false: 503} {
		n := startServer(t, new(fakeKV), withInspector(&fakeInspector{checks: []schema.Check{{Name: "storage", OnlyFull: onlyFull}}}))
		strict, lenient := n.do("GET", "/readyz?synced", ""), n.do("GET", "/readyz?synced", "", "Prefer: allow-full")
		if strict.status != 503 || lenient.status != want {
			t.Errorf("full=%v: got %d, and %d with the header", onlyFull, strict.status, lenient.status)
		}
	}
}

func TestMetrics(t *testing.T) {
	n := startServer(t, new(fakeKV))
	n.do("PUT", "/kv/b/k", "milk")
	n.do("GET", "/nowhere", "")
	n.do("POST", "/nowhere", "")
	w := n.dial()
	w.send("BREW / HTTP/9\r\n\r\n")
	w.readResponse("GET")
	w.expectClosed()
	a := n.adminGet("/metrics")
	for _, line := range []string{
		`starling_http_requests_total{code="204",method="PUT",route="/kv/"} 1`,
		`starling_http_requests_total{code="404",method="GET",route="none"} 1`,
		`starling_http_requests_total{code="404",method="POST",route="none"} 1`,
		`starling_http_requests_total{code="400",method="other",route="none"} 1`,
		`starling_http_request_seconds_count{method="PUT",route="/kv/"} 1`,
		`starling_http_received_bytes_total 4`,
		`starling_http_requests_in_flight 1`,
	} {
		if !strings.Contains(a.body, line+"\n") {
			t.Errorf("no %s in\n%s", line, a.body)
		}
	}
}

func TestProfiles(t *testing.T) {
	n := startServer(t, new(fakeKV))
	for target, want := range map[string]string{
		"/debug/pprof/":                  "Types of profiles available",
		"/debug/pprof/goroutine?debug=1": "goroutine profile",
		"/debug/pprof/cmdline":           "test",
	} {
		if a := n.adminGet(target); a.status != 200 || !strings.Contains(a.body, want) {
			t.Errorf("%s: %d %.200q", target, a.status, a.body)
		}
	}
}
