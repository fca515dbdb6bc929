package reap

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/reap/pledge"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// pass holds the state of one garbage collection scan over the due records of a partition.
type pass struct {
	*Reaper
	Result

	partition uint16
	schedule  *schedule
	pending   []candidate
	leaf      leafCandidates
	own       kv.Record // the main record of ownKey, cached because each element of that key's collections needs its expiry
	ownKey    kv.Key
	// young counts the consecutive records that the scan found too new to remove, among those that
	// deduplicate the increments of one counter. youngOf is that counter's key. After [maxYoungReceipts] such
	// records, the scan skips the rest.
	young     int
	youngOf   kv.Key
	nextDue   time.Time     // earliest time at which another record of the span may become ready for collection
	sleepDebt time.Duration // how long the scan still has to sleep to obey the rate limit
	err       error         // most recent error
	left      []uint64      // digests of the first [MaxItems] records that were due but not collected
	// failedWitnesses holds the members that are sent no further numbers, because each attempt could take a whole timeout.
	failedWitnesses []kv.NodeID

	// unfinished lists the span's log records with pending writes. hasNoHome says that a home has failed to finish one.
	unfinished []kv.Key
	hasNoHome  bool

	linksDigest uint64 // digest of the links when the scan began
	holds       []hold // the positions for which the span's garbage waits

	counted          Result // the part of the result that [Stats] include
	uncountedRecords int    // scanned records that they do not include yet
}

// candidate is a record that is ready for garbage collection, with the time of its oldest tombstone, if it
// has one.
type candidate struct {
	Item

	deleted time.Time
	blocked bool // the record must stay while other records, such as the key's collection items, depend on it
}

// leafCandidates buffers records that look ready for garbage collection, until the scan knows whether other
// records depend on them. For example, a deleted set's tombstone must stay as long as any of the set's
// elements does. The elements come later in the same Merkle tree leaf, so the buffer is emptied at the end of
// each leaf.
type leafCandidates struct {
	number uint8
	list   []*candidate
	byKey  map[kv.Key]*candidate
}

// noteItem takes the key of a scanned record, and cancels the removal of any buffered record that it depends
// on. An element of a collection, such as a hash field, needs its key's tombstone or expiry. A record that
// deduplicates an increment needs its counter.
func (l *leafCandidates) noteItem(item kv.Key) {
	if c := l.byKey[item.Own()]; c != nil && c.removesKeyState() {
		if c.sparesItems {
			c.Cut = keepRecord
		} else {
			c.blocked = true
		}
	}
	if of, _, ok := item.Received(); ok && l.byKey[of] != nil {
		l.byKey[of].blocked = true
	}
}

// maxHeld limits how many removable records the scan holds back while it looks for records that depend on
// them, such as the elements of a deleted set. That search covers one Merkle tree leaf, which may have
// millions of records. At the limit, the scan proposes the removals early. That is safe, because every member
// repeats the check before it agrees.
const maxHeld = 16 * MaxItems

func (l *leafCandidates) add(c *candidate) {
	if l.byKey == nil {
		l.byKey = make(map[kv.Key]*candidate)
	}
	l.list, l.byKey[c.Key] = append(l.list, c), c
}

// needsSpan reports whether a span may hold records on which a buffered one depends.
func (l *leafCandidates) needsSpan(b bounds) bool {
	if b.endsBefore(position{l.number, kv.Key{Kind: 1}}) {
		return false
	}
	return slices.ContainsFunc(l.list, func(c *candidate) bool {
		for kind := range kv.ItemKinds() {
			if !c.blocked && (kind == kv.ItemReceipt || c.removesKeyState()) && b.mayHoldItems(position{l.number, c.Key}.beforeItems(kind)) {
				return true
			}
		}
		return false
	})
}

// scanRecords queues the partition's garbage. It collects full rounds immediately, and leaves the rest in p.pending.
func (p *pass) scanRecords(ctx context.Context) {
	for i, now := 0, p.Now(); ctx.Err() == nil; {
		b, due, ok := p.schedule.getSpan(i)
		if !ok || b.after.leaf > p.leaf.number {
			p.finishLeaf()
		}
		if !ok {
			return
		}
		if due.After(now) && !p.leaf.needsSpan(b) && !slices.ContainsFunc(p.schedule.getHolds(i), p.isReleased) {
			i = p.schedule.leaveSpan(i)
			continue
		}
		seen := p.scanSpan(i, b)
		i = p.schedule.leaveSpan(i)
		p.finishWrites(ctx)
		for len(p.pending) >= MaxItems {
			p.runBatch(ctx, []*pass{p})
		}
		p.addStats(p)
		p.throttle(ctx, seen)
		now = p.Now()
	}
	p.pending, p.err = nil, ctx.Err()
	p.schedules.drop(p.partition) // it no longer covers the queued records
}

