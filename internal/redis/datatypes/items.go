package datatypes

import (
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/proto"
	"github.com/starling-kv/starling/kv"
)

// Hashes, sets and sorted sets store each field or member as an item: a separate record under the key. The
// functions in this file read, list, sample and remove items. Listings are in bytewise order of the names.

// Differences from Redis, for the table in docs/reference/redis.md.
const (
	noteSorted       = "Items are sorted by name."
	noteIntegerRange = "Integers range from -2^59 to 2^59."
	noteFloats       = "Numbers are 64-bit floats: 1.1 plus 2.2 is 3.3000000000000003."
)

// storedItem returns the identifier of the record (item) that stores a hash field or set member.
func storedItem(kind kv.ItemKind, name string) coordinator.Item {
	return coordinator.Item{Kind: kind, Name: kv.StoredName(escapeName(name))}
}

// itemOp returns op as an operation on the named field or member.
func itemOp(op coordinator.Op, kind kv.ItemKind, name string) coordinator.Op {
	return op.Named(kind, escapeName(name))
}

// addMemberOp returns the operation that adds a member to a set.
func addMemberOp(name string) coordinator.Op {
	return itemOp(coordinator.Op{Verb: coordinator.VerbSet}, kv.ItemSet, name)
}

// escapeName returns the name under which an item is stored. Stored names cannot be empty, so a name that is
// empty or consists only of NUL bytes gets one more NUL. This preserves the order of names.
func escapeName(name string) string {
	if strings.Trim(name, "\x00") == "" {
		return name + "\x00"
	}
	return name
}

// unescapeName is the inverse of escapeName.
func unescapeName(name string) string {
	if strings.Trim(name, "\x00") == "" {
		return strings.TrimSuffix(name, "\x00")
	}
	return name
}

// An entry is an item under the name that the client gave. A listing holds many, so it has less than half the size of a
// [coordinator.Entry].
type entry struct {
	Name   string
	Data   []byte
	Exists bool
}

// convertEntry undoes the escaping and the shortening of a stored name.
func convertEntry(stored *coordinator.Entry) entry {
	return entry{Name: unescapeName(kv.FullName(stored.Name, stored.NameTail)), Data: stored.Data, Exists: stored.Exists}
}

func appendEntries(dst []entry, stored []coordinator.Entry) []entry {
	dst = slices.Grow(dst, len(stored))
	for i := range stored {
		dst = append(dst, convertEntry(&stored[i]))
	}
	return dst
}

// readItems reads the named items and returns one entry for each element of names, in the same order, even if
// the item does not exist.
func readItems(c *command.Call, key kv.Key, kind kv.ItemKind, names ...[]byte) ([]entry, error) {
	found := make([]entry, len(names))
	items, at := make([]coordinator.Item, 0, len(names)), make([]int, 0, len(names))
	repeats := findRepeats(names)
	for i, name := range names {
		if _, repeated := repeats[i]; !repeated {
			items, at = append(items, storedItem(kind, string(name))), append(at, i)
		}
	}
	if len(items) == 0 {
		return found, checkType(c, key, kind)
	}
	for some := range slices.Chunk(items, coordinator.MaxOps) {
		got, err := c.Read(coordinator.Query{Key: key, Items: some}, kind)
		if err != nil {
			return nil, err
		}
		for i := range got.Items {
			if found[at[i]] = convertEntry(&got.Items[i]); isLongName(some[i].Name) { // long names are stored shortened, so restore the full name
				found[at[i]].Name = string(names[at[i]])
			}
		}
		at = at[len(some):]
	}
	if len(repeats) == 0 {
		return found, nil
	}
	size := 0
	for i, first := range repeats {
		found[i] = found[first]
		size += len(found[i].Data)
	}
	return found, c.Reserve(size)
}

// findRepeats maps the position of each repeated name to the position of its first occurrence, so that a
// large item is read only once. It skips the search if there are few names, because repeats then cost little.
func findRepeats(names [][]byte) map[int]int {
	const short = 16
	if len(names) <= short {
		return nil
	}
	repeats, firsts := map[int]int{}, make(map[string]int, len(names))
	for i, name := range names {
		if first, seen := firsts[string(name)]; seen {
			repeats[i] = first
		} else {
			firsts[string(name)] = i
		}
	}
	return repeats
}

// checkType returns a WRONGTYPE error if the key holds data, but none of the given kind.
func checkType(c *command.Call, key kv.Key, kind kv.ItemKind) error {
	kinds, err := c.KindsOf(key)
	if err == nil && len(kinds) > 0 && !slices.Contains(kinds, kind) {
		err = proto.ErrWrongType
	}
	return err
}

// writeItemCount replies with the number of items of the given kind under the command's key.
func writeItemCount(c *command.Call, kind kv.ItemKind) error {
	n, err := c.Count(c.Key(1), kind)
	if err == nil && n == 0 {
		err = checkType(c, c.Key(1), kind)
	}
	c.WriteInt(int64(n))
	return err
}

