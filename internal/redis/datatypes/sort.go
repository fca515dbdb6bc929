package datatypes

import (
	"cmp"
	"errors"
	"math"
	"slices"
	"strings"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/proto"
	"github.com/starling-kv/starling/internal/redis/queues"
	"github.com/starling-kv/starling/kv"
)

const (
	sortSyntax = "key [BY pattern] [LIMIT offset count] [GET pattern [GET pattern ...]] [ASC | DESC] [ALPHA]"
	noteSort   = "All keys, including those that BY and GET name, must belong to one group. ALPHA compares bytes."
)

// SortCommands are SORT and SORT_RO.
var SortCommands = []command.Spec{
	{
		Name: "sort", Syntax: sortSyntax + " [STORE destination]", Arity: -2, Flags: storeFlags, Keys: command.SortKeys,
		Run: handleSort, Summary: "Sorts a list, set or sorted set, and returns or stores the result.", Differs: noteSort,
	},
	{
		Name: "sort_ro", Syntax: sortSyntax, Arity: -2, Flags: command.Reads | command.RunsAtHome, Keys: command.SortKeys,
		Run: handleSort, Summary: "Returns the sorted elements of a list, set or sorted set.", Differs: noteSort,
	},
}

// ownElement is the pattern that stands for the element itself.
const ownElement = "#"

type sortOptions struct {
	by            string
	gets          []string
	offset, count int64 // a negative count means all
	storeAt       int   // position of the destination, or 0

	descending, alpha, keepsOrder bool
}

// sortEntry is an element with its weight, which is compared first by score and then by text.
type sortEntry struct {
	element string
	score   float64
	text    string
}

func parseSortOptions(c *command.Call) (o sortOptions, err error) {
	o.by, o.count = ownElement, -1
	for i := 2; i < len(c.Args) && err == nil; i++ {
		switch name := command.Lower(c.Args[i]); {
		case name == "asc", name == "desc":
			o.descending = name == "desc"
		case name == "alpha":
			o.alpha = true
		case i+1 == len(c.Args):
			err = proto.ErrSyntax
		case name == "limit" && i+2 < len(c.Args):
			if o.offset, err = c.Int(i + 1); err == nil {
				o.count, err = c.Int(i + 2)
			}
			i += 2
		case name == "store" && c.IsOption(0, "SORT"):
			i++
			o.storeAt = i
		case name == "by":
			i++
			o.by, o.keepsOrder = c.Text(i), o.keepsOrder || !strings.Contains(c.Text(i), "*")
		case name == "get":
			i++
			o.gets = append(o.gets, c.Text(i))
		default:
			err = proto.ErrSyntax
		}
	}
	return o, err
}

func handleSort(c *command.Call) error {
	o, err := parseSortOptions(c)
	if err != nil {
		return err
	}
	page, err := o.readPage(c, c.Key(1))
	if err != nil {
		return err
	}
	if o.descending {
		slices.Reverse(page)
	}
	values, err := o.selectValues(c, page)
	if err != nil {
		return err
	}
	if o.storeAt > 0 {
		c.WriteInt(int64(len(values)))
		return queues.ReplaceWithList(c, c.Key(o.storeAt), values)
	}
	c.WriteArray(len(values))
	for _, value := range values {
		if value == nil {
			c.WriteNull()
		} else {
			c.WriteBulk(value)
		}
	}
	return nil
}

// readPage returns the entries that LIMIT selects, in ascending order.
func (o *sortOptions) readPage(c *command.Call, key kv.Key) ([]sortEntry, error) {
	if o.keepsOrder {
		if page, err := o.readRange(c, key); !errors.Is(err, proto.ErrWrongType) {
			return page, err
		}
	}
	entries, err := readSortEntries(c, key)
	if err == nil && !o.keepsOrder {
		err = o.sortByWeight(c, entries)
	}
	first, end := o.findBounds(len(entries))
	return entries[first:end], err
}

// findBounds returns the positions [first:end] that LIMIT selects among entries in ascending order.
func (o *sortOptions) findBounds(length int) (first, end int) {
	first, end = int(min(max(o.offset, 0), int64(length))), length
	if o.count >= 0 {
		end = first + int(min(o.count, int64(length-first)))
	}
	if o.descending {
		return length - end, length - first
	}
	return first, end
}

