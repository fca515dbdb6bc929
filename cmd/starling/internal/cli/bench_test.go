package cli

import (
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/bench"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
)

// benchRun runs a very short load with starling bench run.
func benchRun(t *testing.T, args ...string) result {
	t.Helper()
	quick := []string{"bench", "run", "--keys=50", "--connections=2", "--warm-up=0s", "--duration=200ms"}
	return starlingIn(t.Context(), &base.Env{Now: time.Now}, slices.Concat(quick, args)...)
}

func TestBenchRun(t *testing.T) {
	f := newFakeCluster(t, 1)
	svg := filepath.Join(t.TempDir(), "run.svg")
	r := benchRun(t, "--workload=F", "--overwrites=1", "--n=3", "--no-sync", "--write-ids", "--keep-keys", "--svg="+svg, "-o", "json")
	var got bench.Result
	if err := json.Unmarshal([]byte(r.out), &got); err != nil || r.code != 0 {
		t.Fatalf("%v: %+v", err, r)
	}
	if got.Done == 0 || got.Missing+got.Failed() != 0 || got.Keys != 50 || got.ByKind["modify"].Done == 0 || !got.Tokens {
		t.Errorf("%+v", got)
	}
	if len(f.storedValues()) != 50 {
		t.Errorf("%d keys are stored", len(f.storedValues()))
	}
	if q := f.lastQuery("PUT"); q.Get("n") != "3" || q.Get("sync") != "false" || q.Has("overwrite") {
		t.Errorf("query of the last write: %v", q)
	}
	picture, err := os.ReadFile(svg)
	if err != nil || !strings.Contains(string(picture), "</svg>") {
		t.Errorf("picture: %v", err)
	}
}

func TestBenchRunWithWrongClock(t *testing.T) {
	newFakeCluster(t, 1)
	env := &base.Env{Now: func() time.Time { return time.Now().Add(-24 * time.Hour) }}
	r := starlingIn(t.Context(), env, "bench", "run", "--keys=5", "--connections=1", "--warm-up=0s", "--duration=200ms", "--write-ids")
	if r.code != 0 {
		t.Errorf("%+v", r)
	}
}

func TestBenchRunTable(t *testing.T) {
	newFakeCluster(t, 1)
	r := benchRun(t, "--rate=100", "--no-tokens")
	for _, want := range []string{"open loop, 100 requests per second", "PER SECOND", "send delay"} {
		if !strings.Contains(r.out, want) || r.code != 0 {
			t.Errorf("no %q: %+v", want, r)
		}
	}
	// Run the benchmark on a new, empty cluster without preloading keys. It must report that reads found no
	// value, and that writes had to read their key first to get its version.
	newFakeCluster(t, 1)
	r = benchRun(t, "--no-preload")
	for _, want := range []string{"reads found no value", "writes had to read their key first"} {
		if !strings.Contains(r.out, want) || r.code != 0 {
			t.Errorf("no %q: %+v", want, r)
		}
	}
}