// itemOverhead is the approximate memory of an item apart from its name and value, in bytes. It allows for a slice that grows.
const itemOverhead = 128

// itemsMemory estimates the memory of the items plus that of a reply that contains them.
func itemsMemory(items []entry) (size int) {
	for i := range items {
		size += itemOverhead + 2*(len(items[i].Name)+len(items[i].Data))
	}
	return size
}

// listItems reads the items in a range page by page, up to the range's limit, or all if the limit is 0. If
// noValues is true, large values may be omitted.
func listItems(c *command.Call, key kv.Key, r coordinator.Range, noValues bool) (all []entry, err error) {
	limit := r.Limit
	for {
		r.Limit = coordinator.MaxRange
		if limit > 0 {
			r.Limit = min(r.Limit, limit-len(all))
		}
		got, err := c.Read(coordinator.Query{Key: key, Ranges: []coordinator.Range{r}, NoValues: noValues}, r.Kind)
		if err != nil {
			return nil, err
		}
		page := got.Pages[0]
		all = appendEntries(all, page.Items)
		if err := c.Reserve(itemsMemory(all[len(all)-len(page.Items):])); err != nil {
			return nil, err
		}
		if r.From = page.Next; r.From == "" || len(all) == limit {
			break
		}
	}
	// Long names are stored shortened, which changes their order, so sort by full name as Redis does.
	if slices.ContainsFunc(all, func(i entry) bool { return isLongName(i.Name) }) {
		slices.SortFunc(all, func(a, b entry) int { return strings.Compare(a.Name, b.Name) })
	}
	return all, nil
}

// maxSampleSize limits the size of a random sample with repetitions.
const maxSampleSize = 1 << 20

// sampleItems returns random items of the command's key: up to n distinct ones, or -n that may repeat if n is
// negative. It takes a small sample of a large collection without listing the collection.
func sampleItems(c *command.Call, kind kv.ItemKind, n int64, noValues bool) ([]*entry, error) {
	if n >= -maxSampleSize {
		if items, ok, err := sampleAtReplicas(c, kind, n); ok || err != nil {
			return pointersTo(items), err
		}
	}
	all, err := listItems(c, c.Key(1), coordinator.Range{Kind: kind}, noValues)
	if err != nil {
		return nil, err
	}
	items, err := sampleSlice(pointersTo(all), n)
	if err == nil && n < 0 { // a negative count allows repeats, so reserve memory for the larger reply
		size := 0
		for i := range items {
			size += len(items[i].Name) + len(items[i].Data)
		}
		err = c.Reserve(size)
	}
	return items, err
}

// pointersTo returns a pointer to each item. Sampling pointers saves memory: SRANDMEMBER can ask for a
// million items with repeats, which take 8 MB as pointers and 48 MB as copies.
func pointersTo(items []entry) []*entry {
	pointers := make([]*entry, len(items))
	for i := range items {
		pointers[i] = &items[i]
	}
	return pointers
}

// writeSampleNames writes the name of each sampled item.
func writeSampleNames(c *command.Call, items []*entry) {
	for _, item := range items {
		c.WriteText(item.Name)
	}
}

// sampleSlice returns up to count distinct random elements. If count is negative, it returns -count elements
// that may repeat. It may reorder the slice.
func sampleSlice[T any](all []T, count int64) ([]T, error) {
	switch {
	case count < -maxSampleSize:
		return nil, proto.Errorf("value is out of range: at most %d items per command", maxSampleSize)
	case len(all) == 0:
		return nil, nil
	case count < 0:
		drawn := make([]T, -count)
		for i := range drawn {
			drawn[i] = all[rand.IntN(len(all))]
		}
		return drawn, nil
	}
	n := int(min(count, int64(len(all))))
	for i := range n {
		j := i + rand.IntN(len(all)-i)
		all[i], all[j] = all[j], all[i]
	}
	return all[:n], nil
}

// removeItems removes the named items and returns how many of them existed.
func removeItems(c *command.Call, key kv.Key, kind kv.ItemKind, names ...string) (int, error) {
	if c.InProcedure && len(names) > command.ArgsPerPart { // the write buffer refuses too many before all operations are built
		removed, err := sumParts(names, func(part []string) (int, error) { return removeItems(c, key, kind, part...) })
		return int(removed), err
	}
	ops := make([]coordinator.Op, 0, len(names))
	for _, name := range names {
		ops = append(ops, coordinator.Op{Verb: coordinator.VerbRemove, Item: storedItem(kind, name)})
	}
	done, err := c.Apply(key, ops...)
	return countExisting(done), err
}

// sumParts calls count for each part of the arguments, and adds up the results. See [command.ArgsPerPart].
func sumParts[T any](args []T, count func(part []T) (int, error)) (sum int64, err error) {
	for part := range slices.Chunk(args, command.ArgsPerPart) {
		n, err := count(part)
		if sum += int64(n); err != nil {
			return sum, err
		}
	}
	return sum, nil
}

