package recovery

import (
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// model is a randomized model of a cluster in which one node's disk may be rolled back to any earlier
// snapshot. The other members have reliable disks. The model uses real Trackers, and performs the Announcer's
// steps one at a time. The order of the steps and the loss of messages are random.
type model struct {
	*rapid.T

	view   ring.View               // the ring layouts that the current members know
	known  ring.View               // the ring layouts that the node under test knows
	former map[kv.NodeID]ring.View // the ring layouts that each former member knew when it left
	alone  bool                    // the node entered service while it believed that it was the only member
	clock  int
	nonces uint64

	ledger *Tracker
	disk   *disk
	lost   bool                   // the node has not yet noticed a disk rollback that it is required to detect
	stored map[kv.NodeID]Position // the latest announcement from this process that each member has acknowledged

	others    map[kv.NodeID]*Tracker
	disks     map[kv.NodeID]*disk
	sent      []Announcement
	snapshots []snapshot

	enough   Position // the node's latest counters that a quorum has saved; a rollback that erases them must be detected
	enoughAt int      // model time at which a quorum saved those counters
}

type snapshot struct {
	disk *disk
	at   int
	lost bool
}

// TestNoRollbackGoesUnnoticed rolls back a node's disk at random. If that erases a start or checkpoint that a
// quorum of members has saved, the node must record a data loss before it serves requests again. If nothing
// was erased, the node must not record a data loss.
func TestNoRollbackGoesUnnoticed(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		m := newModel(t, rapid.IntRange(1, 6).Draw(t, "members"))
		step := func(do func()) func(*rapid.T) {
			return func(*rapid.T) {
				m.clock++
				do()
			}
		}
		t.Repeat(map[string]func(*rapid.T){
			"start":                step(m.start),
			"announce":             step(m.announce),
			"announce again":       step(m.announce), // listed twice to make announcements twice as likely
			"repeat":               step(m.repeat),
			"relay":                step(m.relay),
			"other starts":         step(func() { m.startOther(m.drawOther()) }),
			"checkpoint":           step(m.checkpoint),
			"confirmed checkpoint": step(m.checkpointConfirmed),
			"snapshot":             step(m.snapshot),
			"rollback":             step(m.rollBack),
			"new layout":           step(m.addRandomLayout),
			"retire":               step(m.retire),
		})
	})
}

// TestLastMemberIsAlone checks that a restarted node never waits for former members, even if only they could
// detect a rollback of its disk. Node 2 leaves the cluster, node 3 joins, and node 1's disk is rolled back.
// Node 1 must resume service after contacting only node 3.
func TestLastMemberIsAlone(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		m := newModel(t, 2)
		m.clock++ // advance the clock past the disk snapshot that newModel took
		m.addLayout([]kv.NodeID{1})
		m.announceTo(2, true)
		m.retire()
		m.announceTo(2, false)
		m.addLayout([]kv.NodeID{1, 3})
		m.restore(m.snapshots[0])
		m.announceTo(3, true)
		if !m.ledger.Registered() {
			t.Fatal("the node did not register")
		}
	})
}

// newModel returns a model of a cluster with the given number of members, whose IDs start at 1. Node 1 is the
// node under test.
func newModel(t *rapid.T, members int) *model {
	m := &model{
		T: t, disk: newDisk(), stored: make(map[kv.NodeID]Position), snapshots: []snapshot{{disk: newDisk()}},
		disks: make(map[kv.NodeID]*disk), others: make(map[kv.NodeID]*Tracker), former: make(map[kv.NodeID]ring.View),
	}
	m.view = viewOf(m, upTo(members))
	for _, id := range upTo(modelNodes)[1:] {
		m.disks[id] = newDisk()
		m.startOther(id)
	}
	m.start()
	return m
}

func (m *model) check(err error) {
	if err != nil {
		m.Fatal(err)
	}
}

func (m *model) nonce() uint64 {
	m.nonces++
	return m.nonces
}

// modelNodes is the total number of nodes, including those that are not members.
const modelNodes = 7

func (m *model) start() {
	m.ledger = openTracker(m, m.disk, 1, m.view, m.nonce(), "")
	clear(m.stored)
	m.alone = false
	b, err := m.disk.Get("view")
	m.check(err)
	// if its disk has no ring layouts, the node learns them from a random other node
	if m.known, err = ring.DecodeView(b); err != nil {
		m.known = ring.View{}
		m.learn(m.viewOf(m.drawOther()))
	}
	m.recordPosition()
	if m.ledger.isQuarantinePending() {
		m.resume(Position{})
	}
	m.register()
}

