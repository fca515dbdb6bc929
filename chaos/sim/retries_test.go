package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/chaos/sim/random"
	"github.com/starling-kv/starling/chaos/sim/virtual"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/core"
)

// removal sends one attempt at a request that makes data disappear.
type removal func(context.Context, *coordinator.Coordinator, coordinator.Mutation) error

// TestFirstAttemptAfterItsRetry delivers the first attempt at a removal after its retry was acknowledged, as a paused
// node does when it resumes. It must spare everything that the client has written in between.
func TestFirstAttemptAfterItsRetry(t *testing.T) {
	trials.SkipUnlessSlow(t)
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
	s := startRemovalScene(t, key, properties)
	defer s.stop()
	request := coordinator.Mutation{Key: key}
	s.runStep(1, func(ctx context.Context, c *coordinator.Coordinator) error {
		request.WriteID = s.newWriteID(0)
		return send(ctx, c, request)
	})
	s.runStep(2, s.writeAgain)
	request.FirstAttempt = true
	for at := range s.machines {
		s.runStep(at, func(ctx context.Context, c *coordinator.Coordinator) error { return send(ctx, c, request) })
	}
	s.runStep(0, s.checkSpared)
}

// TestFirstExpiryAfterAnotherAndItsRetry delays the first attempt at an expiry until another client has set one, the
// retry was acknowledged, and an overwrite has removed the expiry.
func TestFirstExpiryAfterAnotherAndItsRetry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := startRemovalScene(t, kv.Key{Bucket: "lww", Name: "ann"}, bucket.Change{Policy: bucket.LWW})
		defer s.stop()
		request := coordinator.Mutation{Key: s.subject, WriteID: s.newWriteID(0)}
		var longer int64
		s.runStep(1, func(ctx context.Context, c *coordinator.Coordinator) (err error) {
			longer, err = c.Expire(ctx, coordinator.Mutation{Key: s.subject}, time.Hour)
			return err
		})
		send := func(ctx context.Context, c *coordinator.Coordinator) error {
			_, err := c.Expire(ctx, request, time.Minute)
			return err
		}
		s.runStep(2, send)
		s.runStep(3, func(ctx context.Context, c *coordinator.Coordinator) error {
			got, err := c.Query(ctx, queryAll(s.subject))
			if err == nil && got.Expiry >= longer {
				return fmt.Errorf("the acknowledged retry has left the other client's expiry of %d", got.Expiry)
			}
			return err
		})
		s.runStep(0, s.writeAgain)
		request.FirstAttempt = true
		s.runStep(1, send)
		s.runStep(0, s.checkSpared)
	})
}

// TestExpiryAfterItsIDIsForgotten delays an attempt at an expiry until the key has had more writes than it remembers ids.
func TestExpiryAfterItsIDIsForgotten(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := startRemovalScene(t, kv.Key{Bucket: "lww", Name: "ann"}, bucket.Change{Policy: bucket.LWW})
		defer s.stop()
		request := coordinator.Mutation{Key: s.subject, WriteID: s.newWriteID(0)}
		send := func(ctx context.Context, c *coordinator.Coordinator) error {
			_, err := c.Expire(ctx, request, time.Minute)
			return err
		}
		s.runStep(1, send)
		s.runStep(2, func(ctx context.Context, c *coordinator.Coordinator) error {
			put := coordinator.Put{Key: s.subject, Value: []byte("v"), Overwrite: true, FirstAttempt: true}
			for range kv.MaxIDs + 1 {
				put.WriteID = s.newWriteID(0)
				if _, err := c.Put(ctx, put); err != nil {
					return err
				}
			}
			return s.writeAgain(ctx, c)
		})
		for _, request.FirstAttempt = range []bool{false, true} {
			s.runStep(3, func(ctx context.Context, c *coordinator.Coordinator) error {
				if e, ok := errors.AsType[*kv.Error](send(ctx, c)); !ok || e.Code != kv.CodeWriteIDExpired {
					return errors.New("an attempt with a forgotten id was not refused with write_id_expired")
				}
				return nil
			})
		}
		s.runStep(0, s.checkSpared)
	})
}

// TestFirstRemovalAfterRetryOnOtherData retries a removal after the key's expiry was turned off, or its counter has grown. The
// delayed first attempt must still spare a later value.
func TestFirstRemovalAfterRetryOnOtherData(t *testing.T) {
	increment := addTo(kv.Item{}, 1)
	for name, ops := range map[string][]coordinator.Op{"no expiry": {{Verb: coordinator.VerbExpire}}, "counter": {increment, increment}} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { playRetryOnOtherData(t, ops) })
		})
	}
}