// removeNamedItems implements HDEL, SREM and ZREM. It replies with the number of items that existed.
func removeNamedItems(c *command.Call, kind kv.ItemKind) error {
	removed, err := sumParts(c.Args[2:], func(part [][]byte) (int, error) {
		names := make([]string, len(part))
		for i, name := range part {
			names[i] = string(name)
		}
		slices.Sort(names)
		return removeItems(c, c.Key(1), kind, slices.Compact(names)...)
	})
	c.WriteInt(removed)
	return err
}

// writeNamedItems implements HMGET, SMISMEMBER and ZMSCORE. The function show writes one item to the reply.
func writeNamedItems(c *command.Call, kind kv.ItemKind, show func(entry)) error {
	c.WriteArray(len(c.Args) - 2)
	for part := range slices.Chunk(c.Args[2:], command.ArgsPerPart) {
		found, err := readItems(c, c.Key(1), kind, part...)
		if err != nil {
			return err
		}
		for _, item := range found {
			show(item)
		}
	}
	return nil
}

// scanItems implements HSCAN, SSCAN and ZSCAN. The function show writes one item to the reply, and the
// argument values says how many reply elements that takes.
func scanItems(c *command.Call, kind kv.ItemKind, values int, show func(entry)) error {
	s, err := parseScanOptions(c, 3)
	if err != nil {
		return err
	}
	r := prefixRange(proto.LiteralPrefix(s.pattern))
	r.Kind, r.Limit = kind, min(s.count, coordinator.MaxRange)
	items, next, err := scanItemPage(c, r, values == 1)
	if err != nil {
		return err
	}
	if s.pattern != nil {
		items = slices.DeleteFunc(items, func(i entry) bool { return !proto.Match(s.pattern, []byte(i.Name)) })
	}
	c.WriteArray(2)
	c.WriteText(strconv.FormatUint(next, 10))
	c.WriteArray(values * len(items))
	for _, item := range items {
		show(item)
	}
	return nil
}

// scanItemPage returns the items of a range that follow the command's cursor, and the cursor of the next
// page. A script or transaction that runs atomically cannot store a cursor, so it gets all items in one page.
func scanItemPage(c *command.Call, r coordinator.Range, noValues bool) (items []entry, next uint64, err error) {
	key := c.Key(1)
	scope := key.Bucket + "\x00" + r.Kind.String() + "\x00" + key.Name
	from, err := loadCursor(c, 2, scope)
	if err != nil {
		return nil, 0, err
	}
	if c.InProcedure {
		r.Limit = 0
		items, err = listItems(c, key, r, noValues)
		return items, 0, err
	}
	r.From = max(r.From, from)
	got, err := c.Read(coordinator.Query{Key: key, Ranges: []coordinator.Range{r}, NoValues: noValues}, r.Kind)
	if err == nil {
		items = appendEntries(nil, got.Pages[0].Items)
		err = c.Reserve(itemsMemory(items))
	}
	if err != nil {
		return nil, 0, err
	}
	next, err = saveCursor(c, scope, got.Pages[0].Next)
	return items, next, err
}

// prefixRange returns the range of item names that begin with prefix.
func prefixRange(prefix string) coordinator.Range {
	prefix = prefix[:min(len(prefix), kv.MaxItemBytes)]
	end := []byte(prefix)
	for len(end) > 0 && end[len(end)-1] == 0xff {
		end = end[:len(end)-1]
	}
	if len(end) > 0 {
		end[len(end)-1]++
	}
	return coordinator.Range{From: prefix, To: string(end)}
}

// writeNames writes the name of each item.
func writeNames(c *command.Call, items []entry) {
	for i := range items {
		c.WriteText(items[i].Name)
	}
}

// countExisting returns how many of the changed items existed before.
func countExisting(done []coordinator.OpDone) (was int) {
	for _, d := range done {
		if d.Was {
			was++
		}
	}
	return was
}

// opSet collects operations and keeps only the last one for each item, because a write may name an item only
// once.
type opSet struct {
	ops   []coordinator.Op
	index map[coordinator.Item]int
}

// newOpSet returns an empty opSet with capacity for n operations.
func newOpSet(n int) opSet { return opSet{ops: make([]coordinator.Op, 0, n)} }

// countCreated applies the operations to the command's key, and returns how many of their items are new.
func (l *opSet) countCreated(c *command.Call) (int, error) {
	done, err := c.Apply(c.Key(1), l.ops...)
	return len(done) - countExisting(done), err
}

func (l *opSet) putOp(op coordinator.Op) {
	if i, again := l.index[op.Item]; again {
		l.ops[i] = op
		return
	}
	if l.index == nil {
		l.index = map[coordinator.Item]int{}
	}
	l.index[op.Item] = len(l.ops)
	l.ops = append(l.ops, op)
}
