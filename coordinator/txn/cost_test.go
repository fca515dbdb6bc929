package txn

import (
	"testing"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// A transaction that rewrites a large value many times must not keep every version for a rollback.
func TestJournalKeepsOneEntryForEachItem(t *testing.T) {
	buf := newFakeSource().newBuffer()
	set := func(value string) {
		t.Helper()
		if _, err := buf.Edit(t.Context(), coordinator.Edit{Key: key, Ops: []kv.Op{{Verb: kv.VerbSet, Value: []byte(value)}}}); err != nil {
			t.Fatal(err)
		}
	}
	set("kept")
	buf.Keep()
	for range 1000 {
		set("undone")
	}
	if len(buf.journal) != 1 {
		t.Errorf("the journal has %d entries for one value", len(buf.journal))
	}
	buf.Undo()
	if got, err := buf.Look(t.Context(), coordinator.Look{Key: key}); err != nil || string(got.Own.Data) != "kept" {
		t.Errorf("after the rollback the value is %q, %v", got.Own.Data, err)
	}
}
