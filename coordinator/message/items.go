package message

import (
	"slices"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
)

// Under is a query for a key's items, which a replica returns along with the key's own record.
type Under struct {
	Clock  kv.HLC // the sender's hybrid time, to which the replica advances its clock
	Items  []Item
	Ranges []Range
	Counts []kv.ItemKind // the kinds whose items to count
	// IfNone skips the counts if any of the other requested data exists.
	IfNone bool
	Scores *kv.Scores // the members of the sorted set to list, or nil
	// Leaves, if not 0, requests the leaves of the partition's Merkle tree for records with at least that many
	// replicas.
	Leaves uint8
	// Recent makes the page of each range name the items that the replica has stored most recently, latest first and
	// without their records. The replica may leave out any of them.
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

// Range selects items of one kind, in the bytewise order of their names.
type Range struct {
	Kind  kv.ItemKind
	From  string // the first name
	To    string // the first name after the range; empty for no bound
	Limit int    // the most records to return
	// Any, if not 0, is a random number from which each replica chooses where to begin. If the replicas differ, the
	// result may be stale, and the caller must look the items up.
	Any uint32
	// Alike, if not 0, is the sum of the digests of the sender's own items of the kind.
	Alike uint64
}

// Begin returns the index at which to start a list, given the number of items.
func (r *Range) Begin(items int) int {
	if r.Any == 0 || items == 0 {
		return 0
	}
	return int(uint64(r.Any) % uint64(items))
}

// Found is a replica's reply to an [Under].
type Found struct {
	Clock kv.HLC
	Items []kv.Record
	Pages []Page // one for each range

	Counts []ItemCount
	// Places are the positions of the requested members of the sorted set. MorePlaces says that others follow.
	Places     []kv.Place
	MorePlaces bool
	// Within is the number of members in the range, if the query has a limit of 0. It is valid only if Counted is set.
	Within  uint64
	Counted bool
	Leaves  []merkle.Node // all, if they are asked for
}

// Page is the first part of a range, including removed items. More says that other items may follow.
type Page struct {
	Names   []string
	Records []kv.Record
	More    bool
	// Alike says that the replica holds the same items as the sender, and therefore lists none.
	Alike bool
}

// WithRecords returns a copy of t that holds all the records except the first.
func (t Together) WithRecords(all []Made) *Together {
	t.Records = make([]Stored, 0, len(all)-1)
	for _, m := range all[1:] {
		t.Records = append(t.Records, Stored{Key: m.Slot.Key, Record: m.Encoded})
	}
	return &t
}

// ForNode returns the query to send to a node. For the sender itself, it leaves out the checksums of the ranges.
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

// ItemCount is a replica's count of a key's items of one kind, with the XOR of their digests. If the replicas' digests
// agree, the count is right. Otherwise the items must be read.
type ItemCount struct {
	kv.Items

	Known bool // false while the replica is still counting
}

// MaxRange is the largest number of items in one page.
const MaxRange = 1000

// FindRecord returns the record of an item, or an absent record if the page does not list it.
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

// SameRecord reports whether each of two records covers the other.
func SameRecord(a, b kv.Record) bool { return a.Covers(b) && b.Covers(a) }

func samePrefix[T comparable](a, b []T, moreA, moreB bool) bool {
	if len(a) > len(b) {
		a, b, moreA = b, a, moreB
	}
	return (len(a) == len(b) || moreA) && slices.Equal(a, b[:len(a)])
}
