package cli

import (
	"encoding/json"
	"net/http"
	"regexp"
	"strings"
	"testing"

	"github.com/starling-kv/starling/client/clienttest"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/datacmd"
)

// The flag --trace changes neither the standard output nor the exit code.
func TestTraceFlag(t *testing.T) {
	t.Setenv("STARLING_ENDPOINT", clienttest.New(t).URL)
	for _, tt := range []struct {
		line        string
		code        int
		out, stderr string
	}{
		{"put carts/ann milk", 0, "stored carts/ann, 4 B\n", `(?s)^HEAD carts/ann .*PUT carts/ann .*partition.*\nWaited [^\n]+\n$`},
		{"get carts/ann", 0, "milk", `^GET carts/ann at n1 .*: ok in .*\nSTART`},
		{"delete carts/ann", 0, "deleted carts/ann\n", `^DELETE carts/ann .*\nSTART`},
		{"get carts/ann", base.ExitNotFound, "", `(?s): not_found in .*\nWaited .*\nstarling: `},
		{"delete carts --prefix a --yes", base.ExitUsage, "", "cannot be combined"},
	} {
		r := starling(t, "", strings.Fields(tt.line+" --trace")...)
		if r.code != tt.code || r.out != tt.out || !regexp.MustCompile(tt.stderr).MatchString(r.err) || strings.Contains(r.err, "milk") {
			t.Errorf("%s: %+v", tt.line, r)
		}
	}
	for _, tt := range []struct {
		line             string
		attempts, status int
	}{{"get carts/bob", 1, 404}, {"put carts/bob tea", 2, 204}, {"get carts/bob", 1, 200}, {"delete carts/bob", 1, 204}} {
		r := starling(t, "", strings.Fields(tt.line+" --trace -o json")...)
		var got datacmd.GetResult
		err := json.Unmarshal([]byte(r.out), &got)
		if err != nil || len(got.Traces) != tt.attempts || got.Traces[tt.attempts-1].Trace.Status != tt.status {
			t.Errorf("%s: %+v, %v", tt.line, r, err)
		}
	}
}

// A write that has succeeded must not look failed because its trace is lost.
func TestLostTraceKeepsTheExitCode(t *testing.T) {
	newFakeCluster(t, 1).setFault(func(_ string, r *http.Request) int {
		if strings.HasPrefix(r.URL.Path, "/v1/traces/") {
			return http.StatusNotFound
		}
		return 0
	})
	if r := starling(t, "", "put", "carts/ann", "milk", "--trace"); r.code != 0 || !strings.Contains(r.err, "has no trace: fetch trace") {
		t.Errorf("%+v", r)
	}
}
