package home

import (
	"slices"
	"testing"

	"github.com/starling-kv/starling/kv"
)

func TestJournalIsCompleteOrRefuses(t *testing.T) {
	var table journalTable
	group, first := kv.Key{Bucket: "b~slot", Name: "q"}, &term{epoch: 1}
	add := func(name string, own uint32) { table.addKey(kv.Key{Bucket: group.Bucket, Name: name}, own) }
	table.coverTerm(1, group.Bucket, "a", first)
	for _, name := range []string{"a{q}", "a{q}", "a{other}", "b{q}"} {
		add(name, 0)
	}
	add("a{q}rewound", 1)
	if names, ok := table.listKeys(1, group, first); !ok || !slices.Equal(names, []string{"a{q}"}) {
		t.Errorf("got %q, %t", names, ok)
	}
	if _, ok := table.listKeys(1, group, &term{epoch: 3}); ok {
		t.Error("the journal covers a later term")
	}
	table.all[0].bytes = maxJournalBytes
	add("a{q}last", 0)
	if _, ok := table.listKeys(1, group, first); ok || table.isUsed.Load() {
		t.Error("the journal has outgrown its limit")
	}
}
