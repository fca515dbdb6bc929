package replica

import (
	"fmt"
	"testing"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
)

// BenchmarkKinds measures how long it takes to find out that a key has no collection items. Every command on
// such a key does this check. The benchmark compares the storage formats before and after lists were added.
func BenchmarkKinds(b *testing.B) {
	for _, schema := range []kv.Schema{kv.SchemaHomes, kv.SchemaLists} {
		b.Run(fmt.Sprintf("schema=%d", schema), func(b *testing.B) {
			r := newTestReplica(b, storage.Options{})
			if err := r.store.RaiseSchema(schema); err != nil {
				b.Fatal(err)
			}
			own := kv.Slot{Partition: 3, Key: kv.Key{Bucket: "redis-0", Name: "session:123456"}}
			b.ReportAllocs()
			for b.Loop() {
				if kinds, known := r.Kinds(own, 0); len(kinds) > 0 || !known {
					b.Fatal(kinds, known)
				}
			}
		})
	}
}
