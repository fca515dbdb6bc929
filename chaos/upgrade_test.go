package chaos

import (
	"fmt"
	"net/http"
	"os"
	"strconv"
	"strings"
	"testing"

	"github.com/starling-kv/starling/client"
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

// TestUpgrade brings a cluster of the previous release to this one, node by node, under load.
// No request may fail, be it of a type that merges or a change of the layout.
// CHAOS_LAST_RELEASE names the program of that release.
func TestUpgrade(t *testing.T) {
	previous := previousRelease(t)
	const members = founders
	s := newSite(t, members+1)
	s.program = previous
	nodes := make([]*process, members)
	for i := range nodes {
		nodes[i] = s.start(memberName(i), i)
	}
	for _, p := range nodes {
		p.awaitReady()
	}
	l := startLoad(t, s.endpoints()[:members])
	typed := &typedWorld{t: t, nodes: s.endpoints()[:members], http: http.DefaultClient}
	added := 0
	addEverywhere := func() {
		t.Helper()
		for _, p := range nodes {
			if r := typed.once(t.Context(), p.url, http.MethodPost, "/counter/chaos/visits", `{"add": 1}`, ""); !r.ok() {
				t.Errorf("a counter at %s: %d %s", p.name, r.status, r.body)
			}
			added++
		}
	}
	addEverywhere()
	s.program = binary
	for i, p := range nodes {
		l.until(l.count() + 100)
		p.stop()
		nodes[i] = s.start(p.name, i)
		nodes[i].awaitReady()
		addEverywhere()
		if i == 0 { // most members are of the previous release
			newcomer := s.start(memberName(members), members, byOrder)
			newcomer.awaitReady()
			s.order(nodes[members-1].url, "join", newcomer.name, "--yes", "--wait")
		}
	}
	l.until(l.count() + 100)
	l.stop()
	if l.failed > 0 {
		t.Errorf("%d of %d writes failed, the first with %v", l.failed, l.failed+len(l.acked), l.failure)
	}
	for _, p := range nodes {
		r := typed.once(t.Context(), p.url, http.MethodGet, "/counter/chaos/visits", "", "")
		if want := fmt.Sprintf(`{"value":%d}`, added); strings.Join(strings.Fields(string(r.body)), "") != want {
			t.Errorf("the counter at %s: %s, want %s", p.name, r.body, want)
		}
	}
	l.check(s.endpoints(), client.Read{R: "2"})
}

// TestUpgradeAndBack takes a cluster to this release and back to the previous one, node by node
// and under load, CHAOS_ROUNDS times.
func TestUpgradeAndBack(t *testing.T) {
	previous := os.Getenv("CHAOS_LAST_RELEASE")
	cycles, _ := strconv.Atoi(os.Getenv("CHAOS_ROUNDS"))
	if previous == "" || cycles == 0 {
		t.Skip("a row of the scorecard: make chaos ROW=22")
	}
	s := newSite(t, founders)
	s.program = previous
	nodes := make([]*process, founders)
	for i := range nodes {
		nodes[i] = s.start(memberName(i), i)
	}
	for _, p := range nodes {
		p.awaitReady()
	}
	l := startLoad(t, s.endpoints())
	for range cycles {
		for _, s.program = range []string{binary, previous} {
			for i, p := range nodes {
				l.until(l.count() + 100)
				p.stop()
				nodes[i] = s.start(p.name, i)
				nodes[i].awaitReady()
			}
		}
	}
	l.until(l.count() + 100)
	l.stop()
	if l.failed > 0 {
		t.Errorf("broken: %d of %d writes failed, the first with %v", l.failed, l.failed+len(l.acked), l.failure)
	}
	if l.check(s.endpoints()[:1], client.Read{R: "2"}); !t.Failed() {
		t.Logf("figure: %d cycles to this release and back, %d writes acknowledged, none failed, none lost", cycles, len(l.acked))
	}
}
