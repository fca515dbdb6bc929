package txn

import (
	"context"
	"slices"
	"strings"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
)

// Group has the keys of one group while a program runs on them, each as a [Draft]. It is for one
// goroutine.
type Group struct {
	turn   *coordinator.Turn
	drafts map[kv.Key]*Draft
	order  []*Draft // as the program has asked for them
}

// NewGroup returns the drafts of the group for whose key t is.
func NewGroup(t *coordinator.Turn) *Group { return &Group{turn: t, drafts: map[kv.Key]*Draft{}} }

// at returns the draft of a key.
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

// Commit makes all changes, in one step.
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

// Keep is [Draft.Keep] for all keys.
func (g *Group) Keep() (changed bool) {
	for _, d := range g.order {
		changed = d.Keep() || changed
	}
	return changed
}

// Undo takes back all changes since the last [Group.Keep].
func (g *Group) Undo() {
	for _, d := range g.order {
		d.Undo()
	}
}

// Pending is that of all keys.
func (g *Group) Pending() (ops, size int) {
	for _, d := range g.order {
		n, bytes := d.Pending()
		ops, size = ops+n, size+bytes
	}
	return ops, size
}

// Look is [Draft.Look].
func (g *Group) Look(ctx context.Context, l coordinator.Look) (got coordinator.Looked, err error) {
	d, err := g.at(l.Key)
	if err != nil {
		return got, err
	}
	return d.Look(ctx, l)
}

// Edit is [Draft.Edit].
func (g *Group) Edit(ctx context.Context, e coordinator.Edit) (done coordinator.Edited, err error) {
	d, err := g.at(e.Key)
	if err != nil {
		return done, err
	}
	return d.Edit(ctx, e)
}

// Put is [Draft.Put].
func (g *Group) Put(ctx context.Context, p coordinator.Put) (done coordinator.PutDone, err error) {
	d, err := g.at(p.Key)
	if err != nil {
		return done, err
	}
	return d.Put(ctx, p)
}

// Clear is [Draft.Clear].
func (g *Group) Clear(ctx context.Context, e coordinator.Edit, kinds ...kv.ItemKind) (removed int, err error) {
	d, err := g.at(e.Key)
	if err != nil {
		return 0, err
	}
	return d.Clear(ctx, e, kinds...)
}

// Stands is [Draft.Stands].
func (g *Group) Stands(ctx context.Context, o coordinator.Options, key kv.Key) ([]kv.ItemKind, error) {
	d, err := g.at(key)
	if err != nil {
		return nil, err
	}
	return d.Stands(ctx, o, key)
}

// ByScore is [Draft.ByScore].
func (g *Group) ByScore(ctx context.Context, q coordinator.ByScore) (found []coordinator.Scored, more bool, err error) {
	d, err := g.at(q.Key)
	if err != nil {
		return nil, false, err
	}
	return d.ByScore(ctx, q)
}

// CountScores is [Draft.CountScores].
func (g *Group) CountScores(ctx context.Context, q coordinator.ByScore) (uint64, error) {
	d, err := g.at(q.Key)
	if err != nil {
		return 0, err
	}
	return d.CountScores(ctx, q)
}

// Count is [Draft.Count].
func (g *Group) Count(ctx context.Context, o coordinator.Options, key kv.Key, kind kv.ItemKind) (uint64, error) {
	d, err := g.at(key)
	if err != nil {
		return 0, err
	}
	return d.Count(ctx, o, key, kind)
}

// List returns a page of the keys of a bucket that is one group, with the program's changes. The page may exceed l.Limit.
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
