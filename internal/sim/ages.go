package sim

import (
	"math/rand/v2"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/reap"
)

const (
	// IDMemory is after how long attempts at a write are taken to have ended in
	// plans that age: far more than the retries of a client take, and longer than
	// faults can hold a message up.
	IDMemory = 20 * time.Second
	// maxAgingFault bounds faults in plans that age.
	maxAgingFault = 3 * time.Second
	// MinTTL is the shortest time to live that is taken.
	MinTTL = coordinator.MinTTL
)

// withAging makes a plan long enough for rounds of reaping.
func (p Plan) withAging(rng *rand.Rand) Plan {
	p.Length = time.Duration(2+rng.IntN(4))*(IDMemory+4*time.Second) + 4*time.Second
	p.Repairs.ReapEvery = time.Duration(100+rng.IntN(2000)) * time.Millisecond
	p.Repairs.Reap = reap.Rules{
		After: time.Duration(1+rng.IntN(2000)) * time.Millisecond, Skew: time.Duration(1+rng.IntN(500)) * time.Millisecond,
		IDMemory: IDMemory, FoldEntries: 1 + rng.IntN(2), FoldTotals: 1,
		FoldQuiet: time.Duration(1+rng.IntN(1000)) * time.Millisecond,
	}
	return p
}

// drawSlowPeriods are faults that stretch the rounds of reaping, so that writes come
// between their steps, and messages from before them come after.
func (p Plan) drawSlowPeriods(rng *rand.Rand) []Fault {
	var faults []Fault
	for at := time.Duration(0); at < p.Length; at += IDMemory + p.Repairs.Reap.After {
		faults = append(faults, Fault{At: at, For: maxAgingFault, Kind: SlowNet, Size: rng.Float64()})
	}
	return faults
}

// alignOpsWithReaping moves most operations to the moments at which what was done a while
// before is reaped, and has values expire.
func (p Plan) alignOpsWithReaping(rng *rand.Rand) {
	for i := range p.Ops {
		o := &p.Ops[i]
		if rng.IntN(10) > 0 {
			moments := int64(p.Length / IDMemory)
			o.At = time.Duration(rng.Int64N(moments))*(IDMemory+p.Repairs.Reap.After) + time.Duration(rng.Int64N(int64(3*time.Second)))
		}
		if o.Kind == Write && rng.IntN(3) == 0 {
			o.TTL = MinTTL + time.Duration(rng.Int64N(int64(6*time.Second)))
		}
		if o.Kind == Write && rng.IntN(3) == 0 {
			o.Kind, o.TTL, o.Large, o.HasWriteID, o.Condition, o.Context = Delete, 0, false, true, Always, LastContext
		}
	}
}

// hasClockFaults reports whether a clock is wrong in the plan, which therefore cannot age.
func (p Plan) hasClockFaults() bool {
	return slices.ContainsFunc(p.Faults, func(f Fault) bool { return f.Kind == ClockJump || f.Kind == ClockDrift })
}

// buildRevived deletes a value, waits until the delete is reaped, and sets an owner back to a disk that has the value. It
// begins after all other faults: beside one, nothing is promised of a disk that was set back.
func (s *sceneBuilder) buildRevived() {
	if length := s.Length; !s.Aging {
		*s.Plan = s.withAging(s.rng)
		s.Aging, s.Length = true, length
	}
	for _, f := range s.Faults {
		s.start = max(s.start, f.At+f.For+2*time.Second)
	}
	owners := s.shuffledOwners()
	s.addOp(10*time.Millisecond, Write, owners[1], 3)
	s.addOp(time.Second, Delete, owners[1], 3).HasWriteID = true
	saved, at := s.between(300*time.Millisecond, 900*time.Millisecond), IDMemory+s.between(6*time.Second, 12*time.Second)
	back := at + s.between(time.Millisecond, time.Second)
	s.addFault(at, back, Rollback, owners[0], owners[1]).Size = float64(s.start+saved) / float64(s.start+at)
	s.addOp(back+s.between(time.Second, 3*time.Second), Read, owners[0], 2).Context = NoContext
}

// MayHaveVanished reports whether a write may have left no trace by now: a value that has
// expired, or a delete that was reaped.
func (h *History) MayHaveVanished(w *Operation) bool {
	switch {
	case !h.aging || w.Begin == 0:
		return false
	case w.Kind == Delete:
		return h.now() >= w.BeginTime+IDMemory
	}
	return w.TTL > 0 && h.now() >= w.BeginTime+w.TTL-h.plan.ExpiryTolerance()
}
