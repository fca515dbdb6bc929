// Package recordcache caches encoded records outside the Go heap, where they add no work for the garbage
// collector.
//
// The cache has a fixed size and is split into shards, each with a lock, a hash index and a ring buffer. The
// oldest entries are evicted first. A new value that fits into the space of the old one overwrites it in
// place, so frequent updates of a key do not evict other keys. Values that grow leave gaps, which are
// reclaimed by moving other entries.
package recordcache

import (
	"fmt"
	"runtime"
	"sync/atomic"

	"github.com/cespare/xxhash/v2"
	"golang.org/x/sys/unix"

	"github.com/starling-kv/starling/internal/base/hugepage"
)

// Cache maps keys to values within a fixed amount of memory. It implements the Cache interface of package
// engine, and is safe for concurrent use.
type Cache struct {
	memory   []byte
	shards   []shard
	fullSets atomic.Int64 // number of calls of Set that found their shard full
}

// New returns a cache that uses size bytes of memory, including its index. The size is rounded down to a
// multiple of 512 KiB, and is at least 512 KiB. Physical memory is allocated only as the cache fills.
func New(size int) (*Cache, error) {
	n := max(1, size/shardSize)
	memory, err := unix.Mmap(-1, 0, n*shardSize, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_ANON|unix.MAP_PRIVATE)
	if err != nil {
		return nil, fmt.Errorf("map %d bytes for a cache: %w", n*shardSize, err)
	}
	c := &Cache{memory: memory, shards: make([]shard, n)}
	for i := range c.shards {
		c.shards[i].memory = memory[i*shardSize:][:shardSize:shardSize]
		c.shards[i].resetRing() // newly mapped memory is zero, so the index is empty
	}
	runtime.AddCleanup(c, func(memory []byte) { _ = unix.Munmap(memory) }, memory) // unmapping a valid mapping cannot fail
	return c, nil
}

// shardFor returns the shard that holds key, and the key's tag, which is 16 bits of its hash.
func (c *Cache) shardFor(key []byte) (s *shard, tag uint16) {
	hash := xxhash.Sum64(key)
	return &c.shards[hash>>16%uint64(len(c.shards))], uint16(hash)
}

// HasGet appends the value cached under key to dst, and reports whether there is one.
func (c *Cache) HasGet(dst, key []byte) (value []byte, ok bool) {
	s, tag := c.shardFor(key)
	s.mu.Lock()
	defer s.mu.Unlock()
	_, e, ok := s.findEntry(tag, key)
	if !ok {
		return dst, false
	}
	return append(dst, e.value()...), true
}

// Set caches a copy of value under key. If the key is empty, or the key and value together exceed [MaxPair]
// bytes, Set only removes the previous value.
func (c *Cache) Set(key, value []byte) {
	s, tag := c.shardFor(key)
	s.mu.Lock()
	full := s.set(tag, key, value)
	s.mu.Unlock()
	if full {
		c.enlargePages()
	}
}

// enlargeEvery paces the conversion of the cache's memory to huge pages. Once the cache is full, one huge
// page is converted per enlargeEvery insertions. Each conversion blocks commits for 0.7 ms, or for several
// milliseconds in a virtual machine.
const enlargeEvery = 1024

// enlargePages gradually converts the cache's memory to huge pages. It is called for each insertion into a
// full shard, and converts one huge page on every enlargeEvery-th call.
func (c *Cache) enlargePages() {
	n := c.fullSets.Add(1)
	if at := n / enlargeEvery * hugepage.Size; n%enlargeEvery == 0 && at < int64(len(c.memory)) {
		// a range of two huge pages always contains one aligned huge page
		hugepage.Collapse(c.memory[at:min(at+2*hugepage.Size, int64(len(c.memory)))])
	}
}

// Del removes key from the cache.
func (c *Cache) Del(key []byte) {
	s, tag := c.shardFor(key)
	s.mu.Lock()
	defer s.mu.Unlock()
	if slot, e, ok := s.findEntry(tag, key); ok {
		s.deleteEntry(slot, e)
	}
}

// Reset removes all entries and returns their memory to the operating system.
func (c *Cache) Reset() {
	for i := range c.shards {
		s := &c.shards[i]
		s.mu.Lock()
		// Linux zeroes the pages that it takes back. Clearing them here would first allocate the whole index,
		// which takes seconds in a large cache.
		if err := unix.Madvise(s.memory, unix.MADV_DONTNEED); err != nil || runtime.GOOS != "linux" {
			clear(s.memory[:ringStart])
		}
		s.resetRing()
		s.mu.Unlock()
	}
}
