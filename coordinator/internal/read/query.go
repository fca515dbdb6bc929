package read

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

// Query is a request to read a key's value, and items of its collections by name or by range.
type Query struct {
	message.Options
	Key    kv.Key
	Items  []message.Item
	Ranges []message.Range // ranges of collection items to read; their limits do not count removed items
	// NoValues and Memory are as in [Get].
	NoValues bool
	Memory   MemoryBudget
	// Kinds makes a query that finds nothing also report which collections (set, hash, and so on) the key
	// has. "Nothing" means none of the requested items or, if no items were requested, no value.
	Kinds bool
	// Absence, if not nil, is filled in when the query finds nothing, so that the caller can tell a deleted
	// key from an expired one. Set Kinds too, so that the replicas report the sizes of the key's collections.
	Absence *Absence
	// PartlyRemoved makes the ranges also list the removed items whose tombstone one of the replies lacks.
	PartlyRemoved bool
	// Inspect, if not nil, is called with each merged record that the query reads, including those of removed items.
	Inspect func(kv.Record)
	// PrecedesWrite says that the options are those of a write, and that the query must be as available as that write.
	PrecedesWrite bool

	Counts      []kv.ItemKind // count the items in these collections: see [Reader.Count]
	scores      *kv.Scores    // range of sorted-set scores to list: see [Reader.ByScore]
	WithRecords bool          // also return the record of each entry
	withTails   bool          // also fetch each item's NameTail (the rest of a long name), up to maxPageBytes in total
	Atomic      bool          // the query must not see part of a multi-record change: see [ReadsAtomically]
	atHome      bool          // read at the key's home instead of a quorum
}

// Absence describes the records of a key that has no visible data. It lets the caller distinguish a deleted
// key, an expired key, and a key that never existed.
type Absence struct {
	Own    kv.Record           // the record of the key's value, merged from the replicas
	Cutoff kv.HLC              // any data with an earlier write timestamp has expired
	Items  []message.ItemCount // the size of each of the key's collections on each replica
}

// QueryResult is the result of a [Query].
type QueryResult struct {
	// Expiry is when Own expires, and KeyExpiry is when the collections do. Both are in Unix milliseconds, and 0 means never.
	// They differ only if the value has a TTL of its own.
	Expiry, KeyExpiry int64

	Own    Entry
	Items  []Entry     // the items requested by name, in the order of the request
	Pages  []EntryPage // one page for each requested range
	Cutoff kv.HLC      // any data with an earlier write timestamp has expired
	Kinds  []kv.ItemKind
	// IsExemptFromTTL says that a client has turned the bucket's default TTL off for this key. Only a procedure's
	// write buffer sets it.
	IsExemptFromTTL bool
	// OmittedBytes is the length of the key's value if [Query.NoValues] has kept it out of Own.
	OmittedBytes uint32

	Counts    []KindCount       // sizes of the collections that the query counts, in the order of the request
	Sums      []message.ItemSum // a checksum of each collection in Counts
	Latest    kv.HLC            // no counted item, and no sibling of the key's record, has a later timestamp
	positions scorePositions
}

// Entry is a value or a collection item as a client sees it: the latest version, with all increments applied.
type Entry struct {
	Name string // the name in its stored form; a long name is shortened, and NameTail holds the rest
	// NameTail is the rest of a name that is too long for the field Name: see [kv.FullName]. It may be left
	// empty if the caller requested the item by name.
	NameTail    string
	Exists      bool // if false, only Name is set
	Data        []byte
	ContentType string
	Meta        []kv.Meta
	Stamp       kv.HLC

	Record *kv.Record // the record with its value inline, if the query sets WithRecords
}

// EntryPage is one page of a range of items. If Next is not empty, the range continues at that name.
type EntryPage struct {
	Items []Entry
	Next  string
}

// Size limits for the pages that a query reads.
const (
	// MinPage is the minimum number of records to request for a range, since some may be tombstones.
	MinPage = 32
	// maxPageBytes is the total size of values after which a page ends.
	maxPageBytes = 4 << 20
)

