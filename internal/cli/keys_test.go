package cli

import (
	"encoding/json"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/kv"
)

func TestPutGetDelete(t *testing.T) {
	f := newFakeCluster(t, 1)
	if r := starling(t, "", "put", "carts/ann", "milk"); r != (result{out: "stored carts/ann, 4 B\n"}) {
		t.Errorf("put: %+v", r)
	}
	if r := starling(t, "", "get", "carts/ann"); r != (result{out: "milk"}) {
		t.Errorf("get: %+v", r)
	}
	if r := starling(t, "eggs\n", "put", "carts/ann", "-"); r.code != 0 {
		t.Errorf("put of standard input: %+v", r)
	}
	if got := f.storedValues()["/carts/ann"]; got != "eggs\n" {
		t.Errorf("stored %q: a put without --blind replaces what it finds", got)
	}
	if r := starling(t, "", "delete", "carts/ann"); r != (result{out: "deleted carts/ann\n"}) {
		t.Errorf("delete: %+v", r)
	}
	if r := starling(t, "", "get", "carts/ann"); r.code != ExitNotFound || !strings.Contains(r.err, "the key was deleted") {
		t.Errorf("get of a deleted key: %+v", r)
	}
	if r := starling(t, "", "delete", "carts/ann"); r.code != ExitNotFound {
		t.Errorf("delete of a deleted key: %+v", r)
	}
}

func TestSiblings(t *testing.T) {
	newFakeCluster(t, 1)
	var milk WriteResult
	if err := json.Unmarshal([]byte(starling(t, "", "put", "carts/ann", "--blind", "milk", "-o", "json").out), &milk); err != nil {
		t.Fatal(err)
	}
	starling(t, "", "put", "carts/ann", "--blind", "eggs and\x1b[31m more than a line of a table has room for")
	if r := starling(t, "", "put", "carts/ann", "--blind", "flour"); !strings.Contains(r.err, "3 values") || r.code != 0 {
		t.Errorf("third value: %+v", r)
	}
	r := starling(t, "", "get", "carts/ann")
	if r.code != ExitSiblings || r.out != "" {
		t.Errorf("get: exit %d, standard output %q", r.code, r.out)
	}
	checkGolden(t, "siblings", regexp.MustCompile(`20\S+Z`).ReplaceAllString(r.err, "2026-11-21T10:00:00Z"))

	r = starling(t, "", "get", "carts/ann", "-o", "json")
	var o GetResult
	err := json.Unmarshal([]byte(r.out), &o)
	if err != nil || r.code != ExitSiblings || len(o.Values) != 3 || string(o.Values[0].Value) != "milk" {
		t.Fatalf("get as JSON: %v: %+v", err, r)
	}
	// A context that saw one of the three resolves that one.
	starling(t, "", "put", "carts/ann", "--context", milk.Context, "butter")
	if r := starling(t, "", "get", "carts/ann"); r.code != ExitSiblings || strings.Contains(r.err, "milk") {
		t.Errorf("after a write that saw milk: %+v", r)
	}
	starling(t, "", "put", "carts/ann", "all of it")
	if r := starling(t, "", "get", "carts/ann"); r != (result{out: "all of it"}) {
		t.Errorf("after a write that saw all: %+v", r)
	}
}

func TestFlagsReachTheCluster(t *testing.T) {
	f := newFakeCluster(t, 1)
	file := filepath.Join(t.TempDir(), "cat.json")
	if err := os.WriteFile(file, []byte("{}"), 0o600); err != nil {
		t.Fatal(err)
	}
	id := kv.NewWriteID(time.Now(), rand.Uint64).String()
	r := starling(t, "", "put", "b/k", "--file", file, "--n=5", "--w=all", "--r=1", "--sloppy", "--timeout=2s", "--no-sync",
		"--write-id="+id, "--overwrite", "--ttl=90s", "-o", "json")
	var w WriteResult
	if err := json.Unmarshal([]byte(r.out), &w); err != nil || w.WriteID != id || w.Bytes != 2 || w.Key != "k" {
		t.Fatalf("%v: %+v", err, r)
	}
	want := map[string]string{
		"n": "5", "w": "all", "r": "1", "sloppy": "true", "timeout": "2s", "sync": "false", "overwrite": "true", "ttl": "1m30s",
	}
	if got := f.lastQuery(http.MethodPut); len(got) != len(want) {
		t.Errorf("query %v", got)
	}
	for name, value := range want {
		if got := f.lastQuery(http.MethodPut).Get(name); got != value {
			t.Errorf("%s=%q, want %q", name, got, value)
		}
	}
	if got := f.siblings("/b/k")[0].ContentType; got != "application/json" {
		t.Errorf("content type %q", got)
	}
	starling(t, "", "get", "b/k", "--hedge=all", "--monotonic", "--r=one")
	if got := f.lastQuery(http.MethodGet).Encode(); got != "hedge=all&monotonic=true&r=one" {
		t.Errorf("query of the get: %s", got)
	}
}

