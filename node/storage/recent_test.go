package storage_test

import (
	"errors"
	"maps"
	"math/rand/v2"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/keys"
	"github.com/starling-kv/starling/node/storage/memory"
)

// pinnedState is a snapshot of the partition that slot uses.
type pinnedState struct {
	snapshot *storage.Snapshot
	tree     merkle.Tree
}

func pinState(t *testing.T, s *storage.Store) *pinnedState {
	t.Helper()
	snapshot, trees, err := s.Snapshot([]uint16{3})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(snapshot.Release)
	return &pinnedState{snapshot, trees[0]}
}

func (p *pinnedState) scanDigests(t *testing.T) map[kv.Key]uint64 {
	t.Helper()
	all := make(map[kv.Key]uint64)
	if err := p.snapshot.ScanLeaves(3, 0, 255, kv.Key{}, func(k kv.Key, _ kv.Record, d uint64) error { all[k] = d; return nil }); err != nil {
		t.Fatal(err)
	}
	return all
}

func (p *pinnedState) scanSince(t *testing.T, earlier *pinnedState) (changed map[kv.Key]uint64, unknown []uint8) {
	t.Helper()
	leaves := earlier.tree.Diff(&p.tree)
	changed, diffs := make(map[kv.Key]uint64), make([]uint64, len(leaves))
	for i, leaf := range leaves {
		diffs[i] = earlier.tree[leaf].Sum ^ p.tree[leaf].Sum
	}
	collect := func(k kv.Key, r kv.Record, d uint64) error {
		if changed[k] = d; d != 0 && d != kv.Digest(k, kv.AppendRecord(nil, r)) {
			t.Errorf("the record of %v does not have its digest", k)
		}
		return nil
	}
	unknown, err := p.snapshot.ScanChanges(3, leaves, diffs, kv.Key{}, collect)
	if err != nil {
		t.Fatal(err)
	}
	return changed, unknown
}

func (p *pinnedState) isCoveredBy(s *storage.Store, leaf uint8) bool {
	return s.FindCoveredLeaves(3, 1, map[uint8]merkle.Node{leaf: p.tree[leaf].Node()})[leaf]
}

func TestRecentChangesEqualDifferenceOfScans(t *testing.T) {
	o := options(1)
	o.Cache = new(memory.Cache) // it holds later versions than most of the snapshots
	s, mint, random := open(t, memory.New(), o), minter(), rand.New(rand.NewPCG(1, 2))
	s.KeepRecentChanges()
	states := make([]*pinnedState, 8)
	for i := range states {
		for range 300 {
			at, change := slot(strings.Repeat("k", 100)+strconv.Itoa(random.IntN(200))), put(mint, []byte("v"), replaceAll)
			if at.Partition += uint16(random.IntN(2)); random.IntN(3) == 0 {
				change = remove
			}
			mustSubmit(t, s, at, false, change)
		}
		states[i] = pinState(t, s)
	}
	for i, later := range states {
		for j, earlier := range states[:i] {
			want := later.scanDigests(t)
			for key, old := range earlier.scanDigests(t) {
				if digest, exists := want[key]; !exists {
					want[key] = 0
				} else if digest == old {
					delete(want, key)
				}
			}
			if got, unknown := later.scanSince(t, earlier); !maps.Equal(got, want) || len(unknown) > 0 {
				t.Errorf("from state %d to %d: %d changes and the unknown leaves %v, want %d changes", j, i, len(got), unknown, len(want))
			}
		}
	}
}

func TestRecentChangesAreListedOnlyDuringBackups(t *testing.T) {
	var minutes atomic.Int64
	o := options(1)
	o.Now = func() time.Time { return time.Unix(60*minutes.Load(), 0) }
	s, mint := open(t, memory.New(), o), minter()
	expectListed := func(want bool) {
		t.Helper()
		before := pinState(t, s)
		mustSubmit(t, s, slot("k"), false, put(mint, []byte("v"), replaceAll))
		if _, unknown := pinState(t, s).scanSince(t, before); (len(unknown) == 0) != want || before.isCoveredBy(s, slot("k").Key.Leaf()) != want {
			t.Errorf("the unknown leaves are %v, want the change to be listed: %v", unknown, want)
		}
	}
	expectListed(false)
	s.KeepRecentChanges()
	expectListed(true)
	minutes.Store(11)
	expectListed(false)
	s.KeepRecentChanges()
	expectListed(true)
}

// Damage can uncover an older version of a record. The store must neither send that as the change, nor claim to cover a peer that
// has the newer one.
func TestRecentChangesAfterDamage(t *testing.T) {
	disk, mint, at := memory.New().Open(), minter(), slot("k")
	s, err := storage.Open(disk, options(1))
	if err != nil {
		t.Fatal(err)
	}
	defer func() { wantError(t, "close", s.Close(), nil) }()
	s.KeepRecentChanges()
	mustSubmit(t, s, at, true, put(mint, []byte("old"), replaceAll))
	key, older := keys.SlotAddress(at).Bytes(), pinState(t, s)
	envelope, err := disk.Get(key)
	mustSubmit(t, s, at, true, put(mint, []byte("new"), replaceAll))
	var damage engine.Batch
	damage.Set(key, envelope)
	wantError(t, "damage", errors.Join(err, disk.Commit(&damage, true)), nil)
	newer := pinState(t, s)
	if changed, unknown := newer.scanSince(t, older); len(changed) > 0 || len(unknown) != 1 {
		t.Errorf("got the changes %v and the unknown leaves %v, want only one unknown leaf", changed, unknown)
	}
	wantError(t, "rebuild", storage.Wait(t.Context(), func(done func(error)) error { return s.RebuildLeaf(3, at.Key.Leaf(), done) }), nil)
	if newer.isCoveredBy(s, at.Key.Leaf()) {
		t.Error("the store claims to have the version that it has lost")
	}
}
