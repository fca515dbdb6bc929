package segment

import (
	"container/list"
	"slices"
	"sort"
	"sync"

	"github.com/starling-kv/starling/merkle"
)

// Source is the store whose leaves an [Index] subdivides. It must be safe for concurrent use.
type Source interface {
	// SumLeaf returns a leaf of the Merkle trees, summed over all replication factors. It must not call the index.
	SumLeaf(id LeafID) merkle.Leaf
	// ScanStates calls fn with the readable records of a span and their sizes in bytes, in order, until fn returns false. fn may
	// retain the position. If it has skipped records, the error matches kv.ErrDamaged.
	ScanStates(id LeafID, span Span, fn func(position []byte, s State, size int) bool) error
}

// Index caches the segments of the large leaves that were compared most recently. It is safe for concurrent use.
type Index struct {
	source Source
	limits Limits

	mu      sync.Mutex
	leaves  map[LeafID]*leaf
	byUse   list.List // the cached leaves, least recently compared first
	bytes   int
	pending []Change // the commit in progress, which a scan may or may not see
}

// leaf holds the segments of one Merkle leaf. The index's mutex guards it.
type leaf struct {
	id       LeafID
	turn     chan struct{} // held during Split, so that peers which compare concurrently do not scan the same records
	use      *list.Element // nil if the leaf is not cached; it then has one unknown segment
	segments []segment     // in order; the first begins at ""
	scanning bool
	missed   []Change // the commits that have ended during the current scan
}

// maxMissed limits the changes that are kept for one scan. If it takes longer, the leaf leaves the cache.
const maxMissed = 1 << 16

// NewIndex returns an empty index. The source must report all its commits to it.
func NewIndex(source Source, limits Limits) *Index {
	return &Index{source: source, limits: limits.withDefaults(), leaves: make(map[LeafID]*leaf)}
}

// Limits returns the index's limits, with the defaults filled in.
func (x *Index) Limits() Limits { return x.limits }

// BeginCommit must be called before a scan can see the changes. The index uses the slice until EndCommit or Reset.
func (x *Index) BeginCommit(changes []Change) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.pending = changes
}

// EndCommit must be called once the records and the Merkle trees show the changes, and before the writes are acknowledged.
func (x *Index) EndCommit() {
	x.mu.Lock()
	defer x.mu.Unlock()
	for _, c := range x.pending {
		l := x.leaves[c.Leaf]
		if l == nil {
			continue
		}
		x.applyChange(l, c)
		if l.scanning {
			l.missed = append(l.missed, c)
		}
		if len(l.missed) > maxMissed {
			x.dropLeaf(l)
		}
	}
	x.pending = nil
}

// Reset empties the index. The committing goroutine calls it when records may have changed in an unknown way: after disk
// damage, and in place of EndCommit after a failed commit.
func (x *Index) Reset() {
	x.mu.Lock()
	defer x.mu.Unlock()
	for _, l := range x.leaves {
		x.dropLeaf(l)
	}
	x.pending = nil
}

// openLeaf returns the cached state of a large leaf, or a temporary one for a small leaf.
func (x *Index) openLeaf(id LeafID) *leaf {
	x.mu.Lock()
	defer x.mu.Unlock()
	if l := x.leaves[id]; l != nil {
		x.byUse.MoveToBack(l.use)
		return l
	}
	l := &leaf{id: id, turn: make(chan struct{}, 1), segments: []segment{{}}}
	if int(x.source.SumLeaf(id).Count) >= x.limits.LargeLeaf && x.reserveBytes(l, segmentBytes) {
		x.leaves[id], l.use = l, x.byUse.PushBack(l)
	}
	return l
}

// reserveBytes makes room for l to grow, by dropping leaves that were compared earlier. It reports whether that succeeded.
func (x *Index) reserveBytes(l *leaf, n int) bool {
	for x.bytes+n > x.limits.Bytes {
		if x.byUse.Front() == l.use {
			return false
		}
		oldest, _ := x.byUse.Front().Value.(*leaf)
		x.dropLeaf(oldest)
	}
	x.bytes += n
	return true
}

// dropLeaf removes a leaf from the cache. A running Split may still use it, and must not find sums that commits no longer update.
func (x *Index) dropLeaf(l *leaf) {
	x.bytes -= countBytes(l.segments...)
	x.byUse.Remove(l.use)
	delete(x.leaves, l.id)
	l.use, l.segments = nil, []segment{{}}
}

// findSegment returns the index of the segment that contains a position.
func (l *leaf) findSegment(position []byte) int {
	return sort.Search(len(l.segments), func(i int) bool { return l.segments[i].from > string(position) }) - 1
}

// applyChange updates the sum of a record's segment. It also keeps the segments as a new scan would choose them, because the
// peer may make one. A segment that must be divided becomes unknown, so the commit reads nothing.
func (x *Index) applyChange(l *leaf, c Change) {
	i := l.findSegment(c.Position)
	s := &l.segments[i]
	s.replaceRecord(c.Old, c.New)
	switch isFirst := s.from == string(c.Position); {
	case c.New.isAbsent() && i > 0 && (isFirst || (s.known && s.countRecords() == 0)):
		previous := &l.segments[i-1]
		for _, f := range s.sums {
			previous.addSum(f.nmax, f.sum)
		}
		previous.known = previous.known && s.known
		x.bytes -= countBytes(*s)
		l.segments, s = slices.Delete(l.segments, i, i+1), previous
	case c.Old.isAbsent() && !isFirst && x.limits.isBoundary(c.Position):
		s.known = false
	}
	if s.countRecords() > x.limits.maxRecords() {
		s.known = false
	}
}

// matchesTree reports whether the segments of a leaf add up to its Merkle hash, or some are still unknown.
func (x *Index) matchesTree(l *leaf) bool {
	var all segment
	for i := range slices.Backward(l.segments) { // scans ascend, so the unknown segments tend to come last
		if !l.segments[i].known {
			return true
		}
		all.addSum(0, l.segments[i].sumFrom(0))
	}
	before := all.sumFrom(0)
	for _, c := range x.pending {
		if c.Leaf == l.id {
			all.replaceRecord(c.Old, c.New)
		}
	}
	tree := x.source.SumLeaf(l.id)
	return tree == before || tree == all.sumFrom(0)
}