// A bare number is seconds, as people type it.
func TestDurations(t *testing.T) {
	f := newFakeCluster(t, 1)
	for text, want := range map[string]string{"5": "5s", "1.5": "1.5s", "1250ms": "1.25s", "1m": "1m0s", "60": "1m0s"} {
		r := starling(t, "", "put", "b/k", "v", "--timeout", text, "--ttl="+text)
		q := f.lastQuery(http.MethodPut)
		if r.code != 0 || q.Get("timeout") != want || q.Get("ttl") != want {
			t.Errorf("%s: %+v, asked for %v, want %s", text, r, q, want)
		}
	}
	for _, text := range []string{"", "5 s", "soon", "NaN", "1e400", "99999999999999"} {
		if r := starling(t, "", "put", "b/k", "v", "--timeout="+text); r.code != ExitUsage {
			t.Errorf("--timeout=%q: %+v", text, r)
		}
	}
}

// host:port names a node in every command, as http://host:port does.
func TestNodesByHostAndPort(t *testing.T) {
	f := newFakeCluster(t, 2)
	t.Setenv("STARLING_ENDPOINT", "")
	at := strings.TrimPrefix(f.nodes[0].URL, "http://")
	dir := writeFiles(t, map[string]string{"a": "x"})
	commands := []string{
		"put b/k v", "get b/k", "status", "status --key b/k", "import DIR", "verify DIR", "repair", "quarantine", "delete b/k",
	}
	for _, args := range commands {
		args := strings.Split(strings.ReplaceAll(args, "DIR", "\x00"), " ")
		for i, a := range args {
			args[i] = strings.ReplaceAll(a, "\x00", dir)
		}
		if r := starling(t, "", append(args, "--endpoint="+at)...); r.code != 0 {
			t.Errorf("%v: %+v", args, r)
		}
	}
	t.Setenv("STARLING_ENDPOINT", at+","+f.nodes[1].URL+"/")
	if r := starling(t, "", "status", "--admin", at); r.code != 0 {
		t.Errorf("status --admin: %+v", r)
	}
	if r := starling(t, "", "put", "b/k", "v"); r.code != 0 {
		t.Errorf("by the variable: %+v", r)
	}
}

func TestHostileKeys(t *testing.T) {
	f := newFakeCluster(t, 1)
	for _, name := range []string{"..", "a//b", "../../cluster", "\xff\n", "?n=1", "-"} {
		if r := starling(t, "", "put", "--", "b/"+name, "v"); r.code != 0 {
			t.Errorf("put %q: %+v", name, r)
		}
		if _, ok := f.storedValues()["/b/"+client.Escape(name)]; !ok {
			t.Errorf("%q was stored elsewhere: %q", name, f.storedValues())
		}
		if r := starling(t, "", "get", "--", "b/"+name); r.out != "v" {
			t.Errorf("get %q: %+v", name, r)
		}
	}
}

