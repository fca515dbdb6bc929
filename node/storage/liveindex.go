package storage

import (
	"cmp"
	"encoding/binary"
	"errors"
	"math"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/kv"
)

// On disk, a read must step over every removed item of a collection until that item is garbage-collected, and a count or
// a rank must step over every member. For collections where this hurts, the store keeps a live index in memory: the
// names of the items that exist, in order, and for a sorted set also in the order of their scores. The first read that
// needs one builds it from the records. Every commit updates it. Without an index, reads are slower but return the same.

const (
	// liveIndexBytes bounds the memory of all live indexes.
	liveIndexBytes = 64 << 20
	// liveIndexIdle is how long an index must go unread before it may be evicted. Indexes that are in use stay, so
	// that collections which do not all fit are not scanned over and over.
	liveIndexIdle = time.Minute
	// liveIndexOverhead is what an index takes beside its items.
	liveIndexOverhead = 1 << 10
)

const (
	// manyRemoved is the number of removed items from which on it pays to skip them.
	manyRemoved = 128
	// longWalk is the number of items from which on it pays to find a position in memory.
	longWalk = 1024
)

// liveIndex lists the items of one collection that show something stamped at since or later.
type liveIndex struct {
	prefix string // of the storage keys of the items
	kind   kv.ItemKind
	since  kv.HLC

	// The mutex of [liveIndexes] guards these:
	state      liveState
	byName     sortedList
	byScore    sortedList   // empty unless the collection is a sorted set
	backlog    []liveChange // committed while the index is built
	bytes      int
	used       time.Time
	committing chan struct{} // closed once the index has the commit that is under way; nil if there is none
}

type liveState uint8

const (
	liveBuilding liveState = iota
	liveReady
	liveTooLarge // the index holds nothing, and keeps reads from building it again for a while
)

// liveChange is the new state of an item. Its score is NaN if it has none.
type liveChange struct {
	kv.Place

	exists bool
}

func (x *liveIndex) changeOf(name string, r kv.Record) liveChange {
	c := liveChange{kv.Place{Name: name, Score: math.NaN()}, r.Shows(x.since)}
	if x.kind == kv.ItemZSet {
		if score, ok := r.Score(); ok {
			c.Score = score
		}
	}
	return c
}

// sizeOf is about how much memory an item takes.
func (x *liveIndex) sizeOf(name string) int {
	if x.kind == kv.ItemZSet {
		return 72 + len(name)
	}
	return 40 + len(name)
}

// apply returns by how many bytes the index grows. Applying a change a second time does no harm.
func (x *liveIndex) apply(c liveChange) (grown int) {
	if old, found := x.byName.remove(c.Place); found {
		x.byScore.remove(old)
		grown -= x.sizeOf(c.Name)
	}
	if !c.exists {
		return grown
	}
	if x.byName.insert(c.Place); !math.IsNaN(c.Score) {
		x.byScore.insert(c.Place)
	}
	return grown + x.sizeOf(c.Name)
}

// scoreBounds returns the positions in byScore of the first member of a range, and of the first behind it.
func (x *liveIndex) scoreBounds(q *kv.Scores) (from, to int) {
	from = x.byScore.countWhile(func(p kv.Place) bool {
		return p.Score < q.From || !q.Reverse && q.After != nil && p.Compare(*q.After) <= 0
	})
	to = x.byScore.countWhile(func(p kv.Place) bool {
		return p.Score <= q.To && (!q.Reverse || q.After == nil || p.Compare(*q.After) < 0)
	})
	return from, max(from, to)
}

// Names returns the names of up to limit items in order, starting at first.
func (x *liveIndex) Names(first string, limit int) (names []string) {
	from := x.byName.countWhile(func(p kv.Place) bool { return p.Name < first })
	for _, p := range x.byName.slice(from, from+limit) {
		names = append(names, p.Name)
	}
	return names
}

