package reap

import (
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/reap/pledge"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
	"github.com/starling-kv/starling/vclock"
)

// eventSet is a bit set of the write attempts on one key.
type eventSet uint64

func (s eventSet) has(e int) bool { return s>>e&1 == 1 }

// event is one attempt of a write.
type event struct {
	write   int
	dot     vclock.Dot
	seen    eventSet // write attempts that the client had seen when it wrote
	expires time.Time
}

// clientWrite is a write that may be attempted several times.
type clientWrite struct {
	key     int
	sibling kv.Sibling
	seen    readContext
	issued  time.Time
	ttl     time.Duration
}

// readContext is the causal context of a client's read, both as a vector clock and as an exact set of events.
type readContext struct {
	clock vclock.Clock
	seen  eventSet
}

// slotState is a member's copy of a key, regular or fallback.
type slotState struct {
	record kv.Record
	known  eventSet  // all write attempts that were ever applied to or merged into this record
	twin   kv.Record // the record as it would be if garbage collection never ran, for comparison
}

type modelNode struct {
	*model

	id          kv.NodeID
	clockOffset time.Duration // offset of the node's clock
	slots       map[kv.Slot]slotState
	number      uint64
	session     uint64
	latest      kv.HLC // highest timestamp seen; used only in runs with collection items
	member      *Member
	rounds      []*round // garbage collection rounds that this node began since its last restart
}

type model struct {
	t        *testing.T
	seed     uint64
	flaw     flaw
	rng      *rand.Rand
	now      time.Time
	view     ring.View
	nodes    []*modelNode
	events   [modelKeys][]event
	writes   []clientWrite
	reads    [modelKeys][]readContext
	inFlight []func()
	minted   uint64
	trace    bool
	busy     *busyStats // nil unless busy records are trimmed
	twins    *twins     // nil if the keys have no collection items

	// The following fields are the random parameters of the run and its progress.
	retries     int           // percentage of steps that retry a write; 0 means that writes have no IDs
	maxTimeStep time.Duration // largest amount by which one step advances the clock
	writeSteps  int           // number of steps during which clients write
	steps       int           // number of steps so far

	reaped, folded, expired, resent int
	violation                       string
}

func modelKey(k int) kv.Key { return kv.Key{Bucket: "b", Name: string(rune('a' + k))} }

func ownSlot(k int) kv.Slot { return kv.Slot{Key: modelKey(k)} }

func viewOf(tb testing.TB, n, partitions int) ring.View {
	tb.Helper()
	members := make([]ring.Member, n)
	for i := range members {
		name := fmt.Sprintf("n%d", i+1)
		members[i] = ring.Member{ID: kv.NodeID(i + 1), Name: name, Address: name + ":1", Weight: 1}
	}
	l, err := ring.Compute(ring.ClusterID{7}, 1, members, partitions, nil)
	if err != nil {
		tb.Fatal(err)
	}
	v, err := ring.View{}.With(l)
	if err != nil {
		tb.Fatal(err)
	}
	return v
}

func newModel(t *testing.T, seed uint64, f flaw, views []ring.View) *model {
	t.Helper()
	rng := rand.New(rand.NewPCG(seed, 4))
	m := &model{t: t, seed: seed, flaw: f, rng: rng, now: time.UnixMilli(1_000_000), view: views[rng.IntN(len(views))]}
	if m.oneIn(2) {
		m.retries = 4
	}
	m.writeSteps = []int{50, modelSteps}[rng.IntN(2)]
	m.maxTimeStep = []time.Duration{time.Second, 8 * time.Second}[rng.IntN(2)]
	for i := range m.view.Active()[0].Members() {
		n := &modelNode{model: m, id: kv.NodeID(i + 1), slots: make(map[kv.Slot]slotState)}
		n.clockOffset = time.Duration(rng.Int64N(int64(maxAhead)))
		n.member = NewMember(n, n, n.clock)
		n.restart()
		m.nodes = append(m.nodes, n)
	}
	return m
}

func (n *modelNode) clock() time.Time { return n.now.Add(n.clockOffset) }

