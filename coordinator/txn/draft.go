// Package txn gives a procedure, such as a Redis script, a transactional view of a key, or of the keys of one
// group. A [WriteBuffer] holds the procedure's writes on top of the stored records.
//
// Invariants: the procedure reads its own writes, nobody else sees them before it finishes, and they are then
// stored atomically or not at all.
package txn

import (
	"context"
	"fmt"
	"maps"
	"math"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// Source reads and writes the stored records of one key. [coordinator.Txn] implements it. The records that it
// returns include their large values.
type Source interface {
	Open(ctx context.Context) (coordinator.Opened, error)
	Items(ctx context.Context, items []kv.Item) ([]kv.Record, error)
	// Range returns a page of the visible items in a range.
	Range(ctx context.Context, r coordinator.Range) (coordinator.Page, error)
	ByScore(ctx context.Context, q kv.Scores) (found []coordinator.Scored, more bool, err error)
	CountScores(ctx context.Context, q kv.Scores) (uint64, error)
	Count(ctx context.Context, kind kv.ItemKind) (uint64, error)
	Edit(ctx context.Context, ops []kv.Op, seen coordinator.Seen) error
	Confirm(ctx context.Context, seen coordinator.Seen) error
}

// WriteBuffer is a procedure's private view of one key: the stored records with the procedure's uncommitted
// writes applied. Its time is fixed at the first access, so nothing expires while the procedure runs. It is
// not safe for concurrent use.
type Draft struct {
	source Source
	key    kv.Key
	clock  *kv.Clock
	by     kv.Author // applies operations to records; set when the key is opened

	opened bool
	own    item
	ends   kv.Op                         // the pending change of the key's expiry; its Verb is 0 if there is none
	kinds  [kv.ItemStream + 1]collection // the items, indexed by kind; index 0 is unused, see own

	journal []*former // the undo log since the last [WriteBuffer.Savepoint]
	endsAs  kv.Op     // the value of expiryOp at the last savepoint

	asked    bool // the procedure has used the state that Source.Open returned
	looks    int  // the number of reads from the source after Source.Open
	readings []reading
	prefix   changedPrefix // the changed members at the start of the most recently read score range
}

// item is the buffered state of the key's value or of one of its items. Its records exclude expired versions.
type item struct {
	was, is kv.Record
	listed  bool  // the item was read as part of a range, not by name
	op      kv.Op // the operation that turns stored into current; its Verb is 0 if unchanged

	of    *collection // the collection that holds the item; nil for the key's value
	noted bool        // the journal has an entry for the item
}

// undoEntry holds the state of an item before a change.
type former struct {
	at  *item
	was item
}

// existed reports whether the item was visible before the procedure ran, and exists whether it is visible
// with the buffered writes.
func (i *item) stood() bool  { return i.was.Shows(0) }
func (i *item) stands() bool { return i.is.Shows(0) }

func (i *item) shown(name string) coordinator.Shown {
	s, _ := coordinator.ShownOf(name, i.is, bucket.LWW, 0)
	if i.op.Verb == kv.VerbSet { // the record does not hold a large value, but the operation does
		s.Data = i.op.Value
	}
	if i.of != nil && len(name) == kv.LongNameBytes {
		s.NameTail = i.of.tails[name]
	}
	return s
}

// storedStamp returns the timestamp of the item before the procedure ran, or 0 if the item did not exist.
func (i *item) stamp() kv.HLC {
	if !i.stood() {
		return 0
	}
	return i.was.LatestStamp()
}

// collection holds the buffered state of a key's items of one kind.
type collection struct {
	kind  kv.ItemKind
	stood bool             // the key had items of this kind before the procedure ran
	asked bool             // the read set records whether the key has items of this kind
	known map[string]*item // the items that were read or changed, by name
	whole bool             // known contains every stored item of this kind
	// tails holds the remainder of each long name that was listed or written, by its shortened name. An item
	// that is read by name needs no entry.
	tails map[string]string

	// These count the items in known, so that a command in a long transaction need not iterate over all of
	// them.
	standing, added, removed, changed int
}

func (c *collection) noteTail(name, tail string) {
	if c.tails == nil {
		c.tails = make(map[string]string)
	}
	c.tails[name] = tail
}

// adjustCounts adds an item to the counts of its collection (by = 1) or subtracts it (by = -1). Callers
// subtract an item before they change it, and add it again afterwards.
func (i *item) tally(by int) {
	c := i.of
	if c == nil {
		return
	}
	switch stood, stands := i.stood(), i.stands(); {
	case stands && stood:
		c.standing += by
	case stands:
		c.standing, c.added = c.standing+by, c.added+by
	case stood:
		c.removed += by
	}
	if i.op.Verb != 0 {
		c.changed += by
	}
}

const (
	// maxCleared is an upper bound on the number of items that one commit can remove, since each takes at
	// least 64 bytes.
	maxCleared = coordinator.MaxStepBytes / 64
	// maxClearedBytes limits the total size of the names and values that are read to remove all items of a
	// key.
	maxClearedBytes = 256 << 20
)

var errTooLargeToClear = &kv.Error{
	Code: kv.CodeTooLarge, Outcome: kv.NotApplied,
	Message: "the key is too large to be removed atomically: delete it with a DEL of its own, outside of scripts and transactions",
}

// New returns an empty write buffer for a key, which reads the stored records from source.
func New(source Source, key kv.Key, clock *kv.Clock) *Draft {
	return &Draft{source: source, key: key, clock: clock}
}

// errOtherKey is returned when a procedure on a single key accesses a different key.
var errOtherKey = refusal("a script changes and reads the one key that it is given in KEYS: " + useGroup +
	", or keep what belongs together as fields of one hash")

const useGroup = "use a database from 8 on, whose keys are all one group (redis://HOST:PORT/8)"

var errNoList = refusal("a script sees the keys that it names, and cannot list others")

func errOtherGroup(key kv.Key) error {
	return refusal(fmt.Sprintf("%v is in another group than the first key: %s, or put the same {tag} into the names", key, useGroup))
}

func refusal(why string) error {
	return &kv.Error{Code: kv.CodeBadRequest, Outcome: kv.NotApplied, Message: why}
}

// open checks that key is the buffer's key, and reads its state from the source on the first call.
func (d *Draft) open(ctx context.Context, key kv.Key) error {
	if key != d.key {
		return errOtherKey
	}
	if d.opened {
		return nil
	}
	got, err := d.source.Open(ctx)
	if err != nil {
		return err
	}
	d.by = kv.Author{Stamp: d.clock.Stamp(), Session: math.MaxUint64, Mint: func() vclock.Actor { return 1 }, TTL: got.TTL, Home: got.Home}
	d.by.Over = got.Own.Over(d.by.Stamp)
	own := d.by.Lives(kv.Item{}, got.Own)
	d.opened, d.own = true, item{was: own, is: own}
	for _, kind := range itemKinds {
		stood := slices.Contains(got.Kinds, kind)
		d.kinds[kind] = collection{kind: kind, stood: stood, whole: !stood, known: map[string]*item{}}
	}
	for at, r := range got.Items {
		d.learn(at, r, false)
	}
	return nil
}

var itemKinds = []kv.ItemKind{kv.ItemSet, kv.ItemHash, kv.ItemZSet, kv.ItemList, kv.ItemStream}

// loadItem returns the buffered state of an item, or of the key's value. It reads the item from the source if
// necessary.
func (d *Draft) at(ctx context.Context, at kv.Item) (*item, error) {
	if err := d.load(ctx, []kv.Item{at}); err != nil {
		return nil, err
	}
	if at.Kind == 0 {
		d.asked = true
		return &d.own, nil
	}
	return d.kinds[at.Kind].known[at.Name], nil
}

// loadItems adds the given items to the buffer, and reads any that are not there yet from the source.
func (d *Draft) load(ctx context.Context, items []kv.Item) error {
	var missing []kv.Item
	for _, i := range items {
		if i.Kind == 0 {
			continue
		}
		if !slices.Contains(itemKinds, i.Kind) {
			return &kv.Error{Code: kv.CodeBadRequest, Outcome: kv.NotApplied, Message: fmt.Sprintf("items of kind %d are not known", i.Kind)}
		}
		c := &d.kinds[i.Kind]
		if _, known := c.known[i.Name]; !known && c.whole {
			c.known[i.Name] = &item{listed: c.stood, of: c}
		} else if !known {
			missing = append(missing, i)
		}
	}
	for some := range slices.Chunk(missing, coordinator.MaxOps) {
		d.looks++
		got, err := d.source.Items(ctx, some)
		if err != nil {
			return err
		}
		for n, i := range some {
			d.learn(i, got[n], false)
		}
	}
	return nil
}

// addStored adds an item with its stored record r to the buffer, unless the buffer already has the item.
func (d *Draft) learn(at kv.Item, r kv.Record, listed bool) {
	c := &d.kinds[at.Kind]
	if tail, ok := r.NameTail(); ok && listed {
		c.noteTail(at.Name, string(tail.Value.Inline))
	}
	if c.known[at.Name] == nil {
		r = d.by.Lives(at, r)
		i := &item{was: r, is: r, listed: listed, of: c}
		c.known[at.Name] = i
		i.tally(1)
	}
}

// loadAll reads all items of a kind into the buffer, and returns the sorted names of the visible ones.
func (d *Draft) all(ctx context.Context, kind kv.ItemKind) ([]string, error) {
	c := &d.kinds[kind]
	d.restOnNone(c)
	var size uint64
	for r := (coordinator.Range{Kind: kind, Limit: coordinator.MaxRange}); !c.whole; c.whole = r.From == "" {
		page, err := d.page(ctx, r)
		if err != nil {
			return nil, err
		}
		for n, name := range page.Names {
			d.learn(kv.Item{Kind: kind, Name: name}, page.Records[n], true)
			size += uint64(len(name)) + page.Records[n].Bytes()
		}
		var count uint64
		if r.From == "" && page.More {
			if count, err = d.count(ctx, kind); err != nil {
				return nil, err
			}
		}
		if count > maxCleared || size > maxClearedBytes {
			return nil, errTooLargeToClear
		}
		r.From = next(page)
	}
	names := slices.DeleteFunc(slices.Collect(maps.Keys(c.known)), func(name string) bool { return !c.known[name].stands() })
	slices.Sort(names)
	return names, nil
}

// nextStart returns the name at which a range continues after the page p, or "" if p is the last page.
func next(p coordinator.Page) string {
	if !p.More {
		return ""
	}
	return p.Names[len(p.Names)-1] + "\x00"
}

// hasItems reports whether the key has visible items of a kind, including the buffered writes.
func (d *Draft) stands(ctx context.Context, kind kv.ItemKind) (bool, error) {
	c := &d.kinds[kind]
	if c.standing > 0 {
		return true, nil
	}
	d.restOnStanding(c)
	if c.whole || !c.stood || c.removed == 0 {
		return c.stood && !c.whole, nil
	}
	n, err := d.count(ctx, kind)
	return n > uint64(c.removed), err
}

func (d *Draft) standing(ctx context.Context) (kinds []kv.ItemKind, err error) {
	if d.own.stands() {
		kinds = append(kinds, 0)
	}
	for _, kind := range itemKinds {
		is, err := d.stands(ctx, kind)
		if err != nil {
			return nil, err
		}
		if is {
			kinds = append(kinds, kind)
		}
	}
	return kinds, nil
}

// Pending returns the number of buffered operations and their approximate size in bytes.
func (d *Draft) Pending() (ops, size int) {
	add := func(i *item) {
		if i.op.Verb != 0 {
			ops, size = ops+1, size+i.op.Size()
		}
	}
	add(&d.own)
	for _, kind := range itemKinds {
		for _, i := range d.kinds[kind].known {
			add(i)
		}
	}
	return ops, size
}

// Commit stores all buffered writes atomically. The error matches [coordinator.ErrChanged] if data that the
// procedure has read has changed since.
func (d *Draft) Commit(ctx context.Context) error {
	if !d.opened {
		return nil
	}
	ops, seen := d.ops()
	d.witness(&seen)
	if len(ops) > 0 {
		return d.source.Edit(ctx, ops, seen)
	}
	if d.looks == 0 || d.looks == 1 && !d.asked { // a single read is a consistent snapshot, and needs no validation
		return nil
	}
	return d.source.Confirm(ctx, seen)
}

// collectOps returns the buffered writes as operations, and a read set with the timestamps that their items
// had.
func (d *Draft) ops() (ops []kv.Op, seen coordinator.Seen) {
	seen.Ends = d.own.was.End()
	for _, kind := range itemKinds {
		ops = slices.Grow(ops, d.kinds[kind].changed)
	}
	add := func(i *item, op kv.Op) { ops, seen.Stamps = append(ops, op), append(seen.Stamps, i.stamp()) }
	for _, kind := range itemKinds {
		known := d.kinds[kind].known
		for _, name := range slices.Sorted(maps.Keys(known)) {
			if i := known[name]; !i.stays() {
				add(i, i.op)
			}
		}
	}
	if !d.own.stays() {
		add(&d.own, d.own.op)
	}
	if d.ends.Verb != 0 && (d.own.op.Verb != 0 || d.own.is.End() != seen.Ends || d.by.TTL != 0) {
		add(&d.own, d.ends)
	}
	if len(ops) > 1 { // a conflict would withdraw only the exclusive value, and leave the other writes
		for i := range ops {
			ops[i].Exclusive = false
		}
	}
	return ops, seen
}

// isUnchanged reports whether the item needs no operation in the commit.
func (i *item) stays() bool {
	return i.op.Verb == 0 || i.op.Verb == kv.VerbRemove && !i.stood() && i.was.End() == 0
}
