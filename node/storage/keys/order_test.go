package keys_test

import (
	"maps"
	"slices"
	"strconv"
	"testing"

	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage/keys"
)

// Garbage collection compares keys to find the part of a scan in which a record lies.
func TestGarbageCollectionKnowsTheOrder(t *testing.T) {
	stored := make(map[string]kv.Key)
	for i := range 3000 {
		own := kv.Key{Bucket: []string{"a", "b", "aa"}[i%3], Name: strconv.Itoa(i)}
		for _, key := range []kv.Key{own, own.Of(kv.ItemSet, "b"), own.Of(kv.ItemSet, "aa"), own.Of(kv.ItemHash, "\xff")} {
			stored[string(keys.SlotAddress(kv.Slot{Key: key}).Bytes())] = key
		}
	}
	sorted := slices.Sorted(maps.Keys(stored))
	for i, next := range sorted[1:] {
		if a, b := stored[sorted[i]], stored[next]; !reap.IsScannedBefore(a, b) || reap.IsScannedBefore(b, a) {
			t.Fatalf("the store puts %v before %v, but garbage collection does not", a, b)
		}
	}
}
