package cli

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/node/api/schema"
)

// dumpLineJSON is a line of /replica.
func dumpLineJSON(partition int, key, hash, target string) string {
	const line = `{"bucket":"b","key":%q,"item_kind":"","partition":%d,"target":%q,"hash":%q,"n_max":2}` + "\n"
	return fmt.Sprintf(line, key, partition, target, hash)
}

// TestStatusReplicas compares nodes that differ in everything that is told apart,
// with few requests.
func TestStatusReplicas(t *testing.T) {
	f := newFakeCluster(t, 2)
	f.dumps = map[string]string{
		"n1": dumpLineJSON(0, "same", "1", "") + dumpLineJSON(0, "here", "1", "") + dumpLineJSON(2, "differs", "1", "") + dumpLineJSON(3, "hint", "1", "n2"),
		"n2": dumpLineJSON(0, "same", "1", "") + dumpLineJSON(2, "differs", "2", "") + dumpLineJSON(3, "there", "1", ""),
	}
	r := starling(t, "", "status", "--replicas", "-o", "json")
	var got ReplicaReport
	if err := json.Unmarshal([]byte(r.out), &got); err != nil || r.code != ExitFailure {
		t.Fatalf("%v: %+v", err, r)
	}
	if got.Keys != 4 || got.Divergent != 1 || got.Missing != 2 || got.Hints != 1 || got.Leftover != 0 || len(got.Examples) != 3 {
		t.Errorf("%+v", got)
	}
	if asked, limit := f.requestCount(http.MethodGet), 1+2*(2+concurrentRanges+1); asked > limit {
		t.Errorf("%d requests, at most %d are enough", asked, limit)
	}
	r = starling(t, "", "status", "--replicas")
	checkGolden(t, "replicas", r.out)
	if !strings.Contains(r.err, "see starling repair") {
		t.Errorf("%+v", r)
	}

	f.dumps["n2"] = strings.ReplaceAll(f.dumps["n1"], `"target":"n2"`, `"target":"n1"`)
	if r := starling(t, "", "status", "--replicas"); r.code != 0 {
		t.Errorf("equal replicas: %+v", r)
	}
}

// TestAdminEndpointsThroughProxy: addresses for operators are on loopback, so that
// on the machine of another node that one answers. It passes questions on.
func TestAdminEndpointsThroughProxy(t *testing.T) {
	members := []schema.Node{{Name: "n1", Member: true, Alive: true}, {Name: "n2", Member: true, Alive: true}}
	here := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		name, _, passed := strings.Cut(strings.TrimPrefix(r.URL.Path, "/node/"), "/")
		if !passed || name == "" {
			name = "n2"
		}
		if err := json.NewEncoder(w).Encode(schema.Cluster{ID: "c0ffee", Node: name, Nodes: members}); err != nil {
			t.Error(err)
		}
	}))
	defer here.Close()
	members[0].AdminAddr = strings.TrimPrefix(here.URL, "http://")
	asked := schema.Cluster{ID: "c0ffee", Node: "n1", Nodes: members}
	for i, o := range FindAdminEndpoints(t.Context(), asked, IsMember) {
		want := []string{here.URL + "/node/n1", here.URL}[i]
		if o.Err != nil || o.Name != members[i].Name || o.URL != want {
			t.Errorf("%s at %s, %v; want it at %s", o.Name, o.URL, o.Err, want)
		}
	}
	asked.ID = "another"
	for _, o := range FindAdminEndpoints(t.Context(), asked, IsMember) {
		if o.Err == nil {
			t.Errorf("%s of another cluster is taken for one of this", o.Name)
		}
	}
}

// TestNoAdminPortReachable: where no node takes operators, commands for them say why and what to do.
// They still show the part that a node tells to everybody.
func TestNoAdminPortReachable(t *testing.T) {
	nobody := httptest.NewServer(http.NotFoundHandler())
	nobody.Close()
	members := []schema.Node{{Name: "n1", Member: true, Alive: true, AdminAddr: strings.TrimPrefix(nobody.URL, "http://")}}
	node := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		layout := &schema.Layout{Version: 1, Partitions: [][]string{{"n1"}}}
		if err := json.NewEncoder(w).Encode(schema.Cluster{ID: "c0ffee", Node: "n1", Nodes: members, Layout: layout}); err != nil {
			t.Error(err)
		}
	}))
	defer node.Close()
	members[0].ClientAddr = strings.TrimPrefix(node.URL, "http://")
	t.Setenv("STARLING_ENDPOINT", node.URL)
	for _, args := range [][]string{{"status"}, {"status", "--replicas"}, {"backup", "create", t.TempDir()}} {
		r := starling(t, "", args...)
		if r.code == 0 || !strings.Contains(r.err, "not reached from here: run this on the machine of a node") {
			t.Errorf("%v: %+v", args, r)
		}
		if progress := strings.Contains(r.out, "n1    alive"); progress != (len(args) == 1) {
			t.Errorf("%v: %+v", args, r)
		}
	}
}