// Query reads a key's value and items from r of its n replicas. The error is a [kv.Error]. Missing data is not an error.
func (rd *Reader) Query(ctx context.Context, q Query) (QueryResult, error) {
	err := rd.PrepareQuery(&q)
	if err != nil {
		return QueryResult{}, message.WithoutOutcome(err)
	}
	ctx, cancel := rd.pool.WithTimeout(ctx, q.Timeout)
	defer cancel()
	var got QueryResult
	err = rd.pool.RunWithPlan(ctx, q.Key, q.Options, func(p quorum.Plan) error {
		if err := p.CheckCount("r", q.R); err != nil {
			return err
		}
		found, err := rd.queryOnce(ctx, p, q, MinPage)
		if err == nil {
			if got, err = rd.BuildQueryResult(ctx, p, q, found); q.Absence != nil && !got.HasData() {
				*q.Absence = found.buildAbsence(max(got.Cutoff, found.Merged.LastExpiry(found.readTime(rd.pool.Clock))))
			}
			found.release()
		}
		if err == nil && q.Kinds && !got.HasData() {
			got.Kinds, err = rd.ListKinds(ctx, q, got.Counts)
		}
		return err
	})
	return got, rd.pool.CountFailure(message.WithoutOutcome(err))
}

// PrepareQuery validates a query, and fills in the defaults of its bucket and of the cluster.
func (rd *Reader) PrepareQuery(q *Query) error {
	if q.Sloppy || len(q.Items) > message.MaxOps || len(q.Ranges) > message.MaxRanges {
		return message.BadRequest("invalid item query: request at most %d items, and do not use sloppy=true", message.MaxOps)
	}
	b, err := rd.pool.BucketOf(q.Key)
	if err == nil {
		q.Options, err = rd.pool.ResolveOptions(q.Key, q.Options)
	}
	if err == nil {
		err = rd.pool.CheckClockSync()
	}
	if q.Kinds {
		q.Counts = message.ItemKinds
	}
	q.Atomic = ReadsAtomically(&b, q.Options)
	return err
}

// HasData reports whether any of the requested data exists.
func (res *QueryResult) HasData() bool {
	if len(res.Items)+len(res.Pages) == 0 {
		return res.Own.Exists
	}
	return slices.ContainsFunc(res.Items, func(s Entry) bool { return s.Exists }) ||
		slices.ContainsFunc(res.Pages, func(s EntryPage) bool { return len(s.Items) > 0 })
}

// BuildQueryResult turns the first replies to a query into its result. It reads further pages if a range
// needs them.
func (rd *Reader) BuildQueryResult(ctx context.Context, p quorum.Plan, q Query, found Result) (QueryResult, error) {
	pr := &presenter{rd: rd, ctx: ctx, query: q, found: found}
	got, err := pr.presentOwn()
	if err != nil {
		return QueryResult{}, err
	}
	if got.Items, err = pr.presentItems(q.Items); err != nil {
		return QueryResult{}, err
	}
	// Report the sizes of the collections, unless the query only asks for the key's type and a plain value
	// already answers that.
	if !q.Kinds || !got.Own.Exists || len(q.Items)+len(q.Ranges) > 0 {
		got.Counts, got.Sums, got.Latest = pr.countKinds(q.Counts), found.ItemSums(), found.findLatestStamp()
		got.positions = found.mergePositions(q.scores, q.LocalOnly || found.collector == nil)
	}
	got.Pages = make([]EntryPage, len(q.Ranges))
	for i, r := range q.Ranges {
		pr.found = found
		if got.Pages[i], err = pr.fillPage(p, q, i, r); err != nil {
			return QueryResult{}, err
		}
	}
	return got, nil
}

// queryOnce makes one quorum read for a query, and finds the duplicates in its counters. For each range of collection items it
// requests more records than the range's limit, and at least minRecords, because some may be tombstones.
func (rd *Reader) queryOnce(ctx context.Context, p quorum.Plan, query Query, minRecords int) (Result, error) {
	for pause := firstRereadPause; ; pause *= 2 {
		found, err := rd.collectRecords(ctx, p, query, minRecords)
		if err != nil {
			return found, err
		}
		if err = rd.cancelDuplicates(ctx, &found); !errors.Is(err, message.ErrReadAgain) || rd.pool.Sleep(ctx, pause) != nil {
			return found, err
		}
	}
}

