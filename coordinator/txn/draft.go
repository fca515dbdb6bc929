// Package txn gives a program a transactional view of a key, or of the keys of one group. A [Draft] buffers the
// program's writes over the stored records.
//
// Invariants: the program reads its own writes, nobody else sees them before it ends, and they are then stored
// atomically or not at all.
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

// Source has the records of the key: a [coordinator.Turn]. Large values are in them, too.
type Source interface {
	Open(ctx context.Context) (coordinator.Opened, error)
	Items(ctx context.Context, items []kv.Item) ([]kv.Record, error)
	// Range returns items that show something.
	Range(ctx context.Context, r coordinator.Range) (coordinator.Page, error)
	ByScore(ctx context.Context, q kv.Scores) (found []coordinator.Scored, more bool, err error)
	CountScores(ctx context.Context, q kv.Scores) (uint64, error)
	Count(ctx context.Context, kind kv.ItemKind) (uint64, error)
	Edit(ctx context.Context, ops []kv.Op, seen coordinator.Seen) error
	Confirm(ctx context.Context, seen coordinator.Seen) error
}

// Draft is a key while a program runs on it. It is for one goroutine. The time stands still in
// it, and the records that it makes are seen by the program alone.
type Draft struct {
	source Source
	key    kv.Key
	clock  *kv.Clock
	by     kv.Author // from when it was opened on

	opened bool
	own    item
	ends   kv.Op                         // has the key end at another time than own does; without a verb: none
	kinds  [kv.ItemStream + 1]collection // by kind: of kind 0 is own

	journal []*former // since [Draft.Keep]
	endsAs  kv.Op     // ends was

	asked    bool // for what the key showed when it was opened
	looks    int  // that came later
	readings []reading
	prefix   changedPrefix // of the range of scores that was read last
}

// item is the key's value, or what stands under it, less what had ended.
type item struct {
	was, is kv.Record
	listed  bool  // it came with others, which were not named
	op      kv.Op // makes is of was; without a verb: nothing has become of it

	of    *collection // nil for the key's value
	noted bool        // the journal has an entry for the item
}

// former is what an item was before a change.
type former struct {
	at  *item
	was item
}

// stood and stands report whether something is shown: before, and now.
func (i *item) stood() bool  { return i.was.Shows(0) }
func (i *item) stands() bool { return i.is.Shows(0) }

func (i *item) shown(name string) coordinator.Shown {
	s, _ := coordinator.ShownOf(name, i.is, bucket.LWW, 0)
	if i.op.Verb == kv.VerbSet { // a large value is not in the record
		s.Data = i.op.Value
	}
	if i.of != nil && len(name) == kv.LongNameBytes {
		s.NameTail = i.of.tails[name]
	}
	return s
}

// stamp is that of what was shown; 0: nothing was.
func (i *item) stamp() kv.HLC {
	if !i.stood() {
		return 0
	}
	return i.was.LatestStamp()
}

// collection is the items of a kind.
type collection struct {
	kind  kv.ItemKind
	stood bool             // there were some before
	asked bool             // whether there are any
	known map[string]*item // those that were asked for, or changed
	whole bool             // no others are there
	// tails has the tails of the long names that were listed or written. An item that is read by name needs none.
	tails map[string]string

	// Counts of the known items, so that a command of a long transaction need not walk over all of them.
	standing, added, removed, changed int
}

func (c *collection) noteTail(name, tail string) {
	if c.tails == nil {
		c.tails = make(map[string]string)
	}
	c.tails[name] = tail
}

// tally adds an item to the counts of its collection (by = 1) or takes it out (by = -1). An item is out while it changes.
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
	// maxCleared is more items than fit into one step, in which each takes at least 64 bytes.
	maxCleared = coordinator.MaxStepBytes / 64
	// maxClearedBytes bounds the names and values that are read to remove all items of a key.
	maxClearedBytes = 256 << 20
)

var errTooLargeToClear = &kv.Error{
	Code: kv.CodeTooLarge, Outcome: kv.NotApplied,
	Message: "the key is too large to be removed atomically: delete it with a DEL of its own, outside of scripts and transactions",
}

// New returns the draft of a key.
func New(source Source, key kv.Key, clock *kv.Clock) *Draft {
	return &Draft{source: source, key: key, clock: clock}
}

// errOtherKey refuses what a program on one key wants of another.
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

// at returns what stands at a place.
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

// load makes items known by their names.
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

// learn makes an item known as the cluster has it.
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

// all makes all items of a kind known, and returns the names of those that are there.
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

// next is where a range goes on behind a page; empty: it has ended.
func next(p coordinator.Page) string {
	if !p.More {
		return ""
	}
	return p.Names[len(p.Names)-1] + "\x00"
}

// stands reports whether there are items of a kind.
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

// Pending returns how many operations the changes are, and about how many bytes they bring along.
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

// Commit makes all changes, in one step. The error matches [coordinator.ErrChanged] if the
// key is not any more what the program has seen.
func (d *Draft) Commit(ctx context.Context) error {
	if !d.opened {
		return nil
	}
	ops, seen := d.ops()
	d.witness(&seen)
	if len(ops) > 0 {
		return d.source.Edit(ctx, ops, seen)
	}
	if d.looks == 0 || d.looks == 1 && !d.asked { // what came at once was so at one moment
		return nil
	}
	return d.source.Confirm(ctx, seen)
}

// ops are the changes, and what they rest on.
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
	if len(ops) > 1 { // what is taken back alone would leave the rest
		for i := range ops {
			ops[i].Exclusive = false
		}
	}
	return ops, seen
}

// stays reports whether no operation comes of the item.
func (i *item) stays() bool {
	return i.op.Verb == 0 || i.op.Verb == kv.VerbRemove && !i.stood() && i.was.End() == 0
}
