// Package coordtest holds the fixtures that the tests of the coordinator's packages share: members, layouts and views
// of a test cluster, and a runner for scripted tests.
//
// It imports none of those packages, so that the tests of each can use it without an import cycle.
package coordtest

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Member returns the i-th member of a test cluster. Member 0 has the id 1 and the name n1.
func Member(i int) ring.Member {
	return ring.Member{
		ID: kv.NodeID(i + 1), Name: fmt.Sprintf("n%d", i+1), Address: fmt.Sprintf("n%d:7000", i+1), Weight: 100,
	}
}

// Members returns the first n members of a test cluster.
func Members(n int) []ring.Member {
	members := make([]ring.Member, n)
	for i := range members {
		members[i] = Member(i)
	}
	return members
}

// Layout returns a ring layout with 16 partitions. prev is the preceding layout, or nil.
func Layout(tb rapid.TB, version uint64, prev *ring.Layout, members ...ring.Member) *ring.Layout {
	tb.Helper()
	l, err := ring.Compute(ring.ClusterID{7}, version, members, 16, prev)
	if err != nil {
		tb.Fatal(err)
	}
	return l
}

// View returns a cluster view in which the given ring layouts are active.
func View(tb rapid.TB, layouts ...*ring.Layout) ring.View {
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

// DrawView returns a random cluster view of one to three consecutive ring layouts. Some of their members are
// marked as down.
func DrawView(t *rapid.T) ring.View {
	layouts := make([]*ring.Layout, 0, 3)
	var prev *ring.Layout
	for version := range rapid.Uint64Range(1, 3).Draw(t, "layouts") {
		members := Members(rapid.IntRange(1, 20).Draw(t, "members"))
		for i := range members {
			if rapid.IntRange(0, 5).Draw(t, "down") == 0 {
				members[i].State = ring.StateDown
			}
		}
		prev = Layout(t, version+1, prev, members...)
		layouts = append(layouts, prev)
	}
	return View(t, layouts...)
}

// Distinct reports whether no node occurs twice in ids.
func Distinct(ids []kv.NodeID) bool {
	sorted := slices.Sorted(slices.Values(ids))
	return len(slices.Compact(sorted)) == len(ids)
}

// RunScripts runs the scripts in the files that match pattern. Empty lines separate the scripts of a file. Each script
// has an input, a line "----", and the output that run must return for that input. If update is set, RunScripts
// rewrites the files with the actual output instead of comparing it.
func RunScripts(t *testing.T, pattern string, update bool, run func(t *testing.T, script string) string) {
	t.Helper()
	files, err := filepath.Glob(pattern)
	if err != nil || len(files) == 0 {
		t.Fatalf("found no scripts that match %s (error: %v)", pattern, err)
	}
	for _, file := range files {
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		var got strings.Builder
		for script := range strings.SplitSeq(strings.TrimSpace(string(text)), "\n\n") {
			input, _, _ := strings.Cut(script, "\n----")
			if got.Len() > 0 {
				got.WriteString("\n")
			}
			got.WriteString(input + "\n----\n" + run(t, input))
		}
		if update {
			if err := os.WriteFile(file, []byte(got.String()), 0o600); err != nil {
				t.Fatal(err)
			}
			continue
		}
		if got.String() != string(text) {
			t.Errorf("the output differs from %s (run with -update to accept it):\n%s", file, got.String())
		}
	}
}