func playRetryOnOtherData(t *testing.T, ops []coordinator.Op) {
	t.Helper()
	s := startRemovalScene(t, kv.Key{Bucket: "lww", Name: "ann"}, bucket.Change{Policy: bucket.LWW})
	defer s.stop()
	request := coordinator.Mutation{Key: s.subject, Ops: []coordinator.Op{{Verb: coordinator.VerbRemove}}, WriteID: s.newWriteID(0)}
	for _, op := range ops {
		s.runStep(1, func(ctx context.Context, c *coordinator.Coordinator) error {
			_, err := c.Mutate(ctx, coordinator.Mutation{Key: s.subject, Ops: []coordinator.Op{op}})
			return err
		})
	}
	send := func(ctx context.Context, c *coordinator.Coordinator) error {
		_, err := c.Mutate(ctx, request)
		return err
	}
	s.runStep(2, send)
	s.runStep(3, func(ctx context.Context, c *coordinator.Coordinator) error {
		got, err := c.Query(ctx, queryAll(s.subject))
		if err == nil && got.Own.Exists {
			return fmt.Errorf("after the retry the value is %q, want none", got.Own.Data)
		}
		return err
	})
	s.runStep(0, s.writeAgain)
	request.FirstAttempt = true
	s.runStep(1, send)
	s.runStep(0, s.checkSpared)
}

// TestRetryAfterItsFirstAttempt makes one replica so slow that the forwarding node also tries a second one, which is
// paused for longer. The first attempt succeeds, and the client writes again. The second attempt must spare those writes.
func TestRetryAfterItsFirstAttempt(t *testing.T) {
	for name, op := range map[string]coordinator.Op{
		"absent field": {Verb: coordinator.VerbRemove, Item: hashField(1)},
		"expiry":       {Verb: coordinator.VerbExpire, Ends: time.Date(2100, 1, 1, 0, 0, 0, 0, time.UTC).UnixMilli()},
	} {
		t.Run(name, func(t *testing.T) {
			// The forwarding node orders the replicas by their latency, so try every pair.
			for _, pair := range [][2]int{{0, 1}, {0, 2}, {1, 0}, {1, 2}, {2, 0}, {2, 1}} {
				synctest.Test(t, func(t *testing.T) { playLateRetry(t, op, pair[0], pair[1]) })
			}
		})
	}
}

// playLateRetry sends op through the node that is not a replica. slow and paused are positions in the key's list of replicas.
func playLateRetry(t *testing.T, op coordinator.Op, slow, paused int) {
	t.Helper()
	s := startRemovalScene(t, kv.Key{Bucket: "lww", Name: "ann"}, bucket.Change{Policy: bucket.LWW})
	defer s.stop()
	replicas, forwarder := s.findReplicas()
	s.wait(stepGap)
	s.net.Pause(replicas[slow], 500*time.Millisecond)
	s.net.Pause(replicas[paused], stepGap)
	// Without a client's id, as for a Redis command, the first attempt at a removal does not store the id by itself.
	request := coordinator.Mutation{Key: s.subject, Ops: []coordinator.Op{op}}
	err := s.callCoordinator(s.machines[forwarder], func(ctx context.Context, c *coordinator.Coordinator) error {
		_, err := c.Mutate(ctx, request)
		return errors.Join(err, s.writeAgain(ctx, c))
	})
	if err != nil {
		t.Fatal(err)
	}
	s.wait(stepGap)
	s.runStep(forwarder, s.checkSpared)
}

// TestDeleteCoversRetryAtOtherReplicas stores a write on a replica that reaches only the node which is not a replica. A
// client reads the write through that node, and deletes it at the other two replicas. They receive a retry of the write
// before or after the delete, and must not show it afterwards.
func TestDeleteCoversRetryAtOtherReplicas(t *testing.T) {
	for name, c := range map[string]bridgeCase{
		"retry after the delete":         {},
		"retry before the delete":        {retryFirst: true},
		"many newer siblings":            {laterWrites: 90},
		"restart while a member is down": {restart: true},
	} {
		t.Run(name, func(t *testing.T) { synctest.Test(t, c.play) })
	}
}

// bridgeCase is a variant of [TestDeleteCoversRetryAtOtherReplicas].
type bridgeCase struct {
	retryFirst  bool
	laterWrites int  // how many siblings other clients add before the read
	restart     bool // whether the reading node has started while another member was down
}

func (b bridgeCase) play(t *testing.T) {
	s := startRemovalScene(t, kv.Key{Bucket: "siblings", Name: "ann"}, bucket.Change{Policy: bucket.Siblings})
	defer s.stop()
	replicas, bridge := s.findReplicas()
	isolated, third := int(replicas[0])-1, s.machines[replicas[2]-1]
	cutOff := func(from kv.NodeID) {
		s.net.Cut(virtual.Link{From: from, To: replicas[0]}, virtual.Link{From: replicas[0], To: from})
	}
	readQuorum := coordinator.All
	if b.restart {
		s.wait(stepGap)
		s.crashMachine(plan.Fault{Kind: plan.Kill}, third)
		s.crashMachine(plan.Fault{Kind: plan.Kill}, s.machines[bridge])
		s.wait(stepGap)
		s.restartMachine(s.machines[bridge])
		readQuorum = coordinator.Quorum
	}
	cutOff(replicas[1])
	cutOff(replicas[2])
	put := coordinator.Put{Key: s.subject, Value: []byte("v"), WriteID: s.newWriteID(0)}
	s.sendPut(isolated, put, coordinator.One)
	s.runStep(isolated, func(ctx context.Context, c *coordinator.Coordinator) error {
		return s.addSiblings(ctx, c, b.laterWrites)
	})
	remove := coordinator.Put{Key: s.subject, Tombstone: true, Token: s.sendGet(bridge, readQuorum).Token}
	cutOff(s.machines[bridge].id)
	if b.restart {
		s.restartMachine(third)
	}
	if b.retryFirst {
		s.sendPut(bridge, put, coordinator.Quorum)
	}
	s.sendPut(bridge, remove, coordinator.Quorum)
	s.sendPut(bridge, put, coordinator.Quorum)
	if got := s.sendGet(bridge, coordinator.Quorum); len(got.Values) > 0 {
		t.Error("the deleted value has returned")
	}
}

