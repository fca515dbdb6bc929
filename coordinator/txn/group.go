package txn

import (
	"context"
	"slices"
	"strings"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
)

// Group is a procedure's private view of a group, which is a set of keys that can change together atomically.
// It has one [WriteBuffer] for each key. It is not safe for concurrent use.
type Group struct {
	turn   *coordinator.Turn
	drafts map[kv.Key]*Draft
	order  []*Draft // the buffers in the order of their first use
}

// NewGroup returns an empty Group. t must be the transaction on the key that represents the group.
func NewGroup(t *coordinator.Turn) *Group { return &Group{turn: t, drafts: map[kv.Key]*Draft{}} }

// bufferFor returns the write buffer of a key, and creates it on first use. It fails for a key outside the
// group.
func (g *Group) at(key kv.Key) (*Draft, error) {
	d := g.drafts[key]
	if d != nil {
		return d, nil
	}
	if group, ok := key.Group(); !ok || group != g.turn.Key {
		return nil, errOtherGroup(key)
	}
	t, err := g.turn.At(key)
	if err != nil {
		return nil, err
	}
	d = New(t, key, t.Clock)
	g.drafts[key], g.order = d, append(g.order, d)
	return d, nil
}

// Commit stores the buffered writes of all keys atomically.
func (g *Group) Commit(ctx context.Context) error {
	if len(g.order) == 1 && g.order[0].key == g.turn.Key { // the usual case in a bucket with [kv.GroupSlot]
		return g.order[0].Commit(ctx)
	}
	var changes []coordinator.Change
	for _, d := range g.order {
		if !d.opened {
			continue
		}
		if ops, seen := d.ops(); len(ops) > 0 {
			changes = append(changes, coordinator.Change{Key: d.key, Ops: ops, Ends: seen.Ends})
		}
	}
	if len(changes) == 0 {
		return nil
	}
	return g.turn.EditAll(ctx, changes)
}

// Savepoint calls [WriteBuffer.Savepoint] for all keys, and reports whether any of them has changed.
func (g *Group) Keep() (changed bool) {
	for _, d := range g.order {
		changed = d.Keep() || changed
	}
	return changed
}

// Rollback discards all writes since the last [Group.Savepoint].
func (g *Group) Undo() {
	for _, d := range g.order {
		d.Undo()
	}
}

// Pending returns the sum of [WriteBuffer.Pending] over all keys.
func (g *Group) Pending() (ops, size int) {
	for _, d := range g.order {
		n, bytes := d.Pending()
		ops, size = ops+n, size+bytes
	}
	return ops, size
}

// Query calls [WriteBuffer.Query] on the buffer of the request's key.
func (g *Group) Look(ctx context.Context, l coordinator.Look) (got coordinator.Looked, err error) {
	d, err := g.at(l.Key)
	if err != nil {
		return got, err
	}
	return d.Look(ctx, l)
}

// Mutate calls [WriteBuffer.Mutate] on the buffer of the request's key.
func (g *Group) Edit(ctx context.Context, e coordinator.Edit) (done coordinator.Edited, err error) {
	d, err := g.at(e.Key)
	if err != nil {
		return done, err
	}
	return d.Edit(ctx, e)
}

// Put calls [WriteBuffer.Put] on the buffer of the request's key.
func (g *Group) Put(ctx context.Context, p coordinator.Put) (done coordinator.PutDone, err error) {
	d, err := g.at(p.Key)
	if err != nil {
		return done, err
	}
	return d.Put(ctx, p)
}

// Clear calls [WriteBuffer.Clear] on the buffer of the request's key.
func (g *Group) Clear(ctx context.Context, e coordinator.Edit, kinds ...kv.ItemKind) (removed int, err error) {
	d, err := g.at(e.Key)
	if err != nil {
		return 0, err
	}
	return d.Clear(ctx, e, kinds...)
}

// KindsOf calls [WriteBuffer.KindsOf] on the buffer of key.
func (g *Group) Stands(ctx context.Context, o coordinator.Options, key kv.Key) ([]kv.ItemKind, error) {
	d, err := g.at(key)
	if err != nil {
		return nil, err
	}
	return d.Stands(ctx, o, key)
}

// ByScore calls [WriteBuffer.ByScore] on the buffer of the request's key.
func (g *Group) ByScore(ctx context.Context, q coordinator.ByScore) (found []coordinator.Scored, more bool, err error) {
	d, err := g.at(q.Key)
	if err != nil {
		return nil, false, err
	}
	return d.ByScore(ctx, q)
}

// CountScores calls [WriteBuffer.CountScores] on the buffer of the request's key.
func (g *Group) CountScores(ctx context.Context, q coordinator.ByScore) (uint64, error) {
	d, err := g.at(q.Key)
	if err != nil {
		return 0, err
	}
	return d.CountScores(ctx, q)
}

// Count calls [WriteBuffer.Count] on the buffer of key.
func (g *Group) Count(ctx context.Context, o coordinator.Options, key kv.Key, kind kv.ItemKind) (uint64, error) {
	d, err := g.at(key)
	if err != nil {
		return 0, err
	}
	return d.Count(ctx, o, key, kind)
}

// List returns a page of the keys of a bucket whose keys all form one group. The page reflects the buffered
// writes, and may exceed l.Limit.
func (g *Group) List(ctx context.Context, l coordinator.List) (coordinator.Listed, error) {
	page, err := g.turn.List(ctx, l)
	if err != nil {
		return page, err
	}
	page.Keys = slices.DeleteFunc(page.Keys, func(k coordinator.ListedKey) bool {
		d := g.drafts[kv.Key{Bucket: l.Bucket, Name: k.Name}]
		return d != nil && d.opened
	})
	for _, d := range g.order {
		name := d.key.Name
		if !d.opened || !strings.HasPrefix(name, l.Prefix) || name <= l.After || page.Next != "" && name > page.Next {
			continue
		}
		kinds, err := d.standing(ctx)
		if err != nil {
			return coordinator.Listed{}, err
		}
		if len(kinds) > 0 {
			page.Keys = append(page.Keys, coordinator.ListedKey{Presence: message.PresenceOf(kinds), Name: name})
		}
	}
	slices.SortFunc(page.Keys, func(a, b coordinator.ListedKey) int { return strings.Compare(a.Name, b.Name) })
	return page, nil
}
