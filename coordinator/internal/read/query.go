package read

import (
	"context"
	"fmt"
	"slices"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// Look is a request to read a key's value, items by name, and ranges of items.
type Look struct {
	message.Options
	Key    kv.Key
	Items  []message.Item
	Ranges []message.Range // their limits count visible items
	// NoValues and Room are as in [Get].
	NoValues bool
	Room     Room
	// Kinds asks which kinds of items the key has, in case none of the requested items exists. If no items are
	// requested, it applies when the key has no value.
	Kinds bool
	// Absence, if not nil, is filled in with what the replicas hold when nothing is shown. It requires Kinds.
	Absence *Absence

	Counts      []kv.ItemKind // see [Reader.Count]
	scores      *kv.Scores    // see [Reader.ByScore]
	WithRecords bool          // also return the records
	tails       bool          // the tails of long names are wanted for the first Items, up to maxLookBytes
	Atomic      bool          // see [ReadsAtomically]
}

// Absence is what the replicas hold of a key that shows nothing. It tells a delete from an expiry, and both from a key that
// never existed.
type Absence struct {
	Own   kv.Record           // merged over the replicas
	Over  kv.HLC              // see [Looked.Over]
	Items []message.ItemCount // for each replica and kind
}

// Looked is the result of a [Look].
type Looked struct {
	Own   Shown
	Ends  int64   // the key's expiry time, in Unix milliseconds; 0 if it has none
	Items []Shown // in the order of the request
	Pages []Shelf // one for each range
	Over  kv.HLC  // data of the key with an earlier stamp has expired
	Kinds []kv.ItemKind

	Counts []KindCount       // in the order of the request
	Sums   []message.ItemSum // for the same kinds as Counts
	places scorePlaces
}

// Shown is a value or an item as a client sees it: the latest version, with all increments applied.
type Shown struct {
	Name        string // as it is stored
	NameTail    string // of a long name: see [kv.FullName]. It may be missing if the item was asked for by name.
	There       bool   // the value exists; otherwise only the name is set
	Data        []byte
	ContentType string
	Meta        []kv.Meta
	Stamp       kv.HLC

	Record *kv.Record // with the value in it, if a [Look] asks for records
}

// Shelf is one page of a range of items. If Next is not empty, the range continues there.
type Shelf struct {
	Items []Shown
	Next  string
}

// Bounds of one look.
const (
	// MinPage is the least number of records to request for a range, since some may be tombstones.
	MinPage = 32
	// maxLookBytes is the size of values after which a page ends.
	maxLookBytes = 4 << 20
)

// Look reads a key's value and items from r of its n replicas. The error is a [kv.Error]. Missing data is not an error.
func (c *Reader) Look(ctx context.Context, l Look) (Looked, error) {
	widths, err := c.PrepareLook(ctx, &l)
	if err != nil {
		return Looked{}, message.WithoutOutcome(err)
	}
	ctx, cancel := c.WithTimeout(ctx, l.Timeout)
	defer cancel()
	var got Looked
	err = c.RunWithPlan(ctx, l.Key, l.N, func(p quorum.Plan) error {
		if err := p.CheckCount("r", l.R); err != nil {
			return err
		}
		p = p.WithWidths(widths)
		found, err := c.lookOnce(ctx, p, l, MinPage)
		if err == nil {
			if got, err = c.BuildLooked(ctx, p, l, found); l.Absence != nil && !got.Shows() {
				*l.Absence = found.buildAbsence(got.Over)
			}
			found.release()
		}
		if err == nil && l.Kinds && !got.Shows() {
			got.Kinds, err = c.ListKinds(ctx, l, got.Counts)
		}
		return err
	})
	return got, c.CountFailure(message.WithoutOutcome(err))
}

// PrepareLook validates a look, and fills in the defaults of its bucket and of the cluster.
func (c *Reader) PrepareLook(ctx context.Context, l *Look) (bucket.Widths, error) {
	if l.Sloppy || len(l.Items) > message.MaxOps || len(l.Ranges) > message.MaxRanges {
		return 0, message.BadRequest("ask for at most %d items, and not with sloppy=true", message.MaxOps)
	}
	b, err := c.BucketOf(l.Key)
	if l.N != 0 { // an explicit n counts only the first n replicas
		b.Widths = 0
	}
	if err == nil {
		l.Options, err = c.ResolveOptions(l.Key, l.Options)
	}
	if err == nil {
		err = c.CheckItemSupport(ctx)
	}
	if l.Kinds {
		l.Counts = message.ItemKinds
	}
	l.Atomic = ReadsAtomically(&b, l.Options)
	return b.Widths, err
}

// Shows reports whether any of the requested data exists.
func (l *Looked) Shows() bool {
	if len(l.Items)+len(l.Pages) == 0 {
		return l.Own.There
	}
	return slices.ContainsFunc(l.Items, func(s Shown) bool { return s.There }) ||
		slices.ContainsFunc(l.Pages, func(s Shelf) bool { return len(s.Items) > 0 })
}

// BuildLooked turns the first replies to a look into its result. It reads further pages if a range needs them.
func (c *Reader) BuildLooked(ctx context.Context, p quorum.Plan, l Look, found Result) (Looked, error) {
	s := &presenter{Reader: c, ctx: ctx, look: l, found: found}
	got, err := s.showOwn()
	if err != nil {
		return Looked{}, err
	}
	if got.Items, err = s.showItems(l.Items); err != nil {
		return Looked{}, err
	}
	if !l.Kinds || !got.Own.There || len(l.Items)+len(l.Ranges) > 0 { // otherwise the replicas have skipped the counts
		got.Counts, got.Sums = s.countKinds(l.Counts), found.ItemSums()
		got.places = found.mergePlaces(l.scores, l.LocalOnly || found.collector == nil)
	}
	got.Pages = make([]Shelf, len(l.Ranges))
	for i, r := range l.Ranges {
		s.found = found
		if got.Pages[i], err = s.fillPage(p, l, i, r); err != nil {
			return Looked{}, err
		}
	}
	return got, nil
}

// lookOnce makes one quorum read for a look. It requests at least least records of each range, and more than the
// range's limit, because replicas also list removed items.
func (c *Reader) lookOnce(ctx context.Context, p quorum.Plan, l Look, least int) (Result, error) {
	q := l.buildRequest(least)
	offered := c.offerDigests(p, q.Key, q.Under.Ranges)
	found, err := c.Collect(ctx, p, q)
	if err == nil && offered && !found.fillMatchingPages(c.Self) {
		q.Under = q.Under.ForNode(true)
		found, err = c.Collect(ctx, p, q)
	}
	if err != nil {
		return found, err
	}
	c.RequestRepairs(found, l.Key)
	return c.settleRead(ctx, l.Atomic, p, q, found)
}

func (l *Look) buildRequest(least int) Request {
	asked := slices.Clone(l.Ranges)
	for i := range asked {
		asked[i].Limit = max(least, min(asked[i].Limit, message.MaxRange)+1)
	}
	// With IfNone, replicas do not count the items beside an expired value.
	u := &message.Under{Items: l.Items, Ranges: asked, Counts: l.Counts, IfNone: l.Kinds && l.Absence == nil, Scores: l.scores}
	return Request{Key: l.Key, Need: l.R, Hedge: l.Hedge, Under: u, LocalOnly: l.LocalOnly}
}

// ObserveClocks advances this node's hybrid clock to the clocks in the replies.
func (c *Reader) ObserveClocks(replies []Reply) {
	for _, r := range replies {
		if r.Err == nil && r.Under != nil {
			c.Clock.Hear(r.Under.Clock)
		}
	}
}

// RequestRepairs requests read repair for the key and the named items on which replicas differ.
func (c *Reader) RequestRepairs(found Result, key kv.Key) {
	if len(found.StaleOwners()) > 0 {
		c.Repairs.Behind(key, found.Plan.N)
	}
	for i := range found.Items {
		of := found.RecordAt(i + 1)
		if len(of.StaleOwners()) > 0 {
			c.Repairs.Behind(found.Items[i].Of(key), found.Plan.N)
		}
	}
}

// presenter turns a read result into the values that a client sees.
type presenter struct {
	*Reader

	ctx   context.Context //nolint:containedctx // of the one look
	look  Look
	found Result
	over  kv.HLC
	bytes int // the size of the values so far
}

// maxBytes bounds the values of the items that a look names. A program may read as much as it may hold.
func (l *Look) maxBytes() int {
	if l.WithRecords || l.tails {
		return 4 * message.ObjectBytes
	}
	return message.ObjectBytes
}

// withInlineValue returns r with the bytes of v in it.
func withInlineValue(r kv.Record, v kv.Version, data []byte) *kv.Record {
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

// fillPage reads until the i-th range has as many visible items as requested, or ends. The reads grow, to get past long
// runs of removed items.
func (s *presenter) fillPage(p quorum.Plan, l Look, i int, r message.Range) (Shelf, error) {
	shelf, err := s.mergePage(i, r)
	for least := MinPage; err == nil && shelf.Next != "" && len(shelf.Items) < r.Limit && s.bytes < maxLookBytes; {
		least = min(4*least, message.MaxItems)
		rest := r
		rest.From, rest.Any, rest.Limit = shelf.Next, 0, r.Limit-len(shelf.Items)
		l.Items, l.Ranges, l.Counts, l.scores, l.Kinds = nil, []message.Range{rest}, []kv.ItemKind{r.Kind}, nil, false
		if s.found, err = s.readOn(p, l, least, s.found.mostlyRemoved(i)); err != nil {
			break
		}
		i = 0
		if n, known := s.countKind(0); known && n == 0 { // all that follows is removed
			return Shelf{Items: shelf.Items}, nil
		}
		var more Shelf
		more, err = s.mergePage(0, rest)
		shelf.Items, shelf.Next = append(shelf.Items, more.Items...), more.Next
	}
	return shelf, err
}

// readOn reads the next page of a range. In a quorum read, replicas must list removed items, because another
// replica may have missed the removal. One that is known to be up to date can skip them. So after a page of mostly
// removed items, readOn asks the home, or this node if a quorum has just reported the same items.
func (s *presenter) readOn(p quorum.Plan, l Look, least int, skipRemoved bool) (Result, error) {
	switch {
	case !skipRemoved || l.LocalOnly:
	case l.Atomic:
		// A home of release 0.3 returns no items. If the home fails, the quorum may still reply.
		if found, err := s.askHome(s.ctx, p, l.Key, l.buildRequest(least).Under); err == nil && found.Replies[0].Under != nil {
			return found, nil
		}
	case s.found.HasReplyFrom(s.Self) && len(s.found.StaleOwners()) == 0:
		if agreed := s.found.ItemSums(); len(agreed) == 1 && agreed[0].Known {
			local := l
			local.LocalOnly = true
			if found, err := s.lookOnce(s.ctx, p, local, least); err == nil && slices.Equal(found.ItemSums(), agreed) {
				return found, nil
			}
		}
	}
	return s.lookOnce(s.ctx, p, l, least)
}

func (s *presenter) showOwn() (Looked, error) {
	own := s.found.Merged
	s.over = own.Over(s.Clock.Now())
	got := Looked{Over: s.over}
	if end := own.End(); end != 0 && kv.Instant(end) > s.over {
		got.Ends = end
	}
	var err error
	got.Own, err = s.showRecord(s.look.Key, "", s.found)
	return got, err
}

func (s *presenter) showItems(names []message.Item) ([]Shown, error) {
	out := make([]Shown, len(names))
	for i, item := range names {
		var err error
		key, found := item.Of(s.look.Key), s.found.RecordAt(i+1)
		if out[i], err = s.showRecord(key, item.Name, found); err == nil && s.look.tails && s.bytes < maxLookBytes {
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

// mergePage merges the replicas' lists for the i-th range. The page ends where the first truncated list ends, because
// that replica has said nothing about later items.
func (s *presenter) mergePage(i int, r message.Range) (Shelf, error) {
	names, end, cut := s.found.ListNames(i)
	var shelf Shelf
	alike, all := s.found.matchingPage(i)
	for at, name := range names {
		if cut && name > end {
			break
		}
		var of Result
		if all && !alike.Records[at].Outside() {
			of.Merged = alike.Records[at]
		} else {
			of = s.found.Project(func(f *message.Found) kv.Record { return f.Pages[i].FindRecord(name) })
		}
		s.repairIfStale(s.look.Key.Of(r.Kind, name), &of)
		shown, err := s.showRecord(s.look.Key.Of(r.Kind, name), name, of)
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

// repairIfStale requests read repair for an item if some replica lacks part of its merged record.
func (s *presenter) repairIfStale(item kv.Key, found *Result) {
	if len(found.StaleOwners()) > 0 {
		s.Repairs.Behind(item, s.found.Plan.N)
	}
}

func (s *presenter) showRecord(key kv.Key, name string, found Result) (shown Shown, err error) {
	defer func() { s.bytes += len(shown.Data) }()
	r, over, policy := found.Merged, s.over, bucket.LWW // an item shows one value, whatever its bucket says
	if key.Kind == kv.ItemReceipt {                     // a receipt stays valid after its key has expired
		over = 0
	}
	if key.Kind == 0 && holdsEdits(&r) {
		b, err := s.BucketOf(key)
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
		shown.Data, err = s.fetchExternal(s.ctx, key, found, v)
	}
	if s.look.WithRecords {
		shown.Record = withInlineValue(r, v, shown.Data)
	}
	return shown, err
}

// loadNameTail completes an item whose name is too long to be stored in its record.
func (s *presenter) loadNameTail(key kv.Key, found Result, shown *Shown) error {
	if !shown.There || !key.HasLongName() {
		return nil
	}
	if v, _ := found.Merged.NameTail(); v.Value.External {
		tail, err := s.fetchExternal(s.ctx, key, found, v)
		if err != nil {
			return err
		}
		if shown.NameTail = string(tail); shown.Record != nil {
			shown.Record = withInlineValue(*shown.Record, v, tail)
		}
	}
	s.bytes += len(shown.NameTail)
	return nil
}

// offerDigests adds a checksum of this node's own items to each range that covers a whole collection. Replicas nearly
// always hold the same items, and one with the same checksum sends no list.
func (c *Reader) offerDigests(p quorum.Plan, key kv.Key, ranges []message.Range) (offered bool) {
	if !p.Owns(c.Self) {
		return false
	}
	own := kv.Slot{Partition: uint16(p.Partition), Key: key}
	for i := range ranges {
		if r := &ranges[i]; r.From == "" && r.To == "" && r.Any == 0 {
			r.Alike = c.Local.Sum(own, r.Kind)
			offered = offered || r.Alike != 0
		}
	}
	return offered
}

// fillMatchingPages copies this node's own pages into the replies that reported a matching checksum. It returns false
// if that is necessary and this node has not replied.
func (f *Result) fillMatchingPages(self kv.NodeID) bool {
	var own *message.Found
	for _, r := range f.Replies {
		if r.From == self && r.Err == nil {
			own = r.Under
		}
	}
	for _, r := range f.Replies {
		if r.Err != nil || r.Under == nil {
			continue
		}
		for i := range r.Under.Pages {
			switch {
			case !r.Under.Pages[i].Alike:
			case own == nil:
				return false
			default:
				r.Under.Pages[i] = own.Pages[i]
				r.Under.Pages[i].Alike = true
			}
		}
	}
	return true
}

// matchingPage returns the i-th page if it is the same in all replies.
func (f *Result) matchingPage(i int) (page *message.Page, ok bool) {
	alone := 0
	for _, r := range f.Replies {
		if r.Err != nil || r.Under == nil || !f.isMergeable(r) {
			return nil, false
		}
		if page = &r.Under.Pages[i]; !page.Alike {
			alone++ // this node itself
		}
	}
	return page, alone == 1 && len(f.Replies) > 1
}

func (f *Result) buildAbsence(over kv.HLC) Absence {
	a := Absence{Own: f.Merged, Over: over}
	for i := range f.Replies {
		if r := &f.Replies[i]; r.Err == nil && r.Standing && r.Under != nil {
			a.Items = append(a.Items, r.Under.Counts...)
		}
	}
	return a
}

// ListNames returns the sorted names that any reply lists in the i-th range. If a list was truncated, cut is true, and
// only the names up to end are reliable.
func (f *Result) ListNames(i int) (all []string, end string, cut bool) {
	for _, r := range f.Replies {
		if !f.isMergeable(r) || r.Under == nil || i >= len(r.Under.Pages) {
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
