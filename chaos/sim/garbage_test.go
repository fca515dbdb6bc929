package sim

import (
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/internal/dev/trials"
)

// TestAllGarbageIsFound makes garbage of several kinds in a database that the collector has already scanned, partly while a
// replica is down. All of it must disappear, and one expired key must not cost a scan of the others.
func TestAllGarbageIsFound(t *testing.T) {
	trials.SkipUnlessSlow(t)
	const keys = 2000
	synctest.Test(t, func(t *testing.T) {
		r := newLinearRun(1, LinearConfig{}, 3)
		r.start()
		defer r.stop()
		r.putBucket(wholeDB, true)
		home := r.owners[0]
		call := func(numbers int, args ...string) {
			for i := range numbers {
				args = append(args, strconv.Itoa(i))
			}
			r.mustCall(t, home, wholeDB, args...)
		}
		awaitCollection := func() {
			t.Helper()
			for _, m := range r.owners {
				for deadline := r.sched.Now() + plan.IDMemory + healTimeout; len(r.recordDigestsOf(m)) > keys; r.wait(5 * time.Second) {
					if r.sched.Now() > deadline {
						t.Fatalf("%s holds %d records, want %d", m.name, len(r.recordDigestsOf(m)), keys)
					}
				}
			}
		}
		call(2*keys, "MSET")
		awaitCollection()

		before := home.process.ReapStats().Scanned
		call(0, "SET", "lock", "1", "EX", "1")
		awaitCollection()
		if n := home.process.ReapStats().Scanned - before; n > keys/2 {
			t.Errorf("one expired key cost a scan of %d records", n)
		}

		call(300, "SADD", "set")
		call(0, "EXPIRE", "set", "2")
		call(600, "HSET", "hash")
		call(0, "DEL", "hash")
		awaitCollection()

		restart := r.startFault(plan.Kill, r.owners[2], nil, healTimeout)
		call(0, "INCR", "counter")
		call(0, "DEL", "counter")
		r.wait(10 * time.Second)
		restart()
		awaitCollection()
	})
}