// PickName returns the name of the item that a random number selects, or "" if the index is empty.
func (x *liveIndex) PickName(random uint32) string {
	n := x.byName.length()
	if n == 0 {
		return ""
	}
	at := int(uint64(random) % uint64(n))
	return x.byName.slice(at, at+1)[0].Name
}

// places is [Store.Scores].
func (x *liveIndex) places(q *kv.Scores) (places []kv.Place, more bool) {
	from, to := x.scoreBounds(q)
	left := max(0, to-from-q.Skip)
	n := min(left, q.Limit)
	if q.Reverse {
		places = x.byScore.slice(from+left-n, from+left)
		slices.Reverse(places)
	} else {
		places = x.byScore.slice(to-left, to-left+n)
	}
	return places, n < left
}

// liveIndexes holds the live indexes of a store. The zero value is empty, and safe for concurrent use.
type liveIndexes struct {
	inUse atomic.Bool // of is not empty

	mu    sync.Mutex
	of    map[string]*liveIndex // by prefix
	bytes int

	touched []*liveIndex // by the commit that is under way; only the committing goroutine uses it
}

func itemsPrefix(own kv.Slot, kind kv.ItemKind) []byte {
	return slotAddress(kv.Slot{Partition: own.Partition, Key: own.Key.Of(kind, "")}).bytes()
}

// cutItemName splits the storage key of an item before the item's name. ok is false for any other key.
func cutItemName(key []byte) (prefix, name []byte, ok bool) {
	const bucketAt = 9 // behind space, partition, leaf, kind, generation and the length of the bucket
	if space(key[0]) != spaceRecord || len(key) < bucketAt || key[4] == 0 {
		return nil, nil, false
	}
	end := bucketAt + int(key[bucketAt-1]) + 2
	if end <= len(key) {
		end += int(binary.BigEndian.Uint16(key[end-2:]))
	}
	if end > len(key) {
		return nil, nil, false
	}
	return key[:end], key[end:], true
}

// read calls fn with the index of a collection, and reports whether there is one. The index then has every commit that
// the caller may have seen a part of.
func (l *liveIndexes) read(own kv.Slot, kind kv.ItemKind, since kv.HLC, fn func(*liveIndex)) bool {
	if !l.inUse.Load() {
		return false
	}
	prefix := itemsPrefix(own, kind)
	l.mu.Lock()
	defer l.mu.Unlock()
	x := l.of[string(prefix)]
	if x == nil || x.state != liveReady || x.since != since {
		return false
	}
	if committed := x.committing; committed != nil {
		l.mu.Unlock()
		<-committed
		l.mu.Lock()
		if l.of[x.prefix] != x || x.state != liveReady {
			return false
		}
	}
	x.used = time.Now()
	fn(x)
	return true
}

// resize accounts for the growth of an index. If the indexes no longer fit, even without the idle ones, it empties x and
// returns false. l.mu is held.
func (l *liveIndexes) resize(x *liveIndex, grown int) bool {
	if x.bytes, l.bytes = x.bytes+grown, l.bytes+grown; l.bytes > liveIndexBytes {
		l.dropIdle(x)
	}
	if l.bytes <= liveIndexBytes {
		return true
	}
	l.bytes -= x.bytes - liveIndexOverhead
	x.state, x.bytes, x.used = liveTooLarge, liveIndexOverhead, time.Now()
	x.byName, x.byScore, x.backlog = sortedList{}, sortedList{}, nil
	return false
}

// dropIdle forgets the indexes that are not in use, apart from one. l.mu is held.
func (l *liveIndexes) dropIdle(keep *liveIndex) {
	for _, x := range l.of {
		if x != keep && x.isIdle() {
			l.drop(x)
		}
	}
}

func (x *liveIndex) isIdle() bool {
	return x.state != liveBuilding && time.Since(x.used) > liveIndexIdle
}

