package node

import (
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
		e.Ops, e.WriteID = ops, kv.NewWriteID(time.Now(), random)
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
			err := n.Store().ScanPartition(0, func(kv.Key, kv.Record) error { left++; return nil })
			return err == nil && left == 0
		})
	}
}

// A member refuses earlier homes than the reaper knows before it confirms anything. Otherwise it could, as a deposed
// home, start a new log from stale data once the log record is gone.
func TestReapingRaisesEpochs(t *testing.T) {
	m := newMenders(t, 2)
	reaper, member := m.nodes[0], m.nodes[1]
	if err := reaper.RaiseHome(m.ctx, 0, 7); err != nil {
		t.Fatal(err)
	}
	peers := reapPeers{Client: reaper.client, self: 1, homes: reaper.HomeNumber}
	_, _ = peers.Confirm(m.ctx, 2, reap.Request{}) // the test's nodes serve no garbage collection rounds, so the call itself fails
	if epoch := member.HomeNumber(0); epoch != 7 {
		t.Errorf("the member knows epoch %d, want 7", epoch)
	}
}
