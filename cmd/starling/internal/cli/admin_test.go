package cli

import (
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/admincmd"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/node/api/schema"
)

func TestStatus(t *testing.T) {
	f := newFakeCluster(t, 3)
	r := starling(t, "", "status")
	checkGolden(t, "status", f.normalizeAddresses(r.out))
	if r := starling(t, "", "status", "-o", "json"); r.code != 0 || !strings.Contains(r.out, `"cluster_id":"c0ffee"`) {
		t.Errorf("as JSON: %+v", r)
	}
	r = starling(t, "", "status", "--key", "carts/a n/../n", "--n", "3")
	checkGolden(t, "status-key", r.out)
	if f.lastQuery(http.MethodGet).Get("n") != "3" {
		t.Errorf("query %v", f.lastQuery(http.MethodGet))
	}
	r = starling(t, "", "status", "--key", "carts/ann", "-o", "json", "--admin", f.nodes[1].URL)
	if r.code != 0 || !strings.Contains(r.out, `"node":"n2"`) || !strings.Contains(r.out, `"partition":3`) {
		t.Errorf("by its own admin address, as JSON: %+v", r)
	}
}

func TestStatusBeforeTheCluster(t *testing.T) {
	server := serveText(t, `{"node":"n1","layout":null,"nodes":[
		{"name":"n10","id":"0000000000000001","alive":true},{"name":"n2","id":"0000000000000002"}]}`)
	checkGolden(t, "status-joining", starling(t, "", "status", "--endpoint", server).out)
}

// dumpLineJSON returns one line of a /replica response.
func dumpLineJSON(partition int, key, hash, target string) string {
	const line = `{"bucket":"b","key":%q,"item_kind":"","partition":%d,"target":%q,"hash":%q,"n_max":2}` + "\n"
	return fmt.Sprintf(line, key, partition, target, hash)
}

// TestStatusReplicas checks that status --replicas reports divergent, missing and hinted records on two
// nodes, and needs few requests to do so.
func TestStatusReplicas(t *testing.T) {
	f := newFakeCluster(t, 2)
	f.dumps = map[string]string{
		"n1": dumpLineJSON(0, "same", "1", "") + dumpLineJSON(0, "here", "1", "") +
			dumpLineJSON(2, "differs", "1", "") + dumpLineJSON(3, "hint", "1", "n2"),
		"n2": dumpLineJSON(0, "same", "1", "") + dumpLineJSON(2, "differs", "2", "") + dumpLineJSON(3, "there", "1", ""),
	}
	r := starling(t, "", "status", "--replicas", "-o", "json")
	var got admincmd.ReplicaReport
	if err := json.Unmarshal([]byte(r.out), &got); err != nil || r.code != base.ExitFailure {
		t.Fatalf("%v: %+v", err, r)
	}
	if got.Keys != 4 || got.Divergent != 1 || got.Missing != 2 || got.Hints != 1 || got.Leftover != 0 || len(got.Examples) != 3 {
		t.Errorf("%+v", got)
	}
	if asked, limit := f.requestCount(http.MethodGet), 1+2*(2+admincmd.ConcurrentRanges+1); asked > limit {
		t.Errorf("%d requests, at most %d are enough", asked, limit)
	}
	r = starling(t, "", "status", "--replicas")
	checkGolden(t, "replicas", r.out)
	if !strings.Contains(r.err, "run starling repair") {
		t.Errorf("%+v", r)
	}

	f.dumps["n2"] = strings.ReplaceAll(f.dumps["n1"], `"target":"n2"`, `"target":"n1"`)
	if r := starling(t, "", "status", "--replicas"); r.code != 0 {
		t.Errorf("equal replicas: %+v", r)
	}
}

// If no admin port is reachable, admin commands explain why and what to do. The status command still prints
// the information from the client port.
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
		if r.code == 0 || !strings.Contains(r.err, "unreachable from here: run this on a node's machine") {
			t.Errorf("%v: %+v", args, r)
		}
		if hasTable := strings.Contains(r.out, "n1    alive"); hasTable != (len(args) == 1) {
			t.Errorf("%v: %+v", args, r)
		}
	}
}

