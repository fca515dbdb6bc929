package core

import (
	"maps"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// maxSiblingKeys is the number of keys with siblings that a node remembers.
const maxSiblingKeys = 1000

// siblingTracker remembers the keys that this node most recently stored with siblings, so that the console
// can list them. The zero value is empty, and safe for concurrent use.
type siblingTracker struct {
	mu    sync.Mutex
	since map[kv.Key]time.Time // when each key was last stored with siblings
	order []kv.Key             // the keys in order of arrival; a ring buffer once it is full
	next  int                  // index in order of the oldest key, which is evicted next
}

// noteRecord remembers the key of a record that the store is about to commit, if the record has siblings. It
// is very cheap for a record with one value.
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

// KeysWithSiblings returns the recently written local keys for which a read would still return several
// values.
func (c *Core) KeysWithSiblings() []schema.KeyWithSiblings {
	out, now := []schema.KeyWithSiblings{}, c.world.Clock.Time()
	for key, at := range c.siblings.copyKeys() {
		properties, err := c.lookUpBucket(key.Bucket)
		if err != nil || properties.Policy() == bucket.LWW {
			continue // under last write wins, readers see only one value
		}
		r, err := c.store.Get(kv.Slot{Partition: uint16(c.PartitionOf(key)), Key: key})
		if err != nil {
			continue // skip the key; a client that reads it will get the error
		}
		if n := r.View(false, now).Count(); n > 1 {
			out = append(out, schema.KeyWithSiblings{Bucket: key.Bucket, Key: kv.EscapeName(key.Name), Values: n, Since: at.UTC()})
		}
	}
	return out
}
