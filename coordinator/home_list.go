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
		return page, badRequest("a script can list keys only in a bucket that is one group and has homes")
	}
	pl := t.home.pl
	lists, err := t.home.fetchNames(ctx, ListRequest{
		Bucket: t.Key.Bucket, Prefix: l.Prefix, After: l.After, N: max(pl.n, pl.wide), Limit: cmp.Or(l.Limit, MaxList),
		At: t.Clock.Now(), Latest: t.bucketOf.Policy() == bucket.LWW,
	})
	if err != nil {
		return page, err
	}
	names, more := mergeLists(lists, func(kv.NodeID, string) bool { return true })
	for _, m := range names {
		if !m.agreed {
			if m.Presence, err = t.readPresence(ctx, kv.Key{Bucket: t.Key.Bucket, Name: m.Name}); err != nil {
				return Listed{}, err
			}
		}
		if !m.nothing() {
			page.Keys = append(page.Keys, ListedKey{m.Presence, m.Name})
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
func (d *decision) fetchNames(ctx context.Context, req ListRequest) ([]answerOf, error) {
	pl, tally := d.pl, d.pl.tally(Quorum)
	owners := tally.Owners()
	calls := askAside[kv.NodeID, ListReply](d.Coordinator, len(owners))
	for _, id := range owners {
		calls.ask(id, func() (ListReply, error) {
			return send(pl, func(f Fence) (ListReply, error) {
				fenced := req
				fenced.Fence = f
				return d.Replicas.Names(ctx, id, fenced)
			})
		})
	}
	var lists []answerOf
	for hasOwn := false; !hasOwn || tally.progress() != reached; calls.open-- {
		if calls.open == 0 || tally.progress() == lost {
			return nil, beforeWrite(uncovered(ctx, pl, tally))
		}
		a := <-calls.inbox // every call ends with ctx
		if stale := pl.newer(a.err); stale != nil {
			return nil, stale
		}
		switch {
		case a.err != nil && a.from == d.Self:
			return nil, beforeWrite(a.err)
		case a.err != nil:
			tally.No(a.from, a.err)
			continue
		case slices.Contains(a.got.Behind, uint16(pl.partition)):
			tally.No(a.from, errNotStanding)
		default:
			tally.Yes(a.from)
		}
		lists, hasOwn = append(lists, answerOf{a.got, a.from}), hasOwn || a.from == d.Self
	}
	return lists, nil
}
