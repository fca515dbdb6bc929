package reap

import (
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// This file extends the model to a key with collection items, expiries and increments. Each record has a
// twin, which receives the same operations and messages but is never garbage-collected. Any visible
// difference between a record and its twin is a bug.

const (
	flawNoCut     flaw = "an expiry is removed in one round"
	flawOwnFirst  flaw = "a key's own record is removed before its items"
	flawAnyEnd    flaw = "items expire by an expiry that not all members know"
	flawValueEnd  flaw = "a value's TTL overrides the key's expiry"
	flawSlowClock flaw = "expired data is removed without allowing for clock skew"
	flawByAge     flaw = "receipts are removed by age, without a round"
	flawFoldEarly flaw = "totals are combined while receipts exist"
	flawTakeOver  flaw = "totals that are still in use are combined"
)

var twinFlaws = []flaw{
	flawNoCut, flawOwnFirst, flawAnyEnd, flawValueEnd, flawSlowClock, flawByAge, flawFoldEarly, flawTakeOver,
}

// twins holds the extra state for simulations in which the key also has collection items, expiries and
// increments. In these runs, every record is compared with a twin, a copy that is never garbage-collected.
type twins struct {
	keys []kv.Key // the key itself, two collection items, and one deduplication record (receipt) per increment
	ops  []clientOp
	// expires is set if the key can expire in this run. Every operation must then see all earlier ones, as it
	// would with quorums. The model ensures that in one of two ways. If writesAll is set, each operation
	// writes to all members. Otherwise each operation first reads from all members.
	expires, writesAll bool
	// mostlyAdds is set if the run consists mostly of increments and restarts.
	mostlyAdds bool
	// noItems is set if the key has no collection items.
	noItems bool
	// isUpgraded is set if a value's TTL ends only that value.
	isUpgraded bool
}

type operation int

const (
	opSet operation = iota
	opAdd
	opRemove
	opRemoveAll // removes the key and its items
	opExpire
)

// clientOp is a client operation, which may be attempted several times.
type clientOp struct {
	op     operation
	key    kv.Key
	val    int64
	expiry int64 // expiry in Unix milliseconds; 0 means never
	id     kv.WriteID
	issued kv.HLC
}

func newTwins(t *testing.T, seed uint64, f flaw, views []ring.View) *model {
	t.Helper()
	m := newModel(t, seed, f, views)
	own := modelKey(0)
	m.twins = &twins{
		keys:    []kv.Key{own, own.Of(kv.ItemSet, "x"), own.Of(kv.ItemHash, "y")},
		expires: m.oneIn(2), writesAll: m.oneIn(2), mostlyAdds: m.oneIn(2), noItems: m.oneIn(3), isUpgraded: seed%2 == 1,
	}
	return m
}

// nextStamp returns a timestamp that is unique to the member and later than any that it has seen.
func (n *modelNode) nextStamp() kv.HLC {
	n.latest = max(n.latest+16, toHLC(n.clock()))&^15 | kv.HLC(n.id)
	return n.latest
}

// afterMerge does the follow-up work after n has merged a record from another node:
//
//   - It advances n's clock past the record's timestamps.
//   - If the record lists the attempts of a retried increment, it cancels the duplicate attempts in the
//     counter.
//   - It checks that the result looks the same as it would without garbage collection.
func (n *modelNode) afterMerge(key kv.Key) {
	at := n.slots[kv.Slot{Key: key}]
	n.latest = max(n.latest, at.record.LatestStamp(), at.twin.LatestStamp())
	if of, _, ok := key.Received(); ok {
		to := n.slots[kv.Slot{Key: of}]
		to.record, to.twin = to.record.Honour(at.record), to.twin.Honour(at.twin)
		n.slots[kv.Slot{Key: of}] = to
		key = of
	}
	n.compareTwins(key)
}

// readResult is what a client sees when it reads a record.
type readResult struct {
	n   kv.Number
	ok  bool
	end int64
}

func readRecord(r, own kv.Record, now kv.HLC) readResult {
	n, ok, err := r.WithoutEnded(true, now).Number(own.Over(now))
	if err != nil {
		return readResult{end: -1}
	}
	s := readResult{n: n, ok: ok}
	if end := own.End(); ok && end != 0 && kv.Instant(end) > now {
		s.end = end
	}
	return s
}

func (n *modelNode) compareTwins(key kv.Key) {
	now := max(n.latest, toHLC(n.clock()))
	r, own := n.slots[kv.Slot{Key: key}], n.slots[kv.Slot{Key: key.Own()}]
	if got, want := readRecord(r.record, own.record, now), readRecord(r.twin, own.twin, now); got != want {
		n.failf("node %d reads %+v for %v, but %+v without garbage collection", n.id, got, key, want)
	}
}

func (n *modelNode) compareAll() {
	for _, key := range n.twins.keys[:3] {
		n.compareTwins(key)
	}
}

// readFromAll merges the current records of all other members into this one.
func (n *modelNode) readFromAll() {
	for _, o := range n.nodes {
		n.number = max(n.number, o.number)
	}
	for _, o := range n.nodes {
		for _, key := range n.twins.keys {
			if o != n {
				o.number = n.number
				n.merge(kv.Slot{Key: key}, o.slots[kv.Slot{Key: key}])
			}
		}
	}
}

// writeToAll immediately merges this member's record at the given storage address into all other members.
func (n *modelNode) writeToAll(slot kv.Slot) {
	for _, o := range n.nodes {
		n.number = max(n.number, o.number)
	}
	for _, o := range n.nodes {
		if o != n {
			o.number = n.number
			o.merge(slot, n.slots[slot])
		}
	}
}

// attemptOp makes one attempt of a client operation. again is set for a retry.
func (n *modelNode) attemptOp(d clientOp, again bool) {
	if again && (d.id.IsZero() || n.clock().Sub(d.id.Issued()) > idWindow) {
		return
	}
	if n.twins.expires && !n.twins.writesAll {
		n.readFromAll()
	}
	if d.op != opRemoveAll {
		n.applyOp(d, again)
		return
	}
	for _, i := range []int{1, 2, 0} { // remove each existing collection item first, and the key itself last
		d.key = n.twins.keys[i]
		if i == 0 || readRecord(n.slots[kv.Slot{Key: d.key}].twin, kv.Record{}, 0).ok {
			n.applyOp(d, again)
		}
	}
}

// applyOp applies an operation to a record and to its twin, a copy that is never garbage-collected. Both get
// the same version IDs (dots).
func (n *modelNode) applyOp(d clientOp, again bool) {
	slot, own := kv.Slot{Key: d.key}, kv.Slot{Key: d.key.Own()}
	receipt := kv.Slot{Key: d.key.Receipt(d.id)}
	at, receiptCopy := n.slots[slot], n.slots[receipt]
	known := len(at.record.Attempts(d.id)) > 0 || !receiptCopy.record.Absent()
	if twin := len(at.twin.Attempts(d.id)) > 0 || !receiptCopy.twin.Absent(); known != twin {
		n.failf("node %d recognizes write %v: %v, but %v without garbage collection", n.id, d.id, known, twin)
	}
	if known || !d.id.IsZero() && d.id.Compare(at.record.IDFloor) <= 0 {
		return
	}
	stamp, minted := n.nextStamp(), n.minted
	at.twin.Mine = at.record.Mine
	for _, world := range []struct{ r, receiptCopy, own *kv.Record }{
		{&at.record, &receiptCopy.record, new(n.slots[own].record)}, {&at.twin, &receiptCopy.twin, new(n.slots[own].twin)},
	} {
		n.minted = minted
		by := kv.Author{N: 1, Stamp: stamp, Session: n.session, Mint: n.newActor, MarksTTL: n.twins.isUpgraded}
		d.applyTo(world.r, world.receiptCopy, *world.own, by, again)
	}
	n.logf("%d does %+v: %+v, or %+v", n.id, d, at.record, at.twin)
	n.slots[slot] = at
	n.replicate(slot)
	if d.op == opAdd && !d.id.IsZero() {
		n.slots[receipt] = receiptCopy
		if !slices.Contains(n.twins.keys, receipt.Key) {
			n.twins.keys = append(n.twins.keys, receipt.Key)
		}
		n.replicate(receipt)
	}
	n.compareTwins(d.key)
}

func (d clientOp) applyTo(r, receiptCopy *kv.Record, own kv.Record, by kv.Author, again bool) {
	old := *r
	if d.key.Kind == 0 {
		old = old.WithoutEnded(true, by.Stamp).Conclude(by.Stamp)
	} else {
		old = old.Before(own.Over(by.Stamp))
	}
	s := kv.Sibling{Kind: kv.KindTombstone, N: by.N, Stamp: by.Stamp, WriteID: d.id}
	switch d.op {
	case opAdd:
		next, dot, err := old.Add(kv.Number{Whole: d.val}, by)
		if err == nil {
			*r, *receiptCopy = next, receiptCopy.Receive(kv.Increment{Dot: dot, Amount: kv.Number{Whole: d.val}}, by)
		}
		return
	case opExpire:
		*r, _ = old.Expire(d.expiry, by)
		return
	case opRemove, opRemoveAll:
	case opSet:
		s.Kind, s.Inline, s.Expires = kv.KindValue, strconv.AppendInt(nil, d.val, 10), d.expiry
		s.Length, s.Checksum = uint64(len(s.Inline)), kv.Checksum(s.Inline)
	}
	old = old.Replace(func(v kv.Version) bool { return !again || v.Value.Stamp <= d.issued })
	if *r, _ = old.Put(s, nil, by.Session, by.Mint, time.Time{}); s.Expires != 0 && by.MarksTTL {
		*r = r.WithValueTTL(by.Stamp)
	}
}

// replicate sends the member's record to the other members, or at random to fallback nodes.
func (n *modelNode) replicate(own kv.Slot) {
	if n.twins.expires && n.twins.writesAll {
		n.writeToAll(own)
		return
	}
	for _, to := range n.nodes {
		slot := own
		if to == n {
			continue
		}
		if n.oneIn(5) {
			slot.Target = to.id
			to = n.randomNode()
		}
		n.offerRecord(to, slot)
	}
}

// randomOp generates a random client operation.
func (n *modelNode) randomOp() clientOp {
	w := n.twins
	d := clientOp{key: w.keys[n.rng.IntN(3)], val: 1 << n.rng.IntN(8), issued: n.nextStamp()}
	if n.retries > 0 {
		d.id = kv.NewWriteID(n.clock(), n.rng.Uint64)
	}
	if w.noItems {
		d.key = w.keys[0]
	}
	soon := n.clock().Add(time.Duration(1+n.rng.IntN(12)) * time.Second).UnixMilli()
	switch p := n.rng.IntN(20); {
	case p < 6 || w.mostlyAdds && p < 16:
		d.op = opAdd
	case p < 10:
		d.op = opSet
		if w.expires && d.key.Kind == 0 {
			d.expiry = soon
		}
	case p < 13:
		d.op = opRemove
	case p < 14:
		d.op = opRemoveAll
	default:
		d.op, d.key = opExpire, w.keys[0]
		if w.expires && !n.oneIn(3) {
			d.expiry = soon
		}
	}
	w.ops = append(w.ops, d)
	return d
}

func (m *model) stepTwins() {
	n, key := m.randomNode(), m.twins.keys[m.rng.IntN(len(m.twins.keys))]
	m.steps++
	switch p := m.rng.IntN(100); {
	case p < 45:
		m.deliverOne()
	case p < 57:
		d := n.randomOp()
		n.attemptOp(d, false)
		if m.oneIn(2) {
			m.randomNode().attemptOp(d, true)
		}
	case p < 61:
		if deeds := m.twins.ops; len(deeds) > 0 {
			n.attemptOp(deeds[len(deeds)-1-m.rng.IntN(min(4, len(deeds)))], true)
		}
	case p < 64:
		n.pullRecord(m.randomNode(), key)
	case p < 66:
		n.replayHint(key)
	case p < 70:
		n.offerRecord(m.randomNode(), kv.Slot{Key: key})
	case p < 75:
		m.convergeKey(key)
	case p < 79:
		m.runQuietPeriod(n)
	case p < 85:
		n.startRound(n.itemsOfTwins())
	case p < 87 || p < 91 && m.twins.mostlyAdds:
		n.restart()
	default:
		m.now = m.now.Add(time.Duration(m.rng.Int64N(int64(m.maxTimeStep))))
	}
}

// runQuietPeriod simulates a period with few writes, in which garbage collection can succeed. It synchronizes
// most records across the replicas, advances the clock, and starts a garbage collection round. One call in
// three does not synchronize the records that deduplicate retried increments.
func (m *model) runQuietPeriod(n *modelNode) {
	keys, skipped := m.twins.keys, m.rng.IntN(6)
	if m.oneIn(3) {
		keys = keys[:3]
	}
	for i, key := range keys {
		if i != skipped {
			m.convergeKey(key)
		}
	}
	if m.oneIn(2) {
		for _, n := range m.nodes {
			n.restart()
		}
	}
	m.now = m.now.Add(time.Duration(m.rng.IntN(20)) * time.Second)
	n.startRound(n.itemsOfTwins())
	for range 32 {
		if m.deliverOne(); m.oneIn(20) {
			m.randomNode().attemptOp(n.randomOp(), false)
		}
	}
}

// itemsOfTwins returns the records that n would now propose for garbage collection. Unlike
// [modelNode.dueItems], it also covers collection items, expiries and increments.
func (n *modelNode) itemsOfTwins() (items []Item) {
	now := n.clock()
	if n.flaw == flawSlowClock {
		now = now.Add(modelRules.Skew)
	}
	for _, key := range n.twins.keys {
		s := subject{key: key, record: n.slots[kv.Slot{Key: key}].record, own: n.slots[kv.Slot{Key: key.Own()}].record, lastWriteWins: true}
		want := digestOf(key, s.record)
		if n.flaw == flawValueEnd && key.Kind == 0 {
			s.record.Set = s.record.Without(func(v kv.Version) bool { return v.Value.Kind == kv.KindEnd })
		}
		it, ok := n.evaluateRecord(modelRules, s, now)
		if !ok {
			continue
		}
		if it.sparesItems && !n.twins.noItems {
			it.Cut = keepRecord
		}
		if n.flaw == flawSlowClock {
			it.Due = time.Time{}
		}
		if n.flaw == flawByAge && key.Kind == kv.ItemReceipt {
			at := n.slots[kv.Slot{Key: key}]
			at.record = kv.Record{}
			n.slots[kv.Slot{Key: key}] = at
			continue
		}
		if it.Digest = want; n.flaw == flawAnyEnd {
			it.OwnDigest = 0
		}
		if n.flaw == flawNoCut {
			it.Cut = 0
		}
		items = append(items, it)
	}
	return items
}

func (tx *modelTx) HasItems(_ uint16, key kv.Key, kind kv.ItemKind, prefix string) (bool, error) {
	if tx.flaw == flawFoldEarly && prefix != "" || tx.flaw == flawOwnFirst && prefix == "" {
		return false, nil
	}
	for slot, at := range tx.slots {
		if k := slot.Key; k.Own() == key && k.Kind == kind && strings.HasPrefix(k.Item, prefix) && !at.record.Absent() {
			return true, nil
		}
	}
	return false, nil
}

func (tx *modelTx) Session() uint64 {
	if tx.flaw == flawTakeOver {
		return 0
	}
	return tx.session
}

// finishTwins lets all replicas converge, and compares every record with its twin, a copy that is never
// garbage-collected.
func (m *model) finishTwins() {
	last := m.nodes[0]
	for range 2 {
		for _, key := range m.twins.keys {
			m.convergeKey(key)
		}
	}
	last.readFromAll()
	for _, n := range m.nodes {
		for _, key := range m.twins.keys {
			if _, err := kv.DecodeRecord(kv.AppendRecord(nil, n.slots[kv.Slot{Key: key}].record)); err != nil {
				m.failf("%v: %v", key, err)
			}
		}
		n.compareAll()
	}
}

// runTwins runs one seed of the model that compares each record with a copy that is never garbage-collected.
// The returned model records the first violation, if any.
func runTwins(t *testing.T, seed uint64, f flaw, views []ring.View, trace bool) *model {
	t.Helper()
	m := newTwins(t, seed, f, views)
	m.trace = trace
	for i := 0; i < modelSteps && m.violation == ""; i++ {
		m.stepTwins()
	}
	for i := 0; i < modelSteps && len(m.inFlight) > 0 && m.violation == ""; i++ {
		m.deliverOne()
	}
	if m.violation == "" {
		m.finishTwins()
	}
	return m
}

// TestTwins checks that garbage collection is invisible to clients, for keys with collection items, expiries
// and increments. It compares each record with a twin, a copy that is never garbage-collected. It takes the
// same flags as [TestModel], but runs only a tenth as many simulations, because each is slower.
func TestTwins(t *testing.T) {
	views := modelViews(t)
	var reaped, folded, resent int
	most := (*runs + 9) / 10
	for seed := *firstSeed; seed < *firstSeed+uint64(most); seed++ {
		m := runTwins(t, seed, flawNone, views, false)
		if m.violation != "" {
			runTwins(t, seed, flawNone, views, true)
			t.Fatalf("-model.seed=%d: %s", seed, m.violation)
		}
		reaped, folded, resent = reaped+m.reaped, folded+m.folded+m.expired, resent+m.resent
	}
	t.Logf("%d runs: %d records reaped, %d changed, %d messages rejected and resent", most, reaped, folded, resent)
}

// TestTwinsFindMistakes leaves out each safety rule of garbage collection in turn, and checks that the model
// of [TestTwins] detects the bug.
func TestTwinsFindMistakes(t *testing.T) { findMistakes(t, runTwins, twinFlaws) }
