package storage_test

import (
	"testing"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/memory"
)

// schemaOf returns the schema version stored on a disk. It relies on the version being the second to last
// byte of its entry, before the count of how often the store was opened.
func schemaOf(t *testing.T, disk *memory.Disk) byte {
	t.Helper()
	eng := disk.Open()
	b, err := eng.Get([]byte("sstarts"))
	if err != nil || len(b) < 2 {
		t.Fatalf("%x, %v", b, err)
	}
	if err := eng.Close(); err != nil {
		t.Error(err)
	}
	return b[len(b)-2]
}

// The schema version rises only when a record requires it, because older releases refuse to open a store with
// a newer version.
func TestSchemaIsRaisedOnDemand(t *testing.T) {
	counter, _, err := kv.Record{}.Add(kv.Number{Whole: 1}, kv.Author{N: 1, Mint: minter()})
	if err != nil {
		t.Fatal(err)
	}
	store := func(r kv.Record) apply {
		return func(kv.Record, uint64) (storage.Change, error) { return storage.Change{Record: r}, nil }
	}
	member := slot("k")
	member.Key = member.Key.Of(kv.ItemSet, "milk")
	part := slot("k")
	part.Key = part.Key.Of(kv.ItemList, "head")
	for _, tt := range []struct {
		name string
		at   kv.Slot
		do   apply
		want byte
	}{
		{"a list chunk", part, store(mustRecord("v")), 5},
		{"a value", slot("k"), store(mustRecord("v")), 2},
		{"an item", member, store(mustRecord("v")), 3},
		{"a counter", slot("k"), store(counter), 3},
		{"an item that was not stored", member, noChange, 2},
	} {
		t.Run(tt.name, func(t *testing.T) {
			disk := memory.New()
			s := open(t, disk, options(1))
			mustSubmit(t, s, tt.at, false, tt.do)
			if err := s.Close(); err != nil {
				t.Fatal(err)
			}
			if got := schemaOf(t, disk); got != tt.want {
				t.Errorf("schema %d, want %d", got, tt.want)
			}
			s = open(t, disk, options(2))
			if _, err := s.Get(tt.at); err != nil {
				t.Error(err)
			}
		})
	}
}

func TestRaiseStarts(t *testing.T) {
	disk := memory.New()
	s := open(t, disk, options(1))
	for _, to := range []uint64{10, 4} {
		if err := s.RaiseStarts(to); err != nil {
			t.Fatal(err)
		}
		if s.Starts() != 10 {
			t.Errorf("%d starts after raising them to %d", s.Starts(), to)
		}
	}
	disk.Crash(memory.LoseAll)
	if s = open(t, disk, options(2)); s.Starts() != 11 {
		t.Errorf("%d starts after a power failure, want 11", s.Starts())
	}
}
