package message

import (
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// With CountIfEmpty, a replica counts a key's items only if the query finds no visible value or item.
func TestShouldCount(t *testing.T) {
	value, _ := kv.Record{}.Put(kv.Sibling{Kind: kv.KindValue, N: 3}, nil, 1, func() vclock.Actor { return 7 }, time.Time{})
	deleted, _ := kv.Record{}.Put(kv.Sibling{Kind: kv.KindTombstone, N: 3}, nil, 1, func() vclock.Actor { return 7 }, time.Time{})
	one, ranges := []Item{{Kind: kv.ItemHash, Name: "f"}}, []Range{{Kind: kv.ItemSet}}
	for _, tt := range []struct {
		name  string
		query ItemQuery
		own   kv.Record
		found ItemResult
		want  bool
	}{
		{"always", ItemQuery{}, value, ItemResult{}, true},
		{"a value", ItemQuery{CountIfEmpty: true}, value, ItemResult{}, false},
		{"no value", ItemQuery{CountIfEmpty: true}, kv.Record{}, ItemResult{}, true},
		{"a deleted value", ItemQuery{CountIfEmpty: true}, deleted, ItemResult{}, true},
		{"a value, but no item", ItemQuery{CountIfEmpty: true, Items: one}, value, ItemResult{Items: []kv.Record{deleted}}, true},
		{"an item", ItemQuery{CountIfEmpty: true, Items: one}, kv.Record{}, ItemResult{Items: []kv.Record{value}}, false},
		{"an empty range", ItemQuery{CountIfEmpty: true, Ranges: ranges}, value, ItemResult{Pages: []Page{{}}}, true},
		{
			"a range",
			ItemQuery{CountIfEmpty: true, Ranges: ranges},
			kv.Record{},
			ItemResult{Pages: []Page{{Records: []kv.Record{deleted, value}}}},
			false,
		},
		{"a digest match", ItemQuery{CountIfEmpty: true, Ranges: ranges}, kv.Record{}, ItemResult{Pages: []Page{{DigestMatch: true}}}, false},
	} {
		if got := tt.query.ShouldCount(tt.own.Shows(0), &tt.found); got != tt.want {
			t.Errorf("%s: ShouldCount = %v", tt.name, got)
		}
	}
}
