//go:build e2e

package chaos

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/dustin/go-humanize/english"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// TestPermanentOutage keeps one of twelve nodes down. CHAOS_ROUNDS times, it deletes keys and adds a node under load. Each join
// must finish, and the tombstones of all keys without a replica on the dead node must go. That node then returns with its old
// values, and no deleted key may reappear.
func TestPermanentOutage(t *testing.T) {
	const members, keysPerRound = 12, 300
	rounds := scorecardRounds(t, 38)
	flags := []string{manualJoin, "--partitions=128", "--reap-after=16s", "--reap-every=2s"}
	c := clustertest.New(t, members, members+rounds)
	f := &fleet{Cluster: c, members: c.StartFounders(flags...)}
	url, dead := f.members[0].URL, f.members[members-1]
	w := &rawClient{t: t, nodes: []string{url}, http: &http.Client{Timeout: time.Minute}}
	w.mustSend(http.MethodPut, "/buckets/sessions", `{"replicas_only": true}`)
	pause(t, 20*time.Second) // every member must learn of the property while it is still up
	names := make([]string, rounds*keysPerRound)
	for i := range names {
		names[i] = fmt.Sprintf("session-%06d", i)
		w.mustSend(http.MethodPut, "/kv/sessions/"+names[i]+"?overwrite=true&w=3", "value")
	}
	onDead := listStored(dead, names)
	dead.Kill()
	f.dropMember(dead)

	l := startKeyLoad(t, f.urls())
	l.pace.SetLimit(lightRate)
	for batch := range slices.Chunk(names, keysPerRound) {
		for _, name := range batch {
			w.mustSend(http.MethodDelete, "/kv/sessions/"+name+"?overwrite=true", "")
		}
		newcomer := c.NewNode(len(f.members)+1, flags...)
		clustertest.StartAll(newcomer)
		f.awaitKnown(newcomer)
		c.MustCLI(url, "cluster", "join", newcomer.Name, "--yes", "--wait")
		f.members = append(f.members, newcomer)
	}
	unrelated := slices.DeleteFunc(slices.Clone(names), func(name string) bool { return slices.Contains(onDead, name) })
	f.awaitCollected(unrelated)

	clustertest.StartAll(dead)
	f.members = append(f.members, dead)
	f.awaitCollected(names) // a value that reappeared would stay
	if l.stopAndCheck([]string{dead.URL}); !t.Failed() {
		t.Logf("figure: %s, all %s tombstones away from the dead node collected, no deleted key back, 0 of %s writes failed or lost",
			english.Plural(rounds, "join", ""), formatCount(len(unrelated)), formatCount(len(l.acked)))
	}
}

// listStored returns the names for which a node stores a value or a tombstone.
func listStored(n *clustertest.Node, names []string) []string {
	n.T.Helper()
	status, records := clustertest.Send(http.MethodGet, n.Admin, "/v1/replica?partition=0-127", "")
	if status != http.StatusOK {
		n.T.Fatalf("broken: %s does not list its records: %d %s", n.Name, status, records)
	}
	return slices.DeleteFunc(slices.Clone(names), func(name string) bool { return !strings.Contains(records, name) })
}

func (f *fleet) awaitCollected(names []string) {
	f.T.Helper()
	took := clustertest.Await(f.T, "no node stores a deleted key", func() bool {
		pause(f.T, 2*time.Second)
		return !slices.ContainsFunc(f.members, func(n *clustertest.Node) bool { return len(listStored(n, names)) > 0 })
	})
	f.T.Logf("%d keys were gone after %v", len(names), took.Round(time.Second))
}