// finishWrites has the pending writes applied that the scan has found. If their home has died and the group is idle, they would
// otherwise stay forever, along with the data that they delete. After one failure, the rest wait for the next pass.
//
// So do all in the first cycle. A home that begins before the other nodes are up cannot compare its data with theirs, and must then
// read each key from a quorum.
func (p *pass) finishWrites(ctx context.Context) {
	for _, log := range p.unfinished {
		p.hasNoHome = p.hasNoHome || p.isStarting.Load() || p.FinishWrites(ctx, log) != nil
	}
	p.unfinished = nil
}

// These errors stop the scan of a span.
var (
	errSpanEnd  = errors.New("the span has ended")
	errSpanFull = errors.New("the span must be split")
)

// scanSpan examines the records of span i, or as many as one span should have. It returns their number.
// Garbage collection and rate limiting happen between the calls.
func (p *pass) scanSpan(i int, b bounds) (seen int) {
	p.schedule.beginScan(i, p.Now())
	p.ownKey, p.young, p.nextDue, p.holds = kv.Key{}, 0, time.Time{}, nil // the new due time must not rest on an earlier read
	last, limit := b.after, p.schedule.getSpanLimit()
	err := p.Local.Scan(p.partition, b.after.key, func(key kv.Key, r kv.Record, digest uint64) error {
		at := positionOf(key)
		switch {
		case b.endsBefore(at):
			return errSpanEnd
		case seen == limit:
			return errSpanFull
		}
		last = at
		seen++
		p.examineRecord(at, r, digest)
		if p.young == maxYoungReceipts {
			last.key = lastReceipt(key)
			return errSpanFull
		}
		return nil
	})
	switch {
	case errors.Is(err, errSpanFull):
		if last != b.last && !b.endsBefore(last) {
			p.schedule.splitSpan(i, last)
		}
	case err != nil && !errors.Is(err, errSpanEnd):
		p.err, p.nextDue = fmt.Errorf("scan: %w", err), immediately()
	}
	p.uncountedRecords += seen
	p.schedule.endScan(i, seen, p.nextDue, p.holds)
	return seen
}

// examineRecord makes a record a candidate if any part of it is due for garbage collection.
func (p *pass) examineRecord(at position, r kv.Record, digest uint64) {
	key := at.key
	if at.leaf != p.leaf.number {
		p.finishLeaf()
		p.leaf.number = at.leaf
	}
	if key.Kind != 0 {
		p.leaf.noteItem(key)
	} else {
		p.schedule.noteExpiry(at.leaf, &r)
	}
	if len(r.Pending()) > 0 && p.FinishWrites != nil {
		p.unfinished, p.nextDue = append(p.unfinished, key), earlierOf(p.nextDue, p.Now().Add(p.getRescanDelay()))
	}
	s := p.newSubject(key, r)
	if key.Kind != 0 && key.Kind != kv.ItemReceipt {
		var err error
		if s.own, err = p.getOwnRecord(key); err != nil {
			p.err, p.nextDue = fmt.Errorf("read the key's own record for %v: %w", key, err), immediately()
			return
		}
	}
	it, ok := p.evaluateBusy(s, p.Now())
	p.countYoungReceipt(key, ok)
	if erasure, hasData := p.planErasure(s); hasData && !it.OnlyForgets { // it is too early, or an upgrade must finish first
		p.nextDue = earlierOf(p.nextDue, erasure.Due)
	}
	if !ok {
		p.nextDue = earlierOf(p.nextDue, p.Rules.nextDue(s, p.Now()))
		return
	}
	if it.Digest = digest; !p.holdRecord(s) {
		p.addCandidate(it, r)
	}
}

// addCandidate queues the garbage of the record r, or buffers it if other records may depend on it.
func (p *pass) addCandidate(it Item, r kv.Record) {
	c := candidate{Item: it}
	for _, v := range r.Live {
		if v.Value.Kind == kv.KindTombstone && slices.Contains(it.Drop, v.Dot) {
			c.deleted = earlierOf(c.deleted, v.Value.Stamp.Time())
		}
	}
	if it.removesKeyState() || it.IsCounter {
		if p.leaf.add(&c); len(p.leaf.list) >= maxHeld {
			p.finishLeaf()
		}
		return
	}
	p.pending = append(p.pending, c)
}

