package cli

import (
	"encoding/json"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/client/clienttest"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/datacmd"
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
	if r := starling(t, "", "get", "carts/ann"); r.code != base.ExitNotFound || !strings.Contains(r.err, "the key was deleted") {
		t.Errorf("get of a deleted key: %+v", r)
	}
	if r := starling(t, "", "delete", "carts/ann"); r.code != base.ExitNotFound {
		t.Errorf("delete of a deleted key: %+v", r)
	}
}

func TestSiblings(t *testing.T) {
	newFakeCluster(t, 1)
	var milk datacmd.WriteResult
	if err := json.Unmarshal([]byte(starling(t, "", "put", "carts/ann", "--blind", "milk", "-o", "json").out), &milk); err != nil {
		t.Fatal(err)
	}
	starling(t, "", "put", "carts/ann", "--blind", "eggs and\x1b[31m more than a line of a table has room for")
	if r := starling(t, "", "put", "carts/ann", "--blind", "flour"); !strings.Contains(r.err, "3 values") || r.code != 0 {
		t.Errorf("third value: %+v", r)
	}
	r := starling(t, "", "get", "carts/ann")
	if r.code != base.ExitSiblings || r.out != "" {
		t.Errorf("get: exit %d, standard output %q", r.code, r.out)
	}
	checkGolden(t, "siblings", regexp.MustCompile(`20\S+Z`).ReplaceAllString(r.err, "2026-11-21T10:00:00Z"))

	r = starling(t, "", "get", "carts/ann", "-o", "json")
	var o datacmd.GetResult
	err := json.Unmarshal([]byte(r.out), &o)
	if err != nil || r.code != base.ExitSiblings || len(o.Values) != 3 || string(o.Values[0].Value) != "milk" {
		t.Fatalf("get as JSON: %v: %+v", err, r)
	}
	// A write with a context that covers one of the three siblings replaces only that sibling.
	starling(t, "", "put", "carts/ann", "--context", milk.Context, "butter")
	if r := starling(t, "", "get", "carts/ann"); r.code != base.ExitSiblings || strings.Contains(r.err, "milk") {
		t.Errorf("after a write that saw milk: %+v", r)
	}
	starling(t, "", "put", "carts/ann", "all of it")
	if r := starling(t, "", "get", "carts/ann"); r != (result{out: "all of it"}) {
		t.Errorf("after a write that saw all: %+v", r)
	}
}

