//go:build clients

package clients

import (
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
	for _, mode := range []string{"standalone", "cluster"} {
		for _, fault := range []string{"kill", "freeze"} {
			t.Run(mode+"/"+fault, func(t *testing.T) {
				t.Parallel()
				c := clustertest.New(t, 3, 3)
				c.Redis = true
				d := &deployment{mode: mode, nodes: c.StartFounders("--redis-mode="+mode, "--partitions=16")}
				d.movePrimaryFirst(t)
				checkCache(t, d, startRueidis(t, d), fault)
			})
		}
	}
}

// startRueidis returns a function that reads a key through the library's cache.
func startRueidis(t *testing.T, d *deployment) func(key string) string {
	t.Helper()
	program := filepath.Join(t.TempDir(), "driver")
	mustRun(t, "go", "build", "-C", "testdata/rueidis", "-o", program)
	driver := startScript(t.Context(), t, append([]string{program, d.mode}, d.listAddresses()...)...)
	return func(key string) string {
		reply, err := driver.exchangeLine(key)
		if err != nil {
			return err.Error()
		}
		return reply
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
