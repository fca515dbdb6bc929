package liveindex

import (
	"slices"
	"sort"

	"github.com/starling-kv/starling/kv"
)

// sortedList holds items in order and supports lookup by position. It stores them in chunks, so an insertion
// moves only a few items, and a position is the sum of a few chunk lengths.
type sortedList struct {
	compare func(a, b kv.Place) int
	chunks  [][]kv.Place // the items in order; no chunk is empty
}

// listChunk is the length of a new chunk. A chunk is split when it reaches twice this length.
const listChunk = 256

// newSortedList returns a list of copies of the items, which must be sorted.
func newSortedList(items []kv.Place, compare func(a, b kv.Place) int) sortedList {
	l := sortedList{compare: compare}
	for chunk := range slices.Chunk(items, listChunk) {
		l.chunks = append(l.chunks, slices.Clone(chunk))
	}
	return l
}

// search returns the chunk in which p is or belongs, and its position there. The list must not be empty.
func (l *sortedList) search(p kv.Place) (chunk, i int, found bool) {
	chunk = sort.Search(len(l.chunks)-1, func(c int) bool { return l.compare(l.chunks[c+1][0], p) > 0 })
	i, found = slices.BinarySearchFunc(l.chunks[chunk], p, l.compare)
	return chunk, i, found
}

// insert adds an item that the list does not hold.
func (l *sortedList) insert(p kv.Place) {
	if len(l.chunks) == 0 {
		l.chunks = [][]kv.Place{{p}}
		return
	}
	c, i, _ := l.search(p)
	chunk := slices.Insert(l.chunks[c], i, p)
	if l.chunks[c] = chunk; len(chunk) >= 2*listChunk {
		l.chunks = slices.Replace(l.chunks, c, c+1, slices.Clone(chunk[:listChunk]), slices.Clone(chunk[listChunk:]))
	}
}

// remove removes the item that compares equal to p, and returns it.
func (l *sortedList) remove(p kv.Place) (removed kv.Place, found bool) {
	if len(l.chunks) == 0 {
		return removed, false
	}
	c, i, found := l.search(p)
	if !found {
		return removed, false
	}
	removed = l.chunks[c][i]
	switch chunk := slices.Delete(l.chunks[c], i, i+1); {
	case len(chunk) == 0:
		l.chunks = slices.Delete(l.chunks, c, c+1)
	case len(chunk) < cap(chunk)/4:
		l.chunks[c] = slices.Clone(chunk)
	default:
		l.chunks[c] = chunk
	}
	return removed, true
}

// countWhile returns the number of leading items that satisfy the predicate. The predicate must be true for a
// prefix of the list and false for the rest.
func (l *sortedList) countWhile(before func(kv.Place) bool) (n int) {
	complete := sort.Search(len(l.chunks), func(c int) bool { return !before(l.chunks[c][len(l.chunks[c])-1]) })
	for _, chunk := range l.chunks[:complete] {
		n += len(chunk)
	}
	if complete < len(l.chunks) {
		chunk := l.chunks[complete]
		n += sort.Search(len(chunk), func(i int) bool { return !before(chunk[i]) })
	}
	return n
}

func (l *sortedList) len() int { return l.countWhile(func(kv.Place) bool { return true }) }

// slice returns copies of the items at the positions [from, to), clipped to the length of the list.
func (l *sortedList) slice(from, to int) (items []kv.Place) {
	for _, chunk := range l.chunks {
		if to <= max(from, 0) {
			break
		}
		if from < len(chunk) {
			items = append(items, chunk[max(from, 0):min(to, len(chunk))]...)
		}
		from, to = from-len(chunk), to-len(chunk)
	}
	return items
}
