package sim

import (
	"slices"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/kv"
)

// collectionCommands returns the Redis commands that add one element to a collection, and count its elements.
func collectionCommands(kind kv.ItemKind, key string) (add, count []string) {
	switch kind {
	case kv.ItemSet:
		return []string{"SADD", key, "a"}, []string{"SCARD", key}
	case kv.ItemHash:
		return []string{"HSET", key, "a", "1"}, []string{"HLEN", key}
	case kv.ItemZSet:
		return []string{"ZADD", key, "1", "a"}, []string{"ZCARD", key}
	case kv.ItemList:
		return []string{"RPUSH", key, "a"}, []string{"LLEN", key}
	case kv.ItemStream:
		return []string{"XADD", key, "*", "a", "1"}, []string{"XLEN", key}
	case kv.ItemReceipt:
	}
	return nil, nil
}

// mustCall runs a Redis command at a machine, and ends the test if it fails.
func (r *linearRun) mustCall(t *testing.T, m *machine, database int, args ...string) []string {
	t.Helper()
	reply, ok := r.callDirectly(m, database, args...)
	if !ok {
		t.Fatalf("%s at %s: %q", args[0], m.name, reply)
	}
	return reply
}

// TestCollectorSparesEveryKind removes the expiry of one collection of each kind, which leaves records that look
// like garbage. So many deleted keys share their Merkle leaf that the scan proposes those records before it has
// seen their items. The members must refuse.
func TestCollectorSparesEveryKind(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newLinearRun(1, LinearConfig{}, 3)
		r.start()
		defer r.stop()
		r.putBucket(wholeDB, true)
		home, kinds := r.owners[0], kv.CollectionKinds()
		var names []string
		for n := 0; len(names) < 17*reap.MaxItems; n++ {
			if key := (kv.Key{Bucket: r.databases[wholeDB], Name: strconv.Itoa(1e7 + n)}); key.Leaf() == 0 {
				names = append(names, key.Name)
			}
		}
		for i, kind := range kinds {
			add, _ := collectionCommands(kind, names[i])
			r.mustCall(t, home, wholeDB, add...)
			r.mustCall(t, home, wholeDB, "EXPIRE", names[i], "3600")
			r.mustCall(t, home, wholeDB, "PERSIST", names[i])
		}
		r.wait(plan.IDMemory)
		restart := r.startFault(plan.Kill, r.owners[2], nil, healTimeout) // holds up the collector until all keys are due
		for batch := range slices.Chunk(names[len(kinds):], 500) {
			set := []string{"MSET"}
			for _, name := range batch {
				set = append(set, name, "1")
			}
			r.mustCall(t, home, wholeDB, set...)
			r.mustCall(t, home, wholeDB, append([]string{"DEL"}, batch...)...)
		}
		r.wait(3 * time.Second)
		restart()
		for deadline := r.sched.Now() + healTimeout; len(r.recordDigestsOf(home)) > reap.MaxItems; r.wait(5 * time.Second) {
			if r.sched.Now() > deadline {
				t.Fatal("the tombstones were not collected")
			}
		}
		for i, kind := range kinds {
			_, count := collectionCommands(kind, names[i])
			if got := r.mustCall(t, home, wholeDB, count...); !slices.Equal(got, []string{"1"}) {
				t.Errorf("the %v has %q elements, want 1", kind, got)
			}
		}
	})
}
