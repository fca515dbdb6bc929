package core

import (
	"maps"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// maxSiblingKeys is how many keys with several values a node remembers.
const maxSiblingKeys = 1000

// siblingTracker remembers the keys of this node that got several values, the last ones. The zero several
// is ready, and safe for concurrent use.
type siblingTracker struct {
	mu    sync.Mutex
	since map[kv.Key]time.Time // when that was
	order []kv.Key             // in which they came; a ring once it is full
	next  int                  // in order: the oldest, whose place is taken next
}

// noteRecord notes a record that the store is about to commit. It costs next to nothing where the key
// has one value.
func (s *siblingTracker) noteRecord(key kv.Key, r kv.Record, now func() time.Time) {
	if len(r.Live) < 2 || key.Kind != 0 {
		return
	}
	values := 0
	for i := range r.Live {
		if r.Live[i].Value.Kind == kv.KindValue {
			values++
		}
	}
	if values < 2 {
		return
	}
	at := now()
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.since == nil {
		s.since = make(map[kv.Key]time.Time)
	}
	_, tracked := s.since[key]
	s.since[key] = at
	switch {
	case tracked:
	case len(s.order) < maxSiblingKeys:
		s.order = append(s.order, key)
	default:
		delete(s.since, s.order[s.next])
		s.order[s.next] = key
		s.next = (s.next + 1) % maxSiblingKeys
	}
}

func (s *siblingTracker) copyKeys() map[kv.Key]time.Time {
	s.mu.Lock()
	defer s.mu.Unlock()
	return maps.Clone(s.since)
}

// list returns the keys that still have several values, as clients see them.
func (c *Core) KeysWithSiblings() []schema.Several {
	out, now := []schema.Several{}, c.world.Clock.Time()
	for key, at := range c.siblings.copyKeys() {
		properties, err := c.lookUpBucket(key.Bucket)
		if err != nil || properties.Policy() == bucket.LWW {
			continue // readers are shown one
		}
		r, err := c.store.Get(kv.Slot{Partition: uint16(c.PartitionOf(key)), Key: key})
		if err != nil {
			continue // a read of the key says why
		}
		if values, _ := r.Visible(now); len(values) > 1 {
			out = append(out, schema.Several{Bucket: key.Bucket, Key: kv.EscapeName(key.Name), Values: len(values), Since: at.UTC()})
		}
	}
	return out
}
