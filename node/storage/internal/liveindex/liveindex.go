// Package liveindex keeps in-memory indexes of the live items of large collections.
//
// On disk, a read must skip every removed item of a collection until its tombstone is garbage-collected, and
// a count or rank must visit every member. A live index avoids that: it lists the existing items in name
// order, and for a sorted set also in score order. The first read that needs an index builds it from the
// records, and every commit updates it. The entries of a secondary index can have a live index too: see [Registry.BuildEntries].
//
// An index is never older than a record that its reader has seen. All indexes share one memory limit. Without
// an index, reads are slower but return the same results.
package liveindex

import (
	"cmp"
	"errors"
	"math"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/keys"
)

const (
	// minBudget is the memory that the live indexes may take however low [Registry.MaxBytes] is.
	minBudget = 64 << 20
	// idleTimeout is how long an index must go unread before it may be evicted. If indexes in use could be
	// evicted and did not all fit in memory, they would keep evicting each other and be rebuilt over and
	// over.
	idleTimeout = time.Minute
	// indexOverhead is the memory that an index needs in addition to its items, in bytes.
	indexOverhead = 1 << 10
)

// Index is an in-memory list of the live items of one collection, such as the members of a set. An item is
// live if it has a value that has not expired. Values written before Index.since count as expired. The
// methods may be called only within the callback of [Registry.Read].
type Index struct {
	prefix string      // common prefix of the items' storage keys
	kind   kv.ItemKind // 0 if the items are the entries of a secondary index
	since  kv.HLC
	seeded time.Time // when [Registry.Seed] created the index; zero if a scan did

	// The mutex of the [Registry] guards the following fields.
	state      indexState
	byName     sortedList
	byScore    sortedList   // empty unless the collection is a sorted set
	backlog    []itemChange // changes committed while the index is being built
	bytes      int
	lastRead   time.Time
	committing chan struct{} // closed once the commit in progress is applied to the index; nil if no commit is changing it
}

type indexState uint8

const (
	stateBuilding indexState = iota
	stateReady
	stateTooLarge // the index exceeded a limit, and is kept empty to delay the next attempt to build it
)

// itemChange is the new state of an item. Its score is NaN if the item has none.
type itemChange struct {
	kv.Place

	exists bool
}

func placeByName(name string) kv.Place { return kv.Place{Name: name, Score: math.NaN()} }

func (x *Index) changeOf(name string, r kv.Record) itemChange {
	c := itemChange{placeByName(name), r.Shows(x.since)}
	if x.kind == kv.ItemZSet {
		if score, ok := r.Score(); ok {
			c.Score = score
		}
	}
	return c
}

// sizeOf estimates the memory that one item needs, in bytes.
func (x *Index) sizeOf(name string) int {
	if x.kind == kv.ItemZSet {
		return 72 + len(name)
	}
	return 40 + len(name)
}

