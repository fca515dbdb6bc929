package vclock

import (
	"maps"
	"testing"

	"pgregory.net/rapid"
)

// This file compares Set with a reference model that keeps the whole history, and has no actors, counters,
// clocks or dots. A write is an event that carries the set of events its author had seen. A replica is the
// set of events that it has received. A value is replaced if the replica has a later event that had seen it.
// The model is simple enough to be obviously correct.

type event int

type history map[event]bool

func (h history) with(o history) history {
	u := maps.Clone(h)
	maps.Copy(u, o)
	return u
}

// replicaState is the state of a replica, both as a Set and in the reference model.
type replicaState struct {
	set   Set[event]
	model history
}

// context is a client's causal context, both as a Clock and in the reference model.
type context struct {
	clock Clock
	model history
}

type world struct {
	seen     []history // for each event, the events that its author had seen
	dots     []Dot     // dot of each event
	replicas []replicaState
	actors   []Actor // current actor of each replica
	minted   Actor
	// sent holds every state that a replica has sent or had on an old disk. Each may arrive at any time, in
	// any order, repeatedly, or never.
	sent     []replicaState
	contexts []context // every context that a client has read; the first is empty
}

func newWorld(replicas int) *world {
	w := &world{contexts: []context{{nil, history{}}}, sent: []replicaState{{model: history{}}}}
	for range replicas {
		w.replicas = append(w.replicas, replicaState{model: history{}})
		w.actors = append(w.actors, 0)
		w.reboot(len(w.actors) - 1)
	}
	return w
}

// reboot simulates a restart of replica i, which then writes under a new actor id.
func (w *world) reboot(i int) {
	w.minted++
	// Scramble the counter, so that new actor ids sort between older ones instead of always last.
	w.actors[i] = w.minted * 0x9e3779b97f4a7c15
}

func (w *world) write(t *rapid.T, i int, c context) {
	e := event(len(w.seen))
	set, dot := w.replicas[i].set.Write(c.clock, w.actors[i], e)
	for other, d := range w.dots {
		if d == dot {
			t.Fatalf("events %d and %d were both given dot %v", other, e, dot)
		}
	}
	w.seen, w.dots = append(w.seen, c.model), append(w.dots, dot)
	w.replicas[i] = replicaState{set, w.replicas[i].model.with(c.model).with(history{e: true})}
}

func (k replicaState) merge(o replicaState) replicaState {
	return replicaState{k.set.Merge(o.set), k.model.with(o.model)}
}

// live returns the events of h that no other event of h has replaced.
func (w *world) live(h history) history {
	live := maps.Clone(h)
	for later := range h {
		for e := range w.seen[later] {
			delete(live, e)
		}
	}
	return live
}

// check compares the Set of k with its reference model.
func (w *world) check(t *rapid.T, k replicaState) {
	live := history{}
	for _, v := range k.set.Live {
		live[v.Value] = true
		if v.Dot != w.dots[v.Value] || !k.set.Clock.Covers(v.Dot) {
			t.Fatalf("event %d has the wrong or uncovered dot %v in %v", v.Value, v.Dot, k.set)
		}
	}
	if want := w.live(k.model); !maps.Equal(live, want) {
		t.Fatalf("live: %v, want %v", live, want)
	}
	for a := range live {
		for b := range live {
			if w.seen[a][b] {
				t.Fatalf("false sibling: the author of %d had seen %d", a, b)
			}
		}
	}
	for e, d := range w.dots {
		if k.set.Clock.Covers(d) != k.model[event(e)] {
			t.Fatalf("clock %v covers %d: %v, want %v", k.set.Clock, e, !k.model[event(e)], k.model[event(e)])
		}
	}
}

// TestSetAgreesWithHistories compares Set with the reference model under random schedules. They include
// writes with fresh, stale, merged and empty contexts, lost, delayed and duplicated messages, reboots, and
// rolled-back disks.
func TestSetAgreesWithHistories(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		w := newWorld(rapid.IntRange(1, 4).Draw(t, "replicas"))
		replica := rapid.IntRange(0, len(w.replicas)-1)
		anySent := func(t *rapid.T) replicaState { return rapid.SampledFrom(w.sent).Draw(t, "sent") }
		anyContext := func(t *rapid.T) context { return rapid.SampledFrom(w.contexts).Draw(t, "context") }
		read := func(i int) context { return context{w.replicas[i].set.Clock, w.replicas[i].model} }

		t.Repeat(map[string]func(*rapid.T){
			"read": func(t *rapid.T) {
				w.contexts = append(w.contexts, read(replica.Draw(t, "at")))
			},
			"unite contexts": func(t *rapid.T) {
				a, b := anyContext(t), anyContext(t)
				w.contexts = append(w.contexts, context{a.clock.Merge(b.clock), a.model.with(b.model)})
			},
			"write": func(t *rapid.T) {
				w.write(t, replica.Draw(t, "at"), anyContext(t))
			},
			"write blindly": func(t *rapid.T) {
				w.write(t, replica.Draw(t, "at"), w.contexts[0])
			},
			"read and write": func(t *rapid.T) {
				i := replica.Draw(t, "at")
				w.write(t, i, read(i))
			},
			"send": func(t *rapid.T) {
				w.sent = append(w.sent, w.replicas[replica.Draw(t, "from")])
			},
			"receive": func(t *rapid.T) {
				i := replica.Draw(t, "at")
				w.replicas[i] = w.replicas[i].merge(anySent(t))
			},
			"reboot": func(t *rapid.T) {
				w.reboot(replica.Draw(t, "at"))
			},
			"restore": func(t *rapid.T) {
				i := replica.Draw(t, "at")
				w.replicas[i] = anySent(t)
				w.reboot(i)
			},
			"": func(t *rapid.T) {
				for _, k := range w.replicas {
					w.check(t, k)
				}
			},
		})
		w.converge(t)
		w.checkMergeLaws(t, anySent)
	})
}

// converge merges every replica with every other. It checks that all are then equal, and that each known
// write is live unless a later write has seen it.
func (w *world) converge(t *rapid.T) {
	all := w.replicas[0]
	for _, k := range w.replicas[1:] {
		all = all.merge(k)
	}
	w.check(t, all)
	for i, k := range w.replicas {
		for j := range w.replicas {
			k = k.merge(w.replicas[(i+j)%len(w.replicas)])
		}
		if !equal(k.set, all.set) {
			t.Fatalf("replica %d ended as %v, others as %v", i, k.set, all.set)
		}
	}
}

// checkMergeLaws checks the algebraic laws of Merge on three states that occurred in the run.
func (w *world) checkMergeLaws(t *rapid.T, state func(*rapid.T) replicaState) {
	a, b, c := state(t), state(t), state(t)
	w.check(t, a.merge(b).merge(c))
	if !equal(a.set.Merge(b.set), b.set.Merge(a.set)) {
		t.Fatal("not commutative")
	}
	if !equal(a.set.Merge(b.set).Merge(c.set), a.set.Merge(b.set.Merge(c.set))) {
		t.Fatal("not associative")
	}
	if ab := a.set.Merge(b.set); !equal(a.set.Merge(a.set), a.set) || !equal(ab.Merge(b.set), ab) || !equal(ab.Merge(a.set), ab) {
		t.Fatal("not idempotent")
	}
}
