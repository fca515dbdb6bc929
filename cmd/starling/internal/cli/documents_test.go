package cli

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/client/clienttest"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/datacmd"
	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/node"
)

func TestPatch(t *testing.T) {
	t.Setenv("STARLING_ENDPOINT", clienttest.New(t).URL)
	expectOutcome(t, starling(t, "", "patch", "plain/k", "{}", "--create"), base.ExitUsage, "--home")
	starling(t, "", "bucket", "set", "b~one", "--home")
	expectOutcome(t, starling(t, "", "patch", "b~one/k", "{}"), base.ExitNotFound, "create")
	expectOutcome(t, starling(t, "", "patch", "b~one/k"), base.ExitUsage, "give the patch exactly once")
	expectOutcome(t, starling(t, "", "patch", "b~one/k", "{}", "--if-match="), base.ExitUsage, "--if-match")
	var done datacmd.PatchResult
	r := starling(t, `{"id": 18446744073709551615, "a": 1}`, "patch", "b~one/k", "-", "--create", "-o", "json")
	if err := json.Unmarshal([]byte(r.out), &done); err != nil || !strings.Contains(string(done.Document), "18446744073709551615") {
		t.Fatalf("%v: %+v", err, r)
	}
	expectOutcome(t, starling(t, "", "patch", "b~one/k", `{"a": null}`, "--if-match", done.ETag), 0, "patched b~one/k")
	if r := starling(t, "", "patch", "b~one/k", `{"a": 2}`, "--if-match", done.ETag); r.code == 0 {
		t.Errorf("a patch with an old ETag: %+v", r)
	}
	expectOutcome(t, starling(t, `{"requests": [{"patch": "b~one/l", "value": "{\"b\":1}", "create": true}]}`, "batch", "--atomic"), 0, "204")
	expectOutcome(t, starling(t, "", "list", "b~one", "--values"), 0, `k	"{\"id\":18446744073709551615}"`+"\n"+`l	"{\"b\":1}"`)
}

// listInPages runs a listing with JSON output, and follows its cursors.
func listInPages(t *testing.T, run func(...string) result, args string) (keys []jsontext.Text) {
	t.Helper()
	for after := []string{}; len(keys) < 2000; {
		var page datacmd.ListResult
		r := run(slices.Concat(strings.Fields("list -o json "+args), after)...)
		if err := json.Unmarshal([]byte(r.out), &page); err != nil || r.code != 0 {
			t.Fatalf("%s: %v, %.300s %s", args, err, r.out, r.err)
		}
		if strings.Contains(args, "--values") && len(page.Entries) != len(page.Keys) {
			t.Errorf("%s: %d entries for %d keys", args, len(page.Entries), len(page.Keys))
		}
		if keys, after = append(keys, page.Keys...), []string{"--after=" + string(page.Next)}; page.Next == "" {
			break
		}
	}
	return keys
}

func TestListInPages(t *testing.T) {
	cluster := clienttest.New(t)
	t.Setenv("STARLING_ENDPOINT", cluster.URL)
	run := func(args ...string) result { return starling(t, "", args...) }
	puts, names := make([]client.BatchRequest, 1100), make([]jsontext.Text, 1100)
	for i := range puts {
		names[i] = jsontext.Text(fmt.Sprintf("k%04d", i))
		puts[i] = client.BatchRequest{Op: client.BatchPut, Key: client.Key{Bucket: "b", Name: string(names[i])}}
	}
	for part := range slices.Chunk(puts, 1000) {
		if _, err := cluster.Client.Batch(t.Context(), part, client.Batch{}); err != nil {
			t.Fatal(err)
		}
	}
	for _, args := range []string{"b", "b --values", "b --limit=1001", "b --values --limit=550"} {
		if got := listInPages(t, run, args); !slices.Equal(got, names) {
			t.Errorf("%s: got %d keys, want %d", args, len(got), len(names))
		}
	}

	// The first page is printed before the second is requested, and an error leaves no valid JSON.
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Query().Has("after") {
			r.URL.RawQuery += "&limit=0"
		}
		cluster.ServeHTTP(w, r)
	}))
	defer proxy.Close()
	r := starling(t, "", "list", "b", "--values", "-o", "json", "--endpoint", proxy.URL)
	if r.code == 0 || !strings.Contains(r.out, "k0999") || json.Valid([]byte(r.out)) {
		t.Errorf("a failed second page: exit code %d, %.100s", r.code, r.out)
	}

	// This node has no admin port.
	expectOutcome(t, starling(t, "", "delete", "b", "--prefix=k0", "--yes"), 0, "deleted 1,000, failed 0")
	if got := listInPages(t, run, "b"); !slices.Equal(got, names[1000:]) {
		t.Errorf("the delete has left %d keys", len(got))
	}
}

func TestListByIndex(t *testing.T) {
	c := startBackupNodes(t, 1, node.RepairOptions{})
	c.runLines(
		"bucket set app~tag --home",
		`patch app~tag/{a}1 {"mail":"c","seen":-5} --create`, `patch app~tag/{a}2 {"mail":"","seen":10} --create`,
		`patch app~tag/{a}3 {"mail":"a","seen":9} --create`, `patch app~tag/{b}1 {"mail":"a","seen":9} --create`,
		"index create app~tag mail --json=/mail", "index create app~tag seen --json=/seen --type=number --per-group",
	)
	for args, want := range map[string]string{
		"mail":                               "{a}2 {a}3 {b}1 {a}1",
		"mail --prefix={a}":                  "{a}2 {a}3 {a}1",
		"mail --equals=":                     "{a}2",
		"mail --equals=a --values":           "{a}3 {b}1",
		"seen --group=a --reverse":           "{a}2 {a}3 {a}1",
		"seen --group=a --start=-5 --end=10": "{a}1 {a}3",
	} {
		for _, limit := range []string{"100", "1"} {
			if got := listInPages(t, c.try, "app~tag --limit="+limit+" --index="+args); fmt.Sprint(got) != "["+want+"]" {
				t.Errorf("--index=%s --limit=%s: got %v, want %s", args, limit, got, want)
			}
		}
	}
	expectOutcome(t, c.try("list", "app~tag", "--index=seen"), base.ExitUsage, "group")
}
