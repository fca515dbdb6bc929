package readcache

import (
	"sync"
	"sync/atomic"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/keys"
)

// MaxRecordBytes is the size in bytes of the largest encoded record that is cached:
// larger ones would push out many that cost as much to find.
const MaxRecordBytes = 16 << 10

// Coherent keeps a [Cache] true to the engine: once a commit is answered, what
// is cached is no older. A commit replaces what is cached once the engine shows it.
// Readers add what they found, unless a commit in the same stripe was under way
// since they began to look: it may be older. They do not return it either if
// something is cached by then, or who comes after them could be given less.
//
// Nothing is cached of what has parts elsewhere, nor that there is nothing.
type Coherent struct {
	Backend engine.Cache // nil: nothing is cached
	stripes [numStripes]stripe

	Hits, Misses, Warmed atomic.Uint64
}

// isCached reports whether what is stored under a key is cached: records, and how many
// items a key has.
func isCached(key []byte) bool {
	return keys.Space(key[0]) == keys.SpaceRecord || keys.Space(key[0]) == keys.SpaceItems
}

const numStripes = 256

type stripe struct {
	mu       sync.Mutex
	commits  uint64 // records that were committed
	inFlight int    // records that are being committed
}

func (s *stripe) commitCount() (commits uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.commits
}

// isUnchanged reports whether no commit was under way since look returned commits. mu
// is held.
func (s *stripe) isUnchanged(commits uint64) bool { return s.inFlight == 0 && s.commits == commits }

func StripeOf(key []byte) uint64 { return xxhash.Sum64(key) % numStripes }

func (c *Coherent) stripeFor(key []byte) *stripe { return &c.stripes[StripeOf(key)] }

func (c *Coherent) Get(key []byte) ([]byte, bool) {
	if c.Backend == nil {
		return nil, false
	}
	payload, ok := c.Backend.HasGet(nil, key)
	if ok {
		c.Hits.Add(1)
	} else {
		c.Misses.Add(1)
	}
	return payload, ok
}

// BeginRead is to be called before the engine is asked for key, and what it returns
// given to found.
func (c *Coherent) BeginRead(key []byte) (commits uint64) {
	if c.Backend == nil {
		return 0
	}
	return c.stripeFor(key).commitCount()
}

// BeginScan is look for all keys, by their stripes.
func (c *Coherent) BeginScan() (commits [numStripes]uint64) {
	for i := range c.stripes {
		commits[i] = c.stripes[i].commitCount()
	}
	return commits
}

// AddIfCurrent adds what the engine holds under key, unless it may have been replaced
// since look returned commits. It reports whether it did.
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

// GetIfNewer returns what is cached under key if a commit may have come between
// since look returned commits.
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

// BeginCommit is called by the committing goroutine before the engine may show ops
// to readers, and committed after it.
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

// EndCommit follows a commit of the engine that showed ops to readers, or failed
// and may have done so. again says that there may be several on one key: readers
// have been shown the last of them, and are never given the others. Only the
// committing goroutine calls it, before it answers for any of them.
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

// lastOpByKey returns the place of the last operation on each key.
func lastOpByKey(ops []engine.Op) map[string]int {
	last := make(map[string]int, len(ops))
	for i, op := range ops {
		last[string(op.Key)] = i
	}
	return last
}

// applyOp makes what is cached of a key what op made of it, unless the same commit
// replaced that.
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

// cacheablePayload returns the record that an operation stores, if it is one to cache.
func cacheablePayload(op engine.Op) ([]byte, bool) {
	if op.Delete || !keys.IsWhole(op.Value) || len(op.Value) > keys.EnvelopeBytes+MaxRecordBytes {
		return nil, false
	}
	return op.Value[keys.EnvelopeBytes:], true
}

// Reset forgets everything. Only the committing goroutine calls it.
func (c *Coherent) Reset() {
	if c.Backend == nil {
		return
	}
	for i := range c.stripes { // or who is reading could add what it found before
		c.stripes[i].mu.Lock()
		c.stripes[i].commits++
		c.stripes[i].mu.Unlock()
	}
	c.Backend.Reset()
}
