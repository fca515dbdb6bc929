package sim

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/sim/plan"
	"github.com/starling-kv/starling/internal/sim/random"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/core"
)

// removal sends one attempt at a request that makes data disappear.
type removal func(context.Context, *coordinator.Coordinator, coordinator.Mutation) error

// TestFirstAttemptAfterItsRetry delivers the first attempt at a removal after its retry was acknowledged, as a paused
// node does when it resumes. It must spare everything that the client has written in between.
func TestFirstAttemptAfterItsRetry(t *testing.T) {
	for name, send := range map[string]removal{
		"absent field": func(ctx context.Context, c *coordinator.Coordinator, m coordinator.Mutation) error {
			m.Ops = []coordinator.Op{{Verb: coordinator.VerbRemove, Item: hashField(1)}}
			_, err := c.Mutate(ctx, m)
			return err
		},
		"collection": func(ctx context.Context, c *coordinator.Coordinator, m coordinator.Mutation) error {
			_, err := c.Clear(ctx, m, kv.ItemHash)
			return err
		},
		"key": func(ctx context.Context, c *coordinator.Coordinator, m coordinator.Mutation) error {
			_, err := c.Clear(ctx, m, kv.ItemSet, kv.ItemHash, kv.ItemZSet, 0)
			return err
		},
		"expiry": func(ctx context.Context, c *coordinator.Coordinator, m coordinator.Mutation) error {
			_, err := c.Expire(ctx, m, time.Minute)
			return err
		},
	} {
		for _, b := range []struct {
			name   string
			change bucket.Change
		}{
			{"siblings", bucket.Change{Policy: bucket.Siblings}},
			{"lww", bucket.Change{Policy: bucket.LWW}},
			{"homes", bucket.Change{Policy: bucket.LWW, Home: true}},
			{"group~one", bucket.Change{Policy: bucket.LWW, Home: true}},
		} {
			t.Run(name+"/"+b.name, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) { playOvertakenAttempt(t, kv.Key{Bucket: b.name, Name: "ann"}, b.change, send) })
			})
		}
	}
}

func playOvertakenAttempt(t *testing.T, key kv.Key, properties bucket.Change, send removal) {
	t.Helper()
	w := newWorld(plan.Plan{Seed: 1, Nodes: 4, Keys: 1, Length: time.Second, Repairs: core.RepairOptions{Exchange: 10 * time.Second}})
	defer w.stop()
	w.start()
	step := func(at int, do func(context.Context, *coordinator.Coordinator) error) {
		t.Helper()
		w.wait(3 * time.Second)
		if err := w.callCoordinator(w.machines[at], do); err != nil {
			t.Fatal(err)
		}
	}
	set := func(ctx context.Context, c *coordinator.Coordinator, item coordinator.Item) error {
		op := coordinator.Op{Verb: coordinator.VerbSet, Item: item, Value: []byte("v")}
		_, err := c.Mutate(ctx, coordinator.Mutation{Key: key, Ops: []coordinator.Op{op}})
		return err
	}
	request := coordinator.Mutation{Key: key}
	step(0, func(ctx context.Context, c *coordinator.Coordinator) error {
		_, err := w.machines[0].process.PutBucket(ctx, key.Bucket, properties)
		return errors.Join(err, set(ctx, c, hashField(0)))
	})
	step(1, func(ctx context.Context, c *coordinator.Coordinator) error {
		request.WriteID = kv.NewWriteID(time.Now(), random.NewRand(1, random.SaltCounted).Uint64)
		return send(ctx, c, request)
	})
	step(2, func(ctx context.Context, c *coordinator.Coordinator) error {
		return errors.Join(set(ctx, c, coordinator.Item{}), set(ctx, c, hashField(1)))
	})
	request.First = true
	for at := range w.machines {
		step(at, func(ctx context.Context, c *coordinator.Coordinator) error { return send(ctx, c, request) })
	}
	step(0, func(ctx context.Context, c *coordinator.Coordinator) error {
		got, err := c.Query(ctx, queryAll(key))
		if err == nil && (!got.Own.Exists || !got.Items[1].Exists || got.Expiry != 0) {
			return fmt.Errorf("got value=%v, field=%v, expiry=%d, want both and no expiry", got.Own.Exists, got.Items[1].Exists, got.Expiry)
		}
		return err
	})
}