// A node's admin address is accepted only if that same node responds there.
func TestResolveAdminEndpoint(t *testing.T) {
	f := newFakeCluster(t, 2)
	at := func(i int) string { return strings.TrimPrefix(f.nodes[i].URL, "http://") }
	liar := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		c := f.cluster("n1")
		c.Nodes[0].AdminAddr = at(1)
		_ = json.NewEncoder(w).Encode(c)
	}))
	defer liar.Close()
	o := base.ResolveAdminEndpoint(t.Context(), schema.Node{Name: "n1", ClientAddr: strings.TrimPrefix(liar.URL, "http://")})
	if o.Err == nil || !strings.Contains(o.Err.Error(), "n2 responds there") || !strings.Contains(o.Err.Error(), "--admin") {
		t.Errorf("another node answers: %v", o.Err)
	}
	if o := base.ResolveAdminEndpoint(t.Context(), schema.Node{Name: "n2", ClientAddr: at(1)}); o.Err != nil || o.URL != f.nodes[1].URL+"/v1" {
		t.Errorf("%+v", o)
	}
	if o := base.ResolveAdminEndpoint(t.Context(), schema.Node{Name: "n3"}); base.ExitCode(o.Err) != base.ExitNoResponse {
		t.Errorf("a node that was never seen: %v", o.Err)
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

// If a node is down, the command still runs on the other nodes, and then fails.
func TestRepairWithANodeDown(t *testing.T) {
	f := newFakeCluster(t, 3)
	f.nodes[2].Close()
	r := starling(t, "", "repair")
	if r.code != base.ExitFailure || !strings.Contains(r.err, "repair at n3") || strings.Count(r.out, "done") != 2 {
		t.Errorf("%+v", r)
	}
	if r = starling(t, "", "repair", "--node=n3"); r.code != base.ExitNoResponse {
		t.Errorf("only the one that is down was asked: %+v", r)
	}
	if r = starling(t, "", "quarantine"); r.code != base.ExitFailure || !strings.Contains(r.err, "the quarantine of n3") {
		t.Errorf("quarantine: %+v", r)
	}
	r = starling(t, "", "status", "--replicas")
	if r.code != base.ExitFailure || !strings.Contains(r.err, "n3") || !strings.Contains(r.err, "all members must be up") {
		t.Errorf("%+v", r)
	}
}

// The nodes that are up have responded, even if none of them could finish without the one that is down.
func TestIncompleteRepairIsAFailure(t *testing.T) {
	f := newFakeCluster(t, 3)
	f.repairError = "4 partitions not compared with n3"
	f.nodes[2].Close()
	if r := starling(t, "", "repair"); r.code != base.ExitFailure {
		t.Errorf("%+v", r)
	}
}

func TestRepairRefuses(t *testing.T) {
	f := newFakeCluster(t, 2)
	for _, c := range []struct {
		args []string
		want string
	}{
		{[]string{"--partition=5000"}, "use 0 to 3"},
		{[]string{"--partition=-1"}, "use 0 to 3"},
		{[]string{"--partition=x"}, "--partition"},
		{[]string{"--node=nope"}, "no member is named nope"},
		{[]string{"--bucket=a/b"}, "letters, digits"},
	} {
		r := starling(t, "", append([]string{"repair"}, c.args...)...)
		if r.code != base.ExitUsage || !strings.Contains(r.err, c.want) || r.out != "" {
			t.Errorf("%v: %+v", c.args, r)
		}
	}
	if f.requestCount(http.MethodPost) > 0 {
		t.Error("a repair began")
	}
}

func TestDoctor(t *testing.T) {
	f := newFakeCluster(t, 3)
	r := starling(t, "", "doctor")
	if r.code != base.ExitFailure || r.err != "starling: see docs/runbook.md: disk-full, node-down, catching-up\n" {
		t.Errorf("exit %d, %q", r.code, r.err)
	}
	checkGolden(t, "doctor", r.out)
	if r := starling(t, "", "doctor", "-o", "json"); r.code != base.ExitFailure || !strings.Contains(r.out,
		`{"level":"FAIL","text":"n3 is down",`+
			`"remedy":"start it, with --rejoin-empty if its disk is lost; `+
			`or, if it will not return: starling cluster remove n3","runbook":"node-down"}`) {
		t.Errorf("as JSON: %+v", r)
	}
	for _, n := range f.nodes {
		n.Close()
	}
	if r := starling(t, "", "doctor"); r.code != base.ExitNoResponse {
		t.Errorf("without a node: %+v", r)
	}
	if r := starling(t, "", "doctor", "--config", "node.toml"); r.code != base.ExitUsage {
		t.Errorf("a configuration file that does not exist: %+v", r)
	}
}

// TestBeforeStart checks that the pre-start check of starling doctor finds the fault in each configuration,
// without writing to disk.
func TestBeforeStart(t *testing.T) {
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = taken.Close() }()
	secretFile, foreign := writeFile(t, "secret", testSecret), writeFile(t, "letter", "dear Ann")
	dir := filepath.Join(t.TempDir(), "n1", "data")
	for _, c := range []struct {
		change string // extra lines for the configuration file
		code   int
		says   string
	}{
		{"", 0, "ok    seeds where no node runs yet: 127.0.0.1:1\n"},
		{"names = \"n1\"", 1, `FAIL  the node cannot start: `},
		{"listen = \"" + taken.Addr().String() + "\"", 1, "address already in use"},
		{"tls-cert = \"" + foreign + "\"\ntls-key = \"" + foreign + "\"", 1, "are not a valid certificate and key"},
		{"dir = \"" + filepath.Dir(foreign) + "\"", 1, "choose an empty directory"},
		{"min-free = \"900TB\"", 1, "FAIL  "},
		{"memory-limit = \"900TB\"", 1, "WARN  memory-limit is more than the "},
	} {
		settings := map[string]string{
			"name": "n1", "dir": dir, "secret-file": secretFile, "listen": "127.0.0.1:0", "admin": "127.0.0.1:0",
			"peer": "127.0.0.1:0", "gossip": "127.0.0.1:0",
		}
		lines := []string{`seeds = ["127.0.0.1:1"]`, c.change}
		for key, value := range settings {
			if !strings.Contains(c.change, key+" = ") {
				lines = append(lines, fmt.Sprintf("%s = %q", key, value))
			}
		}
		r := starling(t, "", "doctor", "--before-start", "--config", writeFile(t, "node.toml", strings.Join(lines, "\n")+"\n"))
		if r.code != c.code || !strings.Contains(r.out, c.says) || c.code == 0 && strings.Contains(r.out, "WARN") {
			t.Errorf("%s: %+v, want %d and %q", c.change, r, c.code, c.says)
		}
	}
	if _, err := os.Stat(filepath.Dir(dir)); !os.IsNotExist(err) {
		t.Errorf("the directory was made: %v", err)
	}
}