// drop forgets an index. l.mu is held.
func (l *liveIndexes) drop(x *liveIndex) {
	if l.of[x.prefix] == x {
		delete(l.of, x.prefix)
		l.bytes -= x.bytes
		l.inUse.Store(len(l.of) > 0)
	}
}

// reset forgets all indexes, because records have changed without a commit.
func (l *liveIndexes) reset() {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, x := range l.of {
		l.drop(x)
	}
}

// committing is called before the engine may show ops to readers, and committed after that.
func (l *liveIndexes) committing(ops []Op) {
	if !l.inUse.Load() {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, op := range ops {
		if prefix, _, ok := cutItemName(op.Key); ok {
			if x := l.of[string(prefix)]; x != nil && x.committing == nil {
				x.committing, l.touched = make(chan struct{}), append(l.touched, x)
			}
		}
	}
}

// committed applies a commit of the engine, which has returned err, to the indexes.
func (l *liveIndexes) committed(e Getter, ops []Op, err error) {
	if len(l.touched) == 0 {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, op := range ops {
		prefix, name, _ := cutItemName(op.Key)
		if x := l.of[string(prefix)]; x != nil && x.state != liveTooLarge {
			if r, unreadable := recordOf(e, op); err != nil || unreadable != nil {
				l.drop(x)
			} else {
				l.change(x, x.changeOf(string(name), r))
			}
		}
	}
	for _, x := range l.touched {
		close(x.committing)
		x.committing = nil
	}
	clear(l.touched)
	l.touched = l.touched[:0]
}

// recordOf returns the record that a committed operation has stored.
func recordOf(e Getter, op Op) (kv.Record, error) {
	if op.Delete {
		return kv.Record{}, nil
	}
	payload, _, err := unsealEntry(e, op.Key, op.Value)
	if err != nil {
		return kv.Record{}, err
	}
	return kv.DecodeLocal(payload)
}

// change applies a change to an index, or keeps it until the index is built. l.mu is held.
func (l *liveIndexes) change(x *liveIndex, c liveChange) {
	if x.state == liveReady {
		l.resize(x, x.apply(c))
		return
	}
	x.backlog = append(x.backlog, c)
	l.resize(x, x.sizeOf(c.Name))
}

// mayBuild reports whether x may take the place of the index that its collection has, if any. l.mu is held.
func (l *liveIndexes) mayBuild(x *liveIndex) bool {
	if old := l.of[x.prefix]; old != nil {
		return old.state == liveReady && old.since != x.since || old.isIdle()
	}
	if l.bytes+liveIndexOverhead > liveIndexBytes {
		l.dropIdle(nil)
	}
	return l.bytes+liveIndexOverhead <= liveIndexBytes
}

// register has commits note their changes in x from now on, and reports whether x is to be built. It is called by the
// committing goroutine, so that no commit is under way.
func (l *liveIndexes) register(x *liveIndex) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.mayBuild(x) {
		return false
	}
	if old := l.of[x.prefix]; old != nil {
		l.drop(old)
	}
	if l.of == nil {
		l.of = make(map[string]*liveIndex)
	}
	l.of[x.prefix] = x
	l.inUse.Store(true)
	return l.resize(x, liveIndexOverhead)
}

// reserve is resize for an index that is being built. It returns false if building is no longer of use.
func (l *liveIndexes) reserve(x *liveIndex, size int) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.of[x.prefix] == x && x.state == liveBuilding && l.resize(x, size)
}

