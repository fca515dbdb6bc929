package recovery

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/internal/base/wire/wiretest"
	"github.com/starling-kv/starling/kv"
)

// UpdateAll implements [MetadataStore].
func (d *disk) UpdateAll(names []string, fn func(int, []byte) ([]byte, error)) error {
	for i, name := range names {
		if err := d.Update(name, func(old []byte) ([]byte, error) { return fn(i, old) }); err != nil {
			return err
		}
	}
	return nil
}

// callRelay runs a request at a node's relay, over the fake network.
func (c *cluster) callRelay(ctx context.Context, from, to kv.NodeID, serve func(*Relay) (NodeIDs, error)) (NodeIDs, error) {
	c.relayCalls.Add(1)
	if time.Sleep(latency); !c.connected(from, to) || c.relayHangs.Load() {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	return serve(c.nodes[to].relay.Load())
}

// startRelay gives a starting node its relay, and returns the function with which it calls those of the others.
func (c *cluster) startRelay(m *machine, tr *Tracker) func(context.Context, kv.NodeID, Checkpoint) (NodeIDs, error) {
	m.relay.Store(&Relay{
		Tracker: tr, CheckpointInterval: checkpointInterval,
		Send: func(ctx context.Context, to kv.NodeID, all Checkpoints) (NodeIDs, error) {
			return c.callRelay(ctx, m.id, to, func(r *Relay) (NodeIDs, error) { return r.Tracker.StoreCheckpoints(all) })
		},
	})
	return func(ctx context.Context, via kv.NodeID, own Checkpoint) (NodeIDs, error) {
		return c.callRelay(ctx, m.id, via, func(r *Relay) (NodeIDs, error) { return r.Forward(ctx, own) })
	}
}

// writeFor lets the first nodes acknowledge writes for some seconds.
func (c *cluster) writeFor(seconds, nodes int) {
	for range seconds {
		for _, id := range upTo(nodes) {
			c.nodes[id].acked.Add(1)
		}
		time.Sleep(time.Second)
		synctest.Wait()
	}
}

func TestCheckpointsCostTwoCallsPerNode(t *testing.T) {
	const nodes, periods = 30, 5
	withCluster(t, nodes, func(c *cluster) {
		for busy := range nodes { // the nodes get their first writes at different times
			c.writeFor(1, busy+1)
		}
		c.writeFor(10, nodes)
		countCalls := func() int { return len(c.traced("->")) + int(c.relayCalls.Load()) }
		before := countCalls()
		c.writeFor(8*periods, nodes)
		if calls := countCalls() - before; calls == 0 || calls > 2*nodes*periods {
			t.Errorf("%d rounds of checkpoints took %d calls", periods, calls)
		}
		time.Sleep(checkpointInterval)
		c.expectAgreement()
	})
}

// Whatever happens to the relay, every single member can detect a rollback by one checkpoint interval.
func TestRelayHidesNoRollback(t *testing.T) {
	const nodes = minRelayedMembers
	for name, fault := range map[string]func(*cluster){
		"healthy":               func(*cluster) {},
		"down":                  func(c *cluster) { c.kill(1) },
		"hanging":               func(c *cluster) { c.relayHangs.Store(true) },
		"cut off from a member": func(c *cluster) { c.setBlocked(true, [2]kv.NodeID{1, 3}) },
	} {
		withCluster(t, nodes, func(c *cluster) {
			fault(c)
			for range 10 {
				snapshot := c.nodes[nodes].up.Load().currentHistory()
				c.writeFor(int(checkpointInterval/time.Second), nodes)
				for _, id := range upTo(nodes - 1)[1:] {
					reply, err := c.nodes[id].up.Load().HandleAnnouncement(Announcement{From: nodes, History: snapshot})
					if err != nil || reply.Stored {
						c.t.Fatalf("the relay is %s: node %d accepts a rolled-back disk (error %v)", name, id, err)
					}
				}
				c.writeFor(1, nodes)
			}
		})
	}
}

func TestRelayedCheckpointErasesNoEvidence(t *testing.T) {
	withCluster(t, 3, func(c *cluster) {
		c.writeFor(15, 3)
		tip := c.nodes[1].up.Load().currentHistory().Tip()
		for _, p := range []Position{{Start: tip.Start}, {Start: Start{Number: tip.Start.Number + 1, Nonce: 7}, Checkpoint: 9}} {
			if stored, err := c.nodes[2].up.Load().StoreCheckpoints(Checkpoints{{Node: 1, Position: p}}); err != nil || len(stored) > 0 {
				t.Errorf("%v replaced %v (error %v)", p, tip, err)
			}
		}
	})
}

func FuzzRelayMessages(f *testing.F) {
	all := Checkpoints{{Node: 1, Position: Position{Start: Start{Number: 2, Nonce: 3}, Checkpoint: 4}}}
	wiretest.Fuzz(f, wiretest.Decoder(DecodeCheckpoints, all.Append(nil)), wiretest.Decoder(DecodeNodeIDs, NodeIDs{1, 2}.Append(nil)))
}
