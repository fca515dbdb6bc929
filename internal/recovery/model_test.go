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

// TestNoSetBackGoesUnnoticed: a disk that is set back to before enough members
// had stored a position does not register before the node has fallen for it, and
// a node does not fall for where its disk has been.
func TestNoSetBackGoesUnnoticed(t *testing.T) {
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
			"other starts":   step(func() { m.startOther(m.anyone()) }),
			"turn":           step(m.turn),
			"confirmed turn": step(m.turnConfirmed),
			"snapshot":       step(m.snapshot),
			"set back":       step(m.setBack),
			"new layout":     step(m.succeed),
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
		m.follow([]kv.NodeID{1})
		m.tell(2, true)
		m.retire()
		m.tell(2, false)
		m.follow([]kv.NodeID{1, 3})
		m.restore(m.snapshots[0])
		m.tell(3, true)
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
	m.ledger = open(m, m.disk, 1, m.view, m.nonce(), "")
	clear(m.stored)
	m.alone = false
	b, err := m.disk.Get("view")
	m.check(err)
	if m.known, err = ring.DecodeView(b); err != nil { // it has none, and hears of one from somebody
		m.known = ring.View{}
		m.learn(m.viewOf(m.anyone()))
	}
	m.been()
	if m.ledger.pending() {
		m.resume(Position{})
	}
	m.register()
}

// been keeps on the disk that it came to the tip of its history.
func (m *model) been() {
	m.check(m.disk.Update("been", func(old []byte) ([]byte, error) { return appendPosition(old, m.ledger.past().Tip()), nil }))
}

// noted returns where the disk has been. That is more than a history keeps.
func (m *model) noted() (all []Position) {
	b, err := m.disk.Get("been")
	m.check(err)
	for r := wire.NewReader(b); r.Len() > 0; {
		all = append(all, readPosition(r))
	}
	return all
}

// anyone draws one of the others.
func (m *model) anyone() kv.NodeID {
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

// succeed makes another layout, in which the node stays and others come and go.
func (m *model) succeed() {
	if len(m.view.Active()) > 2 {
		m.Skip("enough layouts")
	}
	members := []kv.NodeID{1}
	for _, id := range upTo(modelNodes)[1:] {
		if _, left := m.former[id]; !left && rapid.Bool().Draw(m.T, "member") {
			members = append(members, id)
		}
	}
	m.follow(members)
}

func (m *model) follow(members []kv.NodeID) {
	m.view = with(m, m.view, following(m, m.view, members))
}

// retire retires all layouts but the newest, if the node says that it is settled. Who is
// a member no longer need not hear of it.
func (m *model) retire() {
	start := m.ledger.Start()
	if m.known.Digest() != m.view.Digest() || !m.ledger.Registered() || !Registered(m.view, 1, m.hasStored(start)) {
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
	case m.enough.Chapter > 0 && !Registered(m.view, 1, m.remembers(m.enough)):
		m.enough.Chapter = 0 // a chapter waits for nobody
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
	m.others[id] = open(m, m.disks[id], id, m.view, m.nonce(), "")
}

func (m *model) announce() {
	to := m.anyone()
	if _, member := m.known.Member(to); !member {
		m.Skip("no member")
	}
	m.tell(to, rapid.IntRange(0, 3).Draw(m.T, "answer lost if 0") > 0)
}

// tell announces the node to a member, whose answer it hears or not.
func (m *model) tell(to kv.NodeID, hears bool) {
	a := Announcement{From: 1, History: m.ledger.past()}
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
		m.fall(known.Remembered)
	}
}

// noteEnough looks whether enough of the others have stored where the node is,
// whether or not it has heard of it: enough by all that it would know then. Who is a
// member no longer will not be asked.
func (m *model) noteEnough() {
	tip := m.ledger.past().Tip()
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
	if tip != m.enough && Registered(view, 1, stored) {
		m.enough, m.enoughAt = tip, m.clock
	}
}

// repeat delivers a late copy of an announcement, whose answer nobody awaits.
func (m *model) repeat() {
	to := m.anyone()
	if len(m.sent) > 0 {
		_, err := m.others[to].Announced(rapid.SampledFrom(m.sent).Draw(m.T, "copy"))
		m.check(err)
	}
}

func (m *model) register() {
	start := m.ledger.Start()
	stored := m.hasStored(start)
	enough := Registered(m.known, 1, stored) || m.ledger.Registered() && Remains(m.known, 1, stored)
	m.alone = enough && (m.alone || len(m.known.Members()) == 1)
	m.check(m.ledger.register(enough))
	if enough && m.lost && !m.alone {
		m.Fatalf("registered at %v, but the disk was set back and the node did not fall", m.ledger.past().Tip())
	}
}

// fall is what the keeper does about an answer. The node may crash before it
// has answered for all.
func (m *model) fall(lost Position) {
	if m.ledger.past().Contains(lost) {
		return
	}
	if slices.Contains(m.noted(), lost) {
		m.Fatalf("the node fell for %v, where its disk has been; its history is %v", lost, m.ledger.past())
	}
	m.check(m.ledger.setBack())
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
	m.check(m.ledger.resume(lost, m.disk.starts()))
	m.been()
}

// turnConfirmed begins a chapter as a node does that takes part only on an operator's confirmation,
// be that right or wrong. It must neither hide a rollback nor look like one.
func (m *model) turnConfirmed() {
	m.check(m.ledger.turn())
	m.been()
}

func (m *model) turn() {
	if m.ledger.Registered() {
		m.check(m.ledger.turn())
		m.been()
	}
}

func (m *model) snapshot() {
	m.snapshots = append(m.snapshots, snapshot{disk: m.disk.clone(), at: m.clock, lost: m.lost})
}

func (m *model) setBack() { m.restore(rapid.SampledFrom(m.snapshots).Draw(m.T, "snapshot")) }

// restore makes the disk what it was.
func (m *model) restore(s snapshot) {
	m.disk = s.disk.clone()
	m.lost = s.lost || m.enoughAt > s.at && !slices.Contains(m.noted(), m.enough)
	m.start()
}