// collectRecords reads the records for a query from a quorum, or at the key's home.
func (rd *Reader) collectRecords(ctx context.Context, p quorum.Plan, query Query, minRecords int) (Result, error) {
	q := query.buildRequest(minRecords)
	if query.atHome {
		return rd.readAtHome(ctx, p, q.Key, q.ItemQuery)
	}
	offered := rd.offerDigests(p, q.Key, q.ItemQuery.Ranges)
	found, err := rd.collectOrAskHome(ctx, query.Atomic, p, q)
	if err == nil && offered && !found.fillMatchingPages(rd.pool.Self) {
		q.ItemQuery = q.ItemQuery.ForNode(true)
		found, err = rd.Collect(ctx, p, q)
	}
	if err != nil {
		return found, err
	}
	rd.RequestRepairs(ctx, found, query.Key)
	return rd.settleRead(ctx, query.Atomic, p, q, found)
}

func (q *Query) buildRequest(minRecords int) Request {
	ranges := slices.Clone(q.Ranges)
	for i := range ranges {
		if ranges[i].Limit = min(ranges[i].Limit, message.MaxRange) + 1; ranges[i].RandomStart == 0 { // replicas pick a live item
			ranges[i].Limit = max(minRecords, ranges[i].Limit)
		}
	}
	u := q.BuildItemQuery()
	u.Ranges = ranges
	return Request{Key: q.Key, Need: q.R, Hedge: q.Hedge, ItemQuery: u, LocalOnly: q.LocalOnly}
}

// ObserveClocks advances this node's hybrid clock to the clocks in the replies.
func (rd *Reader) ObserveClocks(replies []Reply) {
	for _, r := range replies {
		if r.Err == nil && r.ItemResult != nil {
			rd.pool.Clock.Hear(r.ItemResult.Clock)
		}
	}
}

// RequestRepairs requests read repair for the key and the named items on which replicas differ.
func (rd *Reader) RequestRepairs(ctx context.Context, found Result, key kv.Key) {
	if detectStaleReplicas(ctx, &found) {
		rd.pool.Repairs.ReportStale(ctx, key, found.Plan.N)
	}
	for i := range found.Items {
		of := found.RecordAt(i + 1)
		if detectStaleReplicas(ctx, &of) {
			rd.pool.Repairs.ReportStale(ctx, found.Items[i].Of(key), found.Plan.N)
		}
	}
}

// presenter turns a read result into the values that a client sees.
type presenter struct {
	rd *Reader

	ctx    context.Context //nolint:containedctx // the presenter lives for one query
	query  Query
	found  Result
	cutoff kv.HLC
	bytes  int // total size of the values returned so far
}

// maxBytes bounds the total size of the items that a query requests by name. The bound is higher for a
// procedure, which may read as much as it may hold in memory.
func (q *Query) maxBytes() int {
	if q.WithRecords || q.withTails {
		return 4 * message.ObjectBytes
	}
	return message.ObjectBytes
}

// withInlineValue returns r with data stored inline as the value of its sibling v.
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

// fillPage reads the i-th range of a query until it has as many visible items as requested, or the range
// ends. Each read requests more records than the last, to get past long runs of tombstones.
func (pr *presenter) fillPage(p quorum.Plan, q Query, i int, r message.Range) (EntryPage, error) {
	page, err := pr.mergePage(i, r)
	for minRecords := MinPage; err == nil && page.Next != "" && len(page.Items) < r.Limit && pr.bytes < maxPageBytes; {
		minRecords = min(4*minRecords, message.MaxItems)
		rest := r
		rest.From, rest.RandomStart, rest.Limit = page.Next, 0, r.Limit-len(page.Items)
		q.Items, q.Ranges, q.Counts, q.scores, q.Kinds = nil, []message.Range{rest}, []kv.ItemKind{r.Kind}, nil, false
		if pr.found, err = pr.readNextPage(p, q, minRecords, pr.found.isMostlyRemoved(i)); err != nil {
			break
		}
		if err = pr.checkSnapshot(pr.findCutoff()); err != nil {
			break
		}
		i = 0
		// the whole collection is empty, so stop: further pages would hold only tombstones
		if n, known := pr.countKind(0); known && n == 0 {
			return EntryPage{Items: page.Items}, nil
		}
		var more EntryPage
		more, err = pr.mergePage(0, rest)
		page.Items, page.Next = append(page.Items, more.Items...), more.Next
	}
	return page, err
}

