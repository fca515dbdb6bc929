package sim

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/chaos/sim/random"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/core"
)

// callCoordinator calls do with the coordinator of the machine m, and runs the cluster until it returns.
func (w *world) callCoordinator(m *machine, do func(context.Context, *coordinator.Coordinator) error) (err error) {
	done := false
	w.requests.Go(func() {
		err = do(context.Background(), m.process.Coordinator())
		w.sched.Post("asked "+m.name, func(uint64) { done = true })
	})
	w.sched.Run(func() bool { return done })
	return err
}

// TestExpiryWithClockSkew lets a key expire while the clocks differ by up to a second and one node is down.
// Once a client has found the key expired, no node may show its old contents again, and later writes must
// persist.
func TestExpiryWithClockSkew(t *testing.T) {
	trials.SkipUnlessSlow(t)
	for seed := range uint64(6) {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(plan.Plan{Seed: seed, Nodes: 5, Keys: 1, Length: time.Second, Repairs: core.RepairOptions{Exchange: 10 * time.Second}})
			defer w.stop()
			w.start()
			rng := random.NewRand(seed, random.SaltCounted)
			for _, m := range w.machines {
				m.clock.offset.Store(rng.Int64N(int64(time.Second)) - int64(time.Second/2))
			}
			key := w.key(0)
			anyone := func() *machine {
				for {
					if m := w.machines[rng.IntN(len(w.machines))]; m.process != nil {
						return m
					}
				}
			}
			edit := func(op coordinator.Op) {
				t.Helper()
				err := w.callCoordinator(anyone(), func(ctx context.Context, c *coordinator.Coordinator) error {
					_, err := c.Mutate(ctx, coordinator.Mutation{Key: key, Ops: []coordinator.Op{op}})
					return err
				})
				if err != nil {
					t.Fatalf("seed %d: %v", seed, err)
				}
			}
			look := func(m *machine) (old, fresh bool, ends int64) {
				t.Helper()
				err := w.callCoordinator(m, func(ctx context.Context, c *coordinator.Coordinator) error {
					got, err := c.Query(ctx, queryAll(key))
					if err == nil {
						old, fresh, ends = got.Items[0].Exists, got.Items[1].Exists, got.Expiry
					}
					return err
				})
				if err != nil {
					t.Fatalf("seed %d: %v", seed, err)
				}
				return old, fresh, ends
			}
			set := func(i int) coordinator.Op {
				return coordinator.Op{Verb: coordinator.VerbSet, Item: hashField(i), Value: []byte("v")}
			}

			edit(set(0))
			unreachable := w.machines[rng.IntN(len(w.machines))]
			unreachable.crash(loseNothing, true)
			started := w.sched.Now()
			edit(coordinator.Op{Verb: coordinator.VerbExpire, Ends: time.Now().Add(3 * time.Second).UnixMilli()})
			for gone := false; w.sched.Now()-started < 5*time.Second; w.wait(time.Duration(rng.IntN(60)) * time.Millisecond) {
				old, fresh, _ := look(anyone())
				at := w.sched.Now() - started
				switch {
				case old && gone:
					t.Fatalf("seed %d: after %v, the expired field is visible again", seed, at)
				case !old && at < 2400*time.Millisecond, old && at > 3600*time.Millisecond:
					t.Fatalf("seed %d: after %v of a 3 s TTL, got exists=%v", seed, at, old)
				case gone && !fresh:
					t.Fatalf("seed %d: after %v, the field that was written after the expiry is missing", seed, at)
				case !old && !gone:
					gone = true
					edit(set(1))
				}
			}
			w.wait(time.Minute)
			if err := unreachable.start(); err != nil {
				t.Fatal(err)
			}
			w.wait(time.Minute)
			for _, m := range w.machines {
				if old, fresh, ends := look(m); old || !fresh || ends != 0 {
					t.Errorf("seed %d: at %s, got old field=%v, new field=%v, expiry=%d, want false, true, 0", seed, m.name, old, fresh, ends)
				}
			}
		})
	}
}

// TestValueKeepsItsOwnTTL gives a key a short expiry, and then writes a value with a longer TTL. The write
// uses an old context token, so it is concurrent with the setting of the expiry. The value must last for the
// longer TTL, whether it is written before or after the key expires.
func TestValueKeepsItsOwnTTL(t *testing.T) {
	const keyTTL, valueTTL = 3 * time.Second, 20 * time.Second
	for _, policy := range []bucket.Policy{bucket.Siblings, bucket.LWW} {
		for _, delay := range []time.Duration{time.Second, 2 * keyTTL} {
			synctest.Test(t, func(t *testing.T) {
				w := newWorld(plan.Plan{Seed: 1, Nodes: 3, Keys: 1, Length: time.Second, Repairs: core.RepairOptions{Exchange: 10 * time.Second}})
				defer w.stop()
				w.start()
				w.wait(5 * time.Second)
				key := kv.Key{Bucket: "sessions", Name: "ann"}
				must := func(at int, do func(context.Context, *coordinator.Coordinator) error) {
					t.Helper()
					if err := w.callCoordinator(w.machines[at], do); err != nil {
						t.Fatal(err)
					}
				}
				var first coordinator.PutResult
				must(0, func(ctx context.Context, c *coordinator.Coordinator) (err error) {
					if _, err = w.machines[0].process.PutBucket(ctx, key.Bucket, bucket.Change{Policy: policy}); err != nil {
						return err
					}
					if first, err = c.Put(ctx, coordinator.Put{Key: key, Value: []byte("one")}); err != nil {
						return err
					}
					_, err = c.Expire(ctx, coordinator.Mutation{Key: key}, keyTTL)
					return err
				})
				w.wait(delay)
				must(1, func(ctx context.Context, c *coordinator.Coordinator) error {
					_, err := c.Put(ctx, coordinator.Put{Key: key, Value: []byte("two"), Token: first.Token, TTL: valueTTL})
					return err
				})
				for _, step := range []struct {
					wait   time.Duration
					values int
				}{{valueTTL - time.Second, 1}, {2 * time.Second, 0}} {
					w.wait(step.wait)
					must(2, func(ctx context.Context, c *coordinator.Coordinator) error {
						got, err := c.Get(ctx, coordinator.Get{Key: key})
						if len(got.Values) != step.values {
							t.Errorf("%v, written %v after the expiry was set: %d values, want %d", policy, delay, len(got.Values), step.values)
						}
						for _, v := range got.Values {
							if left := time.Until(time.UnixMilli(v.Value.Expires)); left <= 0 || left > time.Second {
								t.Errorf("%v, written %v after the expiry was set: the value reports a TTL of %v", policy, delay, left)
							}
						}
						return err
					})
				}
			})
		}
	}
}
