package badgerengine

import (
	"testing"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/storage"
)

// checkTrees checks that the store's Merkle trees match its records.
func checkTrees(tb testing.TB, s *storage.Store) {
	tb.Helper()
	for partition := range uint16(testPartitions) {
		var want merkle.Tree
		err := s.ScanPartition(partition, func(k kv.Key, r kv.Record) error {
			want.Apply(merkle.Added(merkle.ID{}, k.Leaf(), kv.Digest(k, kv.AppendRecord(nil, r))))
			return nil
		})
		if err != nil {
			tb.Fatal(err)
		}
		if got := s.TreeOf(partition, 1); got != want {
			tb.Errorf("partition %d: the tree counts %d records, there are %d", partition, got.Count(), want.Count())
		}
	}
}

// After overwrites, removals and kills, the Merkle trees are correct, and no start has to rebuild them from
// the records.
func TestTreesSurviveKills(t *testing.T) {
	d := newDisk(t)
	for start := range uint64(4) {
		s := openStore(t, d)
		if n := s.Stats().Rebuilt; n != 0 {
			t.Errorf("start %d: %d leaves were rebuilt", start, n)
		}
		checkTrees(t, s)
		for n := range uint64(400) {
			if err := submitWrite(s, (n+start*7)%250, n%30 == 0); err != nil {
				t.Fatal(err)
			}
		}
		for n := range uint64(20) {
			removeRecord(t, s, n*start)
		}
		checkTrees(t, s)
		closeOrKill(t, s, d, start)
	}
	s := openStore(t, d)
	checkTrees(t, s)
	closeStore(t, s)
}

func removeRecord(t *testing.T, s *storage.Store, n uint64) {
	t.Helper()
	done := make(chan error, 1)
	u := storage.Update{Slot: testSlot(n), Done: func(err error) { done <- err }}
	u.Apply = func(kv.Record, uint64) (storage.Change, error) { return storage.Change{}, nil }
	if err := s.Submit(u); err != nil {
		t.Fatal(err)
	}
	if err := <-done; err != nil {
		t.Fatal(err)
	}
}

// closeOrKill closes the store cleanly if start is odd, and simulates a kill otherwise.
func closeOrKill(t *testing.T, s *storage.Store, d *disk, start uint64) {
	t.Helper()
	if start%2 == 1 {
		closeStore(t, s)
		return
	}
	d.Kill(t) // Kill also closes the engine
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
}
