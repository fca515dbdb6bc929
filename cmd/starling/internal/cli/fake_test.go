package cli

import (
	"bytes"
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"go.uber.org/goleak"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/client/clienttest"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/admincmd"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/internal/recovery/quarantine"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node"
	"github.com/starling-kv/starling/node/api/schema"
)

// fakeCluster is a set of HTTP servers named n1, n2 and so on. They serve keys from one shared in-memory
// node, and return canned responses on the admin routes.
type fakeCluster struct {
	repairError string // the error with which every repair ends

	t     *testing.T
	nodes []*httptest.Server
	keys  *clienttest.Cluster

	mu          sync.Mutex
	written     map[string]kv.Key   // keys written, by their raw request path after /kv
	requests    map[string]int      // number of requests, by HTTP method
	queries     map[string]string   // the last query string, by HTTP method
	dumps       map[string]string   // the response of /replica, by node name
	quarantined map[string][]string // the JSON records of /quarantine, by node name
	// outcomes holds canned replies to requests that restore a quarantined record. It maps the record's name
	// to one result per sibling.
	outcomes map[string][]quarantine.SiblingResult
	// fault, if set, is called for every request. A nonzero result is sent as the response status, and the
	// request is not served.
	fault func(node string, r *http.Request) int
}

// fakeTime is the start of the fake clock that commands see.
var fakeTime = time.Date(2026, 11, 21, 10, 0, 0, 0, time.UTC)

func newFakeCluster(t *testing.T, nodes int) *fakeCluster {
	t.Helper()
	f := &fakeCluster{t: t, keys: clienttest.New(t), written: map[string]kv.Key{}, requests: map[string]int{}, queries: map[string]string{}}
	for i := range nodes {
		name := fmt.Sprintf("n%d", i+1)
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { f.serve(name, w, r) }))
		t.Cleanup(server.Close)
		f.nodes = append(f.nodes, server)
	}
	t.Setenv("STARLING_ENDPOINT", f.nodes[0].URL)
	return f
}

func (f *fakeCluster) serve(name string, w http.ResponseWriter, r *http.Request) {
	if rest, isForwarded := strings.CutPrefix(r.URL.Path, "/v1/node/n"); isForwarded {
		other, path, _ := strings.Cut(rest, "/")
		f.forward(w, r, other, "/v1/"+path)
		return
	}
	path, _, _ := strings.Cut(r.RequestURI, "?")
	path, hasPrefix := strings.CutPrefix(path, "/v1")
	if !hasPrefix && path != "/livez" {
		f.t.Errorf("%s %s lacks the prefix /v1", r.Method, path)
	}
	if strings.HasSuffix(path, "%2Flivez") || path == "/livez" { // the client tests whether a proxy changes paths, or requests the time
		f.keys.ServeHTTP(w, r)
		return
	}
	of, isKey := strings.CutPrefix(path, "/kv")
	switch status := f.recordRequest(name, of, r); {
	case status != 0:
		w.WriteHeader(status)
	case isKey:
		f.keys.ServeHTTP(w, r)
	default:
		f.serveAdmin(name, path, w, r)
	}
}

// recordRequest counts a request, and returns the status of the fault to inject, or 0 for none.
func (f *fakeCluster) recordRequest(name, path string, r *http.Request) int {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.requests[r.Method]++
	f.queries[r.Method] = r.URL.RawQuery
	if r.Method == http.MethodPut {
		bucket, escaped, _ := strings.Cut(path[1:], "/")
		key, err := url.PathUnescape(escaped)
		if err != nil {
			f.t.Error(err)
		}
		f.written[path] = kv.Key{Bucket: bucket, Name: key}
	}
	if f.fault == nil {
		return 0
	}
	return f.fault(name, r)
}

// serveAdmin serves the admin routes.
func (f *fakeCluster) serveAdmin(name, path string, w http.ResponseWriter, r *http.Request) {
	f.mu.Lock()
	defer f.mu.Unlock()
	switch {
	case path == "/cluster":
		f.writeJSON(w, f.cluster(name))
	case path == "/replica":
		f.serveDump(w, r, f.dumps[name])
	case path == "/quarantine":
		f.serveQuarantine(w, r, name)
	case strings.HasPrefix(path, "/quarantine/"):
		f.serveResolve(w, name, strings.TrimPrefix(path, "/quarantine"), r.URL.RawQuery)
	case path == "/repair", path == "/repairs":
		f.serveRepair(w, r, name)
	case strings.HasPrefix(path, "/explain/"):
		f.writeJSON(w, f.explain(name, strings.TrimPrefix(path, "/explain")))
	default:
		http.NotFound(w, r)
	}
}

