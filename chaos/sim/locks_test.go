package sim

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/chaos/sim/random"
	"github.com/starling-kv/starling/chaos/sim/virtual"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/core"
)

// TestLocksWithWrongClocks lets clients repeatedly take a lock with a TTL of three seconds, through all
// nodes. One machine's clock is wrong by minutes from the start and keeps jumping, and its node restarts. No
// client may get the lock while another still holds it.
func TestLocksWithWrongClocks(t *testing.T) {
	trials.SkipUnlessSlow(t)
	const ttl, tolerance = 3 * time.Second, time.Second // tolerance is how early the lock may expire; see plan.Plan.ExpiryTolerance
	for seed := range uint64(6) {
		synctest.Test(t, func(t *testing.T) {
			repairs := core.RepairOptions{Exchange: 10 * time.Second}
			w := newWorld(plan.Plan{Seed: seed, Nodes: 3 + int(seed%3), Keys: 1, Length: time.Second, Repairs: repairs})
			defer w.stop()
			rng := random.NewRand(seed, random.SaltStepped)
			wrong := w.machines[rng.IntN(len(w.machines))]
			set := func() { wrong.clock.offset.Store(rng.Int64N(int64(20*time.Minute)) - int64(10*time.Minute)) }
			set()
			w.start()
			var taken, tried time.Duration // time of the last successful lock request, and of the last that may have succeeded
			given := 0
			for started := w.sched.Now(); w.sched.Now()-started < time.Minute; w.wait(time.Duration(rng.IntN(400)) * time.Millisecond) {
				switch rng.IntN(40) {
				case 0:
					set()
				case 1:
					wrong.crash(loseNothing, true)
					if err := wrong.start(); err != nil {
						t.Fatal(err)
					}
				}
				at, asked := w.machines[rng.IntN(len(w.machines))], w.sched.Now()
				if !at.process.IsAdmitted() {
					continue // a node that is still starting refuses requests
				}
				err := w.callCoordinator(at, func(ctx context.Context, c *coordinator.Coordinator) error {
					lock := coordinator.Op{Verb: coordinator.VerbSet, Value: []byte("ann"), Exclusive: true, Ends: at.process.Clock().EndAfter(ttl)}
					_, err := c.Mutate(ctx, coordinator.Mutation{Key: w.key(0), Ops: []coordinator.Op{lock}})
					return err
				})
				refusal, _ := errors.AsType[*kv.Error](err)
				switch after := w.sched.Now() - taken; {
				case err == nil && given > 0 && after < ttl-tolerance:
					t.Fatalf("seed %d: lock %d was granted only %v after the previous one", seed, given, after)
				case err == nil:
					taken, tried, given = asked, w.sched.Now(), given+1
				case refusal == nil || refusal.Code == kv.CodePrecondition && asked-tried > ttl+2*tolerance:
					t.Fatalf("seed %d: unexpected error %v after the last attempt that may have succeeded: %v", seed, asked-tried, err)
				case refusal.Outcome == kv.Unknown:
					tried = w.sched.Now()
				}
			}
			if given < 10 {
				t.Errorf("seed %d: only %d locks were granted in a minute", seed, given)
			}
		})
	}
}

// TestRetriedLocksHaveOneHolder lets two clients race for a lock. Each sends its request to several nodes
// with one write ID, like a client that retries. A client that is granted the lock by any attempt must hold
// it afterwards, and a client that is refused must leave no value.
func TestRetriedLocksHaveOneHolder(t *testing.T) {
	trials.SkipUnlessSlow(t)
	const races = 100
	for seed := range uint64(4) {
		synctest.Test(t, func(t *testing.T) {
			repairs := core.RepairOptions{Exchange: time.Minute}
			w := newWorld(plan.Plan{Seed: seed, Nodes: 3 + 2*int(seed%2), Keys: 1, Length: time.Second, Repairs: repairs})
			defer w.stop()
			w.start()
			w.wait(5 * time.Second)
			held := 0
			for race := range races {
				key := kv.Key{Bucket: w.key(0).Bucket, Name: "lock" + strconv.Itoa(race)}
				granted := w.raceForLock(key, random.NewRand(seed, uint64(race)))
				var shown []string
				err := w.callCoordinator(w.machines[0], func(ctx context.Context, c *coordinator.Coordinator) error {
					got, err := c.Get(ctx, coordinator.Get{Key: key, Options: coordinator.Options{R: coordinator.All}})
					for _, v := range got.Values {
						shown = append(shown, string(v.Data))
					}
					return err
				})
				if err != nil || len(granted) > 1 || !slices.Equal(granted, shown) {
					t.Fatalf("seed %d, race %d: the lock was granted to %q, and the key shows %q (%v)", seed, race, granted, shown, err)
				}
				held += len(granted)
			}
			if held < races*8/10 {
				t.Errorf("seed %d: only %d of %d races had a winner", seed, held, races)
			}
		})
	}
}

// raceForLock starts three attempts of one client and two of another within a few milliseconds,
// and returns the clients that were granted the lock.
func (w *world) raceForLock(key kv.Key, rng *rand.Rand) (granted []string) {
	running := 0
	w.net.Heal()
	for range len(w.machines) { // slow down some links, so that one request gets the lock while another is in flight
		from, to := w.machines[rng.IntN(len(w.machines))], w.machines[rng.IntN(len(w.machines))]
		w.net.AddLag(virtual.Link{From: from.id, To: to.id}, 30*time.Millisecond)
	}
	for i, client := range []string{"ann", "bob"} {
		lock := coordinator.Op{Verb: coordinator.VerbSet, Value: []byte(client), Exclusive: true}
		edit := coordinator.Mutation{Key: key, Ops: []coordinator.Op{lock}, WriteID: kv.NewWriteID(time.Now(), rng.Uint64)}
		for attempt := range 3 - i {
			running++
			m, name := w.machines[rng.IntN(len(w.machines))], client+strconv.Itoa(attempt)
			w.sched.Schedule(w.sched.Now()+time.Duration(rng.Int64N(int64(10*time.Millisecond))), "lock "+name, func() {
				w.requests.Go(func() {
					_, err := m.process.Coordinator().Mutate(context.Background(), edit)
					w.sched.Post("locked "+name, func(uint64) {
						if running--; err == nil && !slices.Contains(granted, client) {
							granted = append(granted, client)
						}
					})
				})
			})
		}
	}
	w.sched.Run(func() bool { return running == 0 })
	return granted
}
