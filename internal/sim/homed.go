package sim

import (
	"context"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// Increment adds one to a number, and is answered what that comes to.
const Increment OpKind = "increment"

// HomedBucket has the one key of scene homed.
const HomedBucket = "homed"

// buildHomed has clients of all nodes take numbers by programs and by increments, in a bucket with
// homes, while the owners fail, the first one most. The bucket may have got its homes before, or
// gets them while clients increment.
func (s *sceneBuilder) buildHomed() {
	s.HomedKey = s.key + 1
	layout := initialView(s.Nodes).Newest()
	owners := layout.Owners(layout.Partition(s.Plan.Key(s.key).Hash()))
	change := Fault{For: 1, Kind: EnableHomes, Node: s.rng.IntN(s.Nodes)}
	switched := s.rng.IntN(4) == 0
	if switched {
		change.At = s.start + s.between(0, 4*time.Second)
	} else {
		s.start += 100 * time.Millisecond
	}
	s.Faults = append(s.Faults, change)
	for range 6 + s.rng.IntN(14) {
		at := s.between(0, 8*time.Second)
		for client := range 3 {
			o := s.addOp(at+s.between(0, 8*time.Millisecond), Increment, s.rng.IntN(s.Nodes), 2)
			o.Client, o.Context, o.BucketDefaults, o.Timeout = o.Client+client, NoContext, true, s.between(time.Second, 5*time.Second)|1
			if !switched && s.flipCoin() { // a program would replace what increments add that it cannot see yet
				o.Kind = TakeNumber
				continue
			}
			o.HasWriteID = !switched && s.flipCoin() // homes know no ids from before them
			o.Retry = o.HasWriteID && s.flipCoin()
		}
	}
	s.addOwnerFaults(owners[:3])
}

// addOwnerFaults has owners of the key fail one after the other, or at once. One disk at most is lost.
func (s *sceneBuilder) addOwnerFaults(owners []kv.NodeID) {
	kinds := []FaultKind{Isolate, Cut, CutOneWay, Pause, Kill, Lag, SlowDisk, CommitError}
	if !s.bitRot && s.flipCoin() {
		at := s.between(0, 7*time.Second)
		s.addFault(at, at+s.between(time.Millisecond, time.Second), Wipe, int(owners[s.rng.IntN(3)])-1, 0)
	}
	for range 1 + s.rng.IntN(6) {
		at, victim := s.between(0, 7*time.Second), max(0, s.rng.IntN(5)-2)
		other := (victim + 1 + s.rng.IntN(2)) % 3
		s.addFault(at, at+s.between(20*time.Millisecond, 2*time.Second), kinds[s.rng.IntN(len(kinds))], int(owners[victim])-1, int(owners[other])-1)
	}
}

// enableHomes gives the bucket its homes. It tries again until all members know.
func (w *world) enableHomes(f Fault) {
	again := func() {
		w.sched.Schedule(w.sched.Now()+200*time.Millisecond, "homes once more", func() { w.enableHomes(f) })
	}
	m := w.machines[f.Node]
	if m.process == nil {
		again()
		return
	}
	core := m.process.Core
	w.requests.Go(func() {
		ctx, cancel := context.WithTimeout(context.Background(), operatorTimeout)
		defer cancel()
		unheard, err := core.PutBucket(ctx, HomedBucket, bucket.Change{Policy: bucket.LWW, Home: true})
		w.sched.Post("homes at "+m.name, func(uint64) {
			w.sched.Tracef("%s: homes, unheard %v, %v", m.name, unheard, err)
			if err != nil || len(unheard) > 0 {
				again()
				return
			}
			w.history.HomesEnabledAt = w.history.NextSeq()
		})
	})
}

// checkNumberAtHome judges a number that the home of a key gave, or that is shown in the end: each is
// given once, in order, and one for each request that was answered before.
func (h *History) checkNumberAtHome(r *Operation) []Violation {
	if h.HomesEnabledAt == 0 || r.Begin < h.HomesEnabledAt {
		return nil
	}
	before, possible, forgotten := uint64(0), uint64(0), false
	for _, w := range h.numberRequests(r.Key) {
		if h.mayBeForgotten(w) {
			forgotten = true
			continue
		}
		possible += countIf(w.Outcome != OK || w.Begin < h.HomesEnabledAt || w.Number <= r.Number)
		before += countIf(w != r && w.Outcome == OK && w.End < r.Begin)
		if out := r.checkNumberOrder(w); out != nil && w.Begin > h.HomesEnabledAt {
			return out
		}
	}
	if !forgotten && (r.Number > possible || r.Number < before) {
		return []Violation{NewViolation("turns", "#%d was given or shown %d: %d were taken before, and %d at most", r.ID, r.Number, before, possible)}
	}
	return nil
}

// numberRequests returns the requests to which numbers of a key may have been given.
func (h *History) numberRequests(key int) []*Operation {
	return slices.DeleteFunc(slices.Clone(h.Ops), func(w *Operation) bool { return w == nil || w.Key != key || !w.mayHaveTaken() })
}

func countIf(counts bool) uint64 {
	if counts {
		return 1
	}
	return 0
}

// mayBeForgotten reports whether what was answered may be lost: a quorum of disks has lost something
// since, or one did that cannot have noticed.
func (h *History) mayBeForgotten(w *Operation) bool {
	losers := 0
	for _, losses := range h.losses {
		since := func(l DiskLoss) bool { return l.at > w.Begin && !l.Unsynced }
		if slices.ContainsFunc(losses, since) {
			losers++
		}
		if slices.ContainsFunc(losses, func(l DiskLoss) bool { return since(l) && l.Unnoticed }) {
			return true
		}
	}
	return losers > 1
}