// readRange is readPage for a list or sorted set that keeps its own order. It reads only the page.
func (o *sortOptions) readRange(c *command.Call, key kv.Key) (page []sortEntry, err error) {
	elements, err := queues.ReadListRange(c, key, o.findBounds)
	if !errors.Is(err, proto.ErrWrongType) {
		return newSortEntries(elements), err
	}
	members, err := selectByScore(c, key, kv.Scores{From: math.Inf(-1), To: math.Inf(1), Reverse: o.descending}, max(o.offset, 0), o.count)
	for _, m := range members {
		page = append(page, sortEntry{element: m.Name})
	}
	if o.descending {
		slices.Reverse(page)
	}
	return page, err
}

func newSortEntries(elements [][]byte) []sortEntry {
	entries := make([]sortEntry, len(elements))
	for i, e := range elements {
		entries[i].element = string(e)
	}
	return entries
}

// readSortEntries returns the elements of a list, set or sorted set in that collection's own order.
func readSortEntries(c *command.Call, key kv.Key) (entries []sortEntry, err error) {
	elements, err := queues.ReadList(c, key)
	if !errors.Is(err, proto.ErrWrongType) {
		return newSortEntries(elements), err
	}
	operands, err := openOperands(c, [][]byte{[]byte(key.Name)}, kv.ItemZSet, 0)
	if err != nil {
		return nil, err
	}
	for _, m := range operands[0].members {
		entries = append(entries, sortEntry{element: m.Name, score: scoreOf(m)})
	}
	slices.SortFunc(entries, compareSortEntries)
	return entries, nil
}

func compareSortEntries(a, b sortEntry) int {
	return cmp.Or(cmp.Compare(a.score, b.score), strings.Compare(a.text, b.text), strings.Compare(a.element, b.element))
}

func (o *sortOptions) sortByWeight(c *command.Call, entries []sortEntry) error {
	for i := range entries {
		e := &entries[i]
		weight, err := lookUpPattern(c, o.by, e.element)
		switch e.score = 0; {
		case err != nil:
			return err
		case o.alpha && weight != nil:
			e.score, e.text = 1, string(weight) // a missing weight sorts before an empty one
		case len(weight) > 0:
			if e.score, err = proto.ParseFloat([]byte(strings.TrimLeft(string(weight), " \t\n\v\f\r"))); err != nil {
				return proto.Errorf("One or more scores can't be converted into double")
			}
		}
	}
	slices.SortFunc(entries, compareSortEntries)
	return nil
}

// selectValues applies GET. A missing value is nil.
func (o *sortOptions) selectValues(c *command.Call, entries []sortEntry) (values [][]byte, err error) {
	if len(o.gets) == 0 {
		o.gets = []string{ownElement}
	}
	for _, e := range entries {
		for _, pattern := range o.gets {
			value, err := lookUpPattern(c, pattern, e.element)
			if err = cmp.Or(err, c.Reserve(itemOverhead/4+len(value))); err != nil {
				return nil, err
			}
			values = append(values, value)
		}
	}
	return values, nil
}

// lookUpPattern returns the string or hash field that a pattern such as "user:*->age" names for an element, or nil.
func lookUpPattern(c *command.Call, pattern, element string) ([]byte, error) {
	if pattern == ownElement {
		return []byte(element), nil
	}
	before, after, hasStar := strings.Cut(pattern, "*")
	var q coordinator.Query
	if suffix, field, _ := strings.Cut(after, "->"); field != "" {
		after, q.Items = suffix, []coordinator.Item{storedItem(kv.ItemHash, field)}
	}
	q.Key = kv.Key{Bucket: c.Bucket(), Name: before + element + after}
	if canExist := hasStar && q.Key.Validate() == nil; !canExist {
		return nil, nil
	}
	got, err := c.Query(q)
	found := got.Own
	if len(got.Items) > 0 {
		found = got.Items[0]
	}
	const openKeyBytes = 512 // a procedure keeps the state of each key that it has read
	if err = cmp.Or(err, c.Ctx.Err(), c.Reserve(openKeyBytes+len(q.Key.Name)+len(found.Data))); err != nil || !found.Exists {
		return nil, err
	}
	return append([]byte{}, found.Data...), nil
}
