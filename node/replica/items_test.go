package replica

import (
	"fmt"
	"testing"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
)

// BenchmarkKinds measures the cost of finding out that a key has no collection items, which every command on
// such a key pays. It compares the storage format versions before and after lists were added.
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