// forward proxies a request to another node, as a real admin port does.
func (f *fakeCluster) forward(w http.ResponseWriter, r *http.Request, number, path string) {
	i, err := strconv.Atoi(number)
	if err != nil || i < 1 || i > len(f.nodes) {
		w.WriteHeader(http.StatusBadGateway)
		return
	}
	to, err := url.Parse(f.nodes[i-1].URL)
	if err != nil {
		f.t.Error(err)
	}
	proxy := &httputil.ReverseProxy{
		Rewrite:   func(p *httputil.ProxyRequest) { p.SetURL(to); p.Out.URL.Path = path },
		Transport: &http.Transport{DisableKeepAlives: true},
		ErrorLog:  log.New(io.Discard, "", 0),
	}
	proxy.ServeHTTP(w, r)
}

func (f *fakeCluster) writeJSON(w io.Writer, v any) {
	if err := json.NewEncoder(w).Encode(v); err != nil {
		f.t.Error(err)
	}
}

// cluster returns the cluster state as the named node reports it. There are four partitions. If there are
// several nodes, the last one is down.
func (f *fakeCluster) cluster(name string) schema.Cluster {
	c := schema.Cluster{Node: name, ID: "c0ffee", Layout: &schema.Layout{Version: 1, Hash: "abcd", Partitions: [][]string{
		{"n1", "n2"}, {"n2", "n1"}, {"n1", "n2"}, {"n2", "n1"},
	}}}
	for i, s := range f.nodes {
		n := schema.Node{
			Name: fmt.Sprintf("n%d", i+1), Zone: "z1", Member: true, Alive: i == 0 || i < len(f.nodes)-1,
			ClientAddr: strings.TrimPrefix(s.URL, "http://"), Partitions: 4,
		}
		if n.Name == name {
			n.AdminAddr, n.Version, n.Store = n.ClientAddr, "v1.2.3", "ok"
			if i == 1 {
				n.Store, n.Problems = "full", []string{"storage: full, 0 bytes free"}
			}
		}
		c.Nodes = append(c.Nodes, n)
	}
	return c
}

func (f *fakeCluster) explain(name, path string) any {
	bucket, key, _ := strings.Cut(strings.TrimPrefix(path, "/"), "/")
	held := schema.SiblingSummary{Dot: "a:1", Kind: "value", N: 3, Length: 4, Checksum: "xxh64:0011223344556677"}
	deleted := schema.SiblingSummary{Dot: "b:1", Kind: "tombstone", N: 3, Checksum: "xxh64:ef46db3751d8e999"}
	return schema.Explanation{
		Node: name, Bucket: bucket, Key: key, KeyHash: "00000000deadbeef", Partition: 3, N: 3, Preference: []schema.ReplicaState{
			{Node: "n2", Owner: true, Alive: true, Standing: true, Hash: "1", Siblings: []schema.SiblingSummary{held, deleted}},
			{Node: "n1", Owner: true, Alive: true, Standing: true, Behind: true},
			{Node: "n3", Owner: true, Error: "no answer within 1s"},
			{Node: "n4", Owner: true, Alive: true},
			{Node: "n5", Alive: true, Standing: true, Hash: "1", Siblings: []schema.SiblingSummary{held}},
			{Node: "n6"},
		},
	}
}

// storedValues returns the value of each written key, by request path. Keys without a value are omitted.
func (f *fakeCluster) storedValues() map[string]string {
	f.mu.Lock()
	defer f.mu.Unlock()
	all := map[string]string{}
	for path := range f.written {
		for _, s := range f.siblings(path) {
			all[path] += string(s.Data)
		}
	}
	return all
}

// siblings returns the current values of the key that was written at the request path.
func (f *fakeCluster) siblings(path string) []client.Sibling {
	o, err := f.keys.Client.Get(f.t.Context(), f.written[path], client.Read{})
	if err != nil && !client.IsNotFound(err) {
		f.t.Error(err)
	}
	return o.Siblings
}

// setFault sets the function that injects faults, and resets the request counts.
func (f *fakeCluster) setFault(fault func(node string, r *http.Request) int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.fault = fault
	clear(f.requests)
}

