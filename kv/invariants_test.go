package kv

import (
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/base/invariant"
	"github.com/starling-kv/starling/vclock"
)

func TestAssertionRejectsAMergeThatKeepsTheOlderRecord(t *testing.T) {
	if !invariant.Enabled {
		t.Skip("recording would enable the assertions for the benchmarks")
	}
	mint := func() vclock.Actor { return 7 }
	older, _ := Record{}.Put(ValueOf(nil), nil, 1, mint, time.Time{})
	newer, _ := older.Put(ValueOf(nil), older.Clock, 1, mint, time.Time{})
	r := invariant.StartRecording()
	assertMerged(older, older, newer)
	if got := r.Stop(); len(got) != 2 {
		t.Errorf("got %q, want a lost clock entry and a sibling that has returned", got)
	}
}
