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
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// Source reads and writes the stored records of one key. [coordinator.Txn] implements it. The records that it
// returns include large values, even though those are stored separately, except as [coordinator.KeyState.LoadValue] says.
type Source interface {
	Open(ctx context.Context) (coordinator.KeyState, error)
	Items(ctx context.Context, items []kv.Item) ([]kv.Record, error)
	// Range returns one page of the collection items in r that are neither deleted nor expired.
	Range(ctx context.Context, r coordinator.Range) (coordinator.Page, error)
	ByScore(ctx context.Context, q kv.Scores) (found []coordinator.ScoredMember, more bool, err error)
	CountScores(ctx context.Context, q kv.Scores) (uint64, error)
	Count(ctx context.Context, kind kv.ItemKind) (uint64, error)
	Mutate(ctx context.Context, ops []kv.Op, readSet coordinator.ReadSet) error
	ReserveMemory(n int) error
}

const (
	// itemBytes is the memory of a buffered item, apart from its name and its values.
	itemBytes = 800
	// replacedItemBytes is added when a stored item of a collection changes, because the buffer then holds two records.
	replacedItemBytes = 500
)

// WriteBuffer is the private view that an atomic command or script has of one key: the stored records with
// its own uncommitted writes applied. The buffer reads the clock only once, at the first access, so nothing
// expires while the command runs. It is not safe for concurrent use.
type WriteBuffer struct {
	source Source
	key    kv.Key
	clock  *kv.Clock
	author kv.Author // turns operations into new record versions; set on first access

	opened   bool
	own      item
	expiryOp kv.Op                         // the pending change of the key's expiry; its Verb is 0 if there is none
	kinds    [kv.ItemStream + 1]collection // the key's collections by kind; index 0 (the value) is unused

	loadValue   func(context.Context) ([]byte, error) // see [coordinator.KeyState.LoadValue]
	storedValue []byte                                // the result of loadValue, once a command has needed it

	// expiryChanged records that the key's expiry was changed at least once. Redis WATCH must notice that
	// even if a later write restores the old expiry.
	expiryChanged bool

	mayCut bool // see [coordinator.KeyState.MayCut]
	// maxChanges is [coordinator.KeyState.MaxChanges].
	maxChanges int
	siblings   int  // see [coordinator.KeyState.Siblings]
	isCut      bool // the commit begins by removing all stored data of the key: see [WriteBuffer.cutKey]
	// tombstoneBytes is how much of the commit the removals of whole collections take. The buffers of a group share it.
	tombstoneBytes *int

	journal       []undoEntry // the undo log since the last [WriteBuffer.Savepoint]
	savedExpiryOp kv.Op       // the value of expiryOp at the last savepoint

	prefix changedPrefix // sorted set members that the script has already changed, so that queries need not reread them
}

// item is the buffered state of the key's value, or of one member or field of its collections. Its records
// exclude expired versions.
type item struct {
	stored, current kv.Record
	op              kv.Op // the operation that the commit will send; its Verb is 0 if the item is unchanged

	collection *collection // the collection that holds the item; nil for the key's value
	journaled  bool        // the undo log has an entry for the item
	isTouched  bool        // the item may differ from the stored one
}

// undoEntry holds the state of an item before a change.
type undoEntry struct {
	item   *item
	before *item  // nil if the item was as stored, which saves a large change half of its memory
	uncut  func() // restores the collections, if the change was [WriteBuffer.cutKey]
}

// existed reports whether the item was present before the buffered writes. The method exists reports whether
// it is present after them.
func (i *item) existed() bool { return i.stored.Shows(0) }

func (i *item) exists() bool { return i.current.Shows(0) }

func (i *item) toEntry(name string) coordinator.Entry {
	s, _ := coordinator.EntryOf(name, i.current, bucket.LWW, 0)
	if i.op.Verb == kv.VerbSet { // a large value is not in the record, so take it from the operation
		s.Data = i.op.Value
	}
	if i.collection != nil && len(name) == kv.LongNameBytes {
		s.NameTail = i.collection.tails[name]
	}
	return s
}

// collection holds the buffered state of one of a key's collections, such as its set or its hash.
type collection struct {
	kind     kv.ItemKind
	existed  bool             // the collection had items before the buffered writes
	known    map[string]*item // the items that were read or changed, by name
	complete bool             // whether every stored item of the collection has been loaded into c.known
	// tails is used to rebuild long item names, which are stored truncated. It maps a truncated name to the
	// part that was cut off. Only listed and written items have an entry, because a caller that reads an item
	// by name already knows the full name.
	tails map[string]string
	// buffered caches the result of [collection.listBuffered]. It is nil after a change.
	buffered []string

	// These counters summarize the items that were read or changed so far. They are kept up to date, so that
	// a command in a long transaction need not iterate over all items.
	visible, added, removed, changed int
}

