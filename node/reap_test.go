package node

import (
	"context"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/kv"
)

// A key that has ended leaves nothing on any disk, whatever stood under it, and so does
// one that was cleared.
func TestEndedKeysLeaveNothing(t *testing.T) {
	t.Parallel()
	const moment = 200 * time.Millisecond
	nodes, _ := startReapingBy(t, 3, reap.Rules{After: moment, Skew: moment, IDMemory: 5 * moment, FoldQuiet: moment})
	under := func(name string) coordinator.Edit { return coordinator.Edit{Key: kv.Key{Bucket: "b", Name: name}} }
	edit := func(name string, ops ...coordinator.Op) {
		e := under(name)
		e.Ops, e.WriteID = ops, kv.NewWriteID(time.Now(), nodes[0].world.Random)
		if _, err := nodes[0].Coordinator().Edit(t.Context(), e); err != nil {
			t.Fatal(err)
		}
	}
	milk := coordinator.Op{Verb: coordinator.VerbSet, Item: coordinator.Item{Kind: kv.ItemSet, Name: "milk"}}
	logins := coordinator.Op{Verb: coordinator.VerbAdd, Item: coordinator.Item{Kind: kv.ItemHash, Name: "logins"}, Amount: kv.Number{Whole: 1}}
	visits := coordinator.Op{Verb: coordinator.VerbAdd, Amount: kv.Number{Whole: 1}}
	for _, name := range []string{"ends", "cleared"} {
		edit(name, milk, logins)
		edit(name, visits)
	}
	if _, err := nodes[1].Coordinator().Expire(t.Context(), under("ends"), time.Second); err != nil {
		t.Fatal(err)
	}
	if n, err := nodes[2].Coordinator().Clear(t.Context(), under("cleared"), kv.ItemSet, kv.ItemHash, 0); err != nil || n != 3 {
		t.Fatalf("cleared %d, %v", n, err)
	}
	for _, n := range nodes {
		until(t, "nothing is left", func() bool {
			left := 0
			err := n.store.ScanPartition(0, func(kv.Key, kv.Record) error { left++; return nil })
			return err == nil && left == 0
		})
	}
}

// A member refuses earlier homes than the reaper knows before it confirms anything. Otherwise it could, as a deposed
// home, start a new log from stale data once the log record is gone.
func TestReapingRaisesEpochs(t *testing.T) {
	t.Parallel()
	nodes := startCluster(t, 2)
	reaper, member := nodes[0], nodes[1]
	if err := reaper.replica.RaiseHome(t.Context(), 0, 7); err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	peers := reapPeers{Client: reaper.client, self: reaper.id, homes: reaper.replica.HomeNumber}
	_, _ = peers.Confirm(ctx, member.id, reap.Request{}) // the member refuses this empty round
	if epoch := member.replica.HomeNumber(0); epoch != 7 {
		t.Errorf("the member knows epoch %d, want 7", epoch)
	}
}
