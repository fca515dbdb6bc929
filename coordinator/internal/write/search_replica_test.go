package write

import (
	"bytes"
	"cmp"
	"context"
	"math/bits"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/coordtest"
	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
	"github.com/starling-kv/starling/vclock"
)

// attemptGap is the time between two attempts of a history.
const attemptGap = 10 * time.Millisecond

func timeOfAttempt(n int) time.Time { return baseTime.Add(time.Duration(n) * attemptGap) }

// At endOfHistory, all expiries have passed except for renewals and the default TTL.
var endOfHistory = baseTime.Add(time.Second)

// ttl returns how long after an attempt its expiry passes, or 0 if it sets none.
func (k kind) ttl() time.Duration {
	switch {
	case k.is("ET"):
		return attemptGap / 2
	case k.is("F"):
		return 3 * attemptGap / 2
	case k.is("RU"):
		return time.Hour
	}
	return 0
}

// contents are a replica's records for the key. Equal contents share one value, which lets the search remember merges.
type contents struct {
	own      kv.Record
	receipts [maxSearchWrites]kv.Record // by write; for a new member, its item

	number uint32
	views  map[time.Time]view
	later  []replica // see [search.checkLaterChanges]
	// isAsymmetric is set if a merge had these contents as its result, but others with its arguments swapped.
	isAsymmetric bool
}

// view is what clients see. Write number i has the value or amount 4 to the power of i, so a sum shows its terms.
type view struct {
	shown, doubled set
	stored         set // the writes whose values the record holds, visible or not
	single         set // the writes in the one value that a counter's client gets
}

// searchCluster runs attempts on a real [Writer], and plays its store and the other replicas.
type searchCluster struct {
	message.Cluster
	Reader

	t        *testing.T
	writer   *Writer
	bucket   bucket.Entry
	plan     quorum.Plan
	empty    replica
	interned map[string]*contents
	merges   map[uint64]*contents
	encoded  []byte
	run      *attemptRun
}

// attemptRun holds the arguments and the results of one attempt.
type attemptRun struct {
	write          *searchWrite
	number         int
	isFirst        bool
	renewsKey      bool
	isUnanimous    bool // all replicas that reply hold found
	at             time.Time
	delay          time.Duration // how long before at the first read began; a later read then reaches no other replica
	ttl            time.Duration // unless it is zero, it replaces the TTL that the write's type or renewsKey implies
	found, held    replica
	clientRead     replica // the source of the context, if that is not found
	majority       replica // a write-back adds to it
	mine, newActor vclock.Actor
	withdrawn      vclock.Dot // the lock that the attempt withdraws, if any
	reads          int
	isSubmitted    bool

	result *contents
	actor  vclock.Actor
	reply  vclock.Token
}

func newSearchCluster(t *testing.T, b bucket.Entry, oldest release.Number) *searchCluster {
	t.Helper()
	c := &searchCluster{t: t, bucket: b, interned: make(map[string]*contents), merges: make(map[uint64]*contents)}
	c.empty = replica{contents: c.intern(contents{})}
	c.plan = quorum.NewPartitionPlan(coordtest.View(t, coordtest.Layout(t, 1, nil, coordtest.Members(3)...)), 0, 3)
	pool := fanout.NewPool(fanout.Config{
		Self: 1, Cluster: c, Local: searchStore{cluster: c}, Replicas: searchPeers{},
		Defaults:      fanout.Defaults{N: 3, R: quorum.Quorum, W: quorum.Quorum, Timeout: time.Second},
		Bucket:        func(string) (bucket.Entry, error) { return b, nil },
		OldestRelease: func() release.Number { return oldest },
		Now:           c.now,
		Random:        func() uint64 { return uint64(c.run.newActor) },
	})
	t.Cleanup(pool.Close)
	c.writer = NewWriter(pool, c)
	return c
}

// now returns the time on the coordinator, which is held up during its first read, or before a write that needs none.
func (c *searchCluster) now() time.Time {
	if c.run.reads == 0 && !c.run.isSubmitted {
		return c.run.at.Add(-c.run.delay)
	}
	return c.run.at
}

// searchStore lists the items of the coordinator's replica.
type searchStore struct {
	message.Local

	cluster *searchCluster
}

func (s searchStore) Kinds(_ kv.Slot, over kv.HLC) (kinds []kv.ItemKind, known bool) {
	if s.cluster.run.held.listItems(over) != 0 {
		kinds = []kv.ItemKind{kv.ItemSet}
	}
	return kinds, true
}