// TestSecretFileByVariable: it counts after whatever else says who somebody is, and is left out
// where it is the secret of a node that this user cannot read.
func TestSecretFileByVariable(t *testing.T) {
	file := filepath.Join(t.TempDir(), "secret")
	if err := os.WriteFile(file, []byte(testSecret), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, tt := range []struct {
		file, token  string
		admin, warns bool
	}{{file, "", true, false}, {file, "shown", false, false}, {file + ".none", "", false, true}, {"", "", false, false}} {
		var text strings.Builder
		variables := map[string]string{secretFileVariable: tt.file, TokenVariable: tt.token}
		token, known, err := ClusterFlags{}.loadCredentials(&Env{Stderr: &text, Getenv: func(name string) string { return variables[name] }})
		if err != nil || (known != nil) != tt.admin || (text.Len() > 0) != tt.warns || !tt.admin && token != tt.token {
			t.Errorf("%+v: token %q, %v, %s", tt, token, err, &text)
		}
	}
}

// Answers that are no dump of all that was asked for are not taken for one.
func TestDumpsAreChecked(t *testing.T) {
	for _, c := range []struct{ name, lines, want string }{
		{"cut off", dumpLineJSON(0, "k", "1", "") + `{"bucket":`, "see its log"},
		{"out of order", dumpLineJSON(1, "k", "1", "") + dumpLineJSON(0, "k", "1", ""), "follows a later one"},
		{"not asked for", dumpLineJSON(0, "k", "1", "") + dumpLineJSON(9, "k", "1", ""), "of which it was not asked"},
	} {
		t.Run(c.name, func(t *testing.T) {
			server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { _, _ = w.Write([]byte(c.lines)) }))
			defer server.Close()
			l := &schema.Layout{Partitions: [][]string{{"n1"}, {"n1"}}}
			_, err := compareRange(t.Context(), l, []AdminEndpoint{{Name: "n1", URL: server.URL}}, 0, 1, func() {})
			if err == nil || !strings.Contains(err.Error(), c.want) || !strings.Contains(err.Error(), "what n1 holds") {
				t.Errorf("%v", err)
			}
		})
	}
}

// stallingTransport answers, then says nothing more until the end.
type stallingTransport struct{ prefix string }

func (s stallingTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	body := &stallingBody{stallingTransport: s, r: r}
	if s.prefix == "" {
		_, err := body.Read(nil)
		return nil, err
	}
	body.rest = strings.NewReader(s.prefix)
	return &http.Response{StatusCode: http.StatusOK, Status: "200 OK", Body: body, Request: r}, nil
}

type stallingBody struct {
	stallingTransport

	r    *http.Request
	rest *strings.Reader
}

func (b *stallingBody) Read(p []byte) (int, error) {
	if b.rest != nil && b.rest.Len() > 0 {
		return b.rest.Read(p)
	}
	<-b.r.Context().Done()
	return 0, b.r.Context().Err()
}

func (*stallingBody) Close() error { return nil }

// TestStalledNodeTimesOut: a node that is stopped, before its answer or within it, is
// given up in time, with a code of its own.
func TestStalledNodeTimesOut(t *testing.T) {
	was := defaultHTTPClient
	t.Cleanup(func() { defaultHTTPClient = was })
	for _, began := range []string{"", dumpLineJSON(0, "k", "1", "")} {
		for name, call := range map[string]func(context.Context) error{
			"look": func(ctx context.Context) error { return GetJSON(ctx, "http://n1:1/cluster", new(schema.Cluster)) },
			"dump": func(ctx context.Context) error {
				d, err := openDump(ctx, AdminEndpoint{Name: "n1", URL: "http://n1:1"}, "partition=0-1")
				if err != nil {
					return err
				}
				defer d.close()
				return d.readAll(func(schema.RecordDigest) {})
			},
		} {
			synctest.Test(t, func(t *testing.T) {
				defaultHTTPClient = &http.Client{Transport: stallingTransport{prefix: began}}
				start := time.Now()
				err := call(t.Context())
				if ExitCode(err) != ExitNoResponse || !strings.Contains(err.Error(), "http://n1:1 does not answer: silent for 5s") {
					t.Errorf("%s: exit %d, %v", name, ExitCode(err), err)
				}
				if waited := time.Since(start); waited != RequestTimeout {
					t.Errorf("%s: given up after %v", name, waited)
				}
			})
		}
	}
}

