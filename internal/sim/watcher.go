package sim

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/watch"
	"github.com/starling-kv/starling/kv"
)

// watcher is a client that watches the bucket of most keys from the beginning to the end, and loses its
// connection again and again. Each time it goes on at another node with the cursor that it got last. In
// the end it must know of each key what there is, though it never reads one.
type watcher struct {
	w      *world
	cursor watch.Cursor
	view   map[string][]coordinator.Value // by the names of keys: what it was told last
	calls  int
	stays  bool // it keeps its connection from now on
	end    func()
	resets int
	events int
}

func (w *world) watch() *watcher {
	v := &watcher{w: w, view: make(map[string][]coordinator.Value), end: func() {}}
	v.connect()
	return v
}

// draw returns a number for the present connection.
func (v *watcher) draw(about uint64) uint64 {
	return mix(v.w.plan.Seed, saltWatch, uint64(v.calls), about)
}

// connect watches at some node, for a while.
func (v *watcher) connect() {
	w := v.w
	v.calls++
	m := w.machines[v.draw(1)%uint64(len(w.machines))]
	if _, paused := w.net.paused(m.id); paused || m.process == nil || m.lost {
		v.later(20*time.Millisecond + time.Duration(v.draw(2)%uint64(20*time.Millisecond)))
		return
	}
	p, call, over := m.process, v.calls, false
	ctx, cancel := context.WithCancel(p.endpoint.process)
	v.end = cancel
	name := fmt.Sprintf("watcher at %s, call %d", m.name, call)
	told := 0
	take := func(events []*watch.Event, c watch.Cursor) error { //nolint:unparam // as it is called
		told++
		w.gate.post(fmt.Sprintf("%s, events %06d", name, told), func(uint64) {
			if !over && !p.endpoint.isDead() {
				v.take(events, c)
			}
		})
		return nil
	}
	from := v.cursor
	w.requests.Go(func() {
		err := p.Watch(ctx, watch.Query{Bucket: keyOf(0).Bucket}, from, take)
		w.gate.post("end of "+name, func(uint64) {
			cancel()
			w.gate.notef("end of %s: %v", name, err)
			over = true
			v.later(10*time.Millisecond + time.Duration(v.draw(3)%uint64(40*time.Millisecond)))
		})
	})
	if !v.stays {
		w.gate.schedule(w.gate.now()+time.Duration(v.draw(4)%uint64(3*time.Second)), "cut "+name, func() {
			if !v.stays {
				over = true
				cancel()
			}
		})
	}
}

func (v *watcher) later(after time.Duration) {
	v.w.gate.schedule(v.w.gate.now()+after, fmt.Sprintf("watcher goes on after call %d", v.calls), func() {
		if !v.w.stopped {
			v.connect()
		}
	})
}

// take notes what the watcher is told.
func (v *watcher) take(events []*watch.Event, c watch.Cursor) {
	for _, e := range events {
		v.events++
		if e.Reset {
			v.resets++
			clear(v.view)
			continue
		}
		v.view[e.Key] = e.Got.Values
		v.w.gate.notef("watcher hears of %s: %v", e.Key, e.Got.Values)
	}
	v.cursor = c
	v.w.gate.notef("watcher is at %v", c)
}

// watchPatience is how long the watcher may take to hear of all that a healed cluster holds.
const watchPatience = 2 * time.Minute

// judgeWatcher checks that the watcher knows what there is.
func (w *world) judgeWatcher() {
	if w.watcher == nil {
		return
	}
	w.watcher.stays = true
	wrong := ""
	for begun := w.gate.now(); w.gate.now()-begun < watchPatience; w.wait(time.Second) {
		if wrong = w.misled(); wrong == "" {
			return
		}
	}
	w.violatef("watch", "%s", wrong)
}

// misled returns what the watcher believes and is wrong.
func (w *world) misled() string {
	byKey, err := w.heldRecords()
	w.must(err)
	for k := range w.plan.Keys {
		key := w.key(k)
		if w.typedKey(k) || key.Bucket != keyOf(0).Bucket || w.history.losesSome(k) {
			continue
		}
		merged := mergeAll(byKey[key], nil)
		there, _ := merged.Visible(time.Now())
		var want, told []uint64
		for _, v := range there {
			want = append(want, v.Value.Checksum)
		}
		for _, v := range w.watcher.view[key.Name] {
			if !v.Value.Expired(time.Now()) {
				told = append(told, v.Value.Checksum)
			}
		}
		slices.Sort(want)
		slices.Sort(told)
		if !slices.Equal(want, told) {
			return fmt.Sprintf("k%d has %d values, %v, and the watcher was told of %d, %v",
				k, len(want), w.visible(k, merged).list(), len(told), w.toldOf(k, told))
		}
	}
	return ""
}

func (w *world) toldOf(k int, checksums []uint64) (all []int) {
	for _, sum := range checksums {
		id, _ := w.wrote(k, kv.Sibling{Kind: kv.KindValue, Checksum: sum})
		all = append(all, id)
	}
	return all
}

// losesSome reports whether disks may have lost what they had of a key.
func (h *history) losesSome(k int) (loses bool) {
	h.writes(k, func(r *record) {
		loses = loses || h.mayBeLost(r) || len(h.losses) > 0 && r.outcome != OK
	})
	return loses
}
