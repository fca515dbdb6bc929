package sim

import (
	"context"
	"math/rand/v2"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/vclock"
)

// busyClient writes a value, a counter with receipts and a Redis key. It sends its last context with every read and write.
type busyClient struct {
	director

	value, counter, redis kv.Key
	rng                   *rand.Rand
	token                 vclock.Token
	writes                int
}

func (c *busyClient) writeAll(m *machine) {
	c.t.Helper()
	c.writes++
	c.runStep("write", func(ctx context.Context) error {
		co, tokens := m.process.Coordinator(), m.process.tokens
		if _, err := co.Put(ctx, coordinator.Put{Key: c.value, Value: []byte("v"), Token: c.token}); err != nil {
			return err
		}
		got, err := co.Get(ctx, coordinator.Get{Key: c.value, Floor: c.token.Floor, FloorReap: c.token.Reap})
		text := tokens.Seal(got.Token, "", "")
		if err != nil || len(got.Values) != 1 || len(text) > 200 {
			c.t.Errorf("write %d left %d values and a context of %d bytes (error %v)", c.writes, len(got.Values), len(text), err)
		}
		c.token, err = tokens.Open(text, "", "")
		return err
	})
	c.runStep("increment", func(ctx context.Context) error {
		done, err := m.process.Coordinator().Mutate(ctx, coordinator.Mutation{
			Key: c.counter, WriteID: kv.NewWriteID(m.clock.now(), c.rng.Uint64),
			Ops: []coordinator.Op{{Verb: kv.VerbAdd, Amount: kv.Number{Whole: 1}}},
		})
		if err != nil {
			return err
		}
		reply, err := m.process.redis.call(0, []string{"INCR", c.redis.Name})
		if want := strconv.Itoa(c.writes); err == nil && (reply[0] != want || done.Ops[0].Number.String() != want) {
			c.t.Errorf("after %s increments, the counter is %v and the Redis key is %v", want, done.Ops[0].Number, reply)
		}
		return err
	})
}

func TestBusyKeysStaySmall(t *testing.T) {
	trials.SkipUnlessSlow(t)
	const restarts, maxEntries, pause = 30, 16, 15 * time.Second
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(plan.Plan{Seed: 1, Nodes: 3, Keys: 1, Repairs: core.RepairOptions{
			ReapEvery: pause, Reap: reap.Rules{After: pause, Skew: time.Second, IDMemory: pause, FoldQuiet: 2 * pause, FoldTotals: 2},
		}})
		w.databases = []string{"redis" + kv.GroupAll}
		defer w.stop()
		w.start()
		c := busyClient{
			director: director{t: t, w: w}, rng: rand.New(rand.NewPCG(1, 1)),
			value: plan.DefaultKey(0), counter: plan.DefaultKey(1), redis: kv.Key{Bucket: w.databases[0], Name: "n"},
		}
		c.runStep("bucket", func(ctx context.Context) error {
			_, err := w.machines[0].process.PutBucket(ctx, c.redis.Bucket, bucket.Change{Policy: bucket.LWW, Home: true})
			return err
		})
		replicas, _ := w.splitByOwnership(c.redis)
		for i := 0; i < restarts+20 && !t.Failed(); i++ {
			if home := replicas[0]; i < restarts {
				home.crash(loseNothing, true)
				w.restartMachine(home)
			}
			w.wait(pause)
			c.writeAll(replicas[0])
			c.writeAll(replicas[1+i%2])
		}
		for _, m := range replicas {
			for _, key := range []kv.Key{c.value, c.counter, c.redis, c.redis.Log()} {
				r, err := m.process.Replica().Record(key)
				if t.Logf("%s has %d clock entries for %v", m.name, len(r.Clock), key); err != nil || len(r.Clock) > maxEntries {
					t.Errorf("the clock has more than %d entries (error %v)", maxEntries, err)
				}
			}
		}
	})
}
