package storage

import (
	"bytes"

	"github.com/cespare/xxhash/v2"
)

// roundCache are what a round has made of entries so far, by storage key. They are
// large for the values of a map, and their room serves one round after the other.
type roundCache struct {
	byHash        map[uint64]int // of the newest in list whose key has that hash
	list          []cachedEntry
	hasDuplicates bool // one was kept twice: a commit may hold several operations on it
}

// cachedEntry is what a round has made of the entry under key.
type cachedEntry struct {
	entryState
	key  []byte
	prev int // the place of one whose key has the same hash, or -1
}

// maxRetainedEntries is the number of results of which a round may leave the room behind.
const maxRetainedEntries = 512

func newRoundCache() roundCache { return roundCache{byHash: make(map[uint64]int)} }

func (rs *roundCache) get(key []byte) (entryState, bool) {
	i, ok := rs.findIndex(xxhash.Sum64(key), key)
	if !ok {
		return entryState{}, false
	}
	return rs.list[i].entryState, true
}

// findIndex returns the index of key in list. If the key is not there, ok is false, and i is the
// index of the newest entry with the same hash, or -1.
func (rs *roundCache) findIndex(hash uint64, key []byte) (i int, ok bool) {
	newest, ok := rs.byHash[hash]
	if !ok {
		return -1, false
	}
	for i = newest; i >= 0; i = rs.list[i].prev {
		if bytes.Equal(rs.list[i].key, key) {
			return i, true
		}
	}
	return newest, false
}

// put notes what became of an entry. It keeps the key.
func (rs *roundCache) put(key []byte, now entryState) {
	hash := xxhash.Sum64(key)
	i, ok := rs.findIndex(hash, key)
	if ok {
		rs.list[i].entryState, rs.hasDuplicates = now, true
		return
	}
	rs.byHash[hash] = len(rs.list)
	rs.list = append(rs.list, cachedEntry{key: key, entryState: now, prev: i})
}

// reset empties them.
func (rs *roundCache) reset() {
	if len(rs.list) > maxRetainedEntries {
		*rs = newRoundCache()
		return
	}
	clear(rs.byHash)
	clear(rs.list)
	rs.list, rs.hasDuplicates = rs.list[:0], false
}
