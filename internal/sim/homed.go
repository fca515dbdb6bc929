package sim

import (
	"context"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

const (
	// Increment adds one to a number, and is answered what that comes to.
	Increment Kind = "increment"
	// Home is no fault: a node gives homes to the keys of the bucket that has one key.
	Home FaultKind = "home"
)

// homedBucket has the one key of scene homed.
const homedBucket = "homed"

// homed has clients of all nodes take numbers by programs and by increments, in a bucket with
// homes, while the owners fail, the first one most. The bucket may have got its homes before, or
// gets them while clients increment.
func (s *stage) homed() {
	s.Homed = s.key + 1
	layout := viewOf(s.Nodes).Newest()
	owners := layout.Owners(layout.Partition(s.Plan.key(s.key).Hash()))
	change := Fault{For: 1, Kind: Home, Node: s.rng.IntN(s.Nodes)}
	switched := s.rng.IntN(4) == 0
	if switched {
		change.At = s.from + s.between(0, 4*time.Second)
	} else {
		s.from += 100 * time.Millisecond
	}
	s.Faults = append(s.Faults, change)
	for range 6 + s.rng.IntN(14) {
		at := s.between(0, 8*time.Second)
		for client := range 3 {
			o := s.op(at+s.between(0, 8*time.Millisecond), Increment, s.rng.IntN(s.Nodes), 2)
			o.Client, o.Context, o.Plain, o.Timeout = o.Client+client, NoContext, true, s.between(time.Second, 5*time.Second)|1
			if !switched && s.flip() { // a program would replace what increments add that it cannot see yet
				o.Kind = Take
				continue
			}
			o.WriteID = !switched && s.flip() // homes know no ids from before them
			o.Retry = o.WriteID && s.flip()
		}
	}
	s.failOwners(owners[:3])
}

// failOwners has owners of the key fail one after the other, or at once. One disk at most is lost.
func (s *stage) failOwners(owners []kv.NodeID) {
	kinds := []FaultKind{Isolate, Cut, CutOneWay, Pause, Kill, Lag, SlowDisk, CommitError}
	if !s.rots && s.flip() {
		at := s.between(0, 7*time.Second)
		s.fault(at, at+s.between(time.Millisecond, time.Second), Wipe, int(owners[s.rng.IntN(3)])-1, 0)
	}
	for range 1 + s.rng.IntN(6) {
		at, victim := s.between(0, 7*time.Second), max(0, s.rng.IntN(5)-2)
		other := (victim + 1 + s.rng.IntN(2)) % 3
		s.fault(at, at+s.between(20*time.Millisecond, 2*time.Second), kinds[s.rng.IntN(len(kinds))], int(owners[victim])-1, int(owners[other])-1)
	}
}

// home gives the bucket its homes. It tries again until all members know.
func (w *world) home(f Fault) {
	again := func() { w.gate.schedule(w.gate.now()+200*time.Millisecond, "homes once more", func() { w.home(f) }) }
	m := w.machines[f.Node]
	if m.process == nil {
		again()
		return
	}
	core := m.process.Core
	w.requests.Go(func() {
		ctx, cancel := context.WithTimeout(context.Background(), orderTime)
		defer cancel()
		unheard, err := core.PutBucket(ctx, homedBucket, bucket.Change{Policy: bucket.LWW, Home: true})
		w.gate.post("homes at "+m.name, func(uint64) {
			w.gate.notef("%s: homes, unheard %v, %v", m.name, unheard, err)
			if err != nil || len(unheard) > 0 {
				again()
				return
			}
			w.history.homed = w.history.moment()
		})
	})
}

// checkHomed judges a number that the home of a key gave, or that is shown in the end: each is
// given once, in order, and one for each request that was answered before.
func (h *history) checkHomed(r *record) []Violation {
	if h.homed == 0 || r.begin < h.homed {
		return nil
	}
	before, possible, forgotten := uint64(0), uint64(0), false
	for _, w := range h.takersOf(r.Key) {
		if h.forgets(w) {
			forgotten = true
			continue
		}
		possible += one(w.outcome != OK || w.begin < h.homed || w.sum <= r.sum)
		before += one(w != r && w.outcome == OK && w.end < r.begin)
		if out := r.outOfTurn(w); out != nil && w.begin > h.homed {
			return out
		}
	}
	if !forgotten && (r.sum > possible || r.sum < before) {
		return []Violation{violation("turns", "#%d was given or shown %d: %d were taken before, and %d at most", r.ID, r.sum, before, possible)}
	}
	return nil
}

// takersOf returns the requests to which numbers of a key may have been given.
func (h *history) takersOf(key int) []*record {
	return slices.DeleteFunc(slices.Clone(h.records), func(w *record) bool { return w == nil || w.Key != key || !w.mayHaveTaken() })
}

func one(counts bool) uint64 {
	if counts {
		return 1
	}
	return 0
}

// forgets reports whether what was answered may be lost: a quorum of disks has lost something
// since, or one did that cannot have noticed.
func (h *history) forgets(w *record) bool {
	losers := 0
	for _, losses := range h.losses {
		since := func(l loss) bool { return l.at > w.begin && !l.unsynced }
		if slices.ContainsFunc(losses, since) {
			losers++
		}
		if slices.ContainsFunc(losses, func(l loss) bool { return since(l) && l.silent }) {
			return true
		}
	}
	return losers > 1
}
