package message

import (
	"slices"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
)

// Under asks a replica for what stands under a key, beside its own record.
type Under struct {
	Clock  kv.HLC // of who asks: the replica's will not be earlier
	Items  []Item
	Ranges []Range
	Counts []kv.ItemKind // how many items there are of each
	// IfNone has a replica count only if it shows nothing of what else is asked for.
	IfNone bool
	Scores *kv.Scores // which members of the sorted set are there; nil: none
	// Leaves asks for the leaves of the partition's tree, with the records of at least so many
	// replicas. 0: for none.
	Leaves uint8
	// Recent has the page of each range name the items that the replica has stored last, the latest first, without their
	// records. It may leave out any.
	Recent bool
	// ByHome says that a node reads its own store, which it knows to be up to date, as the home of a key does. Pages
	// may then leave out removed items, and counts by score must be exact. It is not sent.
	ByHome bool
}

// Counted reports whether a replica counts the items, given what it has found and whether the key shows a value there.
func (u *Under) Counted(value bool, found *Found) bool {
	shows := func(r kv.Record) bool { return r.Shows(0) }
	switch {
	case !u.IfNone:
		return true
	case len(u.Items)+len(u.Ranges) == 0:
		return !value
	}
	return !slices.ContainsFunc(found.Items, shows) &&
		!slices.ContainsFunc(found.Pages, func(p Page) bool { return p.Alike || slices.ContainsFunc(p.Records, shows) })
}

// Range is items of one kind in the bytewise order of their names.
type Range struct {
	Kind  kv.ItemKind
	From  string // the first name
	To    string // the first name behind the range; empty: all that follow
	Limit int    // of records
	// Any, if it is not 0, is a random number by which each owner chooses where to begin. What
	// is shown may be out of date where they differ, and is to be looked up.
	Any uint32
	// Alike is the sum of the digests of all items that the asking node holds of the kind;
	// zero: it does not say.
	Alike uint64
}

// Begin returns at which of so many items a list begins.
func (r *Range) Begin(items int) int {
	if r.Any == 0 || items == 0 {
		return 0
	}
	return int(uint64(r.Any) % uint64(items))
}

// Found is what a replica holds of what it was asked for.
type Found struct {
	Clock kv.HLC
	Items []kv.Record
	Pages []Page // of the ranges

	Counts []ItemCount
	// Places are those of members of the sorted set. MorePlaces says that others follow.
	Places     []kv.Place
	MorePlaces bool
	// Within is how many there are, if places are asked for with a limit of 0. Counted is
	// false if it is not known.
	Within  uint64
	Counted bool
	Leaves  []merkle.Node // all, if they are asked for
}

// Page is the beginning of a range, removed items too. More says that there may be
// others behind the last.
type Page struct {
	Names   []string
	Records []kv.Record
	More    bool
	// Alike says that the node holds the same as the asking one, and lists nothing.
	Alike bool
}

// WithRecords returns t with all records but the first.
func (t Together) WithRecords(all []Made) *Together {
	t.Records = make([]Stored, 0, len(all)-1)
	for _, m := range all[1:] {
		t.Records = append(t.Records, Stored{Key: m.Slot.Key, Record: m.Encoded})
	}
	return &t
}

// ForNode is what a node is asked for: itself, a node is offered nothing.
func (u *Under) ForNode(self bool) *Under {
	if u == nil || !self || len(u.Ranges) == 0 {
		return u
	}
	own := *u
	own.Ranges = make([]Range, len(u.Ranges))
	for i, r := range u.Ranges {
		r.Alike = 0
		own.Ranges[i] = r
	}
	return &own
}

// IsAnsweredBy reports whether found has all that u asks for.
func (u *Under) IsAnsweredBy(found *Found) bool {
	return u == nil || found != nil && len(found.Items) == len(u.Items) && len(found.Pages) == len(u.Ranges)
}

// Items are counted where they are: a replica keeps their number and the XOR of
// their digests. Owners that hold the same items know the number; where they differ, the
// items are read.

// ItemCount is what a replica knows of the number of items.
type ItemCount struct {
	kv.Items

	Known bool // else it is still to be found out
}

// MaxRange is the largest number of items in one page.
const MaxRange = 1000 // of shown items

// FindRecord returns that of an item, absent if the page has none.
func (p *Page) FindRecord(name string) kv.Record {
	if i, ok := slices.BinarySearch(p.Names, name); ok {
		return p.Records[i]
	}
	return kv.Record{}
}

// LogSummary returns the summary that follows the asked items.
func (f *Found) LogSummary(asked int) (summary kv.Record, ok bool) {
	if len(f.Items) != asked+1 {
		return summary, false
	}
	return f.Items[asked], true
}

// HasSameData reports whether two replicas returned the same data. Where one cut a list short, the rest of the other is ignored.
func (f *Found) HasSameData(o *Found) bool {
	sameCount := func(a, b ItemCount) bool { return !a.Known || !b.Known || a.Alike(b.Items) }
	samePage := func(a, b Page) bool {
		return samePrefix(a.Names, b.Names, a.More, b.More) &&
			slices.EqualFunc(a.Records[:min(len(a.Records), len(b.Records))], b.Records[:min(len(a.Records), len(b.Records))], SameRecord)
	}
	return slices.EqualFunc(f.Items, o.Items, SameRecord) && slices.EqualFunc(f.Pages, o.Pages, samePage) &&
		slices.EqualFunc(f.Counts, o.Counts, sameCount) && samePrefix(f.Places, o.Places, f.MorePlaces, o.MorePlaces)
}

func SameRecord(a, b kv.Record) bool { return a.Covers(b) && b.Covers(a) }

func samePrefix[T comparable](a, b []T, moreA, moreB bool) bool {
	if len(a) > len(b) {
		a, b, moreA = b, a, moreB
	}
	return (len(a) == len(b) || moreA) && slices.Equal(a, b[:len(a)])
}
