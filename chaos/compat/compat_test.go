//go:build e2e

package compat

import (
	"flag"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

var logsResults = flag.Bool("results", false, "log what each step yields in this build")

func TestMain(m *testing.M) { os.Exit(clustertest.Main(m, "../..")) }

// A suite is one way to run a script.
type suite struct {
	name, script string
	greeting     []string // the first commands on the Redis connection
}

var suites = []suite{
	{name: "http", script: "http.txt"},
	{name: "clocks", script: "clocks.txt"},
	{name: "db0", script: "redis.txt", greeting: []string{"SELECT 0"}},
	{name: "db8", script: "redis.txt", greeting: []string{"SELECT 8", "HELLO 3"}},
	{name: "cli", script: "cli.txt"},
}

// A recording holds the observations of a suite on one cluster, with one element for each step.
type recording struct{ healthy, down []observation }

// loadBaseline returns the binary of the previous release, and the intended differences from it.
func loadBaseline(t *testing.T) (previous string, allowed []string) {
	t.Helper()
	previous = os.Getenv("CHAOS_LAST_RELEASE")
	if previous == "" {
		t.Skip("CHAOS_LAST_RELEASE is not set: see the scripted tests in chaos/README.md")
	}
	allowed, err := parseAllowed(readFile(t, "differences.txt"))
	if err != nil {
		t.Fatal(err)
	}
	return previous, allowed
}

func TestUpgradeKeepsBehavior(t *testing.T) {
	previous, allowed := loadBaseline(t)
	allowed = slices.DeleteFunc(allowed, isPairDifference)
	var before, after []recording
	runConcurrently([]func(){
		func() { t.Run("previous", func(t *testing.T) { before = recordCluster(t, previous) }) },
		func() {
			t.Run("current", func(t *testing.T) { after = recordCluster(t, clustertest.Binary) })
		},
	})
	if before == nil || after == nil {
		t.Fatal("the comparison needs the results of both clusters")
	}
	var found []string
	for i, s := range suites {
		for j, step := range readScript(t, s.script) {
			if *logsResults {
				t.Logf("%s: %s => healthy %.300v, down %.300v", s.name, step, after[i].healthy[j].String(), after[i].down[j][resultField])
			}
			for _, d := range compareStep(before[i].healthy[j], before[i].down[j], after[i].healthy[j], after[i].down[j]) {
				found = append(found, s.name+": "+step+" => "+d)
			}
		}
	}
	unlisted, unused := matchDifferences(found, allowed)
	if len(unlisted) > 0 {
		t.Errorf("broken: undo these changes, or add them to testdata/differences.txt with a reason:\n%s", strings.Join(unlisted, "\n"))
	}
	if len(unused) > 0 {
		t.Errorf("broken: testdata/differences.txt lists changes that did not occur:\n%s", strings.Join(unused, "\n"))
	}
}

// startCluster starts nodes of the given binary, and waits until the cluster is healthy.
func startCluster(t *testing.T, program string, size int) []*clustertest.Node {
	t.Helper()
	cluster := clustertest.New(t, size, size)
	cluster.Program, cluster.Redis = program, true
	nodes := cluster.StartFounders("--timeout=30s", "--partitions=16", "--durability=async", "--max-value=64KiB")
	for _, node := range nodes {
		t.Cleanup(node.Kill)
		clustertest.Await(t, node.Name+" may be stopped", func() bool {
			status, _ := clustertest.Send(http.MethodGet, node.Listen, "/ok-to-stop", "")
			return status == http.StatusOK
		})
	}
	return nodes
}

// recordCluster starts a cluster of the given binary, and returns a recording for each suite.
func recordCluster(t *testing.T, program string) []recording {
	t.Helper()
	nodes := startCluster(t, program, 5)
	shared := newRunner(t, suite{}, nodes[0], program, "shared")
	shared.fillBucket("few", 20)
	shared.fillBucket("many", 1010) // more than one page of a listing
	recordings := make([]recording, len(suites))
	whileHealthy, whileDown := make([]func(), 0, len(suites)), make([]func(), 0, len(suites))
	for i, s := range suites {
		steps := readScript(t, s.script)
		healthy, down := newRunner(t, s, nodes[0], program, "healthy"), newRunner(t, s, nodes[0], program, "down")
		healthy.variables["up"], down.variables["up"] = "5", "4"
		healthy.prepareData()
		down.prepareData()
		whileHealthy = append(whileHealthy, func() { recordings[i].healthy = healthy.runSteps(steps) })
		whileDown = append(whileDown, func() { recordings[i].down = down.runSteps(steps) })
	}
	runConcurrently(whileHealthy)
	nodes[4].Kill()
	clustertest.Await(t, "n1 reports that n5 is down", func() bool {
		_, text := clustertest.Send(http.MethodGet, nodes[0].Listen, "/v1/cluster", "")
		return strings.Count(text, `"alive":true`) == 4
	})
	runConcurrently(whileDown)
	return recordings
}

func runConcurrently(tasks []func()) {
	var running sync.WaitGroup
	for _, task := range tasks {
		running.Go(task)
	}
	running.Wait()
}

func readFile(t *testing.T, name string) string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join("testdata", name))
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

func readScript(t *testing.T, name string) (steps []string) {
	t.Helper()
	for line := range strings.SplitSeq(readFile(t, name), "\n") {
		if line != "" && line[0] != '#' {
			steps = append(steps, line)
		}
	}
	return steps
}
