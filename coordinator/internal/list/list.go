package list

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/internal/index"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Lister lists the keys of buckets. It is safe for concurrent use.
type Lister struct {
	pool   *fanout.Pool
	reader Reader
	// hedgeBudget is separate from that of reads, which slow listings could otherwise use up.
	hedgeBudget fanout.Budget
}

// Reader is the part of [read.Reader] with which a listing checks single keys.
type Reader interface {
	Collect(ctx context.Context, p quorum.Plan, q read.Request) (read.Result, error)
	Get(ctx context.Context, g read.Get) (read.GetResult, error)
	GetFromRecord(ctx context.Context, key kv.Key, policy bucket.Policy, record kv.Record, reap uint64) (read.GetResult, error)
	GetPage(ctx context.Context, o message.Options, bucket string, names []string) []*read.GetResult
	KindsOf(ctx context.Context, o message.Options, key kv.Key) (kinds []kv.ItemKind, err error)
}

// NewLister returns a lister that reaches replicas through pool.
func NewLister(pool *fanout.Pool, reader Reader) *Lister {
	ls := &Lister{pool: pool, reader: reader}
	ls.hedgeBudget.Earn(fanout.BudgetBurst * fanout.CallsPerHedge)
	return ls
}

// List is a request for the keys of a bucket, in the bytewise order of their names.
type List struct {
	message.Options // only N, R and Timeout apply

	Bucket string
	Prefix string // list only names with this prefix
	After  string // list only names that follow this one in the order of the listing
	Limit  int    // the most keys to return; 0 means [message.MaxList], which is also the maximum
	// Start is the lowest name to list, and End is the lowest name above the listing. An empty one sets no bound.
	Start, End string
	// Reverse lists the highest name first.
	Reverse bool
	// Index, if not nil, lists the keys by a secondary index.
	Index *IndexQuery
	// Siblings lists only keys that have several concurrent values.
	Siblings bool
	// Removed also lists keys that have only invisible records: tombstones, expired values, and the receipts
	// that deduplicate retries.
	Removed bool
	// PartlyRemoved prepares a delete. It also lists the deleted keys that are [ListedKey.IsDisputed]. If w is a majority,
	// so is r, or the delete could miss an acknowledged key and still succeed.
	PartlyRemoved bool
	// Sweep, if not nil, makes the listing part of a request on the whole bucket.
	Sweep *Sweep
	// Detail requests [ListedKey.Size] and [ListedKey.Read]. The page then also ends at about [message.MaxListedBytes].
	Detail message.Detail
	// ConfirmAbsence makes a listing of a linearizable bucket read each key that seems to have expired,
	// or whose delete may be uncommitted, because only its home can decide that. Otherwise an application could
	// miss a key that it means to delete:
	//
	//  1. The home stores a renewal, and fails before another replica has it.
	//  2. The old expiry passes, and the listing omits the key.
	//  3. The home returns, and the key is alive.
	ConfirmAbsence bool

	definition  *index.Definition // that of Index; Start, End and After are then positions
	alternative string            // ends an error that is due to keys with a smaller n: see [Sweep.Alternative]
	stopAt      time.Time         // when to return a short page, if few keys match or many must be read
}

// chooseR returns how many replicas the listing needs: see [List.PartlyRemoved]. The options must be resolved.
func (l *List) chooseR() quorum.Count {
	if l.PartlyRemoved && l.W.IsMajority(l.N) && !l.R.Overlaps(quorum.Quorum, l.N) {
		return quorum.Quorum
	}
	return l.R
}

// applySweep takes over the settings of l.Sweep, and keeps the sweep only if the listing should read all replicas of the bucket b.
func (l *List) applySweep(b *bucket.Entry) {
	if l.Sweep == nil {
		return
	}
	if l.SkipsSmallerN = l.Sweep.QuorumOnly; l.Sweep.Alternative != "" {
		l.alternative = ", or " + l.Sweep.Alternative
	}
	if b.HasHomes || l.Sweep.QuorumOnly {
		l.Sweep = nil
	}
}

func (l *List) isLate() bool { return time.Now().After(l.stopAt) }

// findSharedPrefix returns a prefix of all names that l can list.
func (l *List) findSharedPrefix() string {
	if l.Index != nil {
		return cmp.Or(index.FormatTag(l.Index.Group), l.Prefix)
	}
	n := 0
	for n < min(len(l.Start), len(l.End)) && l.Start[n] == l.End[n] {
		n++
	}
	if n > len(l.Prefix) && strings.HasPrefix(l.Start, l.Prefix) {
		return l.Start[:n]
	}
	return l.Prefix
}