// maxYoungReceipts limits the scan of a counter's receipts (records that deduplicate retried increments).
// After this many in a row are too new to remove, the scan skips the rest, which are even newer. A busy
// counter can have a million receipts.
const maxYoungReceipts = 64

// countYoungReceipt tracks when the scan can skip the rest of a counter's receipts, the records that
// deduplicate its increments. It counts the consecutive receipts that are too new to garbage-collect. due is
// true if the scanned record is old enough, which resets the count.
func (p *pass) countYoungReceipt(key kv.Key, due bool) {
	of, _, ok := key.Received()
	switch {
	case !ok || due:
		p.young = 0
	case of != p.youngOf:
		p.young, p.youngOf = 1, of
	default:
		p.young++
	}
}

// lastReceipt returns a key at which the scan can resume to skip the rest of a counter's receipts, the
// records that deduplicate its increments. The argument is the key of any of those receipts.
func lastReceipt(key kv.Key) kv.Key {
	of, id, _ := key.Received()
	for i := range id {
		id[i] = 0xff
	}
	return of.Receipt(id)
}

// getOwnRecord returns the record of the parent key of a collection item.
func (p *pass) getOwnRecord(item kv.Key) (kv.Record, error) {
	if key := item.Own(); key != p.ownKey {
		r, err := p.Local.Get(p.partition, key)
		if err != nil {
			return kv.Record{}, err
		}
		p.own, p.ownKey = r, key
	}
	return p.own, nil
}

// finishLeaf is called when the scan leaves a Merkle tree leaf. It queues the leaf's buffered records for
// garbage collection, except those on which other records turned out to depend.
func (p *pass) finishLeaf() {
	for _, c := range p.leaf.list {
		if !c.blocked {
			p.pending = append(p.pending, *c)
		}
	}
	p.leaf = leafCandidates{}
}

// takeJob removes up to [MaxItems] queued records that need the same members, and returns the job of collecting them.
func (p *pass) takeJob(r roster) *job {
	j := &job{pass: p, participants: r.listParticipants(p.partition, p.pending[0].Item)}
	fits := make(map[string]bool)
	var rest []candidate
	for _, c := range p.pending {
		if _, known := fits[c.Key.Bucket]; !known {
			fits[c.Key.Bucket] = slices.Equal(r.listParticipants(p.partition, c.Item), j.participants)
		}
		if fits[c.Key.Bucket] && len(j.candidates) < MaxItems {
			j.candidates = append(j.candidates, c)
		} else {
			rest = append(rest, c)
		}
	}
	p.pending = rest
	return j
}

// finishJob adds the outcome of a job to the result of the pass.
func (p *pass) finishJob(j *job, v ring.View) {
	if j.err != nil {
		p.err = j.err
		p.Refused++
	}
	for _, c := range j.candidates {
		if j.err != nil || !slices.ContainsFunc(j.round.Items, func(it Item) bool { return it.Key == c.Key }) {
			p.noteLeftBehind(c)
			p.noteAvoidableWait(c.Key.Bucket, v)
		} else {
			p.credit = min(p.credit+minSpanRecords, maxCredit)
		}
		if r, err := p.Local.Get(p.partition, c.Key); err != nil || !r.Absent() { // it may need another round
			p.schedule.markDue(positionOf(c.Key), immediately())
		} else {
			p.schedule.noteRemoval(positionOf(c.Key))
		}
	}
}

// noteAvoidableWait records the bucket if its garbage waits only for members that replicas_only would leave out.
func (p *pass) noteAvoidableWait(name string, v ring.View) {
	e, _ := p.Buckets().Get(name)
	isReplica := func(id kv.NodeID) bool { return v.Owns(id, ring.Partition(p.partition), max(e.N, pledge.Anchors)) }
	if !e.HasHomes && !e.ReplicasOnly && len(p.Missing) > 0 && !slices.ContainsFunc(p.Missing, isReplica) {
		p.Avoidable = addBuckets(p.Avoidable, name)
	}
}

// maxReportedBuckets limits [Result.Avoidable], because a cluster can have any number of buckets without properties.
const maxReportedBuckets = 8

func addBuckets(list []string, names ...string) []string {
	list = append(list, names...)
	slices.Sort(list)
	list = slices.Compact(list)
	return list[:min(len(list), maxReportedBuckets)]
}