func (f *fakeCluster) requestCount(method string) int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.requests[method]
}

func (f *fakeCluster) lastQuery(method string) url.Values {
	f.mu.Lock()
	defer f.mu.Unlock()
	q, err := url.ParseQuery(f.queries[method])
	if err != nil {
		f.t.Error(err)
	}
	return q
}

// normalizeAddresses replaces the nodes' random addresses with fixed ones, for golden files.
func (f *fakeCluster) normalizeAddresses(text string) string {
	for i, s := range f.nodes {
		text = strings.ReplaceAll(text, strings.TrimPrefix(s.URL, "http://"), fmt.Sprintf("127.0.0.1:8700%d", i+1))
	}
	return text
}

// result is the exit code and the output of a command.
type result struct {
	code     int
	out, err string
}

// starling runs a command in this process with the given standard input.
func starling(t *testing.T, stdin string, args ...string) result {
	t.Helper()
	return starlingIn(t.Context(), &base.Env{Stdin: strings.NewReader(stdin)}, args...)
}

// starlingIn runs a command in this process with the given environment. If env has no clock, the command gets
// a fake one that advances by a second on each reading.
func starlingIn(ctx context.Context, env *base.Env, args ...string) result {
	var out, errOut bytes.Buffer
	env.Stdout, env.Stderr = &out, &errOut
	if env.Getenv == nil {
		env.Getenv = os.Getenv
	}
	if env.Now == nil {
		var seconds atomic.Int64
		env.Now = func() time.Time { return fakeTime.Add(time.Duration(seconds.Add(1)) * time.Second) }
	}
	code := run(ctx, env, args)
	return result{code, out.String(), errOut.String()}
}

var update = flag.Bool("update", false, "write the golden files")

// checkGolden compares text with a golden file in testdata, or rewrites the file if -update is set.
func checkGolden(t *testing.T, name, text string) {
	t.Helper()
	path := filepath.Join("testdata", name+".golden")
	if *update {
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if text != string(want) {
		t.Errorf("%s: got\n%s\nwant\n%s\n(go test -update accepts it)", path, text, want)
	}
}

// writeFiles creates a temporary directory with the given file contents, by relative path.
func writeFiles(t *testing.T, files map[string]string) string {
	t.Helper()
	dir := filepath.Join(t.TempDir(), "my site")
	for _, name := range slices.Sorted(maps.Keys(files)) {
		path := filepath.Join(dir, filepath.FromSlash(name))
		if err := os.MkdirAll(filepath.Dir(path), 0o750); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(path, []byte(files[name]), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	return dir
}

// roleVar is the environment variable that turns the test binary into the starling program. With the value
// "real" it runs real nodes, and with "node" fake ones.
const roleVar = "CMD_TEST_ROLE"

func TestMain(m *testing.M) {
	if os.Getenv(roleVar) == "node" {
		w := &base.Env{Stdin: os.Stdin, Stdout: os.Stdout, Stderr: os.Stderr, Now: time.Now, Getenv: os.Getenv, StartNode: startFakeNode}
		os.Exit(run(context.Background(), w, os.Args[1:]))
	}
	if os.Getenv(roleVar) == "real" {
		Main(nil)
	}
	trials.SetParallel(4)
	// A memberlist probe in progress can outlive the shutdown by up to a second.
	goleak.VerifyTestMain(m, goleak.IgnoreAnyFunction("github.com/hashicorp/memberlist.(*Memberlist).probeNode"))
}

// fakeNode is a node that only serves its own configuration on the admin port.
type fakeNode struct {
	server *http.Server
	ended  chan error
}

func startFakeNode(_ context.Context, cfg node.Config, _ *zap.Logger) (base.RunningNode, error) {
	n := &fakeNode{&http.Server{Addr: cfg.Admin, Handler: http.NotFoundHandler()}, make(chan error, 1)}
	n.server.Handler = http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_ = json.NewEncoder(w).Encode(cfg) //nolint:musttag // the test that decodes it would fail
	})
	go func() { n.ended <- n.server.ListenAndServe() }()
	return n, nil
}

func (*fakeNode) Pending() []string { return []string{"layout: none"} }

func (n *fakeNode) Rejoin(failed error) error { return failed }

func (n *fakeNode) Wait() error {
	if err := <-n.ended; err != http.ErrServerClosed { //nolint:errorlint // as documented
		return err
	}
	return nil
}

func (n *fakeNode) Close() error { return n.server.Close() }

// serveDump serves /replica. It writes the given lines that belong to the requested partitions, either for
// the node's own records or for its hints.
func (f *fakeCluster) serveDump(w io.Writer, r *http.Request, lines string) {
	var first, last int
	if _, err := fmt.Sscanf(r.URL.Query().Get("partition"), "%d-%d", &first, &last); err != nil {
		f.t.Error(err)
	}
	for line := range strings.Lines(lines) {
		var h schema.RecordDigest
		if err := json.Unmarshal([]byte(line), &h); err != nil {
			f.t.Error(err)
		}
		if h.Partition >= first && h.Partition <= last && (h.Target != "") == (r.URL.Query().Get("hints") == "true") {
			_, _ = io.WriteString(w, line)
		}
	}
}

// serveRepair reports a repair as running when it is started, and as finished at the first poll.
func (f *fakeCluster) serveRepair(w http.ResponseWriter, r *http.Request, name string) {
	run := &schema.RepairRun{Done: 1, Total: 4}
	if r.Method == http.MethodPost {
		w.WriteHeader(http.StatusAccepted)
	} else {
		run.Done, run.Keys, run.Healed, run.Bytes, run.Ended = 4, 2, 2, 900, true
		run.Error = f.repairError
	}
	clean := 12.5
	f.writeJSON(w, schema.RepairState{
		Node: name, Sync: schema.SyncState{Registered: true, Partitions: 4, CatchingUp: 1},
		Hints: []schema.HintState{{Node: "n3", Count: 2, Oldest: 1.5}}, Found: 3, Healed: 2, OldestClean: &clean, Run: run,
	})
}

func writeFile(t *testing.T, name, text string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), name)
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

