package pledge

import (
	"flag"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/starling-kv/starling/kv"
)

// This file model-checks pledges in one partition with two buckets, of which only the first is ever pledged. Each bucket has
// one key, whose record is a version number: a higher version replaces a lower one. A completed round forgets what its version
// replaced, so from then on no member may store a lower version, or accept records under a lower number than the round's.
//
// Any member may be sent any record, which covers fallback nodes, a request's own n and former replicas. Each member changes
// its mind at random about whether it wants to pledge, which covers every change of bucket properties in any order of arrival.
// Round numbers always grow, as reservations ensure. A change of the layout may add a member, and may go on without absent
// members, which keep running under their old view.

var (
	modelRuns  = flag.Uint64("model.runs", 500, "random runs of the model")
	modelSeed  = flag.Uint64("model.seed", 1, "seed of the model's first run")
	modelRates = flag.Bool("model.rates", false, "count the runs that detect each planted bug")
)

const (
	modelSteps       = 200
	pledgedBucket    = "pledged"
	modelMemberCount = 7 // in scripts; random runs have four to six
)

var modelBuckets = [...]string{pledgedBucket, "ordinary"}

type flaw string

const (
	flawNone         flaw = ""
	flawAnchorsOnly  flaw = "rounds ask only the replicas"
	flawOtherBucket  flaw = "a pledge counts for every bucket"
	flawHoldsCopy    flaw = "a member pledges while it holds a copy"
	flawScanFirst    flaw = "a member looks for copies before it refuses new ones"
	flawNotRefused   flaw = "a member accepts what it has excluded"
	flawNoNumber     flaw = "a withdrawal does not fetch the reap number"
	flawOneAnchor    flaw = "one anchor releases a pledge"
	flawAnyAnchor    flaw = "an anchor that refuses the records vouches for their number"
	flawAnyView      flaw = "the anchors of an old view release a pledge"
	flawReaperTable  flaw = "participants do not compare their pledges"
	flawTrustsDisk   flaw = "a member accepts records after a data loss"
	flawNotNamed     flaw = "a bucket is excluded before all members know it"
	flawNotInherited flaw = "catching up does not copy pledges and numbers"
	flawNoWitnesses  flaw = "only the participants store a round's number"
	flawJoinAccepts  flaw = "a joining node accepts records immediately"
)

// smallTable is a [Table] for one bucket in one partition, which makes the model much faster.
type smallTable [modelMemberCount]struct {
	version  Version // zero until the member has named the bucket
	excludes bool
}

func (t smallTable) merge(o smallTable) smallTable {
	for id, p := range o {
		if v := t[id].version; p.version.Start > v.Start || (p.version.Start == v.Start && p.version.Sequence > v.Sequence) {
			t[id] = p
		}
	}
	return t
}

var wholeBucket = Scope{pledgedBucket: "\x01"}

// disk is the state that a member loses, or that is rolled back.
type disk struct {
	records [len(modelBuckets)]int // 0 means absent
	number  uint64
	table   smallTable
	refuses bool
	view    int // an index into model.views
	starts  [modelMemberCount]uint64
}

type member struct {
	disk

	m          *model
	id         kv.NodeID
	joinedAt   int // the first view that has the member
	start      uint64
	snapshot   disk
	wantsOut   bool
	isDown     bool
	catchingUp bool
	attempt    int // identifies the running change of the pledge; a new one abandons the last
}

type model struct {
	rng      *rand.Rand
	flaw     flaw
	members  []*member
	ids      []kv.NodeID
	views    [][][]kv.NodeID // the anchors of each layout in each view so far
	absent   []kv.NodeID     // the members that the latest change goes on without
	inFlight []func()
	// These are the run's random parameters. If mergesFromAll is set, a member catches up from all others, as in a cluster of up to
	// 16, and two may be catching up together. Otherwise it catches up from the anchors, and only one may.
	mergesFromAll bool
	delayOneIn    int
	hasWitnesses  bool

	written, collected [len(modelBuckets)]int
	completed          [len(modelBuckets)]uint64 // the highest number of a completed round
	lastNumber         uint64
	narrow, released   int
	bypassed           int
	violation          string
}