func TestStoredTextReachesTerminalAsText(t *testing.T) {
	t.Setenv("STARLING_ENDPOINT", clienttest.New(t).URL)
	const put = `{"requests": [{"put": "b/k", "value": "\u001b[2J", "content_type": "text/plain\u001b[31m"}]}`
	starling(t, put, "batch")
	if r := starling(t, "", "get", "b/k"); r != (result{out: "\x1b[2J"}) {
		t.Errorf("to a pipe: %+v", r)
	}
	if r := starlingIn(t.Context(), &base.Env{IsOutputTerminal: true}, "get", "b/k"); r != (result{out: `\x1b[2J`}) {
		t.Errorf("to a terminal: %+v", r)
	}
	starling(t, put, "batch")
	if r := starling(t, "", "get", "b/k"); strings.Contains(r.err, "\x1b") || strings.Count(r.err, `text/plain\x1b[31m`) != 2 {
		t.Errorf("siblings: %#v", r)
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
	var w datacmd.WriteResult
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

// A duration without a unit is a number of seconds.
func TestDurations(t *testing.T) {
	f := newFakeCluster(t, 1)
	for text, want := range map[string]string{"5": "5s", "1.5": "1.5s", "1250ms": "1.25s", "1m": "1m0s", "60": "1m0s", "0d30s": "30s"} {
		r := starling(t, "", "put", "b/k", "v", "--timeout", text, "--ttl="+text)
		q := f.lastQuery(http.MethodPut)
		if r.code != 0 || q.Get("timeout") != want || q.Get("ttl") != want {
			t.Errorf("%s: %+v, asked for %v, want %s", text, r, q, want)
		}
	}
	for _, text := range []string{"", "5 s", "soon", "NaN", "1e400", "99999999999999", "1d12"} {
		if r := starling(t, "", "put", "b/k", "v", "--timeout="+text); r.code != base.ExitUsage {
			t.Errorf("--timeout=%q: %+v", text, r)
		}
	}
}

// Every command accepts host:port as well as http://host:port.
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

func TestList(t *testing.T) {
	t.Setenv("STARLING_ENDPOINT", clienttest.New(t).URL)
	for _, key := range []string{"b", "a b", "\x00", "ab", "c", "5%", "%FF", "\xff"} {
		if r := starling(t, "", "put", "--", "carts/"+key, "v"); r.code != 0 {
			t.Fatalf("%+v", r)
		}
	}
	starling(t, "", "put", "carts/b", "--blind", "w")
	for args, want := range map[string]string{
		"":                    "%00\n%25FF\n5%\na b\nab\nb\nc\n%FF\n",
		"--prefix=a":          "a b\nab\n",
		"--after=ab":          "b\nc\n%FF\n",
		"--siblings":          "b\n",
		"--limit=2 --after=b": "c\n%FF\n",
	} {
		if r := starling(t, "", append([]string{"list", "carts"}, strings.Fields(args)...)...); r != (result{out: want}) {
			t.Errorf("%s: %+v", args, r)
		}
	}
	first := result{out: "%00\n%25FF\n", err: "more may follow: continue with --after='%FF'\n"}
	if r := starling(t, "", "list", "carts", "--limit=2"); r != first {
		t.Errorf("a first page: %+v", r)
	}
	var all datacmd.ListResult
	r := starling(t, "", "list", "carts", "-o", "json")
	if err := json.Unmarshal([]byte(r.out), &all); err != nil || len(all.Keys) != 8 || all.Keys[0] != "\x00" {
		t.Errorf("%v: %+v", err, r)
	}
	if r := starling(t, "", "list", "nothing", "-o", "json"); r != (result{out: `{"bucket":"nothing","keys":[]}` + "\n"}) {
		t.Errorf("empty bucket: %+v", r)
	}
	for _, args := range []string{"carts/a", "ca%rts", "carts --limit=-1", "carts --equals=a", "carts --index=", "c --index=i --siblings"} {
		if r := starling(t, "", append([]string{"list"}, strings.Fields(args)...)...); r.code != base.ExitUsage {
			t.Errorf("%s: %+v", args, r)
		}
	}
}

// TestItems runs commands on counters, sets, hashes and sorted sets, and compares the transcript with a
// golden file.
func TestChangesTakeTTL(t *testing.T) {
	t.Setenv("STARLING_ENDPOINT", clienttest.New(t).URL)
	for i, args := range []string{
		"counter set b/k 1", "counter add b/k", "set add b/k a", "set remove b/k a", "hash set b/k a=1", "hash add b/k a", "hash remove b/k a",
		"zset set b/k a=1", "zset add b/k a", "zset remove b/k a",
	} {
		if r := starling(t, "", strings.Fields(args+" --ttl 0")...); r.code != base.ExitUsage {
			t.Errorf("%s --ttl 0: %+v", args, r)
		}
		r := starling(t, "", strings.Fields(args+" --ttl "+strconv.Itoa(i+1)+"d")...)
		_, text, _ := strings.Cut(starling(t, "", "expire", "b/k").out, "expires at ")
		at, err := time.Parse(time.RFC3339, strings.TrimSpace(text))
		if days := time.Until(at).Round(24*time.Hour) / (24 * time.Hour); r.code != 0 || err != nil || int(days) != i+1 {
			t.Errorf("%s: %+v, and the key expires at %q, want in %d days", args, r, text, i+1)
		}
	}
}

func TestItems(t *testing.T) {
	t.Setenv("STARLING_ENDPOINT", clienttest.New(t).URL)
	var log strings.Builder
	for _, args := range []string{
		"counter get site/visits", "counter add site/visits", "counter add site/visits 5 -o json", "counter add site/visits -- -0.5",
		"counter add site/visits -2 --n 3", "set get carts/ann", "zset set games/top ann=nan", "zset list games/top --from -5 --to -1",
		"counter set site/visits 7", "get site/visits", "counter add site/visits much", "counter delete site/visits",
		"set add carts/ann milk tea egg a\xff", "set remove carts/ann egg -o json", "set list carts/ann", "set list carts/ann -o json",
		"set list carts/ann --after=milk --limit=1", "set count carts/ann", "delete carts/ann", "get carts/ann", "hash count carts/ann -o json",
		"delete carts/ann --overwrite", "set list carts/ann --limit=-1", "set delete carts/ann", "set list carts/ann",
		"hash set users/7 name=Ann mail=ann@example.com", "hash add users/7 logins", "hash add users/7 name", "hash list users/7",
		"hash list users/7 -o json", "hash get users/7 name", "hash get users/7 name -o json", "hash get users/7 phone",
		"hash set a/b c=d=e", "hash list a/b",
		"hash remove users/7 mail phone", "hash set users/7 name", "hash delete users/7",
		"zset set games/top ann=12.5 bob=3 cid=7", "zset add games/top bob 1.5", "zset list games/top", "zset list games/top --highest --limit=1",
		"zset list games/top --from=5 --to=10", "zset list games/top --by=name --after=ann -o json", "zset list games/top --by=name --highest",
		"zset list games/top --after=12.5/ann --highest --limit=1 -o json",
		"zset list games/top --after=ann", "zset set games/top ann=much", "zset remove games/top ann",
		"expire games/top", "expire games/top 0", "expire games/top soon", "expire games/top never", "expire games/none 30m",
		"put locks/job n1 --exclusive", "put locks/job n2 --exclusive",
		"delete games/top --items", "zset delete games/top",
	} {
		r := starling(t, "", strings.Fields(args)...)
		log.WriteString(strings.ToValidUTF8("$ starling "+args, "?") + "\n" + r.out)
		if log.WriteString(r.err); r.code != 0 {
			log.WriteString("exit " + strconv.Itoa(r.code) + "\n")
		}
	}
	checkGolden(t, "items", log.String())
	starling(t, "", "counter", "add", "site/visits")
	if r := starling(t, "", "expire", "site/visits", "30m"); !strings.HasPrefix(r.out, "site/visits expires at 20") {
		t.Errorf("%+v", r)
	}
}
