package storage_test

import (
	"bytes"
	"errors"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/memory"
)

// lossyCache is a cache in which every n-th read misses, where n is missEvery. If missEvery is 0, it keeps
// everything.
type lossyCache struct {
	memory.Cache

	missEvery int64
	reads     atomic.Int64
}

func newLossyCache(missEvery int64) *lossyCache { return &lossyCache{missEvery: missEvery} }

func (c *lossyCache) HasGet(dst, key []byte) ([]byte, bool) {
	if n := c.reads.Add(1); c.missEvery > 0 && n%c.missEvery == 0 {
		c.Del(key)
	}
	return c.Cache.HasGet(dst, key)
}

func optionsWithCache(c engine.Cache) storage.Options {
	o := options(1)
	o.Cache = c
	return o
}

// A read never returns a value older than one that was acknowledged or read before, however reads, commits
// and evictions interleave.
func TestCacheIsNeverStale(t *testing.T) {
	trials.SkipUnlessSlow(t)
	s := open(t, memory.New(), optionsWithCache(newLossyCache(7)))
	const keys, writes, readers = 4, 3000, 4
	var seen [keys]atomic.Int64 // highest value of each key that was acknowledged or read
	see := func(k, n int) {
		old := seen[k].Load()
		for int64(n) > old && !seen[k].CompareAndSwap(old, int64(n)) {
			old = seen[k].Load()
		}
	}
	done := make(chan struct{})
	var running sync.WaitGroup
	for range readers {
		running.Go(func() {
			for i := 0; ; i++ {
				select {
				case <-done:
					return
				default:
				}
				k := i % keys
				least := int(seen[k].Load())
				got := readNumber(t, s, k)
				if got < least {
					t.Errorf("key %d is %d after %d was seen", k, got, least)
					return
				}
				see(k, got)
			}
		})
	}
	mint := minter()
	for i := 1; i <= writes; i++ {
		k := i % keys
		mustSubmit(t, s, slot(strconv.Itoa(k)), false, put(mint, []byte(strconv.Itoa(i)), replaceAll))
		see(k, i)
	}
	close(done)
	running.Wait()
	if st := s.Stats(); st.CacheHits == 0 || st.CacheMiss == 0 {
		t.Errorf("%d hits and %d misses, want some of each", st.CacheHits, st.CacheMiss)
	}
}

// countingCache counts the calls of Set.
type countingCache struct {
	*lossyCache

	sets int
}

func (c *countingCache) Set(key, value []byte) {
	c.sets++
	c.lossyCache.Set(key, value)
}

// If one commit writes a key several times, only the last value may be cached. Readers may already have seen
// that value in the engine, so caching an earlier one would make reads go back in time.
func TestCacheGetsLastWriteOfCommit(t *testing.T) {
	var hold sync.Mutex
	copies := &countingCache{lossyCache: newLossyCache(0)}
	o := optionsWithCache(copies)
	o.BeforeRound = func() {
		hold.Lock()
		defer hold.Unlock()
	}
	s, mint := open(t, memory.New(), o), minter()
	const writes = 5
	done := make(chan error, writes)
	before := s.Stats().Commits
	hold.Lock()
	for i := range writes {
		u := storage.Update{Slot: slot("0"), Apply: put(mint, []byte(strconv.Itoa(i+1)), replaceAll), Done: func(err error) { done <- err }}
		if err := s.Submit(u); err != nil {
			t.Fatal(err)
		}
	}
	hold.Unlock()
	for range writes {
		if err := <-done; err != nil {
			t.Fatal(err)
		}
	}
	if commits := s.Stats().Commits - before; commits != 1 || copies.sets != 1 {
		t.Errorf("got %d commits and %d cache writes, want 1 and 1", commits, copies.sets)
	}
	if n := readNumber(t, s, 0); n != writes {
		t.Errorf("the key holds %d, want the last value", n)
	}
}

// readNumber returns the number stored under a key, or 0 if there is none.
func readNumber(t *testing.T, s *storage.Store, key int) int {
	t.Helper()
	r, err := s.Get(slot(strconv.Itoa(key)))
	if err != nil || r.Absent() {
		return 0
	}
	n, err := strconv.Atoi(string(r.Live[0].Value.Inline))
	if err != nil || len(r.Live) != 1 {
		t.Errorf("key %d holds %v: %v", key, r.Live, err)
	}
	return n
}