func (m *model) oneIn(n int) bool { return m.rng.IntN(n) == 0 }

func (m *model) pickMember() *member { return m.members[m.rng.IntN(len(m.members))] }

// send delivers a message now, later, repeatedly or never.
func (m *model) send(to *member, handle func()) {
	deliver := func() {
		if !to.isDown {
			handle()
		}
	}
	if m.oneIn(m.delayOneIn) {
		m.inFlight = append(m.inFlight, deliver)
		return
	}
	deliver()
}

func (n *member) deliverDelayed() {
	if m := n.m; len(m.inFlight) > 0 {
		i := max(m.rng.IntN(len(m.inFlight)), len(m.inFlight)-1-m.rng.IntN(30))
		deliver := m.inFlight[i]
		if !m.oneIn(4) {
			m.inFlight = slices.Delete(m.inFlight, i, i+1)
		}
		deliver()
	}
}

func (n *member) listAnchors() []kv.NodeID { return slices.Concat(n.m.views[n.view]...) }

func (n *member) listMembers() []kv.NodeID {
	return slices.DeleteFunc(slices.Clone(n.m.ids), func(id kv.NodeID) bool { return n.m.members[id].joinedAt > n.view })
}

func (m *model) dropAbsent(ids []kv.NodeID) []kv.NodeID {
	return slices.DeleteFunc(slices.Clone(ids), func(id kv.NodeID) bool { return slices.Contains(m.absent, id) })
}

func (n *member) accepts(b int) bool { return b != 0 || !n.refuses || n.m.flaw == flawNotRefused }

func (n *member) storeRecord(b, version int) {
	if n.accepts(b) {
		n.records[b] = max(n.records[b], version)
	}
}

func (n *member) writeRecord() {
	b := n.m.rng.IntN(4) / 3
	n.m.written[b]++
	n.storeRecord(b, n.m.written[b])
	for _, id := range append(n.listAnchors(), n.m.pickMember().id) {
		n.sendRecord(n.m.members[id], b)
	}
}

func (n *member) sendRecord(to *member, b int) {
	number, version := n.number, n.records[b]
	n.m.send(to, func() {
		if known := to.number; number < known {
			n.m.send(n, func() { n.number = max(n.number, known) })
			return
		}
		to.storeRecord(b, version)
	})
}

func (n *member) handOffCopies() {
	for b := range modelBuckets {
		if n.sendRecord(n.m.pickMember(), b); !slices.Contains(n.listAnchors(), n.id) {
			n.records[b] = 0
		}
	}
}

// describeRound returns the participants of a round, and the facts on which they must agree.
func (n *member) describeRound(b int) (participants []kv.NodeID, pledges smallTable) {
	anchors := n.listAnchors()
	participants = slices.DeleteFunc(n.listMembers(), func(id kv.NodeID) bool {
		return (b == 0 || n.m.flaw == flawOtherBucket) && (n.table[id].excludes || n.m.flaw == flawAnchorsOnly) && !slices.Contains(anchors, id)
	})
	if len(participants) < len(n.listMembers()) && n.m.flaw != flawReaperTable {
		pledges = n.table
	}
	return participants, pledges
}

func (n *member) startRound() {
	m, b := n.m, n.m.rng.IntN(4)/3
	m.lastNumber++
	number, began, confirmed := m.lastNumber, n.disk, 0
	version := m.written[b]
	participants, versions := n.describeRound(b)
	for _, id := range participants {
		p, replied := m.members[id], false
		m.send(p, func() {
			if !m.oneIn(8) && p.records[b] != 0 { // repair has delivered the tombstone
				p.storeRecord(b, version)
			}
			_, known := p.describeRound(b)
			restarted := slices.ContainsFunc(participants, func(id kv.NodeID) bool { return p.starts[id] != began.starts[id] })
			agrees := p.view == began.view && known == versions && !restarted && !p.catchingUp && p.number < number
			if replied || !agrees || (p.records[b] != 0 && p.records[b] != version) {
				return
			}
			p.number, replied = number, true
			if confirmed++; confirmed == len(participants) {
				m.completed[b] = max(m.completed[b], number)
				m.applyRound(participants, b, version)
				m.informWitnesses(number)
			}
		})
	}
}

