package membership

import (
	"math/rand/v2"
	"slices"
	"strconv"
	"testing"
	"time"

	"pgregory.net/rapid"
)

func noJitter() uint64 { return 0 }

func TestContactSchedule(t *testing.T) {
	start := time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)
	at := start.Add
	a := newContactSchedule(noJitter) // without jitter, every delay is the maximum
	missing := []contactRequest{{address: "x"}}

	expect := func(now time.Duration, wanted []contactRequest, due []string, wake time.Duration) {
		t.Helper()
		gotDue, gotWake := a.takeDue(at(now), wanted, 8)
		wantWake := time.Time{}
		if wake != 0 {
			wantWake = at(wake)
		}
		if !slices.Equal(gotDue, due) || !gotWake.Equal(wantWake) {
			t.Fatalf("at %v: due %q, wake %v; want %q, %v", now, gotDue, gotWake, due, wantWake)
		}
	}

	expect(0, missing, nil, 2*time.Second)
	expect(2*time.Second, missing, []string{"x"}, 0)
	expect(2500*time.Millisecond, missing, nil, 0) // x is not returned again while the attempt to reach it is running
	a.markFinished(at(3*time.Second), "x")
	expect(3*time.Second, missing, nil, 6500*time.Millisecond)
	// An urgent request for y must be due immediately, although x is still backing off.
	both := []contactRequest{{address: "x"}, {address: "y", urgent: true, cause: 7}}
	expect(4*time.Second, both, []string{"y"}, 6500*time.Millisecond)
	a.markFinished(at(5*time.Second), "y")
	// When the reason for contacting y changes, the retry delay for y must start over.
	both[1].cause = 8
	expect(5*time.Second, both, []string{"y"}, 6500*time.Millisecond)
	// An address that is no longer wanted leaves the schedule, but not while an attempt to reach it is
	// running.
	expect(6*time.Second, nil, nil, 0)
	if len(a.entries) != 1 || !a.entries["y"].busy {
		t.Errorf("entries %v, want only y", a.entries)
	}
	a.markFinished(at(7*time.Second), "y")
	a.markFinished(at(7*time.Second), "unknown")
	expect(7*time.Second, nil, nil, 0)
	if len(a.entries) != 0 {
		t.Errorf("entries %v, want none", a.entries)
	}
}

// The schedule must retry each wanted address at most maxBackoff after the previous attempt ended. It must
// never run more attempts concurrently than the limit allows.
func TestContactScheduleKeepsTrying(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		rng := rand.New(rand.NewPCG(rapid.Uint64().Draw(t, "seed"), 0))
		a := newContactSchedule(rng.Uint64)
		limit := rapid.IntRange(1, 4).Draw(t, "room")
		addresses := rapid.IntRange(1, limit).Draw(t, "addresses")
		wanted := make([]contactRequest, addresses)
		now := time.Unix(0, 0)
		ready := make(map[string]time.Time) // when each address's previous contact ended
		for i := range wanted {
			wanted[i].address = strconv.Itoa(i)
			ready[wanted[i].address] = now
		}
		var busy []string
		for range 200 {
			due, wake := a.takeDue(now, wanted, limit-len(busy))
			for _, address := range due {
				if slices.Contains(busy, address) {
					t.Fatalf("%s is contacted twice at a time", address)
				}
				if late := now.Sub(ready[address]); late > maxBackoff {
					t.Fatalf("%s is contacted %v after it could be", address, late)
				}
				busy = append(busy, address)
			}
			if len(busy) > limit {
				t.Fatalf("%d contacts in progress, but the limit is %d", len(busy), limit)
			}
			// Either finish a contact, or advance the clock to the schedule's wake time.
			if len(busy) > 0 && (wake.IsZero() || rng.IntN(2) == 0) {
				ready[busy[0]] = now
				a.markFinished(now, busy[0])
				busy = busy[1:]
			} else if !wake.IsZero() {
				now = wake
			}
		}
	})
}

func TestStaleTracker(t *testing.T) {
	var d staleTracker
	known := Peer{Name: "n2", Address: "old:1", Start: 3}
	expect := func(want string) {
		t.Helper()
		if at, stale := d.staleAddress(known); stale != (want != "") || stale && at != want {
			t.Errorf("staleAddress = %q, %t; want %q", at, stale, want)
		}
	}
	expect("")
	d.noteAnnouncement("n2", announcement{start: 4, address: "new:1"})
	expect("new:1")
	known.Start, known.Address = 4, "new:1" // simulate memberlist accepting the restart announcement
	expect("")
	d.noteListing("n2", false)
	expect("new:1")
	d.noteListing("n2", true)
	expect("")
}