// selectNames returns a request for the names of l that follow the cursor, which is empty at the start.
func (l *List) selectNames(cursor string) message.ListRequest {
	req := message.ListRequest{Bucket: l.Bucket, Prefix: l.Prefix, After: l.Start, Before: l.End, Reverse: l.Reverse}
	if l.Index != nil {
		req.Index, req.Group = l.definition.ID, l.Index.Group
	} else {
		req.After = findPreviousName(l.Start)
	}
	switch {
	case !l.Reverse:
		req.After = max(req.After, cursor)
	case cursor != "" && (l.End == "" || cursor < l.End):
		req.Before = cursor
	}
	return req
}

// findPreviousName returns the highest valid name below the given one, or "" if there is none. It turns an inclusive
// bound into the exclusive one that nodes of all releases understand.
func findPreviousName(name string) string {
	if rest, found := strings.CutSuffix(name, "\x00"); found || name == "" {
		return rest
	}
	previous := []byte(name + strings.Repeat("\xff", kv.MaxKeyBytes-len(name)))
	previous[len(name)-1]--
	return string(previous)
}

// Result is one page of a bucket's keys.
type Result struct {
	Keys []ListedKey
	// Next is the After for the next page, or empty on the last page. A page with few or no keys may still have a
	// successor.
	Next string
}

func (r *Result) sumSizes() (size int) {
	for i := range r.Keys {
		size += r.Keys[i].Size
	}
	return size
}

// ListedKey is one key of a listing, with the kinds of data that it holds.
type ListedKey struct {
	message.Presence

	Name string
	// Size estimates the bytes of the data that [List.Detail] covers. It is 0 if it is unknown.
	Size int
	// Read, if not nil, is the result of a [read.Get] with NoValues, at the time of the listing.
	Read *read.GetResult
	// IsDisputed says that the replicas of a leaderless key differ, and that one of them has visible data.
	IsDisputed bool
	// Match is set in the result of a query. Its Presence does not show collections.
	Match *Match
}

// maxConcurrentReads limits how many keys a listing reads at a time, because their replicas disagree.
const maxConcurrentReads = 128

// namesGrowth is the largest factor by which a listing enlarges its requests while its page is not full.
const namesGrowth = 8

// List returns a page of the keys of a bucket. It merges the names from r replicas of each partition, and reads the
// keys on which they differ. It may miss keys that are created or deleted meanwhile. The error is a [kv.Error].
func (ls *Lister) List(ctx context.Context, l List) (Result, error) {
	key := kv.Key{Bucket: l.Bucket, Name: "-"} // only the bucket matters, so any name will do
	b, err := ls.pool.BucketOf(key)
	if err == nil {
		l.applySweep(&b)
		l.Options, err = ls.pool.ResolveOptions(key, l.Options)
	}
	if err != nil {
		return Result{}, message.WithoutOutcome(err)
	}
	if l.Limit = cmp.Or(l.Limit, message.MaxList); l.Limit < 1 || l.Limit > message.MaxList {
		return Result{}, message.WithoutOutcome(message.BadRequest("limit=%d: use 1 to %d keys", l.Limit, message.MaxList))
	}
	if err := l.resolveBounds(&b); err != nil {
		return Result{}, message.WithoutOutcome(err)
	}
	l.R = l.chooseR()
	trace.From(ctx).NoteQuorum(trace.Quorum{N: l.N, R: l.R.String()})
	l.stopAt = time.Now().Add(l.Timeout / 4)
	ctx, cancel := ls.pool.WithTimeout(ctx, l.Timeout)
	defer cancel()
	if l.Index == nil {
		return ls.fillPage(ctx, l, b, ls.listPage)
	}
	out, err := ls.fillPage(ctx, l, b, ls.queryPage)
	if out.Next != "" {
		out.Next = formatCursor(l.definition, out.Next)
	}
	return out, err
}

// resolveBounds checks the prefix and the bounds of a listing of the bucket b.
func (l *List) resolveBounds(b *bucket.Entry) error {
	if len(l.Prefix) > kv.MaxKeyBytes || (l.Index == nil && max(len(l.After), len(l.Start), len(l.End)) > kv.MaxKeyBytes) {
		return message.BadRequest("a prefix or bound is too long: use at most %d bytes", kv.MaxKeyBytes)
	}
	if l.Index != nil {
		return l.resolveIndex(b)
	}
	return nil
}