// informWitnesses stores a round's number on enough members, if the run has witnesses. Random runs have none, because they lose at
// most two disks together, and the other rules must hold before the witnesses have replied.
func (m *model) informWitnesses(number uint64) {
	if !m.hasWitnesses || m.flaw == flawNoWitnesses {
		return
	}
	for _, id := range m.rng.Perm(len(m.ids))[:CountWitnesses(len(m.ids))] {
		m.members[id].number = max(m.members[id].number, number)
	}
}

func (m *model) applyRound(participants []kv.NodeID, b, version int) {
	m.collected[b] = max(m.collected[b], version)
	if len(participants) < len(m.ids) {
		m.narrow++
	}
	for _, id := range participants {
		m.send(m.members[id], func() {
			if m.members[id].records[b] == version {
				m.members[id].records[b] = 0
			}
		})
	}
}

func (n *member) publishPledge(excludes bool) {
	if own := &n.table[n.id]; own.version == (Version{}) || own.version.Start != n.start || own.excludes != excludes {
		own.version, own.excludes = Version{n.start, own.version.Sequence + 2}, excludes
	}
}

func (n *member) updatePledge() {
	n.attempt++
	isNamed := !slices.ContainsFunc(n.listMembers(), func(id kv.NodeID) bool { return n.table[id].version == Version{} })
	switch {
	case n.wantsOut && (isNamed || n.m.flaw == flawNotNamed) && !slices.Contains(n.listAnchors(), n.id):
		n.extendPledge()
	case n.wantsOut || n.table != smallTable{}:
		n.publishPledge(false)
		n.withdrawPledge()
	}
}

func (n *member) extendPledge() {
	attempt, wasEmpty := n.attempt, n.records[0] == 0
	n.refuses = n.refuses || n.m.flaw != flawScanFirst
	n.m.send(n, func() {
		if n.attempt == attempt && (wasEmpty || n.m.flaw == flawHoldsCopy) {
			n.refuses = true
			n.publishPledge(true)
		}
	})
}

func (n *member) withdrawPledge() {
	if !n.refuses {
		return
	}
	m, attempt, table, anchors := n.m, n.attempt, n.table, n.m.views[n.view]
	if m.flaw == flawOneAnchor {
		anchors = [][]kv.NodeID{{anchors[0][m.rng.IntN(Anchors)]}}
	}
	w := Withdrawal{n.id, wholeBucket, table[n.id].version, uint64(n.view), n.listMembers(), func(uint16) [][]kv.NodeID { return anchors }}
	reports := make(map[kv.NodeID]Report)
	for _, id := range slices.DeleteFunc(n.listMembers(), func(id kv.NodeID) bool { return id == n.id || m.oneIn(2) }) {
		a := m.members[id]
		m.send(a, func() {
			a.table = a.table.merge(table)
			report, number := a.buildReport(w), a.number
			if m.flaw == flawNoNumber {
				number = 0
			}
			m.send(n, func() {
				if n.attempt != attempt {
					return
				}
				reports[id], n.number = report, max(n.number, number)
				if n.refuses = FindReleased(w, reports).IsEmpty(); !n.refuses {
					m.released++
					n.attempt++
				}
			})
		})
	}
}

func (n *member) buildReport(w Withdrawal) Report {
	r := Report{Stored: n.table[w.Self].version, View: uint64(n.view), Registered: true}
	if n.refuses && n.m.flaw != flawAnyAnchor {
		r.Refused = wholeBucket
	}
	if n.m.flaw == flawAnyView {
		r.View = w.View
	}
	return r
}

// spreadState sends the member's pledges, start number and view to some of the others.
func (n *member) spreadState() {
	table, start, view, toAll := n.table, n.start, n.view, n.m.oneIn(2)
	for _, to := range n.m.members {
		if toAll || slices.Contains(n.listAnchors(), to.id) {
			n.m.send(to, func() {
				to.table, to.starts[n.id], to.view = to.table.merge(table), max(to.starts[n.id], start), max(to.view, view)
			})
		}
	}
}