// readNextPage reads the next page of a range of collection items.
//
// skipRemoved says that the previous page was mostly tombstones. A quorum read has to transfer them all,
// because some replica may have missed a removal. To avoid that, readNextPage tries to read from a single
// replica that is known to be up to date. That is the key's leader in a linearizable bucket, or else this
// node if it matched the quorum in the previous read.
func (pr *presenter) readNextPage(p quorum.Plan, q Query, minRecords int, skipRemoved bool) (Result, error) {
	switch {
	case !skipRemoved || q.LocalOnly:
	case q.Atomic:
		// Try the key's leader. Fall back to a quorum read if the leader fails.
		if found, err := pr.rd.readAtHome(pr.ctx, p, q.Key, q.buildRequest(minRecords).ItemQuery); err == nil {
			return found, nil
		}
	case pr.found.HasReplyFrom(pr.rd.pool.Self) && len(pr.found.StaleOwners()) == 0:
		if agreed := pr.found.ItemSums(); len(agreed) == 1 && agreed[0].Known {
			local := q
			local.LocalOnly = true
			if found, err := pr.rd.queryOnce(pr.ctx, p, local, minRecords); err == nil && slices.Equal(found.ItemSums(), agreed) {
				return found, nil
			}
		}
	}
	return pr.rd.queryOnce(pr.ctx, p, q, minRecords)
}

func (pr *presenter) presentOwn() (QueryResult, error) {
	own := pr.found
	view, err := pr.viewOwn(&own.Merged)
	if err != nil {
		return QueryResult{}, err
	}
	pr.cutoff = view.Cutoff
	if err := pr.checkSnapshot(pr.cutoff); err != nil {
		return QueryResult{}, err
	}
	got := QueryResult{Cutoff: pr.cutoff, Expiry: view.ValueExpiry(), KeyExpiry: view.Expiry()}
	got.Own, err = pr.presentView(pr.query.Key, "", own, view)
	if pr.query.NoValues && got.Own.Exists && len(got.Own.Data) == 0 {
		latest, _, _ := view.Single()
		got.OmittedBytes = uint32(latest.Value.Length)
	}
	return got, err
}

// viewOwn returns the view of own, a copy of the key's own record. It removes the values that have ended from that copy.
func (pr *presenter) viewOwn(own *kv.Record) (kv.View, error) {
	lww, now := true, pr.chooseTime()
	if pr.query.Key.Kind == 0 && (len(own.Live) > 1 || own.HasCounterOrExpiry()) {
		b, err := pr.rd.pool.BucketOf(pr.query.Key)
		if err != nil {
			return kv.View{}, err
		}
		lww = b.Policy().IsLWW()
	}
	if pr.query.WithRecords { // the caller applies writes to the record, and needs the data of the value that they build on
		*own = own.WithoutEnded(lww, now)
		return own.ViewSince(lww, own.Over(now)), nil
	}
	view := own.View(lww, now.Time())
	*own = own.WithoutEnded(lww, now) // a procedure compares the timestamp with that of such a record
	return view, nil
}

func (pr *presenter) presentItems(names []message.Item) ([]Entry, error) {
	out := make([]Entry, len(names))
	for i, item := range names {
		var err error
		key, found := item.Of(pr.query.Key), pr.found.RecordAt(i+1)
		if out[i], err = pr.presentRecord(key, item.Name, found); err == nil && pr.query.withTails && pr.bytes < maxPageBytes {
			err = pr.loadNameTail(key, found, &out[i])
		}
		if err != nil {
			return nil, err
		}
		if limit := pr.query.maxBytes(); pr.bytes > limit {
			return nil, &kv.Error{
				Code:    kv.CodeTooLarge,
				Message: fmt.Sprintf("the values exceed %d bytes in total: request fewer items at a time", limit),
			}
		}
	}
	return out, nil
}

