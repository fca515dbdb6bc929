//go:build clients

package clients

import (
	"bufio"
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// rueidis sees a write through another node within a second, and within 15 seconds if its own node has just failed.
//
//nolint:tparallel // other tests would lengthen the measured pauses
func TestRueidisCache(t *testing.T) {
	driver := filepath.Join(t.TempDir(), "driver")
	mustRun(t, "go", "build", "-C", "testdata/rueidis", "-o", driver)
	for _, mode := range []string{"standalone", "cluster"} {
		for _, fault := range []string{"kill", "freeze"} {
			t.Run(mode+"/"+fault, func(t *testing.T) {
				t.Parallel()
				c := clustertest.New(t, 3, 3)
				c.Redis = true
				d := &deployment{mode: mode, nodes: c.StartFounders("--redis-mode="+mode, "--partitions=16")}
				d.movePrimaryFirst(t)
				checkCache(t, d, startRueidis(t, d, driver), fault)
			})
		}
	}
}

// startRueidis returns a function that reads a key through the library's cache.
func startRueidis(t *testing.T, d *deployment, driver string) func(key string) string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), driver, d.mode, d.nodes[0].Redis, d.nodes[1].Redis, d.nodes[2].Redis)
	cmd.Stderr = t.Output()
	in, inErr := cmd.StdinPipe()
	out, outErr := cmd.StdoutPipe()
	if err := errors.Join(inErr, outErr, cmd.Start()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = cmd.Wait() }) // the end of the test's context kills the process
	lines := bufio.NewScanner(out)
	return func(key string) string {
		if _, err := fmt.Fprintln(in, key); err != nil || !lines.Scan() {
			t.Fatal("the driver has exited")
		}
		return lines.Text()
	}
}

func checkCache(t *testing.T, d *deployment, read func(key string) string, fault string) {
	t.Helper()
	writer := redis.NewClient(&redis.Options{Addr: d.nodes[1].Redis})
	defer writer.Close()
	// change returns the longest time from an acknowledged write until the cache serves its value.
	change := func(value string) (longest time.Duration) {
		for _, key := range hashTags {
			clustertest.Await(t, "a write succeeds", func() bool { return writer.Set(t.Context(), key, value, 0).Err() == nil })
			written := time.Now()
			clustertest.Await(t, "the cache has the value "+value, func() bool { return read(key) == value+" true" })
			longest = max(longest, time.Since(written))
		}
		return longest
	}
	change("first")
	before, failed := change("second"), time.Now()
	injectFault(t, d.nodes[0], fault)
	defer d.nodes[0].Kill()
	change("third")
	pause := time.Since(failed)
	change("fourth") // the library may still be opening connections
	after := change("fifth")
	t.Logf("paused for %v; new values were cached after %v before the fault, and %v after it", pause, before, after)
	if pause > 15*time.Second || max(before, after) > time.Second {
		t.Error("the cache was outdated for too long")
	}
}