func (s *removalScene) sendPut(at int, p coordinator.Put, w coordinator.Count) {
	s.runStep(at, func(ctx context.Context, c *coordinator.Coordinator) (err error) {
		p.W = w
		_, err = c.Put(ctx, p)
		return err
	})
}

func (s *removalScene) sendGet(at int, r coordinator.Count) (got coordinator.GetResult) {
	s.runStep(at, func(ctx context.Context, c *coordinator.Coordinator) (err error) {
		got, err = c.Get(ctx, coordinator.Get{Key: s.subject, Options: coordinator.Options{R: r}})
		return err
	})
	return got
}

// addSiblings makes count writes with w=1 that replace nothing.
func (s *removalScene) addSiblings(ctx context.Context, c *coordinator.Coordinator, count int) error {
	put := coordinator.Put{Key: s.subject, Value: []byte("sibling"), Options: coordinator.Options{W: coordinator.One}}
	for i := range count {
		put.WriteID = s.newWriteID(time.Duration(i) * time.Millisecond)
		if _, err := c.Put(ctx, put); err != nil {
			return err
		}
	}
	return nil
}

// removalScene is a cluster of four nodes with one key, to which a test sends the attempts at a removal.
type removalScene struct {
	*world

	t       *testing.T
	subject kv.Key
}

// stepGap is the time between two steps of a removalScene, in which all replicas receive the writes so far.
const stepGap = 3 * time.Second

// startRemovalScene creates the key's bucket, and gives the key one field of a hash.
func startRemovalScene(t *testing.T, key kv.Key, properties bucket.Change) *removalScene {
	t.Helper()
	w := newWorld(plan.Plan{Seed: 1, Nodes: 4, Keys: 1, Length: time.Second, Repairs: core.RepairOptions{Exchange: 10 * time.Second}})
	w.start()
	s := &removalScene{world: w, t: t, subject: key}
	s.runStep(0, func(ctx context.Context, c *coordinator.Coordinator) error {
		_, err := w.machines[0].process.PutBucket(ctx, key.Bucket, properties)
		return errors.Join(err, s.setItem(ctx, c, hashField(0)))
	})
	return s
}

// findReplicas returns the key's replicas, and the index of the machine that is not one of them.
func (s *removalScene) findReplicas() (replicas []kv.NodeID, forwarder int) {
	view, _ := s.newestView()
	pl, err := quorum.NewPlan(view, s.subject, 3)
	if err != nil {
		s.t.Fatal(err)
	}
	replicas = pl.Owners(3)
	return replicas, slices.IndexFunc(s.machines, func(m *machine) bool { return !slices.Contains(replicas, m.id) })
}

func (s *removalScene) runStep(at int, do func(context.Context, *coordinator.Coordinator) error) {
	s.t.Helper()
	s.wait(stepGap)
	if err := s.callCoordinator(s.machines[at], do); err != nil {
		s.t.Error(err)
	}
}

// newWriteID returns the id of a client whose clock is ahead by the given time.
func (*removalScene) newWriteID(ahead time.Duration) kv.WriteID {
	return kv.NewWriteID(time.Now().Add(ahead), random.NewRand(1, random.SaltCounted).Uint64)
}

func (s *removalScene) setItem(ctx context.Context, c *coordinator.Coordinator, item coordinator.Item) error {
	op := coordinator.Op{Verb: coordinator.VerbSet, Item: item, Value: []byte("v")}
	_, err := c.Mutate(ctx, coordinator.Mutation{Key: s.subject, Ops: []coordinator.Op{op}})
	return err
}

// writeAgain overwrites the key's value, which removes its expiry, and adds a second field.
func (s *removalScene) writeAgain(ctx context.Context, c *coordinator.Coordinator) error {
	return errors.Join(s.setItem(ctx, c, coordinator.Item{}), s.setItem(ctx, c, hashField(1)))
}

// checkSpared returns an error unless the key is as writeAgain has left it.
func (s *removalScene) checkSpared(ctx context.Context, c *coordinator.Coordinator) error {
	got, err := c.Query(ctx, queryAll(s.subject))
	if err == nil && (!got.Own.Exists || !got.Items[1].Exists || got.Expiry != 0) {
		return fmt.Errorf("got value=%v, field=%v, expiry=%d, want both and no expiry", got.Own.Exists, got.Items[1].Exists, got.Expiry)
	}
	return err
}