// mergePage merges the items that the replicas returned for r, the i-th range of the query. If any replica
// truncated its list, the page stops at the earliest cut, because later items would lack that replica's
// reply.
func (pr *presenter) mergePage(i int, r message.Range) (EntryPage, error) {
	names, end, truncated := pr.found.ListNames(i)
	var page EntryPage
	matching, all := pr.found.matchingPage(i)
	for at, name := range names {
		if truncated && name > end {
			break
		}
		var merged Result
		if all && !matching.Records[at].Outside() {
			merged.Merged = matching.Records[at]
		} else {
			merged = pr.found.Project(func(f *message.ItemResult) kv.Record { return f.Pages[i].FindRecord(name) })
		}
		pr.repairIfStale(pr.query.Key.Of(r.Kind, name), &merged)
		entry, err := pr.presentRecord(pr.query.Key.Of(r.Kind, name), name, merged)
		if err != nil {
			return EntryPage{}, err
		}
		if !pr.isListed(&entry, &merged) {
			continue
		}
		if len(page.Items) == r.Limit {
			page.Next = name
			return page, nil
		}
		if err := pr.loadNameTail(pr.query.Key.Of(r.Kind, name), merged, &entry); err != nil {
			return EntryPage{}, err
		}
		page.Items = append(page.Items, entry)
		if pr.bytes >= maxPageBytes {
			page.Next = name + "\x00"
			return page, nil
		}
	}
	if truncated {
		page.Next = end + "\x00"
	}
	return page, nil
}

// isListed reports whether an item belongs in a page of the query's result.
func (pr *presenter) isListed(item *Entry, found *Result) bool {
	return item.Exists || pr.query.PartlyRemoved && len(found.StaleOwners()) > 0
}

// repairIfStale requests read repair for an item if some replica lacks part of its merged record.
func (pr *presenter) repairIfStale(item kv.Key, found *Result) {
	if detectStaleReplicas(pr.ctx, found) {
		pr.rd.pool.Repairs.ReportStale(pr.ctx, item, pr.found.Plan.N)
	}
}

// EntryOf converts a view of the record r to an entry. It also returns the stored version that holds the value. For a
// counter with increments, no single version does, and it returns the zero Version.
func EntryOf(name string, r kv.Record, view kv.View) (s Entry, last kv.Version) {
	last, total, exists := view.Single()
	if !exists {
		return Entry{Name: name}, last
	}
	s = Entry{
		Name: name, Exists: true, Data: last.Value.Inline, ContentType: last.Value.ContentType, Meta: last.Value.Meta, Stamp: r.LatestStamp(),
	}
	if len(name) == kv.LongNameBytes {
		tail, _ := r.NameTail()
		s.NameTail = string(tail.Value.Inline)
	}
	if total != nil {
		s.Data, last = total, kv.Version{}
	}
	return s, last
}

// presentRecord returns the entry of a collection item, which is last-write-wins whatever the bucket's conflict policy.
func (pr *presenter) presentRecord(key kv.Key, name string, found Result) (Entry, error) {
	cutoff := pr.cutoff
	// a receipt, which deduplicates retries, stays valid after its key has expired
	if key.Kind == kv.ItemReceipt {
		cutoff = 0
	}
	if duplicates := pr.found.duplicates; len(duplicates) > 0 {
		found.Merged = duplicates.Cancel(key, found.Merged)
	}
	return pr.presentView(key, name, found, found.Merged.ViewSince(true, cutoff))
}

func (pr *presenter) presentView(key kv.Key, name string, found Result, view kv.View) (entry Entry, err error) {
	defer func() { pr.bytes += len(entry.Data) }()
	r := found.Merged
	if pr.query.Inspect != nil {
		pr.query.Inspect(r)
	}
	entry, v := EntryOf(name, r, view)
	if v.Value.External && !pr.query.NoValues {
		if pr.query.Memory != nil {
			if err := pr.query.Memory.Reserve(pr.bytes + int(v.Value.Length)); err != nil {
				return Entry{}, err
			}
		}
		entry.Data, err = pr.rd.fetchExternal(pr.ctx, key, found, v)
	}
	if pr.query.WithRecords {
		entry.Record = withInlineValue(r, v, entry.Data)
	}
	return entry, err
}