// fillPage calls extend, which is [Lister.listPage] or [Lister.queryPage], until the page is full or no key is left.
func (ls *Lister) fillPage(
	ctx context.Context, l List, b bucket.Entry, extend func(context.Context, quorum.Plan, List, bucket.Entry, int, *Result) (bool, error),
) (Result, error) {
	out, key := Result{Next: l.After}, kv.Key{Bucket: l.Bucket, Name: "-"}
	for names := l.Limit; ; {
		var more bool
		before := len(out.Keys)
		err := ls.pool.RunWithPlan(ctx, key, l.Options, func(p quorum.Plan) (err error) {
			if err := p.CheckCount("r", l.R); err != nil {
				return err
			}
			more, err = extend(ctx, p, l, b, names, &out)
			return err
		})
		switch {
		case err != nil:
			return Result{}, ls.pool.CountFailure(message.WithoutOutcome(err))
		case !more:
			out.Next = ""
		case !l.endsWith(&out):
			names = chooseNextCount(names, len(out.Keys)-before, l.Limit-len(out.Keys))
			continue
		}
		if b.HasHomes && l.Index == nil && l.Detail != message.DetailNames && l.Detail != message.DetailItemSizes {
			ls.readValues(ctx, &l, out.Keys)
		}
		return out, nil
	}
}

// endsWith reports whether a page is full, or has used up its time.
func (l *List) endsWith(page *Result) bool {
	return len(page.Keys) == l.Limit || l.isLate() || (l.Detail != message.DetailItemSizes && page.sumSizes() >= message.MaxListedBytes)
}

// readValues sets [ListedKey.Read] for a page, with one call to each replica. It skips the keys that need a read of their own.
// A linearizable bucket needs this second round, because equal records in a listing do not prove a commit.
func (ls *Lister) readValues(ctx context.Context, l *List, keys []ListedKey) {
	names := make([]string, len(keys))
	for i := range keys {
		names[i] = keys[i].Name
	}
	for i, got := range ls.reader.GetPage(ctx, l.Sweep.ChooseOptions(l.Options), l.Bucket, names) {
		keys[i].Read = got
	}
}

// chooseNextCount returns how many names to request for the missing keys of a page, after a request for asked names has
// found too few. Tombstones take up room in the replies but not on the page. The count allows for several times the share of
// tombstones that the last request met, so it is small after a few of them, and grows quickly in a long run.
func chooseNextCount(asked, found, missing int) int {
	return min(max(namesGrowth*asked*missing/max(found, missing), missing), message.MaxList)
}

// listPage appends the keys after out.Next to out, and advances out.Next. more reports whether further keys
// follow. It examines about count names.
func (ls *Lister) listPage(ctx context.Context, p quorum.Plan, l List, b bucket.Entry, count int, out *Result) (more bool, err error) {
	// In a linearizable bucket, a new key is first added to a replicated log, and then moved to the data.
	// Read the log first, so that a key which moves between the two reads shows in both. In the opposite
	// order, it could show in neither.
	pending, err := ls.listPending(ctx, p, l, &b, out.Next)
	if err != nil {
		return false, err
	}
	names, more, err := ls.fetchMerged(ctx, p, l, b, count, out.Next, pending)
	if err != nil {
		return false, err
	}
	for len(names) > 0 {
		batch := names[:min(len(names), maxConcurrentReads)]
		names = names[len(batch):]
		if err := ls.readDiffering(ctx, l, batch, b.HasHomes); err != nil {
			return false, err
		}
		for i, m := range batch {
			if isDisputed := m.isDisputed(&b); l.includesKey(m.Presence, isDisputed) {
				out.Keys = append(out.Keys, ListedKey{
					Presence: m.Presence, Name: m.Name, Size: m.Size, Read: ls.readListed(ctx, &l, &b, &m), IsDisputed: isDisputed,
				})
			}
			out.Next = m.Name
			if len(out.Keys) == l.Limit {
				return more || len(names) > 0 || i < len(batch)-1, nil
			}
		}
		if l.isLate() && slices.ContainsFunc(names, func(m MergedName) bool { return !m.Agreed }) {
			return true, nil
		}
	}
	return more, nil
}

