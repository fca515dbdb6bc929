package recovery

import (
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// model is one node whose disk may be set back, to and fro, among others whose
// disks are well. It does, one step after the other, what the keepers do with
// the real ledgers; when each step comes, and what is lost on the way, is chance.
type model struct {
	*rapid.T

	view   ring.View               // of the members
	known  ring.View               // of the node
	former map[kv.NodeID]ring.View // of who is a member no longer
	alone  bool                    // the node registered when it knew of no other, and has been since
	clock  int
	nonces uint64

	ledger *Ledger
	disk   *disk
	lost   bool                   // the disk lacks what enough members had stored, and the node has not fallen for it
	stored map[kv.NodeID]Position // that the others said, in this start

	others    map[kv.NodeID]*Ledger
	disks     map[kv.NodeID]*disk
	sent      []Announcement
	snapshots []snapshot

	enough   Position // the last that enough of the others have stored
	enoughAt int      // and when
}

type snapshot struct {
	disk *disk
	at   int
	lost bool
}

// TestNoRollbackGoesUnnoticed: a disk that is set back to before enough members
// had stored a position does not register before the node has fallen for it, and
// a node does not fall for where its disk has been.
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
			"start":          step(m.start),
			"announce":       step(m.announce),
			"announce again": step(m.announce), // twice as often
			"repeat":         step(m.repeat),
			"other starts":   step(func() { m.startOther(m.drawOther()) }),
			"turn":           step(m.checkpoint),
			"confirmed turn": step(m.checkpointConfirmed),
			"snapshot":       step(m.snapshot),
			"set back":       step(m.rollBack),
			"new layout":     step(m.addRandomLayout),
			"retire":         step(m.retire),
		})
	})
}

// TestLastMemberIsAlone: once all others have left, nobody is asked who would know that
// the disk was set back, also if the node tells one that left of its start because it has
// not heard of that.
func TestLastMemberIsAlone(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		m := newModel(t, 2)
		m.clock++ // since the snapshot
		m.addLayout([]kv.NodeID{1})
		m.announceTo(2, true)
		m.retire()
		m.announceTo(2, false)
		m.addLayout([]kv.NodeID{1, 3})
		m.restore(m.snapshots[0])
		m.announceTo(3, true)
		if !m.ledger.Registered() {
			t.Fatal("the node waits for somebody")
		}
	})
}

// newModel returns one whose node and its first peers are the members.
func newModel(t *rapid.T, members int) *model {
	m := &model{
		T: t, disk: newDisk(), stored: make(map[kv.NodeID]Position), snapshots: []snapshot{{disk: newDisk()}},
		disks: make(map[kv.NodeID]*disk), others: make(map[kv.NodeID]*Ledger), former: make(map[kv.NodeID]ring.View),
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

// modelNodes is how many nodes there are, members or not.
const modelNodes = 7

func (m *model) start() {
	m.ledger = openTracker(m, m.disk, 1, m.view, m.nonce(), "")
	clear(m.stored)
	m.alone = false
	b, err := m.disk.Get("view")
	m.check(err)
	if m.known, err = ring.DecodeView(b); err != nil { // it has none, and hears of one from somebody
		m.known = ring.View{}
		m.learn(m.viewOf(m.drawOther()))
	}
	m.recordPosition()
	if m.ledger.isQuarantinePending() {
		m.resume(Position{})
	}
	m.register()
}

// recordPosition keeps on the disk that it came to the tip of its history.
func (m *model) recordPosition() {
	m.check(m.disk.Update("been", func(old []byte) ([]byte, error) { return appendPosition(old, m.ledger.currentHistory().Tip()), nil }))
}

// pastPositions returns where the disk has been. That is more than a history keeps.
func (m *model) pastPositions() (all []Position) {
	b, err := m.disk.Get("been")
	m.check(err)
	for r := wire.NewReader(b); r.Len() > 0; {
		all = append(all, readPosition(r))
	}
	return all
}

// drawOther draws one of the others.
func (m *model) drawOther() kv.NodeID {
	return kv.NodeID(rapid.IntRange(2, modelNodes).Draw(m.T, "whom"))
}

// viewOf returns what another node knows of the layouts.
func (m *model) viewOf(id kv.NodeID) ring.View {
	if v, left := m.former[id]; left {
		return v
	}
	return m.view
}

// learn has the node learn a view, durably.
func (m *model) learn(v ring.View) {
	var err error
	m.known, err = m.known.Merge(v)
	m.check(err)
	m.check(m.disk.Update("view", func([]byte) ([]byte, error) { return m.known.Append(nil), nil }))
}

// addRandomLayout makes another layout, in which the node stays and others come and go.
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

// retire retires all layouts but the newest, if the node says that it is settled. Who is
// a member no longer need not hear of it.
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
		m.enough, m.enoughAt = Position{}, 0 // nobody is left who would know
	case m.enough.Checkpoint > 0 && !HasStartQuorum(m.view, 1, m.remembers(m.enough)):
		m.enough.Checkpoint = 0 // a chapter waits for nobody
	}
}