// loadNameTail fetches the rest of a collection item's name, if the name is too long to be stored in the
// item's record.
func (pr *presenter) loadNameTail(key kv.Key, found Result, entry *Entry) error {
	if !entry.Exists || !key.HasLongName() {
		return nil
	}
	if v, _ := found.Merged.NameTail(); v.Value.External {
		tail, err := pr.rd.fetchExternal(pr.ctx, key, found, v)
		if err != nil {
			return err
		}
		if entry.NameTail = string(tail); entry.Record != nil {
			entry.Record = withInlineValue(*entry.Record, v, tail)
		}
	}
	pr.bytes += len(entry.NameTail)
	return nil
}

// offerDigests adds a checksum of this node's own items to each requested range that covers a whole
// collection. A replica with the same checksum then omits its list of items. That saves traffic, because
// replicas nearly always agree.
func (rd *Reader) offerDigests(p quorum.Plan, key kv.Key, ranges []message.Range) (offered bool) {
	if !p.Owns(rd.pool.Self) {
		return false
	}
	own := kv.Slot{Partition: uint16(p.Partition), Key: key}
	for i := range ranges {
		if r := &ranges[i]; r.From == "" && r.To == "" && r.RandomStart == 0 {
			r.Digest = rd.pool.Local.Sum(own, r.Kind)
			offered = offered || r.Digest != 0
		}
	}
	return offered
}

// fillMatchingPages copies this node's collection items into the replies that left them out. To save traffic,
// a replica leaves out its items if a checksum shows that they equal this node's. fillMatchingPages returns
// false if it needs this node's reply and res does not contain it.
func (res *Result) fillMatchingPages(self kv.NodeID) bool {
	var own *message.ItemResult
	for _, r := range res.Replies {
		if r.From == self && r.Err == nil {
			own = r.ItemResult
		}
	}
	for _, r := range res.Replies {
		if r.Err != nil || r.ItemResult == nil {
			continue
		}
		for i := range r.ItemResult.Pages {
			switch {
			case !r.ItemResult.Pages[i].DigestMatch:
			case own == nil:
				return false
			default:
				r.ItemResult.Pages[i] = own.Pages[i]
				r.ItemResult.Pages[i].DigestMatch = true
			}
		}
	}
	return true
}

// matchingPage returns the page of items for the i-th requested range, if checksums show that all replies
// have the same one.
func (res *Result) matchingPage(i int) (page *message.Page, ok bool) {
	listed := 0
	for _, r := range res.Replies {
		if r.Err != nil || r.ItemResult == nil || !res.isMergeable(r) {
			return nil, false
		}
		if page = &r.ItemResult.Pages[i]; !page.DigestMatch {
			listed++ // this reply lists its items; a replica whose items equal this node's sends only DigestMatch
		}
	}
	return page, listed == 1 && len(res.Replies) > 1
}

func (res *Result) buildAbsence(cutoff kv.HLC) Absence {
	a := Absence{Own: res.Merged, Cutoff: cutoff}
	for i := range res.Replies {
		if r := &res.Replies[i]; r.Err == nil && r.InSync && r.ItemResult != nil {
			a.Items = append(a.Items, r.ItemResult.Counts...)
		}
	}
	return a
}

// ListNames returns the sorted names that any reply lists in the i-th range. If a replica's list was
// truncated, only the names up to end are reliable.
func (res *Result) ListNames(i int) (all []string, end string, truncated bool) {
	for _, r := range res.Replies {
		if !res.isMergeable(r) || r.ItemResult == nil || i >= len(r.ItemResult.Pages) {
			continue
		}
		p := &r.ItemResult.Pages[i]
		all = append(all, p.Names...)
		if !p.More || len(p.Names) == 0 {
			continue
		}
		if last := p.Names[len(p.Names)-1]; !truncated || last < end {
			end, truncated = last, true
		}
	}
	slices.Sort(all)
	return slices.Compact(all), end, truncated
}
