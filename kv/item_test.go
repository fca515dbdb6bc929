package kv

import (
	"testing"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/internal/base/wire"
)

// After any sequence of additions and removals, [Items.Count] must return the right number of items whenever
// it claims to know the number.
func TestItemsCount(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		held := map[int]Items{}
		var all Items
		for range rapid.IntRange(0, 20).Draw(t, "changes") {
			i := rapid.IntRange(0, 4).Draw(t, "item")
			next := Items{}
			if stamp := rapid.Uint64Range(0, 6).Draw(t, "stamp"); stamp > 0 {
				next = Items{Records: 1, Sum: rapid.Uint64().Draw(t, "digest"), Shown: 1, First: HLC(stamp), Last: HLC(stamp)}
			}
			all = all.Plus(Replaced(held[i], next))
			if all.Shown == 0 {
				all.First, all.Last = 0, 0
			}
			held[i] = next
		}
		since := HLC(rapid.Uint64Range(0, 7).Draw(t, "since"))
		var want, records uint64
		for _, i := range held {
			if records += i.Records; i.Shown == 1 && i.First >= since {
				want++
			}
		}
		if got, known := all.Count(since); known && got != want || all.Records != records || since == 0 && !known {
			t.Fatalf("%+v since %d: %d, known %v, of %v", all, since, got, known, held)
		}
		r := wire.NewReader(AppendItems(nil, all))
		if back := ReadItems(r); back != all || r.Close() != nil {
			t.Fatalf("%+v became %+v", all, back)
		}
	})
}
