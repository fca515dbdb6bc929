package recordcache

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"

	"pgregory.net/rapid"
)

func newCache(tb testing.TB, size int) *Cache {
	tb.Helper()
	c, err := New(size)
	if err != nil {
		tb.Fatal(err)
	}
	return c
}

// TestLikeAMap compares a cache shard with a map: a lookup must miss or return the latest value. Large values
// make the shard's ring buffer wrap around many times. The keys get colliding hashes (tags), which exercises
// wraparound and deletion in the shard's open-addressing hash table.
func TestLikeAMap(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		s := &shard{memory: make([]byte, shardSize)}
		s.resetRing()
		tags := rapid.SliceOfN(rapid.SampledFrom([]uint16{0, 1, 8, 9, 0xfff0, 0xfff8, 0xffff}), 200, 200).Draw(t, "tags")
		want := map[int][]byte{}
		for n := range rapid.IntRange(1, 3000).Draw(t, "steps") {
			i := rapid.IntRange(0, len(tags)-1).Draw(t, "key")
			key := binary.BigEndian.AppendUint16(nil, uint16(i))
			if rapid.IntRange(0, 9).Draw(t, "what") == 0 {
				if slot, e, ok := s.findEntry(tags[i], key); ok {
					s.deleteEntry(slot, e)
				}
				delete(want, i)
			} else {
				value := bytes.Repeat([]byte{byte(n)}, rapid.IntRange(0, 9000).Draw(t, "size"))
				s.set(tags[i], key, value)
				want[i] = value
				if _, _, ok := s.findEntry(tags[i], key); !ok {
					t.Fatalf("step %d: the key that was just set is missing", n)
				}
			}
			if n%64 == 0 {
				s.checkInvariants(t)
			}
		}
		s.checkInvariants(t)
		for i, tag := range tags {
			_, e, ok := s.findEntry(tag, binary.BigEndian.AppendUint16(nil, uint16(i)))
			if value, set := want[i]; ok && (!set || !bytes.Equal(e.value(), value)) {
				t.Fatalf("key %d: got a stale value of %d bytes", i, len(e.value()))
			}
		}
	})
}

// checkInvariants walks the ring, and checks that each live entry is in the index and that the shard's
// counters are correct.
func (s *shard) checkInvariants(t *rapid.T) {
	entries, taken, gaps := 0, 0, 0
	for at := s.first; taken < shardSize-ringStart-s.free; at = wrapOffset(at) {
		e := entry(s.memory[at:])
		if e.keyLen() == 0 {
			gaps += e.size()
		} else {
			entries++
			if _, found, ok := s.findEntry(e.tag(), e.key()); !ok || &found[0] != &e[0] {
				t.Fatalf("the entry at %d is not found", at)
			}
		}
		taken += e.size()
		at += e.size()
	}
	if entries != s.used || taken+s.free != shardSize-ringStart || gaps != s.gaps {
		t.Fatalf("%d entries of %d slots, %d bytes taken and %d free, %d of %d in gaps", entries, s.used, taken, s.free, gaps, s.gaps)
	}
}

// TestChurnTouchesLittleMemory replaces a constant amount of data many times. Memory that was never written is not resident.
func TestChurnTouchesLittleMemory(t *testing.T) {
	const live, valueBytes = 1000, 1000
	c, value := newCache(t, 16<<20), bytes.Repeat([]byte("v"), valueBytes)
	name := func(i int) []byte { return fmt.Appendf(nil, "key %d", i) }
	for i := range 40 * live {
		c.Set(name(i), value)
		if _, ok := c.HasGet(nil, name(max(i-live, 0))); !ok {
			t.Fatalf("key %d was evicted", i-live)
		}
		c.Del(name(i - live))
	}
	touched := 0
	for i := range c.shards {
		touched += len(bytes.TrimRight(c.shards[i].memory[ringStart:], "\x00"))
	}
	if touched > 4*live*valueBytes {
		t.Errorf("%d bytes of data have touched %d bytes of the cache", live*valueBytes, touched)
	}
}

