package recordcache

import (
	"encoding/binary"
	"math/rand/v2"
	"testing"
)

// BenchmarkHasGet looks up random keys out of a million, in a cache that is full.
func BenchmarkHasGet(b *testing.B) {
	const keys = 1 << 20
	c := newCache(b, 224<<20)
	key, value := make([]byte, 40), make([]byte, 180)
	for i := range 2 * keys {
		binary.BigEndian.PutUint64(key, uint64(i%keys))
		c.Set(key, value)
	}
	var got []byte
	for b.Loop() {
		binary.BigEndian.PutUint64(key, rand.Uint64N(keys))
		got, _ = c.HasGet(got[:0], key)
	}
}