// recordPosition appends the node's current restart and checkpoint counters to a log on the simulated disk.
// The log is rolled back with the disk, so [model.restore] can tell from it what a rollback has erased.
func (m *model) recordPosition() {
	m.check(m.disk.Update("been", func(old []byte) ([]byte, error) { return appendPosition(old, m.ledger.currentHistory().Tip()), nil }))
}

// pastPositions returns every entry that this disk's History has ever held, including entries that were
// dropped since.
func (m *model) pastPositions() (all []Position) {
	b, err := m.disk.Get("been")
	m.check(err)
	for r := wire.NewReader(b); r.Len() > 0; {
		all = append(all, readPosition(r))
	}
	return all
}

// drawOther draws the ID of a random node other than node 1.
func (m *model) drawOther() kv.NodeID {
	return kv.NodeID(rapid.IntRange(2, modelNodes).Draw(m.T, "whom"))
}

// viewOf returns the ring layouts that another node knows.
func (m *model) viewOf(id kv.NodeID) ring.View {
	if v, left := m.former[id]; left {
		return v
	}
	return m.view
}

// learn merges the ring layouts in v into those of the node under test, and stores the result on its disk.
func (m *model) learn(v ring.View) {
	var err error
	m.known, err = m.known.Merge(v)
	m.check(err)
	m.check(m.disk.Update("view", func([]byte) ([]byte, error) { return m.known.Append(nil), nil }))
}

// addRandomLayout adds a layout that consists of node 1 and a random set of other nodes.
func (m *model) addRandomLayout() {
	if len(m.view.Active()) > 2 {
		m.Skip("enough layouts")
	}
	members := []kv.NodeID{1}
	for _, id := range upTo(modelNodes)[1:] {
		if _, left := m.former[id]; !left && rapid.Bool().Draw(m.T, "member") {
			members = append(members, id)
		}
	}
	m.addLayout(members)
}

func (m *model) addLayout(members []kv.NodeID) {
	m.view = withLayout(m, m.view, nextLayout(m, m.view, members))
}

// retire finishes a topology change by dropping all ring layouts except the newest. It skips the step unless
// a quorum in each layout knows the current process of node 1. Members that leave with the old layouts are
// added to m.former.
func (m *model) retire() {
	start := m.ledger.Start()
	if m.known.Digest() != m.view.Digest() || !m.ledger.Registered() || !HasStartQuorum(m.view, 1, m.hasStored(start)) {
		m.Skip("not settled")
	}
	before := m.view
	for _, l := range before.Active()[1:] {
		var err error
		m.view, err = m.view.Retire(l.Hash())
		m.check(err)
	}
	for _, member := range before.Members() {
		if _, stays := m.view.Member(member.ID); !stays {
			m.former[member.ID] = before
		}
	}
	switch {
	case len(m.view.Members()) == 1:
		m.enough, m.enoughAt = Position{}, 0 // a node that is the only member cannot detect its own rollback, so do not require detection
	case m.enough.Checkpoint > 0 && !HasStartQuorum(m.view, 1, m.remembers(m.enough)):
		m.enough.Checkpoint = 0 // the new members may not know the latest checkpoint, so require only a lost start to be detected
	}
}

// hasStored returns a predicate that reports whether a member has confirmed storing the given start of the
// node's process.
func (m *model) hasStored(start Start) func(kv.NodeID) bool {
	return func(id kv.NodeID) bool { return m.stored[id].Start == start }
}

// remembers returns a predicate that reports whether a member's saved copy of node 1's counters equals p.
func (m *model) remembers(p Position) func(kv.NodeID) bool {
	return func(id kv.NodeID) bool { return m.others[id].others[1] == p }
}

func (m *model) startOther(id kv.NodeID) {
	m.others[id] = openTracker(m, m.disks[id], id, m.view, m.nonce(), "")
}

func (m *model) announce() {
	to := m.drawOther()
	if _, member := m.known.Member(to); !member {
		m.Skip("no member")
	}
	m.announceTo(to, rapid.IntRange(0, 3).Draw(m.T, "reply lost if 0") > 0)
}

// announceTo sends the node's history of starts to a member. If replyArrives is false, the reply is lost.
func (m *model) announceTo(to kv.NodeID, replyArrives bool) {
	a := Announcement{From: 1, History: m.ledger.currentHistory()}
	m.sent = append(m.sent, a)
	known, err := m.others[to].HandleAnnouncement(a)
	m.check(err)
	m.noteEnough()
	switch {
	case !replyArrives:
	case known.Stored:
		m.learn(m.viewOf(to))
		m.stored[to] = a.History.Tip()
		m.register()
	default:
		m.handleRollback(known.Remembered)
	}
}