// TestUpdatesTakeNoRoom checks the cache's main property: keys that fit stay cached, no matter how often they
// are updated, even if their values occasionally grow a little.
func TestUpdatesTakeNoRoom(t *testing.T) {
	c := newCache(t, 16<<20)
	const keys = 60_000 // about 200 bytes each, 12 MB in total
	names := make([][]byte, keys)
	for i := range names {
		names[i] = fmt.Appendf(nil, "key %06d", i)
	}
	for round := range 20 {
		value := fmt.Appendf(nil, "%0*d", 180+round/7*9, round)
		for _, name := range names {
			c.Set(name, value)
		}
	}
	kept := 0
	for i := range keys {
		if _, ok := c.HasGet(nil, fmt.Appendf(nil, "key %06d", i)); ok {
			kept++
		}
	}
	if kept < keys*95/100 {
		t.Errorf("%d of %d keys are left", kept, keys)
	}
}

// TestGrownValuesStay fills most of the cache, then looks up each value and replaces it with a larger one.
// The new values still fit, so the gaps left by the old ones must not cause evictions.
func TestGrownValuesStay(t *testing.T) {
	c := newCache(t, 16<<20)
	const keys = 65_000 // with the largest values below, each entry takes 216 bytes and the cache is 90% full
	random, missed := rand.New(rand.NewPCG(1, 2)), 0
	for round, size := range []int{170, 182, 194} {
		for _, i := range random.Perm(keys) {
			key := fmt.Appendf(nil, "key %06d", i)
			if _, ok := c.HasGet(nil, key); !ok && round > 0 {
				missed++
			}
			c.Set(key, make([]byte, size))
		}
	}
	if missed > 2*keys/50 {
		t.Errorf("%d of %d lookups missed", missed, 2*keys)
	}
}

func TestBounds(t *testing.T) {
	c := newCache(t, 0)
	large := []byte(strings.Repeat("v", MaxPair-1))
	c.Set([]byte("k"), large)
	if got, ok := c.HasGet([]byte("before "), []byte("k")); !ok || string(got) != "before "+string(large) {
		t.Errorf("the largest pair: %d bytes, %v", len(got), ok)
	}
	c.Set([]byte("kk"), large)
	c.Set(nil, []byte("v"))
	for _, key := range []string{"", "kk"} {
		if got, ok := c.HasGet(nil, []byte(key)); ok || got != nil {
			t.Errorf("key %q: %d bytes", key, len(got))
		}
	}
	c.Set([]byte("k"), append(large, 'v'))
	if _, ok := c.HasGet(nil, []byte("k")); ok {
		t.Error("the old value is still cached after Set with an oversized value")
	}
	// With many tiny entries, a shard runs out of hash table slots before it runs out of buffer space.
	for i := range 3 * numSlots {
		c.Set(fmt.Appendf(nil, "%d", i), nil)
	}
	if got := c.shards[0].used; got != maxUsedSlots {
		t.Errorf("%d slots are used", got)
	}
	if _, ok := c.HasGet(nil, fmt.Appendf(nil, "%d", 3*numSlots-1)); !ok {
		t.Error("the newest entry was evicted")
	}
	c.Reset()
	if _, ok := c.HasGet(nil, fmt.Appendf(nil, "%d", 3*numSlots-1)); ok {
		t.Error("the last pair survived a reset")
	}
}

// TestConcurrentUse checks that concurrent calls never return a torn value. It is also meant for the race
// detector.
func TestConcurrentUse(t *testing.T) {
	c := newCache(t, 1<<20)
	var all sync.WaitGroup
	for g := range 4 {
		all.Go(func() {
			for i := range 20_000 {
				key := fmt.Appendf(nil, "%d", i*(g+1)%5000)
				switch i % 100 {
				case 98:
					c.Del(key)
				case 99:
					if i%10_000 == 9999 {
						c.Reset()
					}
				default:
					c.Set(key, bytes.Repeat([]byte{byte(i)}, 100+i%300))
				}
				if got, ok := c.HasGet(nil, key); ok && len(bytes.TrimLeft(got, string(got[:1]))) > 0 {
					t.Errorf("key %s: torn value", key)
				}
			}
		})
	}
	all.Wait()
}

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
