package liveindex

import (
	"slices"

	"github.com/starling-kv/starling/kv"
)

// BuildEntries is like [Registry.Build], for the entries that a secondary index has in one key group. prefix is their
// [keys.EntriesPrefix], and scan must pass their storage keys to a callback, in ascending order. If there are more than maxEntries,
// BuildEntries gives up, and does not scan again for [idleTimeout].
func (l *Registry) BuildEntries(prefix []byte, maxEntries int, betweenCommits func(func()) error, scan func(func([]byte) error) error) {
	l.buildIndex(&Index{prefix: string(prefix)}, maxEntries, betweenCommits, func(add func(itemChange) error) error {
		return scan(func(key []byte) error { return add(itemChange{placeByName(string(key)), true}) })
	})
}

// ListEntries returns the first limit storage keys in [from, to) from an index of [Registry.BuildEntries], as the names of places.
// With back, it begins at the highest. ok is false if there is no such index. It waits for a running commit, like [Registry.Read].
func (l *Registry) ListEntries(prefix, from, to []byte, back bool, limit int) (found []kv.Place, ok bool) {
	ok = l.inUse.Load() && l.readIndex(prefix, 0, func(x *Index) {
		first := x.byName.countWhile(func(p kv.Place) bool { return p.Name < string(from) })
		end := x.byName.countWhile(func(p kv.Place) bool { return p.Name < string(to) })
		if back {
			found = x.byName.slice(max(first, end-limit), end)
			slices.Reverse(found)
		} else {
			found = x.byName.slice(first, min(end, first+limit))
		}
	})
	return found, ok
}