// finish makes an index ready, given the items that a scan has found in the order of their names.
func (l *liveIndexes) finish(x *liveIndex, items []kv.Place, scanErr error) {
	byName := newSortedList(items, func(a, b kv.Place) int { return strings.Compare(a.Name, b.Name) })
	items = slices.DeleteFunc(items, func(p kv.Place) bool { return math.IsNaN(p.Score) })
	slices.SortFunc(items, kv.Place.Compare)
	byScore := newSortedList(items, kv.Place.Compare)
	l.mu.Lock()
	defer l.mu.Unlock()
	switch {
	case l.of[x.prefix] != x || x.state != liveBuilding:
	case scanErr != nil:
		l.drop(x)
	default:
		x.state, x.byName, x.byScore, x.used = liveReady, byName, byScore, time.Now()
		grown := 0
		for _, c := range x.backlog { // the scan may have seen some of these changes
			grown += x.apply(c) - x.sizeOf(c.Name)
		}
		x.backlog = nil
		l.resize(x, grown)
	}
}

var errNoRoom = errors.New("the live index does not fit into memory")

// readLive calls fn with the live index of a collection, which it builds if need be. It returns false if there is no room
// for one, or another read is building it. It must not be called by the committing goroutine.
func (s *Store) readLive(own kv.Slot, kind kv.ItemKind, since kv.HLC, fn func(*liveIndex)) bool {
	if s.live.read(own, kind, since, fn) {
		return true
	}
	betweenCommits := func(fn func()) error {
		return s.wait(task{run: func(*round) (bool, error) {
			fn()
			return false, nil
		}})
	}
	scan := func(fn func(string, kv.Record) error) error { return s.ScanItems(own, kind, "", fn) }
	return s.live.Build(own, kind, since, betweenCommits, scan) && s.live.read(own, kind, since, fn)
}

// Build tries to build the index of a collection. It returns false without scanning if there is no memory for the index, or if
// another caller is building it. betweenCommits must run its argument while no commit is in progress, and scan must call its
// argument with every item of the collection, in name order.
func (l *liveIndexes) Build(
	own kv.Slot, kind kv.ItemKind, since kv.HLC, betweenCommits func(func()) error, scan func(func(string, kv.Record) error) error,
) bool {
	x := &liveIndex{prefix: string(itemsPrefix(own, kind)), kind: kind, since: since}
	l.mu.Lock()
	build := l.mayBuild(x)
	l.mu.Unlock()
	if !build {
		return false
	}
	build = false
	queueErr := betweenCommits(func() { build = l.register(x) })
	if !build {
		return false
	}
	var items []kv.Place
	err := scan(func(name string, r kv.Record) error {
		if c := x.changeOf(name, r); c.exists {
			if items = append(items, c.Place); !l.reserve(x, x.sizeOf(name)) {
				return errNoRoom
			}
		}
		return nil
	})
	l.finish(x, items, cmp.Or(queueErr, err))
	return true
}

// HasManyRemoved reports whether enough items of a collection are removed or expired to pay for a scan of all.
func (s *Store) HasManyRemoved(own kv.Slot, kind kv.ItemKind, since kv.HLC) bool {
	items, err := s.ItemsOf(own, kind)
	shown, _ := items.Count(since) // 0 if some have expired
	return err == nil && items.Records-shown >= max(manyRemoved, shown/16)
}

// LiveItems returns the names of up to limit items from first on, in order, without those that show nothing of since or
// later. If ok is false, [Store.ScanItems] must tell: few items are removed, or there is no room for an index.
func (s *Store) LiveItems(own kv.Slot, kind kv.ItemKind, first string, limit int, since kv.HLC) (names []string, ok bool) {
	ok = s.HasManyRemoved(own, kind, since) && s.readLive(own, kind, since, func(x *liveIndex) { names = x.Names(first, limit) })
	return names, ok
}

// AnyLiveItem is [Store.AnyItem], but in a large collection it chooses only among the items that show something of since
// or later.
func (s *Store) AnyLiveItem(own kv.Slot, kind kv.ItemKind, random uint32, since kv.HLC) (name string, err error) {
	choose := func(x *liveIndex) { name = x.PickName(random) }
	if items, err := s.ItemsOf(own, kind); err == nil && items.Records > longWalk && s.readLive(own, kind, since, choose) {
		return name, nil
	}
	return s.AnyItem(own, kind, random)
}