func TestCacheFollowsCommits(t *testing.T) {
	s, mint := open(t, memory.New(), optionsWithCache(newLossyCache(0))), minter()
	at := slot("key")
	mustSubmit(t, s, at, false, put(mint, []byte("small"), replaceAll))
	mustGet(t, s, at)
	// Concurrent writes add siblings until the record is too large for the cache.
	big := bytes.Repeat([]byte("x"), kv.InlineLimit)
	for range 20 {
		mustSubmit(t, s, at, false, put(mint, big, replaceNone))
		before := s.Stats()
		if n := len(mustGet(t, s, at).Live); n < 2 {
			t.Fatalf("%d siblings", n)
		}
		mustGet(t, s, at)
		if after := s.Stats(); after.CacheMiss == before.CacheMiss+2 {
			break
		}
	}
	mustSubmit(t, s, at, false, put(mint, []byte("small again"), replaceAll))
	if r := mustGet(t, s, at); len(r.Live) != 1 {
		t.Fatalf("the key holds %v, want one value", r.Live)
	}
	mustSubmit(t, s, at, false, remove)
	if r := mustGet(t, s, at); !r.Absent() {
		t.Errorf("the removed key still holds %v", r)
	}
	checkTrees(t, s, 3)
}

func TestCacheAfterAFailedCommit(t *testing.T) {
	disk := memory.New()
	s, mint := open(t, disk, optionsWithCache(newLossyCache(0))), minter()
	at := slot("key")
	mustSubmit(t, s, at, true, put(mint, []byte("one"), replaceAll))
	mustGet(t, s, at)
	disk.FailSync(1, errors.New("input/output error"))
	wantError(t, "update", submit(s, at, true, put(mint, []byte("two"), replaceAll)), storage.ErrFailed)
	before := s.Stats().CacheMiss
	// After the failed sync, the disk may hold either value, so this read must miss the cache.
	mustGet(t, s, at)
	if s.Stats().CacheMiss == before {
		t.Error("the record is still cached after a commit with an unknown outcome")
	}
}

// A cached record must not prevent the repair of its damaged copy on disk, or the update of the Merkle trees.
func TestCacheHidesNoDamage(t *testing.T) {
	mint := minter()
	unlessThere := func(old kv.Record, session uint64) (storage.Change, error) {
		if !old.Absent() {
			return storage.Change{Unchanged: true}, nil
		}
		return put(mint, []byte("mended"), replaceAll)(old, session)
	}
	repair := storage.Update{Repair: true, Apply: unlessThere}
	write := storage.Update{Apply: put(mint, []byte("written"), replaceAll)}
	for _, tt := range []struct {
		name    string
		rebuild bool
		updates []storage.Update // updates to apply to each key of the damaged leaf
		refused bool             // the first update of the damaged record must be rejected
	}{
		{"repaired", false, []storage.Update{repair}, false},
		{"rebuilt and repaired", true, []storage.Update{repair}, false},
		{"rebuilt, written and repaired", true, []storage.Update{write, repair}, true},
	} {
		t.Run(tt.name, func(t *testing.T) {
			disk := memory.New()
			s := open(t, disk, optionsWithCache(newLossyCache(0)))
			for i := range 100 {
				mustSubmit(t, s, slot(strconv.Itoa(i)), true, put(mint, []byte("x"), replaceAll))
			}
			leaf, done := damagedLeaf(t, s, disk), make(chan error, 1)
			result := func(err error) { done <- err }
			if tt.rebuild {
				if err := errors.Join(s.RebuildLeaf(3, leaf, result), <-done); err != nil {
					t.Fatal(err)
				}
			}
			var refused bool
			for i := range 100 {
				for _, u := range tt.updates {
					if u.Slot, u.Done = slot(strconv.Itoa(i)), result; u.Slot.Key.Leaf() != leaf {
						continue
					}
					err := errors.Join(s.Submit(u), <-done)
					refused = refused || errors.Is(err, storage.ErrCorrupt)
				}
			}
			checkTrees(t, s, 3)
			if refused != tt.refused {
				t.Errorf("a write of the damaged record was refused: %t", refused)
			}
		})
	}
}

// damagedLeaf damages one record and returns its Merkle leaf.
func damagedLeaf(t *testing.T, s *storage.Store, disk *memory.Disk) uint8 {
	t.Helper()
	if !disk.Flip("r", 7, 200) {
		t.Fatal("nothing to damage")
	}
	for leaf := range 256 {
		if err := s.CheckLeaf(3, uint8(leaf)); errors.Is(err, storage.ErrLeafMismatch) {
			return uint8(leaf)
		}
	}
	t.Fatal("the damage was not detected")
	return 0
}
