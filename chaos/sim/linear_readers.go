package sim

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/chaos/linear"
	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/watch"
	"github.com/starling-kv/starling/kv"
)

// playAcknowledged stops the home (the replica that orders writes) right after it has acknowledged a write.
// At that point the write is in the transaction log, but not yet in the key's own records. The write must
// still be visible to key listings, monotonic reads and watchers. No other scenario tests these three kinds
// of reader.
func (r *linearRun) playAcknowledged() {
	database := pickOne(r.rng, ungroupedDB, taggedDB, wholeDB, wholeDB)
	neighbor := r.addObject(queueObject, database)
	home, reader := r.owners[0], r.owners[1+r.rng.IntN(2)]
	key := r.findKey(database, "created")
	var watcher *keyWatcher
	if r.oneIn(3) {
		watcher = r.watchKey(reader, key)
		defer watcher.stop()
	}
	for _, creates := range []bool{true, false, true} {
		// Warm up the leader replica with a write to another key. Only an established leader acknowledges a
		// write before applying it to the key, and that is the case under test.
		r.runWrite(neighbor, home)
		r.wait(r.between(50*time.Millisecond, 300*time.Millisecond))
		command := []string{"DEL", key.Name}
		if creates {
			command = pickOne(r.rng, []string{"RPUSH", key.Name, "x"}, []string{"HSET", key.Name, "f", "x"},
				[]string{"EVAL", "return redis.call('SET', KEYS[1], 'x')", "1", key.Name})
		}
		if _, ok := r.callDirectly(home, database, command...); !ok {
			return
		}
		r.logEventf("%v is acknowledged", command)
		r.startFault(pickOne(r.rng, plan.Kill, plan.PowerCut, plan.Isolate), home, nil, healTimeout)
		switch {
		case watcher != nil:
			// Allow 30 s, because a new watcher that is still listing the existing keys waits up to 20 s for
			// an unresponsive node.
			if !r.waitUntil(30*time.Second, func() bool { return watcher.exists() == creates }) {
				r.violatef("watch", "the watcher at %s was not notified of %v", reader.name, command)
			}
		case command[0] == "EVAL" && r.oneIn(2):
			r.checkMonotonicRead(reader, key)
		default:
			if names, ok := r.callDirectly(reader, database, "SCAN", "0"); ok && slices.Contains(names, key.Name) != creates {
				r.violatef("listing", "after %v, SCAN at %s returns %q", command, reader.name, names)
			}
		}
		r.endFaults()
	}
}

// callDirectly runs a command without recording it in any object's history. ok is false if the command
// failed.
func (r *linearRun) callDirectly(m *machine, database int, args ...string) (elements []string, ok bool) {
	p := m.process
	err := r.runRequest("direct command", func(context.Context) (err error) {
		elements, err = p.redis.call(database, args)
		return err
	})
	return elements, err == nil && !linear.IsError(elements)
}

// checkMonotonicRead reads a key whose creation was acknowledged. The monotonic read may return an error, but
// it must not report that the key is missing.
func (r *linearRun) checkMonotonicRead(m *machine, key kv.Key) {
	c := m.process.Coordinator()
	var got coordinator.GetResult
	err := r.runRequest("monotonic read", func(ctx context.Context) (err error) {
		got, err = c.Get(ctx, coordinator.Get{Key: key, Monotonic: true})
		return err
	})
	if err == nil && len(got.Values) == 0 {
		r.violatef("read", "a monotonic read at %s misses the acknowledged value of %v", m.name, key)
	}
}

// keyWatcher tracks whether one key exists, using only watch events.
type keyWatcher struct {
	stop    context.CancelFunc
	mu      sync.Mutex
	present bool
}

func (w *keyWatcher) exists() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.present
}

// watchKey starts a watcher for a key at the machine m, which must stay up.
func (r *linearRun) watchKey(m *machine, key kv.Key) *keyWatcher {
	ctx, cancel := context.WithCancel(context.Background())
	w, p := &keyWatcher{stop: cancel}, m.process
	r.requests.Go(func() {
		// The error can be ignored, because a failed watch shows up as a missing event, which fails the run.
		_ = p.Watch(ctx, watch.Query{Bucket: key.Bucket, Prefix: key.Name}, watch.Cursor{}, func(events []*watch.Event, _ watch.Cursor) error {
			w.mu.Lock()
			defer w.mu.Unlock()
			for _, e := range events {
				w.present = !e.Reset && !e.Gone()
			}
			return nil
		})
	})
	return w
}