// fetchMerged fetches about count names that follow after, and merges them with the pending ones. In a query, the names are positions.
func (ls *Lister) fetchMerged(
	ctx context.Context, p quorum.Plan, l List, b bucket.Entry, count int, after string, pending message.ListReply,
) (names []MergedName, more bool, err error) {
	l.Limit = count
	lists, covered, err := ls.fetchLists(ctx, p, l, b, after, nil)
	if err == nil && b.HasHomes && b.IsMigrating() {
		err = l.checkMigrated(lists)
	}
	if err != nil {
		return nil, false, err
	}
	names, more = Merge(append(lists, NodeList{ListReply: pending}), l.Reverse, func(from kv.NodeID, name string) bool {
		if l.Index != nil {
			_, name, _ = index.SplitPosition(name)
		}
		return covered.countsFor(from, p.View.Partition(kv.Key{Bucket: l.Bucket, Name: name}.Hash()))
	})
	return names, more, nil
}

func (m *MergedName) isDisputed(b *bucket.Entry) bool { return !m.Agreed && m.IsShown && !b.HasHomes }

// readListed returns what a read of a key would return, or nil if the listing does not show that.
func (ls *Lister) readListed(ctx context.Context, l *List, b *bucket.Entry, m *MergedName) *read.GetResult {
	if !m.Agreed || m.Record == "" || b.HasHomes {
		return nil
	}
	record, err := kv.DecodeRecord([]byte(m.Record))
	if err != nil {
		return nil
	}
	got, err := ls.reader.GetFromRecord(ctx, kv.Key{Bucket: l.Bucket, Name: m.Name}, b.Policy(), record, m.Reap)
	if err != nil {
		return nil
	}
	return &got
}

// SeesPending reports whether key listings show a new key as soon as its write is committed, in a
// linearizable bucket.
//
// At that point the write may exist only in a replicated log, so the listing must know where to find the log.
// It does if the log is stored in the key's own record, or if the whole bucket has a single log.
func SeesPending(key kv.Key) bool { return key.Log() == key.Own() || kv.IsOneGroup(key.Bucket) }

// listPending returns the keys of a linearizable bucket that have writes which are committed, but not yet
// applied to the data. It finds them in the bucket's replicated log, so it works only for buckets with a
// single log for all keys. Each key is marked as uncertain, which makes the listing read the key to see
// whether it exists.
func (ls *Lister) listPending(ctx context.Context, p quorum.Plan, l List, b *bucket.Entry, after string) (message.ListReply, error) {
	if !kv.IsOneGroup(l.Bucket) || !read.ReadsAtomically(b, l.Options) {
		return message.ListReply{}, nil
	}
	log := kv.Key{Bucket: l.Bucket, Name: "-"}.Log()
	found, err := ls.reader.Collect(ctx, p, read.Request{Key: log, Need: l.R})
	if err != nil {
		return message.ListReply{}, err
	}
	var reply message.ListReply
	wanted := l.selectNames(after)
	for _, pending := range found.Merged.Pending() {
		if name := pending.Of(log).Name; wanted.Covers(name) {
			reply.Names = append(reply.Names, message.NameState{Name: name, Presence: message.Presence{}.Uncertain()})
		}
	}
	slices.SortFunc(reply.Names, func(a, b message.NameState) int { return message.CompareNames(a.Name, b.Name, l.Reverse) })
	reply.Names = slices.Compact(reply.Names)
	return reply, nil
}

// includesKey reports whether a key in the state s belongs in the listing.
func (l *List) includesKey(s message.Presence, isDisputed bool) bool {
	if l.Siblings {
		return s.Values > 1
	}
	return l.Removed || !s.IsAbsent() || (l.PartlyRemoved && isDisputed)
}

// namesPerNode returns how many names to request from each node: slightly more than its average share of the page.
func namesPerNode(p quorum.Plan, l List) int {
	if kv.SharesGroup(l.Bucket, l.findSharedPrefix()) { // each replica has all keys
		return l.Limit
	}
	return min(l.Limit, l.Limit*l.N*5/4/len(p.View.Members())+16)
}

