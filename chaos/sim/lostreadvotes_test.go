package sim

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/chaos/sim/virtual"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// startRead begins a plain read, and returns once nearby replicas have replied.
func (s *readScene) startRead(m *machine) (await func() (string, error)) {
	r, c := s.run, m.process.Coordinator()
	var value string
	var err error
	hasEnded := false
	r.requests.Go(func() {
		value, err = s.reader(context.Background(), c, s.key)
		r.sched.Post("the read ends", func(uint64) { hasEnded = true })
	})
	r.wait(100 * time.Millisecond)
	return func() (string, error) {
		r.sched.Run(func() bool { return hasEnded })
		return value, err
	}
}

// The home returns an uncommitted write, and loses its disk. After it has caught up, a delayed copy reaches the other voter.
func TestVoteLostDuringPlainRead(t *testing.T) {
	playReadSceneOn(t, 4, func(s *readScene) {
		r, outsider := s.run, s.run.owners[3]
		r.net.Drops = isRepair
		s.strandWrite(s.home, "SET", s.key.Name, "new")()
		r.wait(5 * time.Second)
		r.repairRecord(s.home, s.third, s.key, 3*time.Second)
		resumeSecond := r.net.Stall(linksBetween(outsider, s.second)...)
		resumeThird := r.net.Stall(linksBetween(outsider, s.third)...)
		await := s.startRead(outsider)
		r.wait(400 * time.Millisecond)
		r.injectCrash(plan.Fault{Kind: plan.Wipe}, s.home)()
		r.net.Drops = nil
		if r.waitForRepairs(); !s.home.isInSync() {
			s.t.Fatal("the home has not caught up in time")
		}
		resumeThird()
		seen, err := await()
		s.third.crash(loseNothing, true)
		resumeSecond()
		if later := s.readValue(s.second); err != nil || later != seen {
			s.t.Errorf("a read returned %q (%v), and a later one %q", seen, err, later)
		}
	})
}

// A read that needs a distant replica confirms its nearby vote, which costs no second long round trip.
func TestDistantReadConfirmsNearbyVote(t *testing.T) {
	const roundTrip = 400 * time.Millisecond
	for _, rank := range []int{0, 3} { // the coordinator is the nearby replica, or no replica at all
		playReadSceneOn(t, 4, func(s *readScene) {
			r, at := s.run, s.run.owners[rank]
			r.net.Distance = func(a, b kv.NodeID) time.Duration {
				if (a == s.third.id) != (b == s.third.id) {
					return roundTrip
				}
				return 0
			}
			r.startFault(plan.Kill, s.second, nil, time.Hour)
			r.wait(30 * time.Second)
			took := make([]time.Duration, 32)
			for i := range took {
				began := r.sched.Now()
				s.readValue(at)
				took[i] = r.sched.Now() - began
			}
			if slices.Min(took) > roundTrip*3/2 { // a hedged batch starts over
				s.t.Errorf("reads took %v", took)
			}
			await := s.startRead(at)
			if err := r.runRequest("lose data", func(context.Context) error { return s.home.process.Tracker().RecordDamage() }); err != nil {
				s.t.Fatal(err)
			}
			if _, err := await(); err == nil {
				s.t.Error("the read counts a replica that has lost data since its reply")
			}
		})
	}
}

func TestVoteLostDuringSharedRead(t *testing.T) {
	playStepScene(t, 1, func(s stepScene) {
		reader := s.owners[2]
		for _, m := range s.owners[:2] {
			s.net.AddLag(virtual.Link{From: m.id, To: reader.id}, 40*time.Millisecond)
		}
		for _, losesData := range []bool{false, true} {
			reads := []coordinator.ValueRead{{Name: "k"}}
			s.runClients(func() {
				reader.process.Coordinator().ReadValues(s.t.Context(), coordinator.Options{}, s.databases[wholeDB], reads)
			}, func() {
				if s.pauseClient(time.Millisecond); losesData && reader.process.Tracker().RecordDamage() != nil {
					s.t.Error("the loss was not recorded")
				}
			})
			if reads[0].Done == losesData {
				s.t.Errorf("with losesData=%t, the read returned %+v", losesData, reads[0])
			}
		}
	})
}
