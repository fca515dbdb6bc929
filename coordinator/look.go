package coordinator

import (
	"context"
	"fmt"
	"slices"

	"github.com/starling-kv/starling/bucket"
	"github.com/starling-kv/starling/kv"
)

// Look asks what stands under a key: its value, items by name, and ranges of items.
type Look struct {
	Options
	Key    kv.Key
	Items  []Item
	Ranges []Range // their limits count what is shown
	// NoValues leaves large values unread, and Room bounds the memory of them, as for a
	// [Get].
	NoValues bool
	Room     Room
	// Kinds asks which kinds of items stand under the key, in case that nothing is shown of
	// what is asked for: of the value, where no items are.
	Kinds bool
	// Absence, if not nil, is filled in with what the replicas hold when nothing is shown. It requires Kinds.
	Absence *Absence

	counts  []kv.ItemKind // see [Coordinator.Count]
	scores  *kv.Scores    // see [Coordinator.ByScore]
	records bool          // are wanted, too
	tails   bool          // the tails of long names are wanted for the first Items, up to maxLookBytes
	atomic  bool          // see [readsAtomically]
}

// Absence is what the replicas hold of a key that shows nothing. It tells a delete from an expiry, and both from a key that
// never existed.
type Absence struct {
	Own   kv.Record   // merged over the replicas
	Over  kv.HLC      // see [Looked.Over]
	Items []ItemCount // for each replica and kind
}

func (f *findings) absence(over kv.HLC) Absence {
	a := Absence{Own: f.merged, Over: over}
	for i := range f.replies {
		if r := &f.replies[i]; r.err == nil && r.Standing && r.Under != nil {
			a.Items = append(a.Items, r.Under.Counts...)
		}
	}
	return a
}

// Looked is the answer to a [Look].
type Looked struct {
	Own   Shown
	Ends  int64   // when the key ends, in Unix milliseconds; 0: never, or it has no end yet
	Items []Shown // as they were asked for
	Pages []Shelf // of the ranges
	Over  kv.HLC  // what was stamped under the key before is gone
	Kinds []kv.ItemKind

	counts []itemCount // as they were asked for
	sums   []itemSum   // of the same
	places places
}

// Shown is a value as it is shown: the latest, with all that was added to it.
type Shown struct {
	Name        string // as it is stored
	NameTail    string // of a long name: see [kv.FullName]. It may be missing if the item was asked for by name.
	There       bool   // nothing else is set otherwise
	Data        []byte
	ContentType string
	Meta        []kv.Meta
	Stamp       kv.HLC

	record *kv.Record // with the value in it, if a [Look] asks for records
}

// ShownOf returns what a record shows that was stamped at over or later. last is the value in it,
// if that is all.
func ShownOf(name string, r kv.Record, policy bucket.Policy, over kv.HLC) (s Shown, last kv.Version) {
	last, there := r.Latest(over)
	n, _, added := numberOf(policy, r, over)
	if !there && !added {
		return Shown{Name: name}, last
	}
	s = Shown{
		Name: name, There: true, Data: last.Value.Inline, ContentType: last.Value.ContentType, Meta: last.Value.Meta, Stamp: r.LatestStamp(),
	}
	if len(name) == kv.LongNameBytes {
		tail, _ := r.NameTail()
		s.NameTail = string(tail.Value.Inline)
	}
	if added {
		s.Data, last = []byte(n.String()), kv.Version{}
	}
	return s, last
}

// Shelf is what is shown of a range. It goes on from Next on, unless that is empty.
type Shelf struct {
	Items []Shown
	Next  string
}

// Bounds of one look.
const (
	MaxRange  = 1000 // of shown items
	leastPage = 32   // records: some may show nothing
	// maxLookBytes is after how many bytes of values a page ends.
	maxLookBytes = 4 << 20
)

// Look reads what stands under a key from r of its n owners. The error is a
// [kv.Error]; that there is nothing is none.
func (c *Coordinator) Look(ctx context.Context, l Look) (Looked, error) {
	widths, err := c.prepare(ctx, &l)
	if err != nil {
		return Looked{}, asRead(err)
	}
	ctx, cancel := c.within(ctx, l.Timeout)
	defer cancel()
	var got Looked
	err = c.restarting(ctx, l.Key, l.N, func(p plan) error {
		if err := p.check("r", l.R); err != nil {
			return err
		}
		p = p.across(widths)
		found, err := c.lookOnce(ctx, p, l, leastPage)
		if err == nil {
			if got, err = c.looked(ctx, p, l, found); l.Absence != nil && !got.Shows() {
				*l.Absence = found.absence(got.Over)
			}
			found.by.free()
		}
		if err == nil && l.Kinds && !got.Shows() {
			got.Kinds, err = c.kinds(ctx, l, got.counts)
		}
		return err
	})
	return got, c.counted(asRead(err))
}