// searchPeers reports all replicas as connected.
type searchPeers struct{ message.Replicas }

func (searchPeers) Connected(kv.NodeID) bool { return true }

// listItems returns the writes whose members are not older than since.
func (r *contents) listItems(since kv.HLC) (writes set) {
	for i := range r.receipts {
		if r.receipts[i].Shows(since) {
			writes |= 1 << i
		}
	}
	return writes
}

func (c *searchCluster) View() ring.View { return c.plan.View }

func (c *searchCluster) intern(r contents) *contents {
	r.own.Mine = kv.Mine{}
	c.encoded = kv.AppendRecord(c.encoded[:0], r.own)
	for i := range r.receipts {
		if r.receipts[i].Mine = (kv.Mine{}); !r.receipts[i].Absent() {
			c.encoded = kv.AppendRecord(append(c.encoded, byte(i)), r.receipts[i])
		}
	}
	if known := c.interned[string(c.encoded)]; known != nil {
		return known
	}
	if _, err := kv.DecodeRecord(kv.AppendRecord(nil, r.own)); err != nil {
		c.t.Fatalf("the record %+v is malformed: %v", r.own, err)
	}
	added := &contents{own: r.own, receipts: r.receipts, number: uint32(len(c.interned))}
	c.interned[string(c.encoded)] = added
	return added
}

func (c *searchCluster) merge(a, b replica) replica {
	pair := uint64(min(a.number, b.number))<<32 | uint64(max(a.number, b.number))
	m := c.merges[pair]
	if m == nil {
		m = c.mergeContents(a.contents, b.contents)
		m.isAsymmetric = m.isAsymmetric || m != c.mergeContents(b.contents, a.contents)
		c.merges[pair] = m
	}
	return replica{m, a.from | b.from}
}

// mergeContents merges records as a replica does, which applies each receipt to its counter.
func (c *searchCluster) mergeContents(a, b *contents) *contents {
	m := contents{own: a.own.Merge(b.own)}
	for i := range m.receipts {
		if len(a.receipts[i].Live)+len(b.receipts[i].Live) > 0 {
			m.receipts[i] = a.receipts[i].Merge(b.receipts[i])
			m.own = m.own.Honour(m.receipts[i])
		}
	}
	return c.intern(m)
}

func (c *searchCluster) forgetIDs(r *contents, before time.Time) *contents {
	forgetful := contents{own: r.own.Reaped(kv.Reaping{Forget: before}), receipts: r.receipts}
	for i, item := range r.receipts {
		forgetful.receipts[i] = item.Reaped(kv.Reaping{Forget: before})
	}
	return c.intern(forgetful)
}

func (c *searchCluster) view(r replica, at time.Time) view {
	if known, ok := r.views[at]; ok {
		return known
	}
	var v view
	production := r.own.View(c.bucket.Policy().IsLWW(), at)
	var sum int64
	for _, value := range production.Values() {
		sum += decodeValue(value)
	}
	v.shown, v.doubled = splitSum(sum)
	for _, value := range r.own.Live {
		if value.Value.Kind == kv.KindValue {
			write, _ := splitSum(decodeValue(value))
			v.stored |= write
		}
	}
	if latest, total, _ := production.Single(); total != nil {
		v.single, _ = splitSum(decodeValue(kv.Version{Value: kv.ValueOf(total)}))
	} else {
		v.single, _ = splitSum(decodeValue(latest))
	}
	if r.views == nil {
		r.views = make(map[time.Time]view)
	}
	r.views[at] = v
	return v
}

// viewItems returns the writes whose members are visible.
func (c *searchCluster) viewItems(r replica, at time.Time) set {
	return r.listItems(r.own.View(c.bucket.Policy().IsLWW(), at).Cutoff)
}

func decodeValue(v kv.Version) int64 {
	if v.Value.External {
		return int64(v.Value.Length) - kv.InlineLimit
	}
	n, _ := strconv.ParseInt(string(v.Value.Inline), 10, 64)
	return n
}

func splitSum(sum int64) (once, twice set) {
	for i := range maxSearchWrites {
		once |= set(min(1, sum>>(2*i)&3)) << i
		twice |= set(sum>>(2*i+1)&1) << i
	}
	return once, twice
}

// readToken returns the context from a read of r: by a minority, or by a majority in which one replica holds nothing.
func (c *searchCluster) readToken(r replica, isMinority bool) vclock.Token {
	found := c.buildResult(read.Request{Need: quorum.Quorum}, r, c.empty)
	if isMinority {
		found = c.buildResult(read.Request{Need: quorum.One}, r)
	}
	return vclock.Token{Seen: r.own.Clock.WithoutRetired(nil), Attempts: found.ListUnsettledAttempts()}
}

