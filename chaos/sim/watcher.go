package sim

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/chaos/sim/random"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/watch"
	"github.com/starling-kv/starling/kv"
)

// watcher is a client that watches the default bucket during the whole run. It loses its connection
// repeatedly, and each time resumes at a random node with its latest cursor. At the end it must know the
// values of every key, although it never reads one.
type watcher struct {
	plan.Watcher

	w                *world
	index            int
	at               *machine // the node of the current connection, or nil
	isOffline        bool
	cursor           watch.Cursor
	values           map[string][]coordinator.Value // the values in the latest event for each key, by key name
	connections      int
	keepConnection   bool // set at the end of the run, to stop the random disconnects
	end              func()
	resets           int
	events           int
	servedAfterSplit []*machine // the nodes that sent events after a running node was removed
}

// callsPerWatcher separates the connection numbers of different watchers, which name their events and seed their choices.
const callsPerWatcher = 1_000_000

func (w *world) startWatcher(schedule plan.Watcher) {
	v := &watcher{Watcher: schedule, w: w, index: len(w.watchers), values: make(map[string][]coordinator.Value), end: func() {}}
	v.connections = v.index * callsPerWatcher
	w.watchers = append(w.watchers, v)
	if v.OnlineAt > 0 {
		w.sched.Schedule(w.zero+v.OfflineAt, fmt.Sprintf("watcher %d goes offline", v.index), func() {
			v.isOffline = true
			v.end()
		})
		w.sched.Schedule(w.zero+v.OnlineAt, fmt.Sprintf("watcher %d goes online", v.index), func() { v.isOffline = false })
	}
	v.connect()
}

// drawNumber returns a pseudo-random number derived from the seed, the watcher's connection count and the
// argument.
func (v *watcher) drawNumber(about uint64) uint64 {
	return random.Mix(v.w.plan.Seed, random.SaltWatch, uint64(v.connections), about)
}

// connect starts watching at a random node, and schedules a disconnect after a random time.
func (v *watcher) connect() {
	w := v.w
	if v.isOffline {
		v.reconnectAfter(time.Second)
		return
	}
	v.connections++
	m := w.machines[v.drawNumber(1)%uint64(len(w.machines))]
	// Two watchers at one node would send identical requests at the same instant, which the scheduler cannot order.
	isTaken := slices.ContainsFunc(w.watchers, func(o *watcher) bool { return o.at == m })
	if _, paused := w.net.PausedUntil(m.id); paused || isTaken || m.process == nil || m.writtenOff {
		v.reconnectAfter(20*time.Millisecond + time.Duration(v.drawNumber(2)%uint64(20*time.Millisecond)))
		return
	}
	v.at = m
	p, call, finished := m.process, v.connections, false
	ctx, cancel := context.WithCancel(p.endpoint.Lifetime)
	v.end = func() {
		finished = true
		cancel()
	}
	name := fmt.Sprintf("watcher at %s, call %d", m.name, call)
	batches := 0
	receive := func(events []*watch.Event, c watch.Cursor) error {
		batches++
		w.sched.Post(fmt.Sprintf("%s, events %06d", name, batches), func(uint64) {
			if !finished && !p.endpoint.IsDead() {
				v.applyEvents(m, events, c)
			}
		})
		return nil
	}
	from := v.cursor
	w.requests.Go(func() {
		err := p.Watch(ctx, watch.Query{Bucket: plan.DefaultKey(0).Bucket}, from, receive)
		w.sched.Post("end of "+name, func(uint64) {
			cancel()
			w.sched.Tracef("end of %s: %v", name, err)
			finished, v.at = true, nil
			v.reconnectAfter(10*time.Millisecond + time.Duration(v.drawNumber(3)%uint64(40*time.Millisecond)))
		})
	})
	if !v.keepConnection {
		w.sched.Schedule(w.sched.Now()+time.Duration(v.drawNumber(4)%uint64(v.MaxConnection)), "cut "+name, func() {
			if !v.keepConnection {
				finished = true
				cancel()
			}
		})
	}
}

