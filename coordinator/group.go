package coordinator

import (
	"context"
	"slices"
	"sync"

	"github.com/starling-kv/starling/kv"
)

// A program may change several keys if these are one group: see [kv.Key.Group]. It runs at the
// group's home on the key that stands for the group, while nobody changes any key of it. All that
// it changes is one step of the group's log.

// Change is what a program has made of one key.
type Change struct {
	Key  kv.Key
	Ops  []Op
	Ends int64 // when the key ended as the program has seen it
}

// ofGroup names the records of a write that concerns several keys: that of the key which stands for
// them, then for each change the key's own record and those of its items.
func (in *intent) ofGroup() []kv.Key {
	keys := []kv.Key{in.Key}
	add := func(key kv.Key) {
		if key != in.Key {
			keys = append(keys, key)
		}
	}
	for _, p := range in.parts {
		add(p.Key)
		for i := range p.Ops {
			if p.Ops[i].Item.Kind != 0 {
				add(p.Ops[i].Item.Of(p.Key))
			}
		}
	}
	return keys
}

// editAll is edit for one key or several.
func (e *editor) editAll(held []kv.Record) (next []edited, done []OpDone, err error) {
	if e.parts == nil {
		return e.edit(held)
	}
	next = make([]edited, len(held))
	for i := range held {
		next[i].record = held[i]
	}
	at := 1
	for _, p := range e.parts {
		places := []int{0}
		if p.Key != e.Key {
			places[0] = at
			at++
		}
		for i := range p.Ops {
			if p.Ops[i].Item.Kind != 0 {
				places = append(places, at)
				at++
			}
		}
		if err := e.editPart(p, held, next, places); err != nil {
			return nil, nil, err
		}
	}
	return next, nil, nil
}

// editPart changes one key, whose records are at some places.
func (e *editor) editPart(p Change, held []kv.Record, next []edited, places []int) error {
	of := *e.intent
	of.Key, of.Ops, of.parts = p.Key, p.Ops, nil
	one := editor{intent: &of, by: e.by}
	were := make([]kv.Record, len(places))
	for i, at := range places {
		were[i] = held[at]
	}
	if were[0].Conclude(e.by.Stamp).End() != p.Ends {
		return ErrChanged
	}
	are, _, err := one.edit(were)
	for i := range are {
		next[places[i]] = are[i]
	}
	return err
}

// At returns the turn at a key of the group on which t is. If this node does not know the key yet, the
// program goes by what it holds, until [Turn.sure].
func (t *Turn) At(key kv.Key) (*Turn, error) {
	if key == t.Key {
		return t, nil
	}
	d := *t.home
	d.key, d.knows, d.parent = key, d.homes.learnt(d.term, key), t.home
	own, _, err := d.Local.Read(kv.Slot{Partition: uint16(d.pl.partition), Key: key})
	if err != nil {
		return nil, err
	}
	if d.checkCaughtUp(own) != nil {
		held, err := d.holds(d.base)
		if err != nil {
			return nil, err
		}
		t.unsure = append(t.unsure, guess{&d, held})
	}
	one := *t
	one.Key, one.home = key, &d
	return &one, nil
}

// guess is a key that a program has used before this node had learnt the key.
type guess struct {
	*decision

	held findings // by this node, before the program read the key
}

// holds returns this node's own record of the key, and the sums of its items.
func (d *decision) holds(ctx context.Context) (findings, error) {
	return d.collect(ctx, d.pl, query{key: d.key, own: true, under: &Under{Counts: itemKinds}})
}

// stale learns the key, and reports whether the program may have read less than there is. A repair may have
// brought the rest since the program read: then this node agrees with the quorum, and the program is wrong all the same.
func (g guess) stale(ctx context.Context) (bool, error) {
	if more, err := g.learnKey(ctx); more || err != nil {
		return more, err
	}
	now, err := g.holds(ctx)
	if err != nil {
		return false, beforeWrite(err)
	}
	return !g.held.merged.Covers(now.merged) || !slices.Equal(g.held.sums(), now.sums()), nil
}

// sure learns the keys that the program has used and this node did not know, all at once. If the program
// has read less than there is, it has to run again.
func (t *Turn) sure(ctx context.Context) error {
	var all sync.WaitGroup
	more, errs := make([]bool, len(t.unsure)), make([]error, len(t.unsure))
	for i, g := range t.unsure {
		t.aside(&all, func() { more[i], errs[i] = g.stale(ctx) })
	}
	all.Wait()
	t.unsure = nil
	if i := slices.IndexFunc(errs, func(err error) bool { return err != nil }); i >= 0 {
		return errs[i]
	}
	if slices.Contains(more, true) {
		return errDeposed
	}
	return nil
}

// EditAll changes keys of the group in one step. It may be called once.
func (t *Turn) EditAll(ctx context.Context, changes []Change) error {
	ctx, cancel := t.renewDeadline(ctx)
	defer cancel()
	t.writes = true
	var all []Op
	for _, ch := range changes {
		if err := (Edit{Options: t.Options, Key: ch.Key, Ops: ch.Ops}).checkOps(); err != nil {
			return err
		}
		all = append(all, ch.Ops...)
	}
	if err := t.storable(ctx, all); err != nil {
		return err
	}
	if err := t.sure(ctx); err != nil {
		return err
	}
	return t.storeAtHome(ctx, Put{Ops: all}, changes)
}