// An address for operators is believed only if the node itself answers there.
func TestResolveAdminEndpoint(t *testing.T) {
	f := newFakeCluster(t, 2)
	at := func(i int) string { return strings.TrimPrefix(f.nodes[i].URL, "http://") }
	liar := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		c := f.cluster("n1")
		c.Nodes[0].AdminAddr = at(1)
		_ = json.NewEncoder(w).Encode(c)
	}))
	defer liar.Close()
	o := ResolveAdminEndpoint(t.Context(), schema.Node{Name: "n1", ClientAddr: strings.TrimPrefix(liar.URL, "http://")})
	if o.Err == nil || !strings.Contains(o.Err.Error(), "there answers n2") || !strings.Contains(o.Err.Error(), "--admin") {
		t.Errorf("another node answers: %v", o.Err)
	}
	if o := ResolveAdminEndpoint(t.Context(), schema.Node{Name: "n2", ClientAddr: at(1)}); o.Err != nil || o.URL != f.nodes[1].URL {
		t.Errorf("%+v", o)
	}
	if o := ResolveAdminEndpoint(t.Context(), schema.Node{Name: "n3"}); ExitCode(o.Err) != ExitNoResponse {
		t.Errorf("a node that was never seen: %v", o.Err)
	}
	for listen, want := range map[string]string{
		"0.0.0.0:8801": "192.0.2.1:8801", "[::]:8801": "192.0.2.1:8801", "127.0.0.1:8801": "127.0.0.1:8801", "n1.example:8801": "n1.example:8801",
	} {
		if got := dialAddress(listen, "192.0.2.1:8701"); got != want {
			t.Errorf("%s is reached at %s, want %s", listen, got, want)
		}
	}
}

func TestRepair(t *testing.T) {
	newFakeCluster(t, 2)
	r := starling(t, "", "repair", "--bucket", "carts")
	checkGolden(t, "repair", r.out)
	if r.code != 0 || strings.Contains(r.err, " B") {
		t.Errorf("%+v", r)
	}
}

// With a node down, the others are asked, and the command fails.
func TestRepairWithANodeDown(t *testing.T) {
	f := newFakeCluster(t, 3)
	f.nodes[2].Close()
	r := starling(t, "", "repair")
	if r.code != ExitFailure || !strings.Contains(r.err, "repair at n3") || strings.Count(r.out, "done") != 2 {
		t.Errorf("%+v", r)
	}
	if r = starling(t, "", "repair", "--node=n3"); r.code != ExitNoResponse {
		t.Errorf("only the one that is down was asked: %+v", r)
	}
	if r = starling(t, "", "quarantine"); r.code != ExitFailure || !strings.Contains(r.err, "the quarantine of n3") {
		t.Errorf("quarantine: %+v", r)
	}
	r = starling(t, "", "status", "--replicas")
	if r.code != ExitFailure || !strings.Contains(r.err, "n3") || !strings.Contains(r.err, "all members must be up") {
		t.Errorf("%+v", r)
	}
}

func TestRepairRefuses(t *testing.T) {
	f := newFakeCluster(t, 2)
	for _, c := range []struct {
		args []string
		want string
	}{
		{[]string{"--partition=5000"}, "they are 0 to 3"},
		{[]string{"--partition=-1"}, "they are 0 to 3"},
		{[]string{"--partition=x"}, "--partition"},
		{[]string{"--node=nope"}, "no member is named nope"},
		{[]string{"--bucket=a/b"}, "letters, digits"},
	} {
		r := starling(t, "", append([]string{"repair"}, c.args...)...)
		if r.code != ExitUsage || !strings.Contains(r.err, c.want) || r.out != "" {
			t.Errorf("%v: %+v", c.args, r)
		}
	}
	if f.requestCount(http.MethodPost) > 0 {
		t.Error("a repair began")
	}
}

// TestProgressLines: bytes are shown of what has some.
func TestProgressLines(t *testing.T) {
	for _, c := range []struct {
		bytes int
		want  string
	}{{0, "x: 2 of 1,000 things"}, {512, "x: 2 of 1,000 things, 1.0 KiB"}} {
		p := NewProgress(&Env{Now: time.Now}, "x", "things", 1000)
		p.AddOne(c.bytes)
		p.AddOne(c.bytes)
		if got := p.formatLine(); got != c.want {
			t.Errorf("%q, want %q", got, c.want)
		}
	}
}
