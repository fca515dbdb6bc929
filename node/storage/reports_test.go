package storage_test

import (
	"slices"
	"testing"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/memory"
)

// If a change were reported before it is readable, a scan for garbage could begin after the report and still miss it.
func TestCommitsAreReportedOnceReadable(t *testing.T) {
	var s *storage.Store
	var siblings []int
	o, mint := options(1), minter()
	o.OnCommit = func(partition uint16, key kv.Key, old, next *kv.Record) {
		if r, err := s.Get(kv.Slot{Partition: partition, Key: key}); err != nil || len(r.Live) != len(next.Live) {
			t.Errorf("a read finds %v, want %v; error: %v", r, next, err)
		}
		siblings = append(siblings, len(old.Live), len(next.Live))
	}
	s = open(t, memory.New(), o)
	for _, at := range []kv.Slot{slot("a"), hint(2, "a")} {
		for _, change := range []apply{put(mint, []byte("x"), replaceAll), noChange, remove} {
			mustSubmit(t, s, at, false, change)
		}
	}
	if want := []int{0, 1, 1, 0}; !slices.Equal(siblings, want) {
		t.Errorf("reported records with %v siblings, want %v", siblings, want)
	}
}
