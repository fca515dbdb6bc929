package resp

import (
	"context"
	"errors"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// KeyProbe is what a script works on that has declared no key. It has nothing, but notes
// which key the script wants.
type KeyProbe struct{ Key kv.Key }

// ErrKeyNeeded ends the script: it is run again where the key is.
var ErrKeyNeeded = errors.Join(context.Canceled, errors.New("the script wants a key that it has not declared"))

func (u *KeyProbe) recordKey(key kv.Key) error {
	u.Key = key
	return ErrKeyNeeded
}

// Look implements [Store], as do all others.
func (u *KeyProbe) Look(_ context.Context, l coordinator.Look) (coordinator.Looked, error) {
	return coordinator.Looked{}, u.recordKey(l.Key)
}

func (u *KeyProbe) Edit(_ context.Context, e coordinator.Edit) (coordinator.Edited, error) {
	return coordinator.Edited{}, u.recordKey(e.Key)
}

func (u *KeyProbe) Put(_ context.Context, p coordinator.Put) (coordinator.PutDone, error) {
	return coordinator.PutDone{}, u.recordKey(p.Key)
}

func (u *KeyProbe) Clear(_ context.Context, e coordinator.Edit, _ ...kv.ItemKind) (int, error) {
	return 0, u.recordKey(e.Key)
}

func (u *KeyProbe) Stands(_ context.Context, _ coordinator.Options, key kv.Key) ([]kv.ItemKind, error) {
	return nil, u.recordKey(key)
}

func (u *KeyProbe) ByScore(_ context.Context, q coordinator.ByScore) ([]coordinator.Scored, bool, error) {
	return nil, false, u.recordKey(q.Key)
}

func (u *KeyProbe) CountScores(_ context.Context, q coordinator.ByScore) (uint64, error) {
	return 0, u.recordKey(q.Key)
}

func (u *KeyProbe) Count(_ context.Context, _ coordinator.Options, key kv.Key, _ kv.ItemKind) (uint64, error) {
	return 0, u.recordKey(key)
}

func (u *KeyProbe) List(_ context.Context, l coordinator.List) (coordinator.Listed, error) {
	return coordinator.Listed{}, u.recordKey(kv.Key{Bucket: l.Bucket, Name: "-"}) // the bucket is one group, so any name leads to its home
}

// Keep, Undo, Pending and Commit have nothing to do.
func (u *KeyProbe) Keep() bool                   { return false }
func (u *KeyProbe) Undo()                        {}
func (u *KeyProbe) Pending() (ops, size int)     { return 0, 0 }
func (u *KeyProbe) Commit(context.Context) error { return nil }