func (c *collection) addItem(name string, i *item) {
	if c.known == nil {
		c.known = make(map[string]*item)
	}
	c.known[name] = i
}

func (c *collection) noteTail(name, tail string) {
	if c.tails == nil {
		c.tails = make(map[string]string)
	}
	c.tails[name] = tail
}

// adjustCounts adds an item to the counts of its collection (by = 1) or subtracts it (by = -1). Callers
// subtract an item before they change it, and add it again afterwards.
func (i *item) adjustCounts(by int) {
	c := i.collection
	if c == nil {
		return
	}
	c.buffered = nil
	switch existed, exists := i.existed(), i.exists(); {
	case exists && existed:
		c.visible += by
	case exists:
		c.visible, c.added = c.visible+by, c.added+by
	case existed:
		c.removed += by
	}
	if i.op.Verb != 0 {
		c.changed += by
	}
}

// New returns an empty write buffer for a key, which reads the stored records from source.
func New(source Source, key kv.Key, clock *kv.Clock) *WriteBuffer {
	return &WriteBuffer{source: source, key: key, clock: clock, tombstoneBytes: new(int)}
}

// errOtherKey is returned when a script that was given a single key accesses a different key.
var errOtherKey = badRequest("a script can access only the one key that it is given in KEYS: " + OneGroupAdvice +
	", or store related data as fields of one hash")

// OneGroupAdvice is the remedy in errors for keys that cannot change together.
const OneGroupAdvice = "in standalone mode, move the database to a bucket that ends in ~one with starling bucket copy"

var errNoList = badRequest("a script can access only the keys that it names, and cannot list keys")

func errOtherGroup(key kv.Key) error {
	return badRequest(fmt.Sprintf("%v is in another group than the first key: %s, or put the same {tag} in all key names",
		key, OneGroupAdvice))
}

func badRequest(reason string) error {
	return &kv.Error{Code: kv.CodeBadRequest, Outcome: kv.NotApplied, Message: reason}
}

// open checks that key is the buffer's key, and reads its state from the source on the first call.
func (buf *WriteBuffer) open(ctx context.Context, key kv.Key) error {
	if key != buf.key {
		return errOtherKey
	}
	if buf.opened {
		return nil
	}
	got, err := buf.source.Open(ctx)
	if err != nil {
		return err
	}
	if got.Now == 0 {
		got.Now = buf.clock.Stamp()
	}
	if err := buf.source.ReserveMemory(int(min(got.Own.Bytes(), kv.InlineLimit))); err != nil { // a larger value is loaded on demand
		return err
	}
	buf.mayCut, buf.siblings, buf.maxChanges = got.MayCut, got.Siblings, got.MaxChanges
	buf.loadValue = got.LoadValue
	buf.author = kv.Author{
		Stamp: got.Now, Session: math.MaxUint64, Mint: func() vclock.Actor { return 1 }, TTL: got.TTL, Home: true,
	}
	buf.author.MarksTTL = got.MarksTTL
	buf.author.Over = got.Own.Over(buf.author.Stamp)
	own := buf.author.Lives(kv.Item{}, got.Own)
	buf.opened, buf.own = true, item{stored: own, current: own}
	for _, kind := range itemKinds {
		existed := slices.Contains(got.Kinds, kind)
		buf.kinds[kind] = collection{kind: kind, existed: existed, complete: !existed}
	}
	return nil
}

var itemKinds = kv.CollectionKinds()

// loadItem returns the buffered state of a collection item, or of the key's value. It reads the stored record
// if the buffer does not have it yet.
func (buf *WriteBuffer) loadItem(ctx context.Context, at kv.Item) (*item, error) {
	if err := buf.loadItems(ctx, []kv.Item{at}); err != nil {
		return nil, err
	}
	if at.Kind == 0 {
		return &buf.own, nil
	}
	return buf.kinds[at.Kind].known[at.Name], nil
}

// loadItems adds the given items to the buffer, and reads any that are not there yet from the source.
func (buf *WriteBuffer) loadItems(ctx context.Context, items []kv.Item) error {
	var missing []kv.Item
	for _, i := range items {
		if i.Kind == 0 {
			continue
		}
		if !slices.Contains(itemKinds, i.Kind) {
			return &kv.Error{Code: kv.CodeBadRequest, Outcome: kv.NotApplied, Message: fmt.Sprintf("unknown item kind %d", i.Kind)}
		}
		c := &buf.kinds[i.Kind]
		switch _, known := c.known[i.Name]; {
		case known:
		case !c.complete:
			missing = append(missing, i)
		default:
			if err := buf.addStored(i, kv.Record{}, false); err != nil {
				return err
			}
		}
	}
	for chunk := range slices.Chunk(missing, coordinator.MaxOps) {
		got, err := buf.source.Items(ctx, chunk)
		if err != nil {
			return err
		}
		for n, i := range chunk {
			if err := buf.addStored(i, got[n], false); err != nil {
				return err
			}
		}
	}
	return nil
}