// syncAnchors lets the anchors agree with each other, which a round needs.
func (n *member) syncAnchors() {
	for _, id := range slices.Repeat(n.listAnchors(), 2) {
		a := n.m.members[id]
		if !slices.Contains(n.listAnchors(), n.id) || a.isDown {
			continue
		}
		a.table, n.table, a.view = a.table.merge(n.table), n.table.merge(a.table), max(a.view, n.view)
		for _, o := range n.m.members {
			a.starts[o.id] = o.start
		}
	}
}

// loseDisk wipes the disk or rolls it back, and registers the restart with a quorum. The old records stay in quarantine, from
// where they return like delayed messages: only if the number has not changed.
func (n *member) loseDisk() {
	m := n.m
	others := slices.DeleteFunc(slices.Clone(m.members), func(o *member) bool { return o == n })
	if i := slices.IndexFunc(others, func(o *member) bool { return o.catchingUp }); i >= 0 &&
		(!m.mergesFromAll || slices.ContainsFunc(others[i+1:], func(o *member) bool { return o.catchingUp })) {
		return
	}
	n.restartAmong(others)
}

func (n *member) restartAmong(others []*member) {
	m := n.m
	old := []disk{{}, n.snapshot}[m.rng.IntN(2)]
	n.disk, n.catchingUp, n.start, n.attempt = old, true, n.start+1, n.attempt+1
	clear(n.records[:])
	n.starts[n.id] = n.start
	m.rng.Shuffle(len(others), func(i, j int) { others[i], others[j] = others[j], others[i] })
	for _, o := range others[:len(m.members)/2] {
		o.starts[n.id] = n.start
		n.number, n.table, n.view = max(n.number, o.number), n.table.merge(o.table), max(n.view, o.view)
	}
	if m.flaw != flawTrustsDisk {
		n.refuses = n.table != smallTable{}
	}
	m.inFlight = append(m.inFlight, func() {
		if n.number == old.number {
			n.storeRecord(0, old.records[0])
		}
	})
}

func (n *member) mergeFrom(sources []kv.NodeID) {
	for _, id := range sources {
		o := n.m.members[id]
		n.starts[id], o.starts[n.id] = o.start, n.start
		if n.m.flaw != flawNotInherited {
			n.number, n.table = max(n.number, o.number), n.table.merge(o.table)
		}
	}
}

func (n *member) catchUp() {
	if !n.catchingUp {
		n.snapshot = n.disk
		return
	}
	n.view, n.catchingUp = len(n.m.views)-1, false
	if n.mergeFrom(n.listAnchors()); n.m.mergesFromAll {
		n.mergeFrom(n.m.ids)
	}
}

// changeLayout adds a layout, or ends the change in favor of either layout. Only the anchors that are not absent take part.
func (n *member) changeLayout() {
	m := n.m
	layouts := m.views[len(m.views)-1]
	if len(layouts) == 1 {
		m.proposeLayout(layouts[0])
		n.view = len(m.views) - 1
		return
	}
	if slices.ContainsFunc(m.members, func(o *member) bool { return o.catchingUp }) {
		m.absent = nil // only an absent member may still have what that one has lost
	}
	m.bypassed += min(1, len(m.absent))
	anchors := m.dropAbsent(slices.Concat(layouts...))
	for _, id := range anchors {
		m.members[id].view = len(m.views) - 1
		m.members[id].mergeFrom(anchors)
	}
	m.views = append(m.views, [][]kv.NodeID{layouts[m.rng.IntN(2)]})
	n.view = len(m.views) - 1
}

// proposeLayout chooses the absent members, which keep their positions, and any other anchors.
func (m *model) proposeLayout(old []kv.NodeID) {
	m.absent = nil
	for _, id := range m.rng.Perm(len(m.ids))[:m.rng.IntN(len(m.ids)/2)] {
		m.absent = append(m.absent, kv.NodeID(id))
	}
	if len(m.ids) < modelMemberCount && m.oneIn(4) {
		m.addMember()
	}
	present, anchors := m.dropAbsent(m.ids), slices.Clone(old)
	for i, chosen := range m.rng.Perm(len(present))[:Anchors] {
		if !slices.Contains(m.absent, old[i]) {
			anchors[i] = present[chosen]
		}
	}
	m.views = append(m.views, [][]kv.NodeID{anchors, old})
}