// hasStored returns who said that it has stored a start.
func (m *model) hasStored(start Start) func(kv.NodeID) bool {
	return func(id kv.NodeID) bool { return m.stored[id].Start == start }
}

// remembers returns who remembers a position of the node.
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
	m.announceTo(to, rapid.IntRange(0, 3).Draw(m.T, "answer lost if 0") > 0)
}

// announceTo announces the node to a member, whose answer it hears or not.
func (m *model) announceTo(to kv.NodeID, hears bool) {
	a := Announcement{From: 1, History: m.ledger.currentHistory()}
	m.sent = append(m.sent, a)
	known, err := m.others[to].Announced(a)
	m.check(err)
	m.noteEnough()
	switch {
	case !hears:
	case known.Stored:
		m.learn(m.viewOf(to))
		m.stored[to] = a.History.Tip()
		m.register()
	default:
		m.handleRollback(known.Remembered)
	}
}

// noteEnough looks whether enough of the others have stored where the node is,
// whether or not it has heard of it: enough by all that it would know then. Who is a
// member no longer will not be asked.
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

// repeat delivers a late copy of an announcement, whose answer nobody awaits.
func (m *model) repeat() {
	to := m.drawOther()
	if len(m.sent) > 0 {
		_, err := m.others[to].Announced(rapid.SampledFrom(m.sent).Draw(m.T, "copy"))
		m.check(err)
	}
}

func (m *model) register() {
	start := m.ledger.Start()
	stored := m.hasStored(start)
	enough := HasStartQuorum(m.known, 1, stored) || m.ledger.Registered() && KeepsStartQuorum(m.known, 1, stored)
	m.alone = enough && (m.alone || len(m.known.Members()) == 1)
	m.check(m.ledger.setRegistered(enough))
	if enough && m.lost && !m.alone {
		m.Fatalf("registered at %v, but the disk was set back and the node did not fall", m.ledger.currentHistory().Tip())
	}
}

// handleRollback is what the keeper does about an answer. The node may crash before it
// has answered for all.
func (m *model) handleRollback(lost Position) {
	if m.ledger.currentHistory().Contains(lost) {
		return
	}
	if slices.Contains(m.pastPositions(), lost) {
		m.Fatalf("the node fell for %v, where its disk has been; its history is %v", lost, m.ledger.currentHistory())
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

// checkpointConfirmed begins a chapter as a node does that takes part only on an operator's confirmation,
// be that right or wrong. It must neither hide a rollback nor look like one.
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

// restore makes the disk what it was.
func (m *model) restore(s snapshot) {
	m.disk = s.disk.clone()
	m.lost = s.lost || m.enoughAt > s.at && !slices.Contains(m.pastPositions(), m.enough)
	m.start()
}
