package resp

import (
	"context"
	"errors"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// unnamed is what a script works on that has declared no key. It has nothing, but notes
// which key the script wants.
type unnamed struct{ key kv.Key }

// errUnnamed ends the script: it is run again where the key is.
var errUnnamed = errors.Join(context.Canceled, errors.New("the script wants a key that it has not declared"))

func (u *unnamed) want(key kv.Key) error {
	u.key = key
	return errUnnamed
}

// Look implements [KV], as do all others.
func (u *unnamed) Look(_ context.Context, l coordinator.Look) (coordinator.Looked, error) {
	return coordinator.Looked{}, u.want(l.Key)
}

func (u *unnamed) Edit(_ context.Context, e coordinator.Edit) (coordinator.Edited, error) {
	return coordinator.Edited{}, u.want(e.Key)
}

func (u *unnamed) Put(_ context.Context, p coordinator.Put) (coordinator.PutDone, error) {
	return coordinator.PutDone{}, u.want(p.Key)
}

func (u *unnamed) Clear(_ context.Context, e coordinator.Edit, _ ...kv.ItemKind) (int, error) {
	return 0, u.want(e.Key)
}

func (u *unnamed) Stands(_ context.Context, _ coordinator.Options, key kv.Key) ([]kv.ItemKind, error) {
	return nil, u.want(key)
}

func (u *unnamed) ByScore(_ context.Context, q coordinator.ByScore) ([]coordinator.Scored, bool, error) {
	return nil, false, u.want(q.Key)
}

func (u *unnamed) CountScores(_ context.Context, q coordinator.ByScore) (uint64, error) {
	return 0, u.want(q.Key)
}

func (u *unnamed) Count(_ context.Context, _ coordinator.Options, key kv.Key, _ kv.ItemKind) (uint64, error) {
	return 0, u.want(key)
}

func (u *unnamed) List(_ context.Context, l coordinator.List) (coordinator.Listed, error) {
	return coordinator.Listed{}, u.want(kv.Key{Bucket: l.Bucket, Name: "-"}) // the bucket is one group, so any name leads to its home
}

// Keep, Undo, Pending and Commit have nothing to do.
func (u *unnamed) Keep() bool                   { return false }
func (u *unnamed) Undo()                        {}
func (u *unnamed) Pending() (ops, size int)     { return 0, 0 }
func (u *unnamed) Commit(context.Context) error { return nil }
