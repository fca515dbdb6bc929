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

// groupKeys names the records of a write that concerns several keys: that of the key which stands for
// them, then for each change the key's own record and those of its items.
func (in *WriteRequest) groupKeys() []kv.Key {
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

// editAll is edit for one key or several.
func (e *editor) editAll(held []kv.Record) (next []editedRecord, done []OpDone, err error) {
	if e.GroupChanges == nil {
		return e.applyOps(held)
	}
	next = make([]editedRecord, len(held))
	for i := range held {
		next[i].record = held[i]
	}
	at := 1
	for _, p := range e.GroupChanges {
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
func (e *editor) editPart(p Change, held []kv.Record, next []editedRecord, places []int) error {
	of := *e.WriteRequest
	of.Key, of.Ops, of.GroupChanges = p.Key, p.Ops, nil
	one := editor{WriteRequest: &of, by: e.by}
	were := make([]kv.Record, len(places))
	for i, at := range places {
		were[i] = held[at]
	}
	if were[0].Conclude(e.by.Stamp).End() != p.Ends {
		return ErrChanged
	}
	are, _, err := one.applyOps(were)
	for i := range are {
		next[places[i]] = are[i]
	}
	return err
}

// At returns the turn at a key of the group on which t is. If this node does not know the key yet, the
// program goes by what it holds, until [Turn.verifyKeys].
func (t *Turn) At(key kv.Key) (*Turn, error) {
	if key == t.Key {
		return t, nil
	}
	d := *t.home
	d.key, d.caughtUp, d.parent = key, d.homes.isCaughtUp(d.term, key), t.home
	own, _, err := d.Local.Read(kv.Slot{Partition: uint16(d.pl.Partition), Key: key})
	if err != nil {
		return nil, err
	}
	if d.CheckCaughtUp(own) != nil {
		held, err := d.readOwnSums(d.Lifetime)
		if err != nil {
			return nil, err
		}
		t.unverified = append(t.unverified, unverifiedKey{&d, held})
	}
	one := *t
	one.Key, one.home = key, &d
	return &one, nil
}

// unverifiedKey is a key that a program has used before this node had learnt the key.
type unverifiedKey struct {
	*decision

	held ReadResult // by this node, before the program read the key
}

// readOwnSums returns this node's own record of the key, and the sums of its items.
func (d *decision) readOwnSums(ctx context.Context) (ReadResult, error) {
	return d.Collect(ctx, d.pl, ReadRequest{Key: d.key, LocalOnly: true, Under: &Under{Counts: ItemKinds}})
}

// isStale learns the key, and reports whether the program may have read less than there is. A repair may have
// brought the rest since the program read: then this node agrees with the quorum, and the program is wrong all the same.
func (g unverifiedKey) isStale(ctx context.Context) (bool, error) {
	if more, err := g.catchUp(ctx); more || err != nil {
		return more, err
	}
	now, err := g.readOwnSums(ctx)
	if err != nil {
		return false, NotStarted(err)
	}
	return !g.held.Merged.Covers(now.Merged) || !slices.Equal(g.held.ItemSums(), now.ItemSums()), nil
}

// verifyKeys learns the keys that the program has used and this node did not know, all at once. If the program
// has read less than there is, it has to run again.
func (t *Turn) verifyKeys(ctx context.Context) error {
	var all sync.WaitGroup
	more, errs := make([]bool, len(t.unverified)), make([]error, len(t.unverified))
	for i, g := range t.unverified {
		t.SpawnOrRun(&all, func() { more[i], errs[i] = g.isStale(ctx) })
	}
	all.Wait()
	t.unverified = nil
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
		if err := (Edit{Options: t.Options, Key: ch.Key, Ops: ch.Ops}).ValidateOps(); err != nil {
			return err
		}
		all = append(all, ch.Ops...)
	}
	if err := t.checkStorable(ctx, all); err != nil {
		return err
	}
	if err := t.verifyKeys(ctx); err != nil {
		return err
	}
	return t.storeAtHome(ctx, Put{Ops: all}, changes)
}
