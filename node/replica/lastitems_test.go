package replica

import (
	"slices"
	"strconv"
	"testing"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
)

func TestLastItems(t *testing.T) {
	var r lastItems
	byHome, other := &kv.Record{Home: &kv.Home{Number: 1, Step: 1}}, kv.Key{Bucket: key.Bucket, Name: "other"}
	names := func(limit int) []string { return r.listPage(key, message.Range{Kind: kv.ItemList, Limit: limit}).Names }
	r.noteWrite(key.Of(kv.ItemList, "evicted"), byHome)
	for i := range maxLastItems - 2 {
		r.noteWrite(other.Of(kv.ItemList, strconv.Itoa(i)), byHome)
	}
	for _, name := range []string{"head", "chunk", "head"} {
		r.noteWrite(key.Of(kv.ItemList, name), byHome)
	}
	r.noteWrite(key.Of(kv.ItemSet, "different kind"), byHome)
	r.noteWrite(key.Of(kv.ItemList, "written without a home"), new(kv.Record))
	if got := names(9); !slices.Equal(got, []string{"head", "chunk"}) || len(names(1)) != 1 || len(r.items) != maxLastItems {
		t.Errorf("%q among %d", got, len(r.items))
	}
}