func (n *modelNode) restart() {
	n.minted++
	n.session, n.rounds = n.minted, nil
}

func (m *model) newActor() vclock.Actor {
	m.minted++
	return vclock.Actor(m.minted * 0x9e3779b97f4a7c15)
}

func (m *model) oneIn(n int) bool { return m.rng.IntN(n) == 0 }

func (m *model) randomNode() *modelNode { return m.nodes[m.rng.IntN(len(m.nodes))] }

func (m *model) logf(format string, args ...any) {
	if m.trace {
		m.t.Logf(format, args...)
	}
}

// send queues a message handler, which may later run once, several times or never.
func (m *model) send(do func()) { m.inFlight = append(m.inFlight, do) }

func (m *model) deliverOne() {
	if len(m.inFlight) == 0 {
		return
	}
	i := m.rng.IntN(len(m.inFlight))
	if !m.oneIn(4) { // most messages arrive quickly, and a few very late
		i = max(i, len(m.inFlight)-1-m.rng.IntN(3))
	}
	do := m.inFlight[i]
	if !m.oneIn(4) { // one time in four, the message stays queued and is delivered again
		m.inFlight = slices.Delete(m.inFlight, i, i+1)
	}
	if !m.oneIn(10) {
		do()
	}
}

func (m *model) step() {
	n, k := m.randomNode(), m.rng.IntN(modelKeys)
	m.steps++
	switch p := m.rng.IntN(100); {
	case p < 55:
		m.deliverOne()
	case p < 60 && m.steps > m.writeSteps:
		m.deliverOne()
	case p < 60:
		n.coordinateWrite(m.newWrite(n, k))
	case p < 60+m.retries:
		m.retryWrite(n)
	case p < 65:
		at := n.slots[ownSlot(k)]
		m.reads[k] = append(m.reads[k], readContext{at.record.Clock.WithoutRetired(nil), at.known})
	case p < 67:
		n.pullRecord(m.randomNode(), modelKey(k))
	case p < 69:
		n.replayHint(modelKey(k))
	case p < 74:
		n.offerRecord(m.randomNode(), ownSlot(k))
	case p < 79:
		m.convergeKey(modelKey(k))
	case p < 87:
		n.startRound(n.dueItems())
	case p < 89:
		m.logf("%d restarts", n.id)
		n.restart()
	default:
		m.now = m.now.Add(time.Duration(m.rng.Int64N(int64(m.maxTimeStep))))
	}
}

// convergeKey replays every hint for a key and merges the key between all members.
func (m *model) convergeKey(key kv.Key) {
	var highest uint64
	for _, n := range m.nodes {
		highest = max(highest, n.number)
	}
	for _, n := range m.nodes {
		n.number = highest
	}
	for _, from := range slices.Concat(m.nodes, m.nodes) {
		for _, to := range m.nodes {
			own, hint := kv.Slot{Key: key}, kv.Slot{Target: to.id, Key: key}
			to.merge(own, from.slots[hint])
			delete(from.slots, hint)
			to.merge(own, from.slots[own])
		}
	}
}

// newWrite creates a client write with a random causal context, and returns its index.
func (m *model) newWrite(n *modelNode, k int) int {
	in := clientWrite{key: k, issued: n.clock(), sibling: kv.Sibling{Kind: kv.KindValue, N: uint8(len(m.nodes))}}
	switch at := n.slots[ownSlot(k)]; m.rng.IntN(4) {
	case 0:
	case 1:
		if old := m.reads[k]; len(old) > 0 {
			in.seen = old[m.rng.IntN(len(old))]
		}
	default:
		in.seen = readContext{at.record.Clock.WithoutRetired(nil), at.known}
	}
	switch m.rng.IntN(10) {
	case 0, 1, 2, 3:
		in.sibling.Kind = kv.KindTombstone
	case 4, 5:
		in.ttl = time.Duration(1+m.rng.IntN(10)) * time.Second
	}
	if m.retries > 0 {
		in.sibling.WriteID = kv.NewWriteID(in.issued, m.rng.Uint64)
	}
	m.writes = append(m.writes, in)
	return len(m.writes) - 1
}

