package txn

import (
	"testing"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

func TestGroupTotalsMatchItsBuffers(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		g := NewGroup(nil)
		for _, name := range []string{"a", "b", "c"} {
			source := newFakeSource()
			buf := &groupBuffer{WriteBuffer: *New(source, kv.Key{Bucket: key.Bucket, Name: name}, source.clock)}
			g.buffers[buf.key], g.order = buf, append(g.order, buf)
		}
		t.Repeat(map[string]func(*rapid.T){
			"set": func(t *rapid.T) {
				op := kv.Op{Verb: kv.VerbSet, Item: kv.Item{Kind: kv.ItemSet, Name: rapid.StringMatching("x{1,4}").Draw(t, "member")}}
				m := coordinator.Mutation{Key: g.order[rapid.IntRange(0, 2).Draw(t, "key")].key, Ops: []kv.Op{op}}
				if _, err := g.Mutate(t.Context(), m); err != nil {
					t.Fatal(err)
				}
			},
			"savepoint": func(*rapid.T) { g.Savepoint() },
			"rollback":  func(*rapid.T) { g.Rollback() },
			"count": func(t *rapid.T) {
				ops, size := g.Pending()
				for _, buf := range g.order {
					n, bytes := buf.Pending()
					ops, size = ops-n, size-bytes
				}
				if ops != 0 || size != 0 {
					t.Fatalf("the totals are off by %d operations and %d bytes", ops, size)
				}
			},
		})
	})
}
