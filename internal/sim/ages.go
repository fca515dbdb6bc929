package sim

import (
	"math/rand/v2"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/reap"
)

const (
	// idMemory is after how long attempts at a write are taken to have ended in
	// plans that age: far more than the retries of a client take, and longer than
	// faults can hold a message up.
	idMemory = 20 * time.Second
	// longestFault bounds faults in plans that age.
	longestFault = 3 * time.Second
	// shortestTTL is the shortest time to live that is taken.
	shortestTTL = coordinator.MinTTL
)

// age makes a plan long enough for rounds of reaping.
func (p Plan) age(rng *rand.Rand) Plan {
	p.Length = time.Duration(2+rng.IntN(4))*(idMemory+4*time.Second) + 4*time.Second
	p.Repairs.ReapEvery = time.Duration(100+rng.IntN(2000)) * time.Millisecond
	p.Repairs.Reap = reap.Rules{
		After: time.Duration(1+rng.IntN(2000)) * time.Millisecond, Skew: time.Duration(1+rng.IntN(500)) * time.Millisecond,
		IDMemory: idMemory, FoldEntries: 1 + rng.IntN(2), FoldTotals: 1,
		FoldQuiet: time.Duration(1+rng.IntN(1000)) * time.Millisecond,
	}
	return p
}

// slowness are faults that stretch the rounds of reaping, so that writes come
// between their steps, and messages from before them come after.
func (p Plan) slowness(rng *rand.Rand) []Fault {
	var faults []Fault
	for at := time.Duration(0); at < p.Length; at += idMemory + p.Repairs.Reap.After {
		faults = append(faults, Fault{At: at, For: longestFault, Kind: SlowNet, Size: rng.Float64()})
	}
	return faults
}

// season moves most operations to the moments at which what was done a while
// before is reaped, and has values expire.
func (p Plan) season(rng *rand.Rand) {
	for i := range p.Ops {
		o := &p.Ops[i]
		if rng.IntN(10) > 0 {
			moments := int64(p.Length / idMemory)
			o.At = time.Duration(rng.Int64N(moments))*(idMemory+p.Repairs.Reap.After) + time.Duration(rng.Int64N(int64(3*time.Second)))
		}
		if o.Kind == Write && rng.IntN(3) == 0 {
			o.TTL = shortestTTL + time.Duration(rng.Int64N(int64(6*time.Second)))
		}
		if o.Kind == Write && rng.IntN(3) == 0 {
			o.Kind, o.TTL, o.Large, o.WriteID, o.Condition, o.Context = Delete, 0, false, true, Always, LastContext
		}
	}
}

// skewed reports whether a clock is wrong in the plan, which therefore cannot age.
func (p Plan) skewed() bool {
	return slices.ContainsFunc(p.Faults, func(f Fault) bool { return f.Kind == ClockJump || f.Kind == ClockDrift })
}

// revived deletes a value, waits until the delete is reaped, and sets an owner back to a disk that has the value. It
// begins after all other faults: beside one, nothing is promised of a disk that was set back.
func (s *stage) revived() {
	if length := s.Length; !s.Ages {
		*s.Plan = s.age(s.rng)
		s.Ages, s.Length = true, length
	}
	for _, f := range s.Faults {
		s.from = max(s.from, f.At+f.For+2*time.Second)
	}
	cast := s.owners()
	s.op(10*time.Millisecond, Write, cast[1], 3)
	s.op(time.Second, Delete, cast[1], 3).WriteID = true
	saved, at := s.between(300*time.Millisecond, 900*time.Millisecond), idMemory+s.between(6*time.Second, 12*time.Second)
	back := at + s.between(time.Millisecond, time.Second)
	s.fault(at, back, Rollback, cast[0], cast[1]).Size = float64(s.from+saved) / float64(s.from+at)
	s.op(back+s.between(time.Second, 3*time.Second), Read, cast[0], 2).Context = NoContext
}

// gone reports whether a write may have left no trace by now: a value that has
// expired, or a delete that was reaped.
func (h *history) gone(w *record) bool {
	switch {
	case !h.ages || w.begin == 0:
		return false
	case w.Kind == Delete:
		return h.now() >= w.since+idMemory
	}
	return w.TTL > 0 && h.now() >= w.since+w.TTL-h.plan.leeway()
}