// prepare checks a look, and completes it by what its bucket and the cluster say.
func (c *Coordinator) prepare(ctx context.Context, l *Look) (bucket.Widths, error) {
	if l.Sloppy || len(l.Items) > MaxOps || len(l.Ranges) > maxRanges {
		return 0, badRequest("ask for at most %d items, and not with sloppy=true", MaxOps)
	}
	b, err := c.bucket(l.Key)
	if l.N != 0 { // it counts among the first n alone
		b.Widths = 0
	}
	if err == nil {
		l.Options, err = c.resolve(l.Key, l.Options)
	}
	if err == nil {
		err = c.typed(ctx)
	}
	if l.Kinds {
		l.counts = itemKinds
	}
	l.atomic = readsAtomically(&b, l.Options)
	return b.Widths, err
}

// Shows reports whether anything is there of what was asked for.
func (l *Looked) Shows() bool {
	if len(l.Items)+len(l.Pages) == 0 {
		return l.Own.There
	}
	return slices.ContainsFunc(l.Items, func(s Shown) bool { return s.There }) ||
		slices.ContainsFunc(l.Pages, func(s Shelf) bool { return len(s.Items) > 0 })
}

// looked is the answer to a look by what the owners told at first.
func (c *Coordinator) looked(ctx context.Context, p plan, l Look, found findings) (Looked, error) {
	s := &shower{Coordinator: c, ctx: ctx, look: l, found: found}
	got, err := s.own()
	if err != nil {
		return Looked{}, err
	}
	if got.Items, err = s.items(l.Items); err != nil {
		return Looked{}, err
	}
	if !l.Kinds || !got.Own.There || len(l.Items)+len(l.Ranges) > 0 { // else the owners have not counted
		got.counts, got.sums, got.places = s.counts(l.counts), found.sums(), found.places(l.scores, l.own || found.by == nil)
	}
	got.Pages = make([]Shelf, len(l.Ranges))
	for i, r := range l.Ranges {
		s.found = found
		if got.Pages[i], err = s.shelf(p, l, i, r); err != nil {
			return Looked{}, err
		}
	}
	return got, nil
}

// shelf reads on until the i-th range has as much to show as was asked for, or ends. The
// steps grow: where much was removed, there is long nothing to show.
func (s *shower) shelf(p plan, l Look, i int, r Range) (Shelf, error) {
	shelf, err := s.page(i, r)
	for least := leastPage; err == nil && shelf.Next != "" && len(shelf.Items) < r.Limit && s.bytes < maxLookBytes; {
		least = min(4*least, maxUnder)
		rest := r
		rest.From, rest.Any, rest.Limit = shelf.Next, 0, r.Limit-len(shelf.Items)
		l.Items, l.Ranges, l.counts, l.scores, l.Kinds = nil, []Range{rest}, []kv.ItemKind{r.Kind}, nil, false
		if s.found, err = s.readOn(p, l, least, s.found.mostlyRemoved(i)); err != nil {
			break
		}
		i = 0
		if n, known := s.count(0); known && n == 0 { // all that follows is removed
			return Shelf{Items: shelf.Items}, nil
		}
		var more Shelf
		more, err = s.page(0, rest)
		shelf.Items, shelf.Next = append(shelf.Items, more.Items...), more.Next
	}
	return shelf, err
}

// readOn reads the next page of a range. In a quorum read, replicas must list removed items, because another
// replica may have missed the removal. One that is known to be up to date can skip them. So after a page of mostly
// removed items, readOn asks the home, or this node if a quorum has just reported the same items.
func (s *shower) readOn(p plan, l Look, least int, skipRemoved bool) (findings, error) {
	switch {
	case !skipRemoved || l.own:
	case l.atomic:
		// A home of release 0.3 returns no items. If the home fails, the quorum may still reply.
		if found, err := s.readAtHome(s.ctx, p, l.Key, l.query(least).under); err == nil && found.replies[0].Under != nil {
			return found, nil
		}
	case s.found.answered(s.Self) && len(s.found.behind()) == 0:
		if agreed := s.found.sums(); len(agreed) == 1 && agreed[0].known {
			local := l
			local.own = true
			if found, err := s.lookOnce(s.ctx, p, local, least); err == nil && slices.Equal(found.sums(), agreed) {
				return found, nil
			}
		}
	}
	return s.lookOnce(s.ctx, p, l, least)
}