// addStored adds an item with its stored record r to the buffer, unless the buffer already has the item.
func (buf *WriteBuffer) addStored(at kv.Item, r kv.Record, listed bool) error {
	c := &buf.kinds[at.Kind]
	if tail, ok := r.NameTail(); ok && listed {
		c.noteTail(at.Name, string(tail.Value.Inline))
	}
	if c.known[at.Name] != nil {
		return nil
	}
	if err := buf.source.ReserveMemory(itemBytes + len(at.Name) + int(r.Bytes())); err != nil {
		return err
	}
	r = buf.author.Lives(at, r)
	i := &item{stored: r, current: r, collection: c}
	c.addItem(at.Name, i)
	i.adjustCounts(1)
	return nil
}

// nextStart returns the name at which a range continues after the page p, or "" if p is the last page.
func nextStart(p coordinator.Page) string {
	if !p.More {
		return ""
	}
	return p.Names[len(p.Names)-1] + "\x00"
}

// hasItems reports whether the key's collection of the given kind is non-empty, taking the buffered writes
// into account.
func (buf *WriteBuffer) hasItems(ctx context.Context, kind kv.ItemKind) (bool, error) {
	c := &buf.kinds[kind]
	if c.visible > 0 {
		return true, nil
	}
	if c.complete || !c.existed || c.removed == 0 {
		return c.existed && !c.complete, nil
	}
	n, err := buf.source.Count(ctx, kind)
	return n > uint64(c.removed), err
}

func (buf *WriteBuffer) visibleKinds(ctx context.Context) (kinds []kv.ItemKind, err error) {
	if buf.own.exists() {
		kinds = append(kinds, 0)
	}
	for _, kind := range itemKinds {
		has, err := buf.hasItems(ctx, kind)
		if err != nil {
			return nil, err
		}
		if has {
			kinds = append(kinds, kind)
		}
	}
	return kinds, nil
}

// Pending returns the number of buffered operations and their approximate size in bytes.
func (buf *WriteBuffer) Pending() (ops, size int) {
	add := func(i *item) {
		if i.op.Verb != 0 {
			ops, size = ops+1, size+len(buf.key.Name)+i.op.Size()
		}
	}
	add(&buf.own)
	if buf.isCut || buf.expiryOp.Verb != 0 {
		ops++
	}
	for _, kind := range itemKinds {
		for _, i := range buf.kinds[kind].known {
			add(i)
		}
	}
	return ops, size
}

// Commit stores all buffered writes atomically. The buffer cannot be used afterward.
func (buf *WriteBuffer) Commit(ctx context.Context) error {
	if !buf.opened {
		return nil
	}
	ops, readSet := buf.collectOps()
	if len(ops) == 0 {
		return nil
	}
	*buf = WriteBuffer{source: buf.source} // the commit needs the memory
	return buf.source.Mutate(ctx, ops, readSet)
}

// collectOps converts the buffered writes to operations.
func (buf *WriteBuffer) collectOps() (ops []kv.Op, readSet coordinator.ReadSet) {
	readSet.Expiry = buf.own.stored.ValueEnd()
	for _, kind := range itemKinds {
		ops = slices.Grow(ops, buf.kinds[kind].changed)
	}
	if buf.isCut {
		ops = append(ops, kv.Op{Verb: message.VerbCut})
	}
	for _, kind := range itemKinds {
		known := buf.kinds[kind].known
		for _, name := range slices.Sorted(maps.Keys(known)) {
			if i := known[name]; !i.isUnchanged() {
				ops = append(ops, i.op)
			}
		}
	}
	if !buf.own.isUnchanged() {
		ops = append(ops, buf.own.op)
	}
	isChanged := buf.own.current.End() != buf.own.stored.End() || buf.own.current.ValueEnd() != readSet.Expiry
	if buf.expiryOp.Verb != 0 && (buf.own.op.Verb != 0 || isChanged || buf.author.TTL != 0 || buf.expiryChanged) {
		ops = append(ops, buf.expiryOp)
	}
	return ops, readSet
}

// isUnchanged reports whether the commit has nothing to write for the item.
func (i *item) isUnchanged() bool {
	return i.op.Verb == 0 || i.op.Verb == kv.VerbRemove && !i.op.Force && !i.existed() && i.stored.End() == 0
}