var (
	testSecret    = strings.Repeat("5a", 32)
	testSecretRaw = []byte(strings.Repeat("\x5a", 32))
)

// serveQuarantine serves one page of /quarantine. It uses a record's index as the pagination cursor.
func (f *fakeCluster) serveQuarantine(w io.Writer, r *http.Request, name string) {
	from, _ := strconv.Atoi(r.URL.Query().Get("after"))
	limit, err := strconv.Atoi(r.URL.Query().Get("limit"))
	if err != nil {
		f.t.Error(err)
	}
	all := f.quarantined[name]
	to := min(from+limit, len(all))
	next := ""
	if to < len(all) {
		next = strconv.Itoa(to)
	}
	f.writeJSON(w, map[string]any{
		"node": name, "total": len(all), "records": json.RawMessage("[" + strings.Join(all[from:to], ",") + "]"), "next": next,
	})
}

// serveResolve restores or discards a quarantined record. The record stays in quarantine if the restore
// neither wrote any of its values nor found one already present.
func (f *fakeCluster) serveResolve(w http.ResponseWriter, node, target, query string) {
	what, key := path.Split(strings.TrimPrefix(target, "/"))
	what = strings.TrimSuffix(what, "/b/")
	hash, item, isItem := strings.Cut(strings.TrimPrefix(query, "hash="), "&")
	at := slices.IndexFunc(f.quarantined[node], func(r string) bool {
		var named schema.QuarantinedRecord
		if err := json.Unmarshal([]byte(r), &named); err != nil {
			f.t.Error(err)
		}
		return named.Key == key && strings.Contains(r, hash) && isItem == (named.Item != "") &&
			(!isItem || item == "item_kind="+named.ItemKind+"&item="+named.Item)
	})
	if at < 0 {
		w.WriteHeader(http.StatusPreconditionFailed)
		f.writeJSON(w, kv.Error{Code: kv.CodePrecondition, Message: "list it again"})
		return
	}
	var out admincmd.Resolution
	if err := json.Unmarshal([]byte(f.quarantined[node][at]), &out); err != nil {
		f.t.Error(err)
	}
	out.Node, out.Removed = node, what == "discard"
	for i := range out.Siblings {
		became := quarantine.Discarded
		if what == "restore" {
			became = append(f.outcomes[strings.TrimSpace(out.Bucket+"/"+out.Key+" "+out.ItemKind+" "+out.Item)], quarantine.Restored)[i]
			out.Removed = out.Removed || became == quarantine.Restored || became == quarantine.AlreadyPresent
		}
		out.Siblings[i].Became = string(became)
	}
	if out.Removed {
		f.quarantined[node] = slices.Delete(f.quarantined[node], at, at+1)
	}
	f.writeJSON(w, out)
}