// noteLeftBehind records that a due record was not collected. That is normal for one pass: a client may have just
// rewritten an expired key, or the value may not be due yet by another member's clock.
func (p *pass) noteLeftBehind(c candidate) {
	if len(c.Trims) > 0 {
		return // a trim normally waits several passes for receipts to expire
	}
	p.Oldest = earlierOf(p.Oldest, c.deleted)
	p.Stuck = p.Stuck || slices.Contains(p.leftBehind[p.partition], c.Digest)
	if len(p.left) < MaxItems {
		p.left = append(p.left, c.Digest)
	}
}

func (p *pass) markMissing(id kv.NodeID) {
	if !slices.Contains(p.Missing, id) {
		p.Missing = append(p.Missing, id)
	}
}

// maxCredit limits how many records are examined at full speed after the garbage has run out.
const maxCredit = 1 << 16

// throttle sleeps as needed to examine at most Rate records per second. Each collected record exempts a span's worth of
// records from that limit, so that the scan keeps up with any rate of garbage.
func (p *pass) throttle(ctx context.Context, seen int) {
	exempt := min(seen, p.credit)
	p.credit -= exempt
	p.sleepDebt += time.Duration(seen-exempt) * time.Second / time.Duration(p.Rate)
	if p.sleepDebt >= minSleep {
		_ = deadline.Sleep(ctx, p.sleepDebt)
		p.sleepDebt = 0
	}
}

// round tracks the first phase of a garbage collection round, in which every participant must agree to remove the
// proposed records.
//
// The members may agree in any order. But agreeing is costly: the member raises its round number, and so rejects all
// replication messages in flight, which carry the old number. The reaper therefore asks itself first, then the member
// that is likely to refuse, if there is one, and only then all the others concurrently. A refusal ends the round.
type round struct {
	Request

	members []kv.NodeID // starting with the reaper
	doubted kv.NodeID   // the member that made the previous round fail, or 0
	replied map[kv.NodeID]bool
}

// newRound returns a garbage collection round that this node leads.
func newRound(self kv.NodeID, participants []kv.NodeID, req Request) *round {
	return &round{Request: req, members: listMembers(self, participants), replied: make(map[kv.NodeID]bool)}
}

// listMembers returns the members that a round asks: self first, then the other participants.
func listMembers(self kv.NodeID, participants []kv.NodeID) []kv.NodeID {
	list := []kv.NodeID{self}
	for _, id := range participants {
		if id != self {
			list = append(list, id)
		}
	}
	return list
}

// nextMembers returns the members to ask now. It returns none if all members have replied or no items are left.
func (r *round) nextMembers() []kv.NodeID {
	waiting := slices.DeleteFunc(slices.Clone(r.members), func(id kv.NodeID) bool { return r.replied[id] })
	switch {
	case len(r.Items) == 0:
		return nil
	case len(r.replied) == 0:
		return waiting[:1]
	case slices.Contains(waiting, r.doubted):
		return []kv.NodeID{r.doubted}
	}
	return waiting
}

// handleReply processes one member's vote on the records that it was asked about. Other members may have declined some
// of those records in the meantime.
//
// Records that the member did not confirm are dropped from the proposal. So are the counter subtotals that
// the member still increments. The proposal only shrinks, so the earlier members need not vote again.
func (r *round) handleReply(from kv.NodeID, asked []Item, reply Reply) error {
	if reply.Refusal != 0 {
		return &RefusedError{Reason: reply.Refusal, Number: reply.Number}
	}
	if len(reply.Done) != len(asked) {
		return fmt.Errorf("reply has %d results for %d items", len(reply.Done), len(asked))
	}
	agreed := make(map[kv.Key]bool, len(asked))
	for i, it := range asked {
		agreed[it.Key] = reply.Done[i]
	}
	left := make([]Item, 0, len(r.Items))
	for _, it := range r.Items {
		if it, ok := it.withoutTotals(reply.ActiveActors); ok && agreed[it.Key] {
			left = append(left, it)
		}
	}
	r.Items = left
	r.replied[from] = true
	return nil
}

// isConfirmed reports whether all members have agreed to garbage-collect the records in r.Items, and there is
// at least one such record.
func (r *round) isConfirmed() bool { return len(r.replied) == len(r.members) && len(r.Items) > 0 }

// RefusedError reports that a member refused to take part in a round of garbage collection.
type RefusedError struct {
	Reason Refusal
	Number uint64 // number of the latest garbage collection round that the member knows of
}

// Error describes the refusal.
func (e *RefusedError) Error() string {
	return fmt.Sprintf("refused at reap number %d: %v", e.Number, e.Reason)
}