// addMember lets a node join. It sends the next view to the members that are not absent, and fetches their numbers and pledges.
func (m *model) addMember() {
	n := &member{m: m, id: kv.NodeID(len(m.ids)), joinedAt: len(m.views), wantsOut: !m.oneIn(4)}
	m.ids, m.members = append(m.ids, n.id), append(m.members, n)
	for _, id := range m.dropAbsent(m.ids) {
		o := m.members[id]
		o.view, n.number, n.table = n.joinedAt, max(n.number, o.number), n.table.merge(o.table)
	}
	n.refuses = n.table != smallTable{} && m.flaw != flawJoinAccepts
}

// drawActions returns a run's actions, each repeated by a random weight, so that runs stress different rules.
func (m *model) drawActions() (actions []func(*member)) {
	for _, do := range []func(*member){
		(*member).deliverDelayed, (*member).writeRecord, (*member).handOffCopies, (*member).startRound, (*member).updatePledge,
		(*member).spreadState, (*member).catchUp, (*member).syncAnchors,
	} {
		actions = append(actions, slices.Repeat([]func(*member){do}, 1<<(1+m.rng.IntN(4)))...)
	}
	for _, do := range []func(*member){
		(*member).loseDisk, (*member).changeLayout, func(n *member) { n.wantsOut = !m.oneIn(3) }, func(n *member) { n.isDown = m.oneIn(2) },
	} {
		actions = append(actions, slices.Repeat([]func(*member){do}, []int{0, 1, 3, 9}[m.rng.IntN(4)])...)
	}
	return actions
}

func (n *member) checkInvariants(step int) {
	for b, version := range n.records {
		if (version != 0 && version < n.m.collected[b]) || (n.accepts(b) && n.number < n.m.completed[b]) {
			n.m.violation = fmt.Sprintf("after step %d, member %d stores or accepts a replaced record of the %s bucket", step, n.id, modelBuckets[b])
		}
	}
}

// updateAll lets each member update its pledge, and delivers the result to all.
func (m *model) updateAll() {
	for _, n := range m.members {
		n.updatePledge()
		for _, o := range m.members {
			o.table = o.table.merge(n.table)
		}
	}
}

func runModel(seed uint64, f flaw) *model {
	m := &model{rng: rand.New(rand.NewPCG(seed, 1)), flaw: f, views: [][][]kv.NodeID{{{0, 1, 2}}}}
	m.mergesFromAll, m.delayOneIn = m.oneIn(2), 3+m.rng.IntN(8)
	for id := range kv.NodeID(modelMemberCount - 1 - m.rng.IntN(3)) {
		m.ids = append(m.ids, id)
		m.members = append(m.members, &member{m: m, id: id, wantsOut: !m.oneIn(4), isDown: m.oneIn(8)})
	}
	actions := m.drawActions()
	for range m.rng.IntN(4) { // most runs begin with pledges
		m.updateAll()
	}
	for step := 0; step < modelSteps && m.violation == ""; step++ {
		if n := m.pickMember(); n.isDown {
			n.isDown = !m.oneIn(8)
		} else {
			actions[m.rng.IntN(len(actions))](n)
		}
		for _, n := range m.members {
			n.checkInvariants(step)
		}
	}
	return m
}

func TestModel(t *testing.T) {
	var narrow, released, bypassed int
	for seed := *modelSeed; seed < *modelSeed+*modelRuns; seed++ {
		m := runModel(seed, flawNone)
		if m.violation != "" {
			t.Fatalf("-model.seed=%d: %s", seed, m.violation)
		}
		narrow, released, bypassed = narrow+m.narrow, released+m.released, bypassed+m.bypassed
	}
	t.Logf("%d runs: %d rounds and %d changes left out a member, and %d pledges were withdrawn", *modelRuns, narrow, bypassed, released)
	if uint64(min(narrow, released, bypassed)) < *modelRuns/4 {
		t.Error("the model rarely exercises pledges")
	}
}

