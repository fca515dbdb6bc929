//go:build e2e

package chaos

import (
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/dustin/go-humanize/english"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// scorecardRounds returns the number of rounds from CHAOS_ROUNDS. If that variable is not set, it skips the
// test, which is too slow for a regular run, and names the scorecard row that runs it. Otherwise it
// lengthens the test's timeouts, because the load keeps adding keys, and each round has more of them to copy.
func scorecardRounds(t *testing.T, row int) int {
	t.Helper()
	rounds, _ := strconv.Atoi(os.Getenv("CHAOS_ROUNDS"))
	if rounds < 1 {
		t.Skipf("this test is a row of the scorecard: run make chaos ROW=%d", row)
	}
	usual := clustertest.Timeout
	clustertest.Timeout = 10 * time.Minute
	t.Cleanup(func() { clustertest.Timeout = usual })
	return rounds
}

// preload writes keys without a rate limit, so that a new node has data to copy before it is in sync.
func (l *keyLoad) preload() {
	const keys = 2000
	var running sync.WaitGroup
	for writer := range writers {
		running.Go(func() {
			for i := writer; i < keys; i += writers {
				l.write(l.t.Context(), fmt.Sprintf("preloaded-%d", i))
			}
		})
	}
	running.Wait()
}

// loseDisk kills a node and deletes its data.
func loseDisk(n *clustertest.Node) {
	n.T.Helper()
	n.Kill()
	if err := os.RemoveAll(n.DataDir()); err != nil {
		n.T.Fatal(err)
	}
}

// TestReplaceAllDisks replaces the disk of every node in turn under load, CHAOS_ROUNDS times, as
// docs/recovery.md describes. It destroys the next disk as soon as starling cluster ok-to-stop allows it, so
// keys are lost if that command succeeds too early.
func TestReplaceAllDisks(t *testing.T) {
	rounds := scorecardRounds(t, 35)
	c := clustertest.New(t, founders, founders)
	nodes := c.StartFounders("--partitions=64")
	l := startKeyLoad(t, c.Endpoints())
	l.preload()
	for range rounds {
		for _, n := range nodes {
			c.MustCLI(n.URL, "cluster", "ok-to-stop", n.Name, "--wait="+clustertest.Timeout.String())
			loseDisk(n)
			n.Start("--rejoin-empty")
			n.AwaitReady()
		}
	}
	l.awaitWrites(100)
	if l.stopAndCheck(c.Endpoints()[:1]); !t.Failed() {
		t.Logf("figure: %d disks replaced, 0 of %s writes failed or lost", rounds*len(nodes), formatCount(len(l.acked)))
	}
}

// TestLoseZone destroys both nodes of one of three zones under load, and rebuilds the zone as docs/zones.md
// describes. It does so CHAOS_ROUNDS times, with each zone in turn. No write may fail or be lost.
func TestLoseZone(t *testing.T) {
	const zones, members = 3, 6
	rounds := scorecardRounds(t, 36)
	c := clustertest.New(t, members, members)
	nodes := make([]*clustertest.Node, members)
	for i := range nodes {
		nodes[i] = c.NewNode(i, "--partitions=64", fmt.Sprintf("--zone=z%d", i%zones))
	}
	clustertest.StartAll(nodes...)
	l := startKeyLoad(t, c.Endpoints())
	l.preload()
	for round := range rounds {
		zone := (round + 1) % zones
		lost, names := []*clustertest.Node{nodes[zone], nodes[zone+zones]}, []string{nodes[zone].Name, nodes[zone+zones].Name}
		survivors := &fleet{Cluster: c, members: slices.DeleteFunc(slices.Clone(nodes), func(n *clustertest.Node) bool {
			return slices.Contains(lost, n)
		})}
		for _, n := range lost {
			n.Signal(os.Kill) // the nodes must fail together, so do not wait for the first one to exit
		}
		for _, n := range lost {
			loseDisk(n)
		}
		l.awaitWrites(300)
		url := survivors.members[0].URL
		c.MustCLI(url, "cluster", "remove", names[0], names[1], "--yes="+strings.Join(names, ","), "--wait")
		for _, n := range lost {
			n.Start(manualJoin)
			n.AwaitReady()
			survivors.awaitKnown(n)
		}
		c.MustCLI(url, "cluster", "join", names[0], names[1], "--yes", "--wait")
	}
	l.awaitWrites(100)
	if l.stopAndCheck(c.Endpoints()[:1]); !t.Failed() {
		t.Logf("figure: %s destroyed, 0 of %s writes failed or lost", english.Plural(rounds, "zone", ""), formatCount(len(l.acked)))
	}
}
