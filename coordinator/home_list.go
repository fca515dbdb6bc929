package coordinator

import (
	"cmp"
	"context"
	"slices"

	"github.com/starling-kv/starling/bucket"
	"github.com/starling-kv/starling/kv"
)

// List returns a page of the keys of a bucket that is one group. The turn must be at the home of that group, so no key
// changes meanwhile. Of l, only Prefix, After and Limit are used.
//
// The home's own store has every change of this term, but may lack keys that it has not caught up with. A quorum has
// those. So the home merges its own names with a quorum's, and where they differ it catches up and reads its own store.
func (t *Turn) List(ctx context.Context, l List) (page Listed, err error) {
	if t.home == nil || !kv.IsOneGroup(t.Key.Bucket) {
		return page, BadRequest("a script can list keys only in a bucket that is one group and has homes")
	}
	pl := t.home.pl
	lists, err := t.home.fetchNames(ctx, ListRequest{
		Bucket: t.Key.Bucket, Prefix: l.Prefix, After: l.After, N: max(pl.N, pl.MaxN), Limit: cmp.Or(l.Limit, MaxList),
		At: t.Clock.Now(), Latest: t.entry.Policy() == bucket.LWW,
	})
	if err != nil {
		return page, err
	}
	names, more := Merge(lists, func(kv.NodeID, string) bool { return true })
	for _, m := range names {
		if !m.Agreed {
			if m.Presence, err = t.readPresence(ctx, kv.Key{Bucket: t.Key.Bucket, Name: m.Name}); err != nil {
				return Listed{}, err
			}
		}
		if !m.IsAbsent() {
			page.Keys = append(page.Keys, ListedKey{Presence: m.Presence, Name: m.Name})
		}
	}
	if more {
		page.Next = names[len(names)-1].Name
	}
	return page, nil
}

// readPresence catches up with a key of the group, and returns what the home's store shows of it.
func (t *Turn) readPresence(ctx context.Context, key kv.Key) (Presence, error) {
	if err := t.home.catchUpWith(ctx, key); err != nil {
		return Presence{}, err
	}
	kinds, err := t.Stands(ctx, t.Options, key)
	return PresenceOf(kinds), err
}

// PresenceOf converts the result of [Coordinator.Stands].
func PresenceOf(kinds []kv.ItemKind) (p Presence) {
	for _, kind := range kinds {
		if kind == 0 {
			p.Values = 1
		} else {
			p = p.With(kind, true)
		}
	}
	return p
}

// fetchNames returns the lists of this node and of a quorum of the group's replicas.
func (d *decision) fetchNames(ctx context.Context, req ListRequest) ([]NodeList, error) {
	pl, tally := d.pl, d.pl.NewTally(Quorum)
	owners := tally.Owners()
	calls := NewCalls[kv.NodeID, ListReply](d.Pool, len(owners))
	for _, id := range owners {
		calls.Go(id, func() (ListReply, error) {
			return Call(pl, func(f Fence) (ListReply, error) {
				fenced := req
				fenced.Fence = f
				return d.Replicas.Names(ctx, id, fenced)
			})
		})
	}
	var lists []NodeList
	for hasOwn := false; !hasOwn || tally.Progress() != Reached; calls.Open-- {
		if calls.Open == 0 || tally.Progress() == Lost {
			return nil, NotStarted(ShortfallError(ctx, pl, tally))
		}
		a := <-calls.Results // every call ends with ctx
		if stale := NewerView(pl, a.Err); stale != nil {
			return nil, stale
		}
		switch {
		case a.Err != nil && a.From == d.Self:
			return nil, NotStarted(a.Err)
		case a.Err != nil:
			tally.No(a.From, a.Err)
			continue
		case slices.Contains(a.Value.Behind, uint16(pl.Partition)):
			tally.No(a.From, ErrNotInSync)
		default:
			tally.Yes(a.From)
		}
		lists, hasOwn = append(lists, NodeList{ListReply: a.Value, From: a.From}), hasOwn || a.From == d.Self
	}
	return lists, nil
}
