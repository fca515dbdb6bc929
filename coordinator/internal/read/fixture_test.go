package read

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

var errConnRefused = errors.New("connection refused")

func member(i int) ring.Member {
	return ring.Member{
		ID: kv.NodeID(i + 1), Name: fmt.Sprintf("n%d", i+1), Address: fmt.Sprintf("n%d:7000", i+1), Weight: 100,
	}
}

func layoutOf(tb testing.TB, version uint64, prev *ring.Layout, members ...ring.Member) *ring.Layout {
	tb.Helper()
	l, err := ring.Compute(ring.ClusterID{7}, version, members, 16, prev)
	if err != nil {
		tb.Fatal(err)
	}
	return l
}

func viewOf(tb testing.TB, layouts ...*ring.Layout) ring.View {
	tb.Helper()
	var v ring.View
	for _, l := range layouts {
		var err error
		if v, err = v.With(l); err != nil {
			tb.Fatal(err)
		}
	}
	return v
}

// anyView is a view of one to three layouts, each after the one before, some of
// whose members are down.
func anyView(t *rapid.T) ring.View {
	var v ring.View
	var prev *ring.Layout
	for version := range rapid.Uint64Range(1, 3).Draw(t, "layouts") {
		members := make([]ring.Member, rapid.IntRange(1, 20).Draw(t, "members"))
		for i := range members {
			members[i] = member(i)
			if rapid.IntRange(0, 5).Draw(t, "down") == 0 {
				members[i].State = ring.StateDown
			}
		}
		l, err := ring.Compute(ring.ClusterID{7}, version+1, members, 16, prev)
		if err != nil {
			t.Fatal(err)
		}
		if v, err = v.With(l); err != nil {
			t.Fatal(err)
		}
		prev = l
	}
	return v
}

func distinct(ids []kv.NodeID) bool {
	sorted := slices.Sorted(slices.Values(ids))
	return len(slices.Compact(sorted)) == len(ids)
}

var key = kv.Key{Bucket: "b", Name: "k"}

var update = flag.Bool("update", false, "write what the scripts in testdata print now")

// anyCount draws a number up to n, or a word.
func anyCount(n int) *rapid.Generator[quorum.Count] {
	return rapid.OneOf(rapid.Map(rapid.IntRange(1, n), quorum.Exactly), rapid.SampledFrom([]quorum.Count{quorum.Quorum, quorum.All}))
}

// runScripts runs the scripts of some files, which empty lines part: run returns
// what stands below the line of dashes.
func runScripts(t *testing.T, pattern string, run func(t *testing.T, script string) string) {
	t.Helper()
	files, err := filepath.Glob(pattern)
	if err != nil || len(files) == 0 {
		t.Fatal("no scripts", err)
	}
	for _, file := range files {
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		var got strings.Builder
		for script := range strings.SplitSeq(strings.TrimSpace(string(text)), "\n\n") {
			head, _, _ := strings.Cut(script, "\n----")
			if got.Len() > 0 {
				got.WriteString("\n")
			}
			got.WriteString(head + "\n----\n" + run(t, head))
		}
		if *update {
			if err := os.WriteFile(file, []byte(got.String()), 0o600); err != nil {
				t.Fatal(err)
			}
			continue
		}
		if got.String() != string(text) {
			t.Errorf("%s: run with -update to see:\n%s", file, got.String())
		}
	}
}