// noteEnough works out which rollbacks of node 1's disk must be detected. Once a quorum of members has saved
// the node's current counters, any rollback that erases those values must be. noteEnough then keeps the
// values in m.enough.
//
// A member counts even if its reply was lost. The quorum must hold in every ring layout that node 1 or a
// counted member knows. Former members do not count, because node 1 does not contact them after a restart.
func (m *model) noteEnough() {
	tip := m.ledger.currentHistory().Tip()
	view := m.known
	stored := func(id kv.NodeID) bool {
		_, left := m.former[id]
		return !left && m.remembers(tip)(id)
	}
	for _, id := range upTo(modelNodes)[1:] {
		if stored(id) {
			var err error
			view, err = view.Merge(m.viewOf(id))
			m.check(err)
		}
	}
	if tip != m.enough && HasStartQuorum(view, 1, stored) {
		m.enough, m.enoughAt = tip, m.clock
	}
}

// repeat delivers a delayed duplicate of an earlier announcement, and discards the reply.
func (m *model) repeat() {
	to := m.drawOther()
	if len(m.sent) > 0 {
		_, err := m.others[to].HandleAnnouncement(rapid.SampledFrom(m.sent).Draw(m.T, "copy"))
		m.check(err)
	}
}

// relay delivers the node's current position, or a delayed earlier one, through a relay.
func (m *model) relay() {
	m.sent = append(m.sent, Announcement{From: 1, History: m.ledger.currentHistory()})
	position := m.sent[len(m.sent)-1-rapid.IntRange(0, len(m.sent)-1).Draw(m.T, "age")].History.Tip()
	for _, to := range otherMembers(m.known, 1) {
		if rapid.IntRange(0, 3).Draw(m.T, "lost if 3") < 3 {
			stored, err := m.others[to].StoreCheckpoints(Checkpoints{{Node: 1, Position: position}})
			if m.check(err); len(stored) > 0 {
				m.noteEnough()
			}
		}
	}
}

func (m *model) register() {
	start := m.ledger.Start()
	stored := m.hasStored(start)
	enough := HasStartQuorum(m.known, 1, stored) || m.ledger.Registered() && KeepsStartQuorum(m.known, 1, stored)
	m.alone = enough && (m.alone || len(m.known.Members()) == 1)
	m.check(m.ledger.setRegistered(enough))
	if enough && !slices.ContainsFunc(otherMembers(m.known, 1), not(stored)) {
		m.check(m.ledger.forgetEarlierStarts())
	}
	if enough && m.lost && !m.alone {
		m.Fatalf("registered at %v, but the disk was rolled back and no data loss was recorded", m.ledger.currentHistory().Tip())
	}
}

// handleRollback imitates the Announcer's reaction when a member reports that the node's disk was rolled
// back. It sometimes crashes the node halfway through.
func (m *model) handleRollback(lost Position) {
	if m.ledger.currentHistory().Contains(lost) {
		return
	}
	if slices.Contains(m.pastPositions(), lost) {
		m.Fatalf("data loss reported for %v, which the disk did reach; its history is %v", lost, m.ledger.currentHistory())
	}
	m.check(m.ledger.recordRollback())
	clear(m.stored)
	m.lost = false
	if rapid.IntRange(0, 3).Draw(m.T, "crash if 0") == 0 {
		m.start()
		return
	}
	m.resume(lost)
}

func (m *model) resume(lost Position) {
	m.disk.raiseStarts(max(lost.Start.Number, m.disk.starts()) + 1)
	m.check(m.ledger.resumeAfterRollback(lost, m.disk.starts()))
	m.recordPosition()
}

// checkpointConfirmed advances the rollback detection counter of a node that an operator has put into service
// without the usual check of its disk by a quorum. The disk may or may not have been rolled back. Advancing
// the counter must neither hide a rollback nor cause a false alarm.
func (m *model) checkpointConfirmed() {
	m.check(m.ledger.addCheckpoint())
	m.recordPosition()
}

func (m *model) checkpoint() {
	if m.ledger.Registered() {
		m.check(m.ledger.addCheckpoint())
		m.recordPosition()
	}
}

func (m *model) snapshot() {
	m.snapshots = append(m.snapshots, snapshot{disk: m.disk.clone(), at: m.clock, lost: m.lost})
}

func (m *model) rollBack() { m.restore(rapid.SampledFrom(m.snapshots).Draw(m.T, "snapshot")) }

// restore rolls the disk back to snapshot s and restarts the node.
func (m *model) restore(s snapshot) {
	m.disk = s.disk.clone()
	m.lost = s.lost || m.enoughAt > s.at && !slices.Contains(m.pastPositions(), m.enough)
	m.start()
}