// The search for each planted bug starts at a seed that is known to detect it. An outdated seed only makes the search longer.
func TestModelFindsPlantedBugs(t *testing.T) {
	for f, seed := range map[flaw]uint64{
		flawAnchorsOnly: 2, flawOtherBucket: 23, flawHoldsCopy: 370, flawScanFirst: 17390, flawNotRefused: 5, flawNoNumber: 205,
		flawOneAnchor: 14445, flawReaperTable: 3795, flawTrustsDisk: 57,
	} {
		t.Run(string(f), func(t *testing.T) {
			var found []uint64
			first, end := seed, seed+100_000
			if *modelRates {
				first, end = *modelSeed, *modelSeed+*modelRuns
			}
			for s := first; s < end && (len(found) == 0 || *modelRates); s++ {
				if runModel(s, f).violation != "" {
					found = append(found, s)
				}
			}
			if len(found) == 0 {
				t.Fatal("no run detects the planted bug")
			}
			t.Logf("detected in %d runs, first by seed %d", len(found), found[0])
		})
	}
}

func (m *model) runNarrowRound() {
	m.updateAll()
	m.updateAll()
	m.members[0].startRound()
}

func (m *model) replaceAnchors() {
	m.views = append(m.views, [][]kv.NodeID{{3, 4, 5}, {0, 1, 2}})
	m.members[3].changeLayout()
	m.members[3].syncAnchors()
}

// scripts holds the histories that random runs rarely produce, by the bug that they expose. The seed chooses the quorums.
var scripts = map[flaw]func(m *model){
	flawAnyAnchor: func(m *model) {
		m.runNarrowRound()
		m.members[0].loseDisk()
		m.members[1].loseDisk()
		m.members[0].updatePledge()
	},
	flawNoWitnesses: func(m *model) {
		m.hasWitnesses = true
		m.runNarrowRound()
		for _, n := range m.members[:Anchors] {
			n.restartAmong(slices.Clone(m.members[Anchors:]))
		}
		m.members[0].updatePledge()
	},
	flawJoinAccepts: func(m *model) {
		m.ids, m.members = m.ids[:6], m.members[:6]
		m.runNarrowRound()
		m.members[2].loseDisk()
		m.absent = []kv.NodeID{0, 1}
		m.addMember()
	},
	flawNotInherited: func(m *model) {
		m.runNarrowRound()
		m.replaceAnchors()
		m.members[3].updatePledge()
	},
	flawAnyView: func(m *model) {
		m.runNarrowRound()
		m.replaceAnchors()
		for _, n := range m.members[:Anchors] {
			n.view = m.members[3].view
		}
		m.updateAll()
		m.members[3].startRound()
		m.members[6].wantsOut = false
		m.members[6].updatePledge()
	},
	flawNotNamed: func(m *model) {
		m.members[6].updatePledge()
		m.members[6].spreadState()
		m.members[6].loseDisk()
		m.members[0].spreadState()
		m.members[0].startRound()
	},
}

func TestModelScripts(t *testing.T) {
	for bug, play := range scripts {
		for _, f := range []flaw{flawNone, bug} {
			violation := ""
			for seed := uint64(0); seed < 1000 && violation == ""; seed++ {
				m := &model{rng: rand.New(rand.NewPCG(seed, 1)), flaw: f, views: [][][]kv.NodeID{{{0, 1, 2}}}}
				m.mergesFromAll, m.delayOneIn = true, math.MaxInt32
				for id := range kv.NodeID(modelMemberCount) {
					m.ids, m.members = append(m.ids, id), append(m.members, &member{m: m, id: id, wantsOut: true})
				}
				play(m)
				for _, n := range m.members {
					n.checkInvariants(0)
				}
				violation = m.violation
			}
			if (violation == "") != (f == flawNone) {
				t.Errorf("the script for %q with the bug %q found the violation %q", bug, f, violation)
			}
		}
	}
}