// mostlyRemoved reports whether a replica has listed more removed items than others in the i-th range.
func (f *findings) mostlyRemoved(i int) bool {
	return slices.ContainsFunc(f.replies, func(r reply) bool {
		if !f.merges(r) || r.Under == nil || i >= len(r.Under.Pages) {
			return false
		}
		records, shown := r.Under.Pages[i].Records, 0
		for at := range records {
			if records[at].Shows(f.merged.Over(r.Under.Clock)) {
				shown++
			}
		}
		return 2*shown < len(records)
	})
}

// lookOnce asks the owners once; a little more than is to be shown, for what is
// removed is told of, too. least is the number of records to ask for at least.
func (c *Coordinator) lookOnce(ctx context.Context, p plan, l Look, least int) (findings, error) {
	q := l.query(least)
	offered := c.offer(p, q.key, q.under.Ranges)
	found, err := c.collect(ctx, p, q)
	if err == nil && offered && !found.spread(c.Self) {
		q.under = q.under.asked(true)
		found, err = c.collect(ctx, p, q)
	}
	if err != nil {
		return found, err
	}
	c.repairUnder(found, l.Key)
	return c.settleRead(ctx, l.atomic, p, q, found)
}

func (l *Look) query(least int) query {
	asked := slices.Clone(l.Ranges)
	for i := range asked {
		asked[i].Limit = max(least, min(asked[i].Limit, MaxRange)+1)
	}
	// With IfNone, replicas do not count the items beside an expired value.
	u := &Under{Items: l.Items, Ranges: asked, Counts: l.counts, IfNone: l.Kinds && l.Absence == nil, Scores: l.scores}
	return query{key: l.Key, need: l.R, hedge: l.Hedge, under: u, own: l.own}
}

// hearAll has the clocks of all who take part in a look hear of one another.
func (c *Coordinator) hearAll(replies []reply) {
	for _, r := range replies {
		if r.err == nil && r.Under != nil {
			c.Clock.Hear(r.Under.Clock)
		}
	}
}

// repairUnder has items mended on which owners differ: some at once, the rest by the
// comparisons of trees.
func (c *Coordinator) repairUnder(found findings, key kv.Key) {
	if len(found.behind()) > 0 {
		c.Repairs.Behind(key, found.plan.n)
	}
	for i := range found.items {
		of := found.of(i + 1)
		if len(of.behind()) > 0 {
			c.Repairs.Behind(found.items[i].Of(key), found.plan.n)
		}
	}
}

// shower turns findings into what a client is shown.
type shower struct {
	*Coordinator

	ctx   context.Context //nolint:containedctx // of the one look
	look  Look
	found findings
	over  kv.HLC
	bytes int // of the values so far
}

func (s *shower) own() (Looked, error) {
	own := s.found.merged
	s.over = own.Over(s.Clock.Now())
	got := Looked{Over: s.over}
	if end := own.End(); end != 0 && kv.Instant(end) > s.over {
		got.Ends = end
	}
	var err error
	got.Own, err = s.show(s.look.Key, "", s.found)
	return got, err
}

func (s *shower) items(names []Item) ([]Shown, error) {
	out := make([]Shown, len(names))
	for i, item := range names {
		var err error
		key, found := item.Of(s.look.Key), s.found.of(i+1)
		if out[i], err = s.show(key, item.Name, found); err == nil && s.look.tails && s.bytes < maxLookBytes {
			err = s.loadNameTail(key, found, &out[i])
		}
		if err != nil {
			return nil, err
		}
		if most := s.look.maxBytes(); s.bytes > most {
			return nil, &kv.Error{
				Code:    kv.CodeTooLarge,
				Message: fmt.Sprintf("the values have more than %d bytes together: ask for fewer items at once", most),
			}
		}
	}
	return out, nil
}

