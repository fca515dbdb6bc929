package write

import (
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
)

// Change is the part of a multi-key script's write that concerns one key. A script may change several keys
// atomically if they form a group: see [kv.Key.Group].
type Change struct {
	Key    kv.Key
	Ops    []message.Op
	Expiry int64 // the key's expiry time as the script read it
}

// groupKeys returns the keys of the records that an atomic write of several keys uses. The first is in.Key,
// which stands for the whole group of keys. Each changed key follows, and after each key its changed
// collection items.
func (in *Request) groupKeys() []kv.Key {
	keys := []kv.Key{in.Key}
	add := func(key kv.Key) {
		if key != in.Key {
			keys = append(keys, key)
		}
	}
	for _, p := range in.GroupChanges {
		add(p.Key)
		for i := range p.Ops {
			if p.Ops[i].Item.Kind != 0 {
				add(p.Ops[i].Item.Of(p.Key))
			}
		}
	}
	return keys
}

// applyAll applies the operations of a write, which changes either one key or several keys atomically.
func (m *mutator) applyAll(held []kv.Record) (next []mutatedRecord, done []message.OpDone, err error) {
	if m.GroupChanges == nil {
		return m.applyOps(held)
	}
	next = make([]mutatedRecord, len(held))
	for i := range held {
		next[i].record = held[i]
	}
	at := 1
	for _, change := range m.GroupChanges {
		indexes := []int{0}
		if change.Key != m.Key {
			indexes[0] = at
			at++
		}
		for i := range change.Ops {
			if change.Ops[i].Item.Kind != 0 {
				indexes = append(indexes, at)
				at++
			}
		}
		if err := m.applyChange(change, held, next, indexes); err != nil {
			return nil, nil, err
		}
	}
	return next, nil, nil
}

// applyChange applies the operations on one key of a multi-key write. indexes locates that key's records in
// the slices held (before the write) and next (after it).
func (m *mutator) applyChange(change Change, held []kv.Record, next []mutatedRecord, indexes []int) error {
	req := *m.Request
	req.Key, req.Ops, req.GroupChanges = change.Key, change.Ops, nil
	one := mutator{Request: &req, author: m.author}
	before := make([]kv.Record, len(indexes))
	for i, at := range indexes {
		before[i] = held[at]
	}
	if m.concludeForCheck(before[0], change.Ops).ValueEnd() != change.Expiry {
		return message.ErrChanged
	}
	after, _, err := one.applyOps(before)
	for i := range after {
		next[indexes[i]] = after[i]
	}
	return err
}