// What can go wrong, its exit code, and what tells the remedy.
func TestErrors(t *testing.T) {
	f := newFakeCluster(t, 1)
	const nobody, one = "--endpoint=http://127.0.0.1:1", "--attempts=1"
	tests := []struct {
		args   []string
		fault  int // status of every request on a key
		code   int
		remedy string
	}{
		{[]string{"frobnicate"}, 0, ExitUsage, "frobnicate"},
		{[]string{"get"}, 0, ExitUsage, "<key>"},
		{[]string{"get", "carts"}, 0, ExitUsage, "BUCKET/KEY"},
		{[]string{"get", "my carts/ann"}, 0, ExitUsage, "letters, digits"},
		{[]string{"get", "carts/"}, 0, ExitUsage, "the key is empty"},
		{[]string{"put", "carts/ann"}, 0, ExitUsage, "--file"},
		{[]string{"put", "carts/ann", "v", "--file=/etc/hosts"}, 0, ExitUsage, "give the value once"},
		{[]string{"put", "carts/ann", "v", "--write-id=7"}, 0, ExitUsage, "UUID of version 7"},
		{[]string{"get", "carts/ann", "-o", "xml"}, 0, ExitUsage, "table"},
		{[]string{"get", "carts/ann", "--endpoint=localhost"}, 0, ExitUsage, "host:port"},
		{[]string{"get", "carts/ann", "--timeout=5 m"}, 0, ExitUsage, "write seconds"},
		{[]string{"get", "carts/ann"}, 400, ExitUsage, "400"},
		{[]string{"get", "carts/ann"}, 404, ExitNotFound, "404"},
		{[]string{"delete", "--blind", "carts/ann"}, 428, ExitUsage, "428"},
		{[]string{"put", "--blind", "carts/ann", "v", one}, 507, ExitUnknown, "write id"},
		{[]string{"put", "--blind", "carts/ann", "v"}, 412, ExitFailure, "412"},
		{[]string{"put", "carts/ann", "v"}, 400, ExitUsage, "put carts/ann: bad_request"},
		{[]string{"put", "carts/ann", "v", "--meta", "two words=x"}, 0, ExitUsage, "use letters"},
		{[]string{"delete", "carts/ann"}, 0, ExitNotFound, "delete carts/ann: not_found: the key has no value"},
		{[]string{"get", "carts/ann", nobody, one}, 0, ExitNoResponse, "127.0.0.1:1"},
		{[]string{"status", nobody, one}, 0, ExitNoResponse, "name another one by --endpoint"},
		{[]string{"import", t.TempDir(), "--parallel=0"}, 0, ExitUsage, "--parallel"},
		{[]string{"verify", t.TempDir(), "--parallel=0"}, 0, ExitUsage, "--parallel"},
		{[]string{"import", t.TempDir(), "--bucket=a/b"}, 0, ExitUsage, "--bucket"},
		{[]string{"import", "/no/such/directory"}, 0, ExitUsage, "/no/such/directory"},
		{[]string{"dev", "--nodes=100"}, 0, ExitUsage, "use 1 to 99"},
		{[]string{"dev", "--port-base=65500"}, 0, ExitUsage, "--port-base"},
	}
	for _, tt := range tests {
		t.Run(strings.Join(tt.args, " "), func(t *testing.T) {
			f.setFault(func(_ string, r *http.Request) int {
				if strings.HasPrefix(r.URL.Path, "/kv/") {
					return tt.fault
				}
				return 0
			})
			r := starling(t, "", tt.args...)
			if r.code != tt.code || !strings.Contains(r.err, tt.remedy) || !strings.HasPrefix(r.err, "starling: ") {
				t.Errorf("exit %d, %q; want %d and %q", r.code, r.err, tt.code, tt.remedy)
			}
			if strings.Count(r.err, "\n") != 1 {
				t.Errorf("more than a line: %q", r.err)
			}
		})
	}
}

func TestHelp(t *testing.T) {
	r := starling(t, "", "--help")
	if r.code != 0 || r.err != "" {
		t.Errorf("exit %d, standard error %q", r.code, r.err)
	}
	checkGolden(t, "help", r.out)
	if alone := starling(t, ""); alone != (result{out: r.out, code: ExitUsage}) {
		t.Errorf("without a command: %+v", alone)
	}
	if alone := starling(t, "", "set"); alone.code != ExitUsage || !strings.Contains(alone.out, "set add ") {
		t.Errorf("without a command of set: %+v", alone)
	}
	const commands = "dev serve put get delete counter set hash zset expire list status repair quarantine import verify bench chaos"
	for command := range strings.FieldsSeq(commands) {
		if r := starling(t, "", command, "--help"); r.code != 0 || !strings.Contains(r.out, "Examples:\n\n    starling "+command) {
			t.Errorf("help of %s: %+v", command, r)
		}
	}
}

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
