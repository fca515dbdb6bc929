//go:build e2e

package promises

import (
	"bytes"
	"fmt"
	"io/fs"
	"maps"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// versionedValue returns the value that key i gets in the given round of writes. Some values are large enough
// that nodes store them outside their records.
func versionedValue(i, round int) string {
	value := fmt.Sprintf("key %d, version %d;", i, round)
	if i%20 == 0 {
		return strings.Repeat(value, 300)
	}
	return value
}

// dataFiles returns the node's nonempty files, grouped by extension, or by name if they have no extension.
func (n *node) dataFiles() map[string][]string {
	n.T.Helper()
	kinds := make(map[string][]string)
	err := filepath.WalkDir(n.DataDir(), func(path string, e fs.DirEntry, err error) error {
		if err != nil || e.IsDir() || e.Name() == "LOCK" || len(readWithoutPadding(n.T, path)) == 0 {
			return err
		}
		kind := e.Name()[max(0, strings.LastIndex(e.Name(), ".")):]
		kinds[kind] = append(kinds[kind], path)
		return nil
	})
	if err != nil {
		n.T.Fatal(err)
	}
	return kinds
}

// readWithoutPadding returns the contents of a file without the trailing zeros of preallocated space.
func readWithoutPadding(t *testing.T, path string) []byte {
	t.Helper()
	text, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return bytes.TrimRight(text, "\x00")
}

// overwrite changes bytes of a file in place, like a failing disk, so that a node which has mapped the file
// sees the change.
func overwrite(t *testing.T, path string, at int, b ...byte) {
	t.Helper()
	f, err := os.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	if _, err := f.WriteAt(b, int64(at)); err != nil {
		t.Fatal(err)
	}
}

// TestFlippedBits repeatedly stops or kills a node and flips one bit in its files, as often as the -size flag
// says. Finally it deletes the file MANIFEST. The node may refuse to start, in which case the test follows
// the advice in its error message. The node must never return wrong data.
func TestFlippedBits(t *testing.T) {
	const keys, rewritten = 2000, 200
	all := startNodes(newCluster(t, 3))
	victim, random := all[2], rand.New(rand.NewPCG(18, 0))
	newest, flips := make([]int, keys), make(map[string]int)
	var refused int
	var slowest time.Duration
	for round := range *size + 1 {
		all[0].awaitPeers(t)
		all[0].expectStatus(http.StatusNoContent, map[bool]int{true: keys, false: rewritten}[round == 0], "w=all", func(i int) batchRequest {
			newest[i] = round
			return batchRequest{Put: key(i), Value: new(versionedValue(i, round)), Overwrite: true}
		})
		victim.StopWith([]os.Signal{os.Interrupt, os.Kill}[round%2])
		what := "MANIFEST deleted"
		if round < *size {
			what = victim.flipBit(flips, random)
		} else if err := os.Remove(filepath.Join(victim.DataDir(), "engine", "MANIFEST")); err != nil {
			t.Fatal(err)
		}
		t.Logf("round %d: %s", round, what)
		start := time.Now()
		if victim.Start(); !victim.BecomesReady() {
			refused++
			victim.rejoinEmpty(what)
		}
		for i, a := range victim.sendBatches(keys, "r=1", get) {
			if a.Status < http.StatusInternalServerError && (a.Status != http.StatusOK || a.joinValues() != versionedValue(i, newest[i])) {
				t.Fatalf("broken: %s: a read of %s returned %d %.40q, want the value of round %d\n%s",
					what, key(i), a.Status, a.joinValues(), newest[i], victim.Log())
			}
		}
		clustertest.Await(t, "the node is repaired after "+what, func() bool { return haveSameRecords(all, keys) })
		slowest = max(slowest, time.Since(start))
	}
	t.Logf("figure: %s flips in %s, and MANIFEST deleted: 0 wrong or falsely absent values; %d starts were refused and the node "+
		"rejoined empty; the slowest repair took %.0f s",
		formatCount(*size), strings.Join(slices.Sorted(maps.Keys(flips)), ", "), refused, slowest.Seconds())
	checkGoalf(t, slowest <= time.Minute, "a repair took %.0f s", slowest.Seconds())
}

// flipBit flips a random bit in the kind of file that has had the fewest flips so far, and returns a
// description of the position.
func (n *node) flipBit(flips map[string]int, random *rand.Rand) string {
	files := n.dataFiles()
	kind := slices.MinFunc(slices.Sorted(maps.Keys(files)), func(a, b string) int { return flips[a] - flips[b] })
	flips[kind]++
	path := files[kind][random.IntN(len(files[kind]))]
	text := readWithoutPadding(n.T, path)
	at, bit := random.IntN(len(text)), random.IntN(8)
	overwrite(n.T, path, at, text[at]^1<<bit)
	return fmt.Sprintf("bit %d of byte %d of %d in %s", bit, at, len(text), filepath.Base(path))
}

// rejoinEmpty checks that a node which refused to start has recommended --rejoin-empty. It then deletes the
// node's data, and starts it with that flag.
func (n *node) rejoinEmpty(after string) {
	n.T.Helper()
	if log := n.Log(); !strings.Contains(log, "--rejoin-empty") {
		n.T.Errorf("broken: after %s the node exited without naming the remedy: %s", after, log[max(0, len(log)-400):])
	}
	if err := os.RemoveAll(n.DataDir()); err != nil {
		n.T.Fatal(err)
	}
	if n.Start("--rejoin-empty"); !n.BecomesReady() {
		n.T.Fatalf("broken: after %s the node cannot rejoin\n%s", after, n.Log())
	}
}

// TestScrub corrupts an SSTable of a running node, and checks that the background scrub finds the damage
// although no client reads the keys. The -size flag sets the number of keys.
func TestScrub(t *testing.T) {
	const cycle, spots, usualCycle = 20 * time.Second, 8, 24 * time.Hour
	all := startNodes(newCluster(t, 3))
	victim := all[2]
	all[0].awaitPeers(t)
	all[0].expectStatus(http.StatusNoContent, *size, "w=all", func(i int) batchRequest {
		return batchRequest{Put: key(i), Value: new(versionedValue(i, 0))}
	})
	victim.Stop() // a clean shutdown flushes the records from the log into SSTables
	victim.Flags = append(victim.Flags, "--scrub-every="+cycle.String())
	clustertest.StartAll(victim.Node)

	// leaves is the number of Merkle leaves in one complete scrub cycle. The test corrupts the file only
	// after the first cycle. The startup check is over by then, so the periodic scrub has to find the damage.
	const leaves = 1024 * 256
	before := victim.Metric("process_cpu_seconds_total")
	clustertest.Await(t, "the first cycle ends", func() bool {
		<-time.After(time.Second) // poll rarely, so that rendering the metrics adds little to the measured CPU time
		return victim.Metric("starling_scrub_leaves_total") >= leaves
	})
	cost := victim.Metric("process_cpu_seconds_total") - before

	table := slices.MaxFunc(victim.dataFiles()[".sst"], func(a, b string) int {
		return len(readWithoutPadding(t, a)) - len(readWithoutPadding(t, b))
	})
	length := len(readWithoutPadding(t, table))
	for i := range spots {
		overwrite(t, table, length*(i+1)/(spots+2), bytes.Repeat([]byte{0xa5}, 24)...)
	}
	found := clustertest.Await(t, "all corrupt blocks are found", func() bool {
		return victim.Metric("starling_store_lost_blocks_total") >= spots
	})
	healed := found + clustertest.Await(t, "the corrupt blocks are repaired", func() bool { return haveSameRecords(all, *size) })
	for i, a := range victim.sendBatches(*size, "r=1", get) {
		if a.joinValues() != versionedValue(i, 0) {
			t.Fatalf("broken: after the repair, a read of %s returned %d %.40q", key(i), a.Status, a.joinValues())
		}
	}
	share := 100 * cost / usualCycle.Seconds()
	t.Logf("figure: %d of %d corrupt blocks among %s keys found after %.0f s of a cycle of %v, repaired after %.0f s; a cycle takes %.1f s "+
		"of processor time, %.3f%% of one core at the default of 24 h",
		spots, spots, formatCount(*size), found.Seconds(), cycle, healed.Seconds(), cost, share)
	// Allow two more seconds, because the scrub wakes up only once per second.
	checkGoalf(t, found <= cycle+2*time.Second, "the corrupt blocks were found after %.0f s", found.Seconds())
	checkGoalf(t, share <= 5, "the scrub takes %.0f%% of a core", share)
}
