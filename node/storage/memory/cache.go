package memory

import (
	"bytes"
	"sync"

	"github.com/starling-kv/starling/node/storage/engine"
)

// Cache is an [engine.Cache] that never evicts entries, for tests and the simulation. The zero value is an
// empty cache.
type Cache struct {
	mu      sync.Mutex
	entries map[string][]byte
}

var _ engine.Cache = (*Cache)(nil)

// HasGet implements [engine.Cache].
func (c *Cache) HasGet(dst, key []byte) ([]byte, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	value, ok := c.entries[string(key)]
	return append(dst, value...), ok
}

// Set implements [engine.Cache].
func (c *Cache) Set(key, value []byte) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.entries == nil {
		c.entries = make(map[string][]byte)
	}
	c.entries[string(key)] = bytes.Clone(value)
}

// Del implements [engine.Cache].
func (c *Cache) Del(key []byte) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.entries, string(key))
}

// Reset implements [engine.Cache].
func (c *Cache) Reset() {
	c.mu.Lock()
	defer c.mu.Unlock()
	clear(c.entries)
}