// retryWrite repeats a recent write, with the same write ID, on the member n.
func (m *model) retryWrite(n *modelNode) {
	if len(m.writes) == 0 {
		return
	}
	if w := len(m.writes) - 1 - m.rng.IntN(min(4, len(m.writes))); !m.writes[w].sibling.WriteID.IsZero() {
		n.coordinateWrite(w)
	}
}

// coordinateWrite assigns a dot (version ID) to a write, and sends the record to the other members or at
// random to fallback nodes.
func (n *modelNode) coordinateWrite(w int) {
	in := n.writes[w]
	at := n.slots[ownSlot(in.key)]
	id := in.sibling.WriteID
	if len(n.events[in.key]) >= 60 || !id.IsZero() &&
		(len(at.record.Attempts(id)) > 0 || n.clock().Sub(id.Issued()) > idWindow || id.Compare(at.record.IDFloor) <= 0) {
		return
	}
	// Skip the write if the client has seen versions that this node has never received. A real coordinator
	// would first fetch them from other replicas. The vector clock is not enough to tell, because garbage
	// collection prunes its entries.
	if !at.record.Clock.Dominates(in.seen.clock) && in.seen.seen&^at.known != 0 {
		return
	}
	s := in.sibling
	s.Stamp = at.record.LatestStamp().Next(n.clock())
	e := event{write: w, seen: in.seen.seen}
	if in.ttl > 0 {
		e.expires = n.clock().Add(in.ttl)
		s.Expires = e.expires.UnixMilli()
	}
	at.record, e.dot = at.record.Put(s, in.seen.clock, n.session, n.newActor, time.Time{})
	at.known |= in.seen.seen | 1<<len(n.events[in.key])
	n.logf("%d gives write %d of key %d (kind %d, seen %b) as event %d the dot %v",
		n.id, w, in.key, s.Kind, e.seen, len(n.events[in.key]), e.dot)
	n.events[in.key] = append(n.events[in.key], e)
	n.slots[ownSlot(in.key)] = at
	n.checkVisible(in.key)
	for _, to := range n.nodes {
		slot := ownSlot(in.key)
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

// offerRecord sends n's record of a key to another member, which stores it as a replica or as a hint,
// depending on slot.
func (n *modelNode) offerRecord(to *modelNode, slot kv.Slot) {
	from := kv.Slot{Key: slot.Key}
	if to == n && slot.Target == 0 {
		return
	}
	n.sendRecord(from, to, slot, nil)
}

// sendRecord sends one of n's records to another node. The parameter "from" is the record's slot on n, and
// "slot" is its slot on the receiver. The message carries the number of n's latest garbage collection round,
// which must be read before the record.
func (n *modelNode) sendRecord(from kv.Slot, to *modelNode, slot kv.Slot, done func()) {
	number, carried := n.number, n.slots[from]
	if n.flaw == flawReadBefore {
		n.send(func() { n.deliverRecord(from, to, slot, n.number, carried, done) })
		return
	}
	n.send(func() { n.deliverRecord(from, to, slot, number, carried, done) })
}

// deliverRecord merges a record into the receiver, unless a garbage collection round may have made the record
// stale. number identifies the latest round that the sender knew of when it read the record. If the receiver
// knows of a later round, the sender learns that round's number, and then reads and sends the record again.
func (n *modelNode) deliverRecord(from kv.Slot, to *modelNode, slot kv.Slot, number uint64, carried slotState, done func()) {
	if number < to.number && n.flaw != flawTaken {
		number = to.number
		n.send(func() {
			n.number = max(n.number, number)
			n.resent++
			n.sendRecord(from, to, slot, done)
		})
		return
	}
	to.merge(slot, carried)
	if done != nil {
		n.send(done)
	}
}

func (n *modelNode) merge(slot kv.Slot, in slotState) {
	at := n.slots[slot]
	if n.twins != nil && at.record.Covers(in.record) && at.twin.Covers(in.twin) {
		return
	}
	if at.record.Reused(in.record, n.session) {
		n.failf("node %d: a dot of %v was assigned twice", n.id, slot)
	}
	n.logf("%d merges %v %v into %v", n.id, slot, in.record.Set, at.record.Set)
	at.record = at.record.TrimmedFor(in.record).Merge(in.record)
	at.known |= in.known
	at.twin = at.twin.Merge(in.twin)
	n.slots[slot] = at
	switch {
	case slot.Target != 0:
	case n.twins != nil:
		n.afterMerge(slot.Key)
	default:
		n.checkVisible(int(slot.Key.Name[0] - 'a'))
	}
}

// pullRecord fetches a key from another member. It merges the reply, unless the reply predates the latest
// garbage collection round that n knows of.
func (n *modelNode) pullRecord(from *modelNode, key kv.Key) {
	if from == n {
		return
	}
	number := n.number
	n.send(func() {
		from.number = max(from.number, number)
		number, carried := from.number, from.slots[kv.Slot{Key: key}]
		if n.flaw == flawReadBefore {
			n.send(func() { n.mergePulled(key, from.number, carried) })
			return
		}
		n.send(func() { n.mergePulled(key, number, carried) })
	})
}

func (n *modelNode) mergePulled(key kv.Key, number uint64, carried slotState) {
	if number >= n.number || n.flaw == flawTaken {
		n.merge(kv.Slot{Key: key}, carried)
	}
}

// replayHint sends a fallback copy to its replica, and drops the copy after delivery if it has not changed.
func (n *modelNode) replayHint(key kv.Key) {
	to := n.randomNode()
	slot := kv.Slot{Target: to.id, Key: key}
	if n.slots[slot].record.Absent() && n.slots[slot].twin.Absent() {
		return
	}
	digests := func() [2]uint64 {
		return [2]uint64{digestOf(key, n.slots[slot].record), digestOf(key, n.slots[slot].twin)}
	}
	sent := digests()
	own := func() {
		if digests() == sent {
			delete(n.slots, slot)
		}
	}
	if to == n {
		n.merge(kv.Slot{Key: key}, n.slots[slot])
		own()
		return
	}
	n.sendRecord(slot, to, kv.Slot{Key: key}, own)
}

// dueItems returns the member's records that are due for garbage collection.
func (n *modelNode) dueItems() []Item {
	rules := modelRules
	if n.flaw == flawIDs {
		rules.IDMemory = time.Millisecond
	}
	if n.flaw == flawEarly {
		rules.Skew = -3 * time.Second
	}
	var items []Item
	for k := range modelKeys {
		r := n.slots[ownSlot(k)].record
		if it, ok := n.evaluateRecord(rules, subject{key: modelKey(k), record: r}, n.clock()); ok {
			it.Digest = digestOf(modelKey(k), r)
			items = append(items, it)
		}
	}
	return items
}

// startRound starts a garbage collection round for the items.
func (n *modelNode) startRound(items []Item) {
	if len(items) == 0 {
		return
	}
	confirmed := make(map[kv.Key]kv.Record)
	for _, it := range items {
		confirmed[it.Key] = n.slots[kv.Slot{Key: it.Key}].record
	}
	r := newRound(n.id, newRoster(n.view, n.Pledges()).members, Request{View: n.view.Digest(), Number: 1 + n.number, Items: items})
	if n.flaw == flawMissing {
		r.members = r.members[:len(r.members)-1]
	}
	if n.flaw == flawNone && n.oneIn(3) {
		r.doubted = n.randomNode().id
	}
	n.rounds = append(n.rounds, r)
	n.logf("%d begins round %d of %+v", n.id, r.Number, items)
	n.continueRound(r, confirmed)
}

// continueRound asks the next members to confirm a garbage collection round. Once all have confirmed, it tells
// them to remove the records.
func (n *modelNode) continueRound(r *round, confirmed map[kv.Key]kv.Record) {
	if r.isConfirmed() {
		n.applyEverywhere(r, confirmed)
		return
	}
	next, req := r.nextMembers(), r.Request
	if n.flaw != flawNone { // the rarer planted bugs need a slow round, and detectingSeeds relies on this order
		next = next[:min(1, len(next))]
	}
	open := len(next)
	for _, id := range next {
		n.send(func() {
			reply, err := n.nodes[id-1].member.Confirm(n.t.Context(), req)
			if err != nil {
				n.failf("confirm: %v", err)
			}
			n.logf("%d answers round %d with %+v", id, req.Number, reply)
			n.send(func() {
				if !slices.Contains(n.rounds, r) || r.replied[id] || r.handleReply(id, req.Items, reply) != nil {
					return
				}
				if open--; open == 0 {
					n.continueRound(r, confirmed)
				}
			})
		})
	}
}

func (n *modelNode) applyEverywhere(r *round, confirmed map[kv.Key]kv.Record) {
	if n.busy != nil {
		n.busy.countTrims(r.Items)
	}
	for _, to := range n.nodes {
		if n.twins != nil && n.oneIn(3) {
			continue
		}
		n.send(func() {
			n.logf("%d applies round %d", to.id, r.Number)
			if n.flaw == flawNotEqual {
				for _, it := range r.Items {
					at := to.slots[kv.Slot{Key: it.Key}]
					at.record = confirmed[it.Key].Reaped(it.Reaping)
					to.slots[kv.Slot{Key: it.Key}] = at
				}
				return
			}
			if _, err := to.member.Apply(n.t.Context(), r.Request); err != nil {
				n.failf("apply: %v", err)
			}
			if n.twins != nil {
				to.compareAll()
			}
		})
	}
}

// The following methods implement Node and Store.

func (n *modelNode) View() ring.View { return n.view }

func (n *modelNode) InSync(uint16) bool { return true }

func (n *modelNode) Restoring() bool { return false }

func (n *modelNode) LinksDigest() uint64 { return 0 }

// StartsDigest is constant, because restarts matter only after a lost disk, which the model does not simulate.
func (n *modelNode) StartsDigest([]kv.NodeID) uint64 { return 0 }

// Pledges returns none, because package pledge has its own model.
func (n *modelNode) Pledges() pledge.Table { return pledge.Table{} }

func (n *modelNode) Step(_ context.Context, sync bool, fn func(Tx) error) error {
	return fn(&modelTx{modelNode: n, confirming: sync})
}

type modelTx struct {
	*modelNode

	confirming bool
}

func (tx *modelTx) HintTargets() []kv.NodeID {
	if tx.flaw == flawOwnOnly {
		return nil
	}
	targets := make([]kv.NodeID, len(tx.nodes))
	for i, n := range tx.nodes {
		targets[i] = n.id
	}
	return targets
}

func (tx *modelTx) Get(slot kv.Slot) (kv.Record, error) {
	return tx.slots[slot].record, nil
}

func (tx *modelTx) Put(slot kv.Slot, r kv.Record) {
	at := tx.slots[slot]
	tx.logf("%d: %v becomes %v", tx.id, slot, r.Set)
	switch {
	case r.Absent():
		tx.reaped++
	case len(r.Live) < len(at.record.Live):
		tx.expired++
	default:
		tx.folded++
	}
	if tx.flaw == flawMine {
		r.Mine = at.record.Mine
	}
	at.record = r
	tx.slots[slot] = at
}

func (tx *modelTx) ReapNumber(uint16) (uint64, error) {
	switch {
	case tx.flaw == flawAdopted && tx.confirming:
		return 0, nil
	case tx.flaw == flawNotRaised && !tx.confirming:
		// The planted bug is that a member agrees to a garbage collection round without storing the round's
		// number. The member would normally notice that in the second phase, and refuse to remove anything.
		// Fake a high number, so that the bug can do its damage.
		return math.MaxUint64, nil
	}
	return tx.number, nil
}

func (tx *modelTx) Raise(_ uint16, to uint64) {
	if tx.flaw != flawNotRaised {
		tx.number = max(tx.number, to)
	}
}

func (*modelTx) MarkGap(string, uint16) {}