// fetchLists requests a list of key names from enough nodes to give a read quorum to each partition that can hold such names.
// It leaves out the nodes for which isExcluded, which may be nil, returns true.
func (ls *Lister) fetchLists(
	ctx context.Context, p quorum.Plan, l List, b bucket.Entry, after string, isExcluded func(kv.NodeID) bool,
) ([]NodeList, *coverage, error) {
	locality := ls.pool.Locality(p.View)
	planAt := func(at ring.Partition) quorum.Plan {
		return quorum.NewPartitionPlan(p.View, at, l.N).WithFactors(l.Factors)
	}
	first, end := bucket.PrefixPartitions(l.Bucket, l.findSharedPrefix(), p.View.Partitions(), p.View.Partition)
	covered := newCoverage(first, end, planAt, l.R, func(ids []kv.NodeID) { ls.pool.Latencies.Sort(ids, locality.Class) })
	req := l.selectNames(after)
	req.N, req.Limit, req.At = max(l.N, planAt(0).MaxN), namesPerNode(p, l), ls.pool.Clock.Now()
	req.LastWriteWins, req.Detail, req.ConfirmAbsence = b.Policy() == bucket.LWW, l.Detail, l.ConfirmAbsence && b.HasHomes
	covered.excludeNodes(isExcluded)
	covered.callsAll = l.Sweep != nil
	lists, err := ls.collectLists(ctx, p, req, covered, l.Sweep)
	if err != nil {
		return nil, nil, err
	}
	if state, at := covered.progress(); state == quorum.Lost {
		return nil, nil, l.explainShortfall(ctx, planAt(at), covered.tallyOf(at))
	}
	l.Sweep.recordListing(covered, p)
	return lists, covered, nil
}

// collectLists sends req to the nodes that covered chooses, until every partition has its quorum or one cannot get it.
//
// The cost of a listing varies too much for the latency estimates of reads. A node is therefore late once it has taken
// [fanout.HedgeCap] more than twice as long as the others. The listing then hedges, within a budget of 5% of all listings. After a
// longer silence, it calls further nodes regardless of that budget.
//
// A sweep also waits for the nodes that its quorums do not need. If the others were slow too, the whole cluster is
// overloaded, so it waits longer.
func (ls *Lister) collectLists(
	ctx context.Context, p quorum.Plan, req message.ListRequest, covered *coverage, sweep *Sweep,
) (lists []NodeList, err error) {
	calls, roundTrip := fanout.NewCalls[kv.NodeID, message.ListReply](ls.pool, len(covered.nodes)), ls.pool.RoundTripAcross()
	hedge, rescue := ls.pool.AcquireTimer(fanout.HedgeCap+roundTrip), ls.pool.AcquireTimer(fanout.RescueDelay(ctx, roundTrip))
	defer ls.pool.ReleaseTimer(hedge)
	defer ls.pool.ReleaseTimer(rescue)
	silent, begun := make([]openCall, 0, 2*kv.MaxN), time.Now()
	callNodes := func(ids []kv.NodeID) {
		for _, id := range ids {
			silent = append(silent, openCall{id, time.Now()})
			calls.Go(id, func() (message.ListReply, error) { return ls.fetchPatiently(ctx, p, id, req, sweep) })
		}
	}
	ls.hedgeBudget.Earn(1)
	for {
		callNodes(covered.nextNodes())
		state, _ := covered.progress()
		covered.extendWait(state, func() { rescue.Reset(chooseSweepWait(ctx, time.Since(begun), roundTrip)) })
		if state == quorum.Lost || (state == quorum.Reached && !sweep.awaitsReplies(covered, ls.pool.Cluster.Alive)) {
			ls.observeUnanswered(silent)
			return lists, nil
		}
		select {
		case a := <-calls.Results:
			ls.noteWait(ctx, silent, begun)
			silent = slices.DeleteFunc(silent, func(c openCall) bool { return c.node == a.From })
			if stale := message.NewerView(p, a.Err); stale != nil {
				return nil, stale
			}
			covered.recordReply(a.From, a.Value.OutOfSync, a.Err)
			if a.Err == nil {
				lists = append(lists, NodeList{a.Value, a.From})
			}
			hedge.Reset(fanout.HedgeCap + roundTrip + time.Since(begun))
		case <-hedge.C:
			if len(calls.Results) == 0 && covered.mayHedge() && ls.hedgeBudget.Spend(1) {
				ls.pool.Counters.Hedges.Add(1)
				callNodes(covered.chooseHedges())
			}
		case <-rescue.C:
			covered.late = true
		case <-ctx.Done():
			ls.noteWait(ctx, silent, begun)
			covered.handleDeadline()
		}
	}
}

