package message

import (
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// With CountIfEmpty, a replica counts items only if none of the other requested data is visible.
func TestShouldCount(t *testing.T) {
	value, _ := kv.Record{}.Put(kv.Sibling{Kind: kv.KindValue, N: 3}, nil, 1, func() vclock.Actor { return 7 }, time.Time{})
	deleted, _ := kv.Record{}.Put(kv.Sibling{Kind: kv.KindTombstone, N: 3}, nil, 1, func() vclock.Actor { return 7 }, time.Time{})
	one, ranges := []Item{{Kind: kv.ItemHash, Name: "f"}}, []Range{{Kind: kv.ItemSet}}
	for _, tt := range []struct {
		name  string
		query Under
		own   kv.Record
		found Found
		want  bool
	}{
		{"always", Under{}, value, Found{}, true},
		{"a value", Under{IfNone: true}, value, Found{}, false},
		{"no value", Under{IfNone: true}, kv.Record{}, Found{}, true},
		{"a deleted value", Under{IfNone: true}, deleted, Found{}, true},
		{"a value, but no item", Under{IfNone: true, Items: one}, value, Found{Items: []kv.Record{deleted}}, true},
		{"an item", Under{IfNone: true, Items: one}, kv.Record{}, Found{Items: []kv.Record{value}}, false},
		{"an empty range", Under{IfNone: true, Ranges: ranges}, value, Found{Pages: []Page{{}}}, true},
		{
			"a range", Under{IfNone: true, Ranges: ranges}, kv.Record{},
			Found{Pages: []Page{{Records: []kv.Record{deleted, value}}}}, false,
		},
		{"a digest match", Under{IfNone: true, Ranges: ranges}, kv.Record{}, Found{Pages: []Page{{Alike: true}}}, false},
	} {
		if got := tt.query.Counted(tt.own.Shows(0), &tt.found); got != tt.want {
			t.Errorf("%s: ShouldCount = %v", tt.name, got)
		}
	}
}