func (v *watcher) reconnectAfter(after time.Duration) {
	v.w.sched.Schedule(v.w.sched.Now()+after, fmt.Sprintf("watcher goes on after call %d", v.connections), func() {
		if !v.w.stopped {
			v.connect()
		}
	})
}

// applyEvents updates the watcher's values and cursor from a batch of events.
func (v *watcher) applyEvents(from *machine, events []*watch.Event, c watch.Cursor) {
	if len(events) > 0 && v.w.history.SplitBrain {
		v.servedAfterSplit = append(v.servedAfterSplit, from)
	}
	for _, e := range events {
		v.events++
		if e.Reset {
			v.resets++
			clear(v.values)
			continue
		}
		v.values[e.Key] = e.Result.Values
		v.w.sched.Tracef("watcher hears of %s: %v", e.Key, e.Result.Values)
	}
	v.cursor = c
	v.w.sched.Tracef("watcher is at %v", c)
}

// watchTimeout is how long the watcher may take to catch up with a healed cluster.
const watchTimeout = 2 * time.Minute

// listWatchedKeys returns the keys whose values a watcher must know at the end of the run.
func (w *world) listWatchedKeys() (keys []int) {
	for k := range w.plan.Keys {
		if w.plan.Mix != nil || (!w.isTypedKey(k) && w.key(k).Bucket == plan.DefaultKey(0).Bucket && !w.history.MayHaveLostWrites(k)) {
			keys = append(keys, k)
		}
	}
	return keys
}

// checkWatchers reports a violation of the given checker for each watcher whose values of the keys do not match the
// replicas within watchTimeout.
func (w *world) checkWatchers(checker string, keys []int) {
	for _, v := range w.watchers {
		v.keepConnection, v.isOffline = true, false
		// Nothing is guaranteed for reads at a node that was removed while it kept running. A watcher that used such a node
		// starts over, as docs/watch.md instructs.
		if slices.ContainsFunc(v.servedAfterSplit, (*machine).isRemoved) {
			v.end()
			v.cursor = watch.Cursor{}
			clear(v.values)
		}
		wrong := ""
		for started := w.sched.Now(); w.sched.Now()-started < watchTimeout; w.wait(time.Second) {
			if wrong = v.findMismatch(keys); wrong == "" {
				break
			}
			if v.at == nil && len(w.runningMembers()) < len(w.watchers) { // watchers do not share nodes, so one must make room
				w.watchers[(v.index+1)%len(w.watchers)].end()
			}
		}
		if wrong != "" {
			w.violatef(checker, "watcher %d: %s", v.index, wrong)
		}
	}
}

// findMismatch describes the first of the keys for which the watcher's values differ from those on the disks.
// It returns an empty string if there is none.
func (v *watcher) findMismatch(keys []int) string {
	w, received := v.w, v.values
	byKey, err := w.scanDisks(w.runningMembers())
	w.checkDiskError(err)
	for _, k := range keys {
		key := w.key(k)
		merged := mergeAll(byKey[key], nil)
		target, _ := merged.Visible(time.Now())
		if w.plan.Mix != nil {
			target, _ = coordinator.VisibleValues(w.plan.Mix.Bucket.Policy, merged, time.Now())
		}
		var want, got []uint64
		for _, v := range target {
			want = append(want, v.Value.Checksum)
		}
		for _, v := range received[key.Name] {
			if !v.Value.Expired(time.Now()) {
				got = append(got, v.Value.Checksum)
			}
		}
		slices.Sort(want)
		slices.Sort(got)
		if !slices.Equal(want, got) {
			return fmt.Sprintf("k%d has %d values %v, but the watcher received %d values %v",
				k, len(want), w.writersOf(k, want), len(got), w.writersOf(k, got))
		}
	}
	return ""
}

func (w *world) writersOf(k int, checksums []uint64) (all []int) {
	for _, sum := range checksums {
		id, _ := w.writerOf(k, kv.Sibling{Kind: kv.KindValue, Checksum: sum})
		all = append(all, id)
	}
	return all
}