// fetchPatiently is fetchNames, but a sweep calls a node again that was too busy to take the request.
func (ls *Lister) fetchPatiently(
	ctx context.Context, p quorum.Plan, from kv.NodeID, req message.ListRequest, sweep *Sweep,
) (message.ListReply, error) {
	const attempts, delay = 8, 50 * time.Millisecond
	for attempt := 1; ; attempt++ {
		reply, err := ls.fetchNames(ctx, p, from, req)
		if sweep == nil || attempt == attempts || !errors.Is(err, message.ErrOverloaded) || ls.pool.Sleep(ctx, delay) != nil {
			return reply, err
		}
	}
}

// chooseSweepWait returns how long a sweep waits for further nodes, after its quorums have taken the given time.
func chooseSweepWait(ctx context.Context, took, roundTrip time.Duration) time.Duration {
	wait := fanout.RescueDelay(ctx, roundTrip) + 2*max(took-roundTrip, 0)
	if deadline, ok := ctx.Deadline(); ok { // the listing may still have keys to read
		return min(wait, time.Until(deadline)/2)
	}
	return wait
}

// openCall is a request for names that has no reply yet.
type openCall struct {
	node kv.NodeID
	sent time.Time
}

// observeUnanswered counts the calls that a listing has abandoned against their nodes, so that later listings and reads try
// those nodes last. A call that has only just been sent says nothing about its node.
func (ls *Lister) observeUnanswered(silent []openCall) {
	for _, c := range silent {
		if took := time.Since(c.sent); took >= fanout.HedgeCap {
			ls.pool.Latencies.Observe(c.node, took, false)
		}
	}
}

// noteWait attributes the time since begun to the first of the nodes that had not replied.
func (ls *Lister) noteWait(ctx context.Context, silent []openCall, begun time.Time) {
	if len(silent) > 0 {
		ls.pool.EndWait(ctx, silent[0].node, begun)
	}
}

func (ls *Lister) fetchNames(ctx context.Context, p quorum.Plan, from kv.NodeID, req message.ListRequest) (message.ListReply, error) {
	return fanout.Call(p, func(f message.Fence) (message.ListReply, error) {
		req.Fence = f
		return ls.pool.Replicas.Names(ctx, from, req)
	})
}

// ShortfallError returns the error for a listing in which too few replicas of a partition have replied.
func ShortfallError(ctx context.Context, p quorum.Plan, t *quorum.Tally) error {
	e := p.ShortfallError(message.ShortfallCode(ctx), t)
	e.R = t.Need()
	e.Message = fmt.Sprintf("too few replicas of one partition replied: %s", p.DescribeTally(t))
	for _, id := range t.Owners() {
		v, _ := t.VoteOf(id)
		if kvErr, ok := errors.AsType[*kv.Error](v.Reason); ok && kvErr.Code == kv.CodeNotReady {
			e.Code, e.RetryAfter = kv.CodeNotReady, max(e.RetryAfter, kvErr.RetryAfter)
		}
	}
	return e
}

// readDiffering concurrently reads each key that the replicas have listed differently, and records which data the key
// really holds.
//
// homed means that the bucket is linearizable. The read then looks for collections even if no replica listed
// any, because listings miss items that are committed but not yet applied.
func (ls *Lister) readDiffering(ctx context.Context, l List, names []MergedName, homed bool) error {
	var reads errgroup.Group
	for i := range names {
		if m := &names[i]; !m.Agreed {
			key, hasItems := kv.Key{Bucket: l.Bucket, Name: m.Name}, m.Items != 0 || homed
			reads.Go(func() error {
				return l.Sweep.Run(l.Options, func(o message.Options) (err error) {
					m.Presence, err = ls.readPresence(ctx, o, key, hasItems)
					return err
				})
			})
		}
	}
	return reads.Wait()
}

// readPresence reads which kinds of data (value, set, hash, and so on) a key holds. It looks for collections
// only if the argument items is true.
func (ls *Lister) readPresence(ctx context.Context, o message.Options, key kv.Key, items bool) (s message.Presence, err error) {
	got, err := ls.reader.Get(ctx, read.Get{Options: o, Key: key, NoValues: true})
	if s.Values = len(got.Values); err != nil || !items {
		return s, err
	}
	kinds, err := ls.reader.KindsOf(ctx, o, key)
	for _, kind := range kinds {
		if kind == 0 {
			s.Values = max(s.Values, 1)
			continue
		}
		s = s.With(kind, true)
	}
	return s, err
}