// applyChange applies c and returns the number of bytes by which the index grew. It is idempotent.
func (x *Index) applyChange(c itemChange) (grown int) {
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

// ScoreBounds returns the positions, in score order, of the first member in the range q and of the first
// member after it.
func (x *Index) ScoreBounds(q *kv.Scores) (from, to int) {
	from = x.byScore.countWhile(func(p kv.Place) bool {
		return p.Score < q.From || !q.Reverse && q.After != nil && p.Compare(*q.After) <= 0
	})
	to = x.byScore.countWhile(func(p kv.Place) bool {
		return p.Score <= q.To && (!q.Reverse || q.After == nil || p.Compare(*q.After) < 0)
	})
	return from, max(from, to)
}

// Names returns up to limit item names in sorted order, starting with the smallest name that is >= first.
func (x *Index) Names(first string, limit int) (names []string) {
	from := x.byName.countWhile(func(p kv.Place) bool { return p.Name < first })
	for _, p := range x.byName.slice(from, from+limit) {
		names = append(names, p.Name)
	}
	return names
}

// Len returns the number of items.
func (x *Index) Len() int { return x.byName.len() }

// PickName returns the name of the item that a random number selects, or "" if the index is empty.
func (x *Index) PickName(random uint32) string {
	n := x.byName.len()
	if n == 0 {
		return ""
	}
	at := int(uint64(random) % uint64(n))
	return x.byName.slice(at, at+1)[0].Name
}

// Places returns the page of sorted set members that q selects, and reports whether more follow.
func (x *Index) Places(q *kv.Scores) (places []kv.Place, more bool) {
	from, to := x.ScoreBounds(q)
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

// Registry holds a store's in-memory indexes, at most one [Index] per collection, and keeps them up to date
// as writes are committed. The zero value is ready to use, and safe for concurrent use.
type Registry struct {
	// MaxBytes limits the total memory of all indexes. It must not change after the first use.
	MaxBytes int

	inUse atomic.Bool // whether byPrefix has any entries

	mu       sync.Mutex
	byPrefix map[string]*Index // indexes by the storage key prefix of their items
	bytes    int

	touched []*Index // indexes that the running commit changes; only the commit goroutine uses this
}

// Read calls fn with the index of a collection, and reports whether there is one. It first waits for a
// running commit that changes the collection, so the index is never older than a record that the caller has
// read.
func (l *Registry) Read(own kv.Slot, kind kv.ItemKind, since kv.HLC, fn func(*Index)) bool {
	return l.inUse.Load() && l.readIndex(keys.ItemsPrefix(own, kind), since, fn)
}

func (l *Registry) readIndex(prefix []byte, since kv.HLC, fn func(*Index)) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	x := l.byPrefix[string(prefix)]
	if x == nil || x.state != stateReady || x.since != since {
		return false
	}
	if committed := x.committing; committed != nil {
		l.mu.Unlock()
		<-committed
		l.mu.Lock()
		if l.byPrefix[x.prefix] != x || x.state != stateReady {
			return false
		}
	}
	x.lastRead = time.Now()
	fn(x)
	return true
}

func (l *Registry) getBudget() int { return max(l.MaxBytes, minBudget) }

// accountGrowth adds grown bytes to the size of x. If the indexes exceed the memory limit even after the idle
// ones are evicted, it empties x and returns false. l.mu must be held.
func (l *Registry) accountGrowth(x *Index, grown int) bool {
	if x.bytes, l.bytes = x.bytes+grown, l.bytes+grown; l.bytes > l.getBudget() {
		l.dropIdle(x)
	}
	if l.bytes <= l.getBudget() {
		return true
	}
	l.markTooLarge(x)
	return false
}

// markTooLarge empties x, which then delays the next attempt to build it. l.mu must be held.
func (l *Registry) markTooLarge(x *Index) {
	l.bytes -= x.bytes - indexOverhead
	x.state, x.bytes, x.lastRead = stateTooLarge, indexOverhead, time.Now()
	x.byName, x.byScore, x.backlog = sortedList{}, sortedList{}, nil
}

// dropIdle evicts all idle indexes except keep. l.mu must be held.
func (l *Registry) dropIdle(keep *Index) {
	for _, x := range l.byPrefix {
		if x != keep && x.isIdle() {
			l.dropIndex(x)
		}
	}
}

func (x *Index) isIdle() bool {
	return x.state != stateBuilding && time.Since(x.lastRead) > idleTimeout
}

// dropIndex removes x from the registry. l.mu must be held.
func (l *Registry) dropIndex(x *Index) {
	if l.byPrefix[x.prefix] == x {
		delete(l.byPrefix, x.prefix)
		l.bytes -= x.bytes
		l.inUse.Store(len(l.byPrefix) > 0)
	}
}

// Reset drops all indexes. The store calls it when records have changed without a commit, through damage or
// its repair.
func (l *Registry) Reset() {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, x := range l.byPrefix {
		l.dropIndex(x)
	}
}

// BeginCommit finds the indexes that ops will change, and blocks their readers until EndCommit. It must be
// called before ops are passed to the engine.
func (l *Registry) BeginCommit(ops []engine.Op) {
	if !l.inUse.Load() || !slices.ContainsFunc(ops, func(op engine.Op) bool { _, _, ok := cutName(op.Key); return ok }) {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, op := range ops {
		if prefix, _, ok := cutName(op.Key); ok {
			if x := l.byPrefix[string(prefix)]; x != nil && x.committing == nil {
				x.committing, l.touched = make(chan struct{}), append(l.touched, x)
			}
		}
	}
}

// EndCommit applies ops to the indexes, after the engine's Commit has returned err. If the commit failed, it
// drops the affected indexes.
func (l *Registry) EndCommit(e engine.Getter, ops []engine.Op, err error) {
	if len(l.touched) == 0 {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, op := range ops {
		prefix, name, _ := cutName(op.Key)
		if x := l.byPrefix[string(prefix)]; x != nil && x.state != stateTooLarge {
			if c, unreadable := x.decodeChange(e, op, string(name)); err != nil || unreadable != nil {
				l.dropIndex(x)
			} else {
				l.applyOrDefer(x, c)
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

// cutName returns the prefix of the index to which a storage key would belong, and its name there. The name of an entry of a
// secondary index is its whole key.
func cutName(key []byte) (prefix, name []byte, ok bool) {
	if prefix, ok := keys.CutEntriesPrefix(key); ok {
		return prefix, key, true
	}
	return keys.CutItemName(key)
}

// decodeChange returns the state in which a committed operation has left the named item.
func (x *Index) decodeChange(e engine.Getter, op engine.Op, name string) (itemChange, error) {
	if op.Delete || x.kind == 0 {
		return itemChange{placeByName(name), !op.Delete}, nil
	}
	payload, _, err := keys.UnsealEntry(e, op.Key, op.Value)
	if err != nil {
		return itemChange{}, err
	}
	r, err := kv.DecodeLocal(payload)
	return x.changeOf(name, r), err
}

// applyOrDefer applies a change to x, or saves it for later if x is still being built. l.mu must be held.
func (l *Registry) applyOrDefer(x *Index, c itemChange) {
	if x.state == stateReady {
		l.accountGrowth(x, x.applyChange(c))
		return
	}
	x.backlog = append(x.backlog, c)
	l.accountGrowth(x, x.sizeOf(c.Name))
}

// mayBuild reports whether a new index x may be built for a collection. If the collection has no index yet,
// there must be enough memory. If it has one, x may replace it in two cases: the old index has not been read
// recently, or it is fully built but for a different expiry time (since). l.mu must be held.
func (l *Registry) mayBuild(x *Index) bool {
	if old := l.byPrefix[x.prefix]; old != nil {
		return old.yieldsTo(x.since) || old.isIdle()
	}
	if l.bytes+indexOverhead > l.getBudget() {
		l.dropIdle(nil)
	}
	return l.bytes+indexOverhead <= l.getBudget()
}

// registerBuild registers a new, empty index, and reports whether the caller should go on to build it. During
// the build, commits append their changes to x.backlog. registerBuild must be called while no commit is in
// progress.
func (l *Registry) registerBuild(x *Index) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.mayBuild(x) {
		return false
	}
	if old := l.byPrefix[x.prefix]; old != nil {
		l.dropIndex(old)
	}
	if l.byPrefix == nil {
		l.byPrefix = make(map[string]*Index)
	}
	l.byPrefix[x.prefix] = x
	l.inUse.Store(true)
	return l.accountGrowth(x, indexOverhead)
}

// reserveMemory accounts for size more bytes in an index that is being built. It returns false if the build
// should be abandoned.
func (l *Registry) reserveMemory(x *Index, size int) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.byPrefix[x.prefix] == x && x.state == stateBuilding && l.accountGrowth(x, size)
}

// finishBuild fills x with the scanned items, which are in name order, and makes it available to readers. If
// the scan failed, it drops x.
func (l *Registry) finishBuild(x *Index, items []kv.Place, scanErr error) {
	byName := newSortedList(items, func(a, b kv.Place) int { return strings.Compare(a.Name, b.Name) })
	items = slices.DeleteFunc(items, func(p kv.Place) bool { return math.IsNaN(p.Score) })
	slices.SortFunc(items, kv.Place.Compare)
	byScore := newSortedList(items, kv.Place.Compare)
	l.mu.Lock()
	defer l.mu.Unlock()
	switch {
	case l.byPrefix[x.prefix] != x || x.state != stateBuilding:
	case errors.Is(scanErr, errTooLarge):
		l.markTooLarge(x)
	case scanErr != nil:
		l.dropIndex(x)
	default:
		x.state, x.byName, x.byScore, x.lastRead = stateReady, byName, byScore, time.Now()
		grown := 0
		for _, c := range x.backlog { // harmless if the scan already saw a change: applyChange is idempotent
			grown += x.applyChange(c) - x.sizeOf(c.Name)
		}
		x.backlog = nil
		l.accountGrowth(x, grown)
	}
}

var errTooLarge = errors.New("the live index is too large")

// Build tries to build the in-memory index of a collection. It returns false without scanning if there is no
// memory for the index, or if another caller is building it.
//
// The caller supplies two functions. betweenCommits must run a callback while no commit is in progress. scan
// must pass every item of the collection to a callback, in name order.
func (l *Registry) Build(
	own kv.Slot, kind kv.ItemKind, since kv.HLC, betweenCommits func(func()) error, scan func(func(string, kv.Record) error) error,
) bool {
	x := &Index{prefix: string(keys.ItemsPrefix(own, kind)), kind: kind, since: since}
	return l.buildIndex(x, math.MaxInt, betweenCommits, func(add func(itemChange) error) error {
		return scan(func(name string, r kv.Record) error { return add(x.changeOf(name, r)) })
	})
}

// buildIndex is [Registry.Build] for any index. It gives up if the scan finds more than maxItems.
func (l *Registry) buildIndex(x *Index, maxItems int, betweenCommits func(func()) error, scan func(func(itemChange) error) error) bool {
	l.mu.Lock()
	build := l.mayBuild(x)
	l.mu.Unlock()
	if !build {
		return false
	}
	build = false
	queueErr := betweenCommits(func() { build = l.registerBuild(x) })
	if !build {
		return false
	}
	var items []kv.Place
	err := scan(func(c itemChange) error {
		if c.exists {
			if items = append(items, c.Place); len(items) > maxItems || !l.reserveMemory(x, x.sizeOf(c.Name)) {
				return errTooLarge
			}
		}
		return nil
	})
	l.finishBuild(x, items, cmp.Or(queueErr, err))
	return true
}
