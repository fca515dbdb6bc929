//go:build e2e

package chaos

import (
	"fmt"
	"net/http"
	"os"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/devcluster/clustertest"
)

// previousRelease returns the path of the previous release's binary, and skips the test if there is none.
func previousRelease(t *testing.T) string {
	t.Helper()
	path := os.Getenv("CHAOS_LAST_RELEASE")
	if path == "" {
		t.Skip("CHAOS_LAST_RELEASE is not set: run make bin/starling-0.3, and set it to the absolute path of that file")
	}
	return path
}

// TestUpgrade upgrades a cluster from the previous release to this one, one node at a time, under load. No
// put, counter increment or membership change may fail. CHAOS_LAST_RELEASE names the binary of the previous
// release.
func TestUpgrade(t *testing.T) {
	previous := previousRelease(t)
	const members = founders
	s := clustertest.New(t, founders, members+1)
	s.Program = previous
	nodes := s.StartFounders()
	l := startKeyLoad(t, s.Endpoints()[:members])
	typed := &rawClient{t: t, nodes: s.Endpoints()[:members], http: http.DefaultClient}
	added := 0
	addEverywhere := func() {
		t.Helper()
		for _, p := range nodes {
			if r := typed.send(t.Context(), p.URL, http.MethodPost, "/counter/chaos/visits", `{"add": 1}`, ""); !r.ok() {
				t.Errorf("a counter at %s: %d %s", p.Name, r.status, r.body)
			}
			added++
		}
	}
	addEverywhere()
	s.Program = clustertest.Binary
	for i, p := range nodes {
		l.awaitWrites(100)
		p.Restart()
		addEverywhere()
		if i == 0 { // add a node while most members still run the previous release
			newcomer := s.NewNode(members, manualJoin)
			clustertest.StartAll(newcomer)
			s.MustCLI(nodes[members-1].URL, "cluster", "join", newcomer.Name, "--yes", "--wait")
		}
	}
	l.awaitWrites(100)
	for _, p := range nodes {
		r := typed.send(t.Context(), p.URL, http.MethodGet, "/counter/chaos/visits", "", "")
		if want := fmt.Sprintf(`{"value":%d}`, added); strings.Join(strings.Fields(string(r.body)), "") != want {
			t.Errorf("the counter at %s: %s, want %s", p.Name, r.body, want)
		}
	}
	l.stopAndCheck(s.Endpoints())
}

// TestUpgradeAndBack upgrades all nodes but one to this release and downgrades them again, one at a time and under
// load, CHAOS_ROUNDS times. A different node stays behind in each cycle, because the upgrade of the last one is final.
func TestUpgradeAndBack(t *testing.T) {
	cycles, previous := scorecardRounds(t, 22), previousRelease(t)
	s := clustertest.New(t, founders, founders)
	s.Program = previous
	nodes := s.StartFounders()
	l := startKeyLoad(t, s.Endpoints())
	for cycle := range cycles {
		for _, s.Program = range []string{clustertest.Binary, previous} {
			for i := range founders - 1 {
				l.awaitWrites(100)
				nodes[(cycle+i)%founders].Restart()
			}
		}
	}
	l.awaitWrites(100)
	if l.stopAndCheck(s.Endpoints()[:1]); !t.Failed() {
		t.Logf("figure: %d cycles to this release and back, %d writes acknowledged, none failed, none lost", cycles, len(l.acked))
	}
}