func (c *searchCluster) buildResult(q read.Request, replies ...replica) read.Result {
	found := read.Result{Plan: c.plan, Tally: c.plan.NewTally(q.Need)}
	for i, r := range replies {
		reply := read.Reply{From: kv.NodeID(i + 1), Owner: kv.NodeID(i + 1), FetchReply: message.FetchReply{Record: r.own, InSync: true}}
		if q.ItemQuery != nil {
			reply.ItemResult = new(message.ItemResult)
			for _, item := range q.ItemQuery.Items {
				reply.ItemResult.Items = append(reply.ItemResult.Items, r.receipts[c.run.findItem(item.Of(key))])
			}
			if items := r.listItems(0); len(q.ItemQuery.Counts) > 0 && items != 0 {
				count := kv.Items{Records: 1}
				for i := range items.all {
					count.Last = max(count.Last, kv.ItemsOf(r.receipts[i], 0).Last)
				}
				reply.ItemResult.Counts = []message.ItemCount{{Items: count, Known: true}}
			}
		}
		found.Replies = append(found.Replies, reply)
		found.Merge(reply)
		found.Tally.Yes(reply.From)
	}
	return found
}

// findItem returns the index in [contents.receipts] of a member or receipt.
func (run *attemptRun) findItem(k kv.Key) int {
	if k.Kind == kv.ItemReceipt {
		return run.number
	}
	amount, _ := strconv.ParseUint(k.Item, 10, 64)
	return bits.TrailingZeros64(amount) / 2
}

// Collect returns the state that the search has chosen. A write-back is needed whenever that state is not empty. Later
// reads also find what is known to be on a majority, and nothing else.
func (c *searchCluster) Collect(_ context.Context, _ quorum.Plan, q read.Request) (read.Result, error) {
	run := c.run
	switch run.reads++; {
	case run.delay > 0 && (run.reads > 1 || run.isSubmitted):
		return read.Result{}, context.DeadlineExceeded
	case run.isUnanimous:
		found := c.buildResult(q, run.found, run.found)
		found.Replies[1].Same = true
		return found, nil
	case !run.write.kind.hasMajority() || run.write.context.isBlind:
		return c.buildResult(q, run.found), nil
	case run.write.kind.is("X"): // its coordinator holds only what its client has read
	case run.reads == 1 || (run.reads == 2 && run.write.kind.is("SC")): // a mutation reads again before it confirms
		return c.buildResult(q, run.found, c.empty), nil
	}
	return c.buildResult(q, run.found, run.majority), nil
}

func (c *searchCluster) StoreOnMajority(_ context.Context, _ quorum.Plan, _ kv.Key, back read.WriteBack) error {
	written := replica{contents: c.intern(contents{own: back.Record})}
	if back.Record.Covers(c.run.found.own) {
		written.from = c.run.found.from
	}
	c.run.majority = c.merge(c.run.majority, written)
	return nil
}

func (c *searchCluster) FillKinds(_ context.Context, _ message.Options, _ kv.Key, found *read.Result) error {
	over := found.Merged.Over(kv.Instant(c.run.at.UnixMilli()))
	hasItems := func(r read.Reply) bool { return len(r.ItemResult.Counts) > 0 && r.ItemResult.Counts[0].Last >= over }
	if slices.ContainsFunc(found.Replies, hasItems) {
		found.Kinds = []kv.ItemKind{kv.ItemSet}
	}
	return nil
}

func (*searchCluster) LimitToPrompt(_ quorum.Plan, q read.Request) read.Request { return q }

func (*searchCluster) FetchBlob(_ context.Context, _ kv.Key, _ *read.Result, d vclock.Dot) (kv.Blob, error) {
	return kv.Blob{Dot: d}, nil
}

// submit takes the place of the local store.
func (c *searchCluster) submit(rep *leaderlessWrite) error {
	rep.SetSlots(c.plan)
	c.run.isSubmitted = true
	records := make([]kv.Record, 0, len(rep.Slots))
	records = append(records, c.run.held.own)
	for _, slot := range rep.Slots[1:] {
		records = append(records, c.run.held.receipts[c.run.findItem(slot.Key)])
	}
	records[0].Mine = kv.Mine{Actor: c.run.mine, Session: 1}
	return rep.assignVersion(message.SlotState{Records: records, Session: 1, InSync: true})
}

