// Package readcache keeps the store's record cache consistent with its engine.
//
// Once a commit has been acknowledged, the cache holds nothing older, and successive reads of a key never go
// back in time. Readers and the commit goroutine coordinate through per-stripe commit counters, so no lock is
// held during an engine read.
package readcache

import (
	"sync"
	"sync/atomic"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/keys"
)

// MaxRecordBytes is the size of the largest encoded record that is cached. A larger record would evict many
// small ones, each of which is just as expensive to look up.
const MaxRecordBytes = 16 << 10

// Coherent keeps an [engine.Cache] consistent with the engine. A commit replaces cached records as soon as
// the engine shows the new ones.
//
// After a miss, a reader loads the record from the engine and caches it. A concurrent commit can make that
// record stale, so commits are counted per stripe (a group of keys that share a lock). If the count changed
// during the load, the reader does not cache its record. It also returns the cached record instead, if there
// is one. This keeps successive reads from going back in time.
//
// Records that are split because of their size are not cached, and neither is the absence of a record.
type Coherent struct {
	Backend engine.Cache // nil if caching is off
	stripes [numStripes]stripe

	// Hits and Misses count the results of Get. Warmed counts the records preloaded at startup, and is
	// incremented by the caller that loads them.
	Hits, Misses, Warmed atomic.Uint64
}

// isCached reports whether entries with this kind of storage key are cached. Only this node's own records and
// the item counts of collections are.
func isCached(key []byte) bool {
	return keys.Space(key[0]) == keys.SpaceRecord || keys.Space(key[0]) == keys.SpaceItems
}

const numStripes = 256

type stripe struct {
	mu       sync.Mutex
	commits  uint64 // number of finished writes to keys in the stripe
	inFlight int    // number of writes to keys in the stripe that are being committed
}

func (s *stripe) commitCount() (commits uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.commits
}

// isUnchanged reports whether no commit has written a key of this lock stripe since commitCount returned the
// given count. s.mu must be held.
func (s *stripe) isUnchanged(commits uint64) bool { return s.inFlight == 0 && s.commits == commits }

// StripeOf returns the index of the lock stripe that key belongs to.
func StripeOf(key []byte) uint64 { return xxhash.Sum64(key) % numStripes }

func (c *Coherent) stripeFor(key []byte) *stripe { return &c.stripes[StripeOf(key)] }

// Get appends the cached payload of key to dst, and counts a hit or a miss.
func (c *Coherent) Get(dst, key []byte) ([]byte, bool) {
	if c.Backend == nil {
		return nil, false
	}
	payload, ok := c.Backend.HasGet(dst, key)
	if ok {
		c.Hits.Add(1)
	} else {
		c.Misses.Add(1)
	}
	return payload, ok
}

// BeginRead returns the commit counter of key's lock stripe, with which AddIfCurrent and GetIfNewer detect a
// concurrent write. It must be called before key is read from the engine.
func (c *Coherent) BeginRead(key []byte) (commits uint64) {
	if c.Backend == nil {
		return 0
	}
	return c.stripeFor(key).commitCount()
}

// BeginScan is like BeginRead, but returns the commit counters of all lock stripes. [StripeOf] gives the
// index of a key's counter.
func (c *Coherent) BeginScan() (commits [numStripes]uint64) {
	for i := range c.stripes {
		commits[i] = c.stripes[i].commitCount()
	}
	return commits
}

// AddIfCurrent caches a payload that was read from the engine, unless a commit may have replaced it since the
// call of BeginRead. The argument commits is the result of that call. It reports whether the payload was
// cached.
func (c *Coherent) AddIfCurrent(key []byte, commits uint64, payload []byte, ref keys.Reference) bool {
	if c.Backend == nil || payload == nil || !ref.IsZero() || len(payload) > MaxRecordBytes {
		return false
	}
	s := c.stripeFor(key)
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.isUnchanged(commits) {
		return false
	}
	c.Backend.Set(key, payload)
	return true
}

// GetIfNewer is called after a read from the engine, which may have raced with a commit. If a commit may have
// changed key during the read, GetIfNewer returns the cached payload, which the caller should prefer.
// Otherwise, or if key is not cached, ok is false. commits is the result of BeginRead before the read.
func (c *Coherent) GetIfNewer(key []byte, commits uint64) (payload []byte, ok bool) {
	if c.Backend == nil {
		return nil, false
	}
	s := c.stripeFor(key)
	s.mu.Lock()
	still := s.isUnchanged(commits)
	s.mu.Unlock()
	if still {
		return nil, false
	}
	return c.Backend.HasGet(nil, key)
}

// BeginCommit stops readers from caching the keys in ops until EndCommit. The commit goroutine calls it
// before it passes ops to the engine.
func (c *Coherent) BeginCommit(ops []engine.Op) {
	if c.Backend == nil {
		return
	}
	for _, op := range ops {
		if isCached(op.Key) {
			s := c.stripeFor(op.Key)
			s.mu.Lock()
			s.inFlight++
			s.mu.Unlock()
		}
	}
}

// EndCommit updates the cache after the engine's Commit has returned err. If the commit failed, it evicts the
// keys, because the engine may or may not show the new values. The commit goroutine calls EndCommit before it
// acknowledges any of the writes.
//
// hasDuplicates says that ops may write a key more than once. EndCommit then caches only the key's last
// value. A reader may already have got that value from the engine, and must not get an earlier one from the
// cache afterward.
func (c *Coherent) EndCommit(ops []engine.Op, hasDuplicates bool, err error) {
	if c.Backend == nil {
		return
	}
	var last map[string]int
	if hasDuplicates {
		last = lastOpByKey(ops)
	}
	for i, op := range ops {
		if isCached(op.Key) {
			c.applyOp(op, hasDuplicates && last[string(op.Key)] != i, err)
		}
	}
}

// lastOpByKey returns the index of the last operation on each key.
func lastOpByKey(ops []engine.Op) map[string]int {
	last := make(map[string]int, len(ops))
	for i, op := range ops {
		last[string(op.Key)] = i
	}
	return last
}

// applyOp updates the cache for one committed operation, and counts the operation as finished so that
// concurrent readers notice it. If replaced is set, a later operation of the same commit overwrites the key,
// so the cached value is left alone.
func (c *Coherent) applyOp(op engine.Op, replaced bool, err error) {
	s := c.stripeFor(op.Key)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.commits++
	s.inFlight--
	if replaced {
		return
	}
	payload, cacheable := cacheablePayload(op)
	if err != nil || !cacheable {
		c.Backend.Del(op.Key)
		return
	}
	c.Backend.Set(op.Key, payload)
}

// cacheablePayload returns the payload that op stores, and reports whether it may be cached.
func cacheablePayload(op engine.Op) ([]byte, bool) {
	if op.Delete || !keys.IsWhole(op.Value) || len(op.Value) > keys.EnvelopeBytes+MaxRecordBytes {
		return nil, false
	}
	return op.Value[keys.EnvelopeBytes:], true
}

// Reset empties the cache. Only the commit goroutine calls it.
func (c *Coherent) Reset() {
	if c.Backend == nil {
		return
	}
	for i := range c.stripes { // keep reads in progress from caching records that they read before the reset
		c.stripes[i].mu.Lock()
		c.stripes[i].commits++
		c.stripes[i].mu.Unlock()
	}
	c.Backend.Reset()
}