// maxBytes bounds the values of the items that a look names. A program may read as much as it may hold.
func (l *Look) maxBytes() int {
	if l.records || l.tails {
		return 4 * ObjectBytes
	}
	return ObjectBytes
}

// page merges what the owners listed of the i-th range. It ends at the earliest last
// entry of the lists that were cut short: behind that one they say nothing.
func (s *shower) page(i int, r Range) (Shelf, error) {
	names, end, cut := s.found.names(i)
	var shelf Shelf
	alike, all := s.found.alike(i)
	for at, name := range names {
		if cut && name > end {
			break
		}
		var of findings
		if all && !alike.Records[at].Outside() {
			of.merged = alike.Records[at]
		} else {
			of = s.found.part(func(f *Found) kv.Record { return f.Pages[i].record(name) })
		}
		if len(of.behind()) > 0 {
			s.Repairs.Behind(s.look.Key.Of(r.Kind, name), s.found.plan.n)
		}
		shown, err := s.show(s.look.Key.Of(r.Kind, name), name, of)
		if err != nil {
			return Shelf{}, err
		}
		if !shown.There {
			continue
		}
		if len(shelf.Items) == r.Limit {
			shelf.Next = name
			return shelf, nil
		}
		if err := s.loadNameTail(s.look.Key.Of(r.Kind, name), of, &shown); err != nil {
			return Shelf{}, err
		}
		shelf.Items = append(shelf.Items, shown)
		if s.bytes >= maxLookBytes {
			shelf.Next = name + "\x00"
			return shelf, nil
		}
	}
	if cut {
		shelf.Next = end + "\x00"
	}
	return shelf, nil
}

// names lists what any reply has in the i-th range, in order. If a list was cut short,
// the others count up to end alone.
func (f *findings) names(i int) (all []string, end string, cut bool) {
	for _, r := range f.replies {
		if !f.merges(r) || r.Under == nil || i >= len(r.Under.Pages) {
			continue
		}
		p := &r.Under.Pages[i]
		all = append(all, p.Names...)
		if !p.More || len(p.Names) == 0 {
			continue
		}
		if last := p.Names[len(p.Names)-1]; !cut || last < end {
			end, cut = last, true
		}
	}
	slices.Sort(all)
	return slices.Compact(all), end, cut
}

// record returns that of an item, absent if the page has none.
func (p *Page) record(name string) kv.Record {
	if i, ok := slices.BinarySearch(p.Names, name); ok {
		return p.Records[i]
	}
	return kv.Record{}
}

func (s *shower) show(key kv.Key, name string, found findings) (shown Shown, err error) {
	defer func() { s.bytes += len(shown.Data) }()
	r, over, policy := found.merged, s.over, bucket.LWW // an item shows one value, whatever its bucket says
	if key.Kind == kv.ItemReceipt {                     // it says what was done, also of a key that has ended since
		over = 0
	}
	if key.Kind == 0 && holdsEdits(&r) {
		b, err := s.bucket(key)
		if err != nil {
			return Shown{}, err
		}
		policy = b.Policy()
	}
	shown, v := ShownOf(name, r, policy, over)
	if v.Value.External && !s.look.NoValues {
		if s.look.Room != nil {
			if err := s.look.Room.Reserve(s.bytes + int(v.Value.Length)); err != nil {
				return Shown{}, err
			}
		}
		shown.Data, err = s.external(s.ctx, key, found, v)
	}
	if s.look.records {
		shown.record = complete(r, v, shown.Data)
	}
	return shown, err
}

// loadNameTail completes an item whose name is too long to be stored in its record.
func (s *shower) loadNameTail(key kv.Key, found findings, shown *Shown) error {
	if !shown.There || !key.HasLongName() {
		return nil
	}
	if v, _ := found.merged.NameTail(); v.Value.External {
		tail, err := s.external(s.ctx, key, found, v)
		if err != nil {
			return err
		}
		if shown.NameTail = string(tail); shown.record != nil {
			shown.record = complete(*shown.record, v, tail)
		}
	}
	s.bytes += len(shown.NameTail)
	return nil
}

// complete returns r with the bytes of v in it.
func complete(r kv.Record, v kv.Version, data []byte) *kv.Record {
	if v.Value.External {
		r.Live = slices.Clone(r.Live)
		for i := range r.Live {
			if r.Live[i].Dot == v.Dot {
				r.Live[i].Value.Inline = data
			}
		}
	}
	return &r
}