func (run *attemptRun) buildPut() message.Put {
	k, amount := run.write.kind, int64(1)<<(2*run.number)
	value, end := []byte(strconv.FormatInt(amount, 10)), run.at.Add(cmp.Or(run.ttl, k.ttl())-run.delay).UnixMilli()
	p := message.Put{Key: key, WriteID: run.write.id, FirstAttempt: run.isFirst, Token: run.write.context.token}
	switch {
	case k.is("I"):
		p.Ops = []message.Op{{Verb: message.VerbAdd, Amount: kv.Number{Whole: amount}}}
	case k.is("M"):
		p.Ops = []message.Op{{Verb: message.VerbSet, Item: kv.Item{Kind: kv.ItemSet, Name: string(value)}}}
	case k.is("K"):
		for i := range run.found.listItems(0).all {
			p.Ops = append(p.Ops, message.Op{Verb: message.VerbRemove, Item: kv.Item{Kind: kv.ItemSet, Name: strconv.Itoa(1 << (2 * i))}})
		}
	case k.is("Z"):
		p.Ops, p.WriteID = []message.Op{{Verb: message.VerbSettle}}, kv.WriteID{}
	case k.is("C"):
		p.Ops = []message.Op{{Verb: message.VerbRemove}}
	case k.is("SL"):
		p.Ops = []message.Op{{Verb: message.VerbSet, Value: value, Exclusive: k.is("L")}}
	case k.is("EFR"):
		p.Ops = []message.Op{{Verb: message.VerbExpire, Ends: end}}
	case k.is("XD"):
		p.Tombstone, p.Overwrite = true, k.is("D")
	case k.is("B"):
		p.Value, p.Overwrite = bytes.Repeat([]byte{'b'}, kv.InlineLimit+int(amount)), true
	default:
		p.Value, p.Overwrite = value, !k.is("P")
	}
	if k.is("TU") {
		p.TTL, p.Expires = message.MinTTL, end
	}
	if k.is("ISM") && run.renewsKey {
		p.TTL, p.RenewsKey = cmp.Or(run.ttl, kind('R').ttl()), true
	}
	if k.is("NL") {
		p.WriteID = kv.WriteID{}
	}
	if !k.hasMajority() {
		p.W = quorum.One
	}
	return p
}

// runAttempt runs the steps of [Writer.Coordinate] up to the fan-out, and reports whether they have made a new version.
func (c *searchCluster) runAttempt(run *attemptRun) bool {
	c.run = run
	if run.write.kind.is("EFR") && c.view(run.found, run.at).shown|c.viewItems(run.found, run.at) == 0 {
		return false // the coordinator sets no expiry on a missing key
	}
	wr := c.writer
	wr.pool.Clock = kv.NewClock(wr.pool.Now)
	p, _, err := wr.Admit(run.buildPut())
	if err != nil {
		c.t.Fatal(err)
	}
	in := wr.beginAttempt(message.ForwardRequest{Put: p, IsFirstAttempt: run.isFirst}, c.plan, &c.bucket)
	pre := wr.newPreReader(&in, c.plan)
	pre.planFirstRead(run.at)
	if !run.withdrawn.IsZero() {
		lost := &lostAttempt{claims: map[message.Item]vclock.Dot{{}: run.withdrawn}}
		pre = wr.newPreReader(new((&Replication{Request: &in}).followUp(message.VerbWithdraw, lost)), c.plan)
	}
	var rep *leaderlessWrite
	err = pre.repeatUntilAssigned(context.Background(), func() error {
		rep = wr.newLeaderlessWrite(context.Background(), &pre)
		return c.submit(rep)
	})
	if err != nil || len(rep.Changes) == 0 {
		return false
	}
	next := contents{own: run.held.own, receipts: run.held.receipts}
	for _, change := range rep.Changes {
		if change.Slot.Key.Kind == 0 {
			next.own = change.Record
		} else {
			next.receipts[run.findItem(change.Slot.Key)] = change.Record
		}
	}
	done := message.PutResult{Token: rep.token, Dot: rep.dot, WriteID: p.WriteID}
	run.actor, run.result = next.own.Mine.Actor, c.intern(next)
	run.reply = vclock.Token{Seen: rep.token.Seen, Attempts: nameOwnAttempt(&p, &done)}

	isNew := slices.ContainsFunc(next.own.Live, func(v kv.Version) bool { return v.Value.Stamp.Time().Equal(run.at) })
	return (isNew && !rep.repeated) || (run.write.kind.is("M") && run.isFirst) || !run.withdrawn.IsZero()
}
