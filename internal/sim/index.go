package sim

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
)

// checkIndex checks that a node lists the keys of its records, and the items that it has
// under each.
func (w *world) checkIndex(m *machine) {
	store, want := m.process.Store(), make(map[kv.Key]string)
	items := make(map[kv.Key]map[kv.ItemKind]kv.Items)
	for p := range uint16(Partitions) {
		w.checkDiskError(store.ScanPartition(p, func(k kv.Key, r kv.Record) error {
			own, digest := k.Own(), kv.Digest(k, kv.AppendRecord(nil, r))
			if items[own] == nil {
				items[own] = make(map[kv.ItemKind]kv.Items)
			}
			if k.Kind != 0 {
				items[own][k.Kind] = items[own][k.Kind].Plus(kv.ItemsOf(r, digest))
				return nil
			}
			want[own] = fmt.Sprintf("%016x", digest)
			return nil
		}))
	}
	for own, kinds := range items {
		for _, kind := range slices.Sorted(maps.Keys(kinds)) {
			want[own] += formatItems(kind, kinds[kind])
		}
	}
	listed, more, err := store.List(DefaultKey(0).Bucket, "", "", len(want)+1000)
	if w.checkDiskError(err); err != nil || more {
		return
	}
	for i := range listed {
		l := &listed[i]
		got := formatListed(l)
		if got != want[l.Slot.Key] {
			w.violatef("index", "%s: %v is listed as %s, its records make %s", m.name, l.Slot.Key, got, want[l.Slot.Key])
		}
		delete(want, l.Slot.Key)
	}
	for _, k := range slices.SortedFunc(maps.Keys(want), kv.Key.Compare) {
		if k.Bucket == DefaultKey(0).Bucket {
			w.violatef("index", "%s: %v is not listed", m.name, k)
		}
	}
}

func formatListed(l *storage.Listed) string {
	var b strings.Builder
	if !l.Record.Absent() {
		fmt.Fprintf(&b, "%016x", l.Digest)
	}
	for _, c := range l.Items {
		b.WriteString(formatItems(c.Kind, c.Items))
	}
	return b.String()
}

func formatItems(kind kv.ItemKind, i kv.Items) string {
	return fmt.Sprintf(" %v: %d %016x, %d shown", kind, i.Records, i.Sum, i.Shown)
}
