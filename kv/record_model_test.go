package kv

import (
	"bytes"
	"encoding/binary"
	"maps"
	"slices"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/vclock"
)

// This file compares Record with a reference model that keeps complete histories.
//
// A client may send one write several times. Each attempt is an event, and carries the set of events that the
// client had seen. An event overwrites the events in that set. If one attempt at a write is overwritten, all
// its attempts are.
//
// The model of a replica consists of two sets: the events that its version vector covers, and the events that
// it has actually stored. Only for a stored event does the replica know which write it belongs to.

type event int

type history map[event]bool

func (h history) with(o history) history {
	u := maps.Clone(h)
	maps.Copy(u, o)
	return u
}

// write is a client's write. All its attempts carry the same context.
type write struct {
	sibling Sibling // its WriteID is zero if the client sends none
	context context
}

// attempt is one application of a write at a replica.
type attempt struct {
	write int
	seen  history
	dot   vclock.Dot
}

// replicaState is the state of a replica, both as a Record and in the reference model.
type replicaState struct {
	record Record
	known  history // bit mask of the write attempts that the record's version vector covers
	held   history // the subset of known that this replica has actually stored at some time
}

// context is a client's causal context, both as a clock and in the reference model.
type context struct {
	clock vclock.Clock
	known history
}

type world struct {
	writes   []write
	attempts []attempt // all write attempts, indexed by their bit in a history
	replicas []replicaState
	// sessions holds the session number that each replica passes to [Record.Put]. A new number makes the
	// replica write under a new actor, as after a restart.
	sessions []uint64
	minted   uint64
	// sent holds every state that a replica has sent or had on an old disk. Each may arrive at any time, in
	// any order, repeatedly, or never.
	sent     []replicaState
	contexts []context // every context that a client has read; the first is empty
}

func newWorld(replicas int) *world {
	nothing := replicaState{known: history{}, held: history{}}
	w := &world{sent: []replicaState{nothing}, contexts: []context{{nil, history{}}}}
	for i := range replicas {
		w.replicas = append(w.replicas, nothing)
		w.sessions = append(w.sessions, 0)
		w.restart(i)
	}
	return w
}

func (w *world) restart(i int) {
	w.minted++
	w.sessions[i] = w.minted
}

// mint returns a new actor. Successive actors are unordered, like random ones.
func (w *world) mint() vclock.Actor {
	w.minted++
	return vclock.Actor(w.minted * 0x9e3779b97f4a7c15)
}

func (w *world) read(i int) context {
	return context{w.replicas[i].record.Clock, w.replicas[i].known}
}

// newWrite creates a write. If it gets a write id, that id is later than all earlier ones.
func (w *world) newWrite(t *rapid.T, c context) {
	n := len(w.writes)
	s := Sibling{
		Kind: KindValue, N: uint8(rapid.IntRange(1, 5).Draw(t, "n")),
		Inline: binary.AppendUvarint(nil, uint64(n)), Length: uint64(len(binary.AppendUvarint(nil, uint64(n)))),
	}
	if rapid.Float64Range(0, 1).Draw(t, "delete") < 0.2 {
		s.Kind, s.Inline, s.Length = KindTombstone, nil, 0
	}
	if rapid.Bool().Draw(t, "with id") {
		s.WriteID = NewWriteID(time.UnixMilli(int64(n+1)), func() uint64 { return uint64(n) })
	}
	w.writes = append(w.writes, write{s, c})
}

// attempt applies the n-th write at replica i.
func (w *world) attempt(t *rapid.T, i, n int) {
	k, in := w.replicas[i], w.writes[n]
	record, dot := k.record.Put(in.sibling, in.context.clock, w.sessions[i], w.mint, time.Time{})
	for _, a := range w.attempts {
		if a.dot == dot {
			t.Fatalf("dot %v was given twice", dot)
		}
	}
	if record.Mine.Session != w.sessions[i] || record.Mine.Actor != dot.Actor {
		t.Fatalf("Mine is %v after dot %v in session %d", record.Mine, dot, w.sessions[i])
	}
	self := history{event(len(w.attempts)): true}
	w.attempts = append(w.attempts, attempt{n, in.context.known, dot})
	w.replicas[i] = replicaState{record, k.known.with(in.context.known).with(self), k.held.with(self)}
}

func (w *world) receive(t *rapid.T, i int, o replicaState) {
	k := w.replicas[i]
	if k.record.Reused(o.record, w.sessions[i]) {
		t.Fatalf("Reused wrongly reports that %v was used twice", k.record.Mine)
	}
	w.replicas[i] = k.merge(o)
	if got := w.replicas[i].record.Mine; got != k.record.Mine {
		t.Fatalf("a merge changed Mine from %v to %v", k.record.Mine, got)
	}
}

func (k replicaState) merge(o replicaState) replicaState {
	return replicaState{k.record.Merge(o.record), k.known.with(o.known), k.held.with(o.held)}
}

// replaced returns the events that are overwritten at replica k. Each event that k has stored overwrites the
// events that its client had seen.
func (w *world) replaced(k replicaState) history {
	gone := history{}
	for e := range k.held {
		maps.Copy(gone, w.attempts[e].seen)
	}
	return gone
}

// expect builds the record that the reference model predicts for k.
func (w *world) expect(k replicaState) Record {
	var r Record
	for e := range k.known {
		r.Clock = r.Clock.With(w.attempts[e].dot)
	}
	gone, dead, ids := w.replaced(k), map[int]bool{}, map[int][]vclock.Dot{}
	for e := range k.held {
		a := w.attempts[e]
		s := w.writes[a.write].sibling
		r.NMax = max(r.NMax, s.N)
		if !s.WriteID.IsZero() {
			dead[a.write] = dead[a.write] || gone[e]
			ids[a.write] = append(ids[a.write], a.dot)
		}
	}
	for e := range k.held {
		if a := w.attempts[e]; !gone[e] && !dead[a.write] {
			r.Live = append(r.Live, Version{Dot: a.dot, Value: w.writes[a.write].sibling})
		}
	}
	slices.SortFunc(r.Live, func(a, b Version) int { return a.Dot.Compare(b.Dot) })
	for n, dots := range ids {
		slices.SortFunc(dots, vclock.Dot.Compare)
		r.IDs = append(r.IDs, IssuedID{w.writes[n].sibling.WriteID, dots})
	}
	slices.SortFunc(r.IDs, func(a, b IssuedID) int { return a.ID.Compare(b.ID) })
	return r
}

func encoded(r Record) []byte { return AppendRecord(nil, r) }

func (w *world) check(t *rapid.T, k replicaState) {
	if want := w.expect(k); !bytes.Equal(encoded(k.record), encoded(want)) {
		t.Fatalf("record\n%+v\nwant\n%+v", k.record, want)
	}
	shown := map[WriteID]bool{}
	values, deleted := k.record.Visible(time.UnixMilli(0))
	for _, v := range values {
		if !v.Value.WriteID.IsZero() && shown[v.Value.WriteID] {
			t.Fatalf("write %v is shown twice", v.Value.WriteID)
		}
		shown[v.Value.WriteID] = true
	}
	if want := slices.ContainsFunc(k.record.Live, func(v Version) bool { return v.Value.Kind == KindTombstone }); deleted != want {
		t.Fatalf("deleted: %v, want %v", deleted, want)
	}
}

// TestRecordAgreesWithHistories compares Record with the reference model under random schedules. They include
// writes, deletes, retries at any replica, lost, delayed and duplicated messages, commits that fail after the
// record was sent, restarts, and rolled-back disks.
func TestRecordAgreesWithHistories(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		w := newWorld(rapid.IntRange(1, 4).Draw(t, "replicas"))
		replica := rapid.IntRange(0, len(w.replicas)-1)
		anySent := func(t *rapid.T) replicaState { return rapid.SampledFrom(w.sent).Draw(t, "sent") }
		anyContext := func(t *rapid.T) context { return rapid.SampledFrom(w.contexts).Draw(t, "context") }
		newest := func() int { return len(w.writes) - 1 }

		t.Repeat(map[string]func(*rapid.T){
			"read": func(t *rapid.T) {
				w.contexts = append(w.contexts, w.read(replica.Draw(t, "at")))
			},
			"write": func(t *rapid.T) {
				w.newWrite(t, anyContext(t))
				w.attempt(t, replica.Draw(t, "at"), newest())
			},
			"read and write": func(t *rapid.T) {
				i := replica.Draw(t, "at")
				w.newWrite(t, w.read(i))
				w.attempt(t, i, newest())
			},
			"retry": func(t *rapid.T) {
				if len(w.writes) == 0 {
					t.Skip("nothing to retry")
				}
				n := rapid.IntRange(0, newest()).Draw(t, "write")
				if !w.writes[n].sibling.WriteID.IsZero() {
					w.attempt(t, replica.Draw(t, "at"), n)
				}
			},
			"commit fails": func(t *rapid.T) {
				i := replica.Draw(t, "at")
				before := w.replicas[i]
				w.newWrite(t, anyContext(t))
				w.attempt(t, i, newest())
				w.sent = append(w.sent, w.replicas[i])
				before.record.Mine = Mine{}
				w.replicas[i] = before
			},
			"send": func(t *rapid.T) {
				w.sent = append(w.sent, w.replicas[replica.Draw(t, "from")])
			},
			"receive": func(t *rapid.T) {
				w.receive(t, replica.Draw(t, "at"), anySent(t))
			},
			"restart": func(t *rapid.T) {
				w.restart(replica.Draw(t, "at"))
			},
			"restore": func(t *rapid.T) {
				i := replica.Draw(t, "at")
				w.replicas[i] = anySent(t)
				w.restart(i)
			},
			"": func(t *rapid.T) {
				for _, k := range w.replicas {
					w.check(t, k)
				}
			},
		})
		w.converge(t)
		w.checkMergeLaws(t, anySent)
	})
}

// converge merges every replica with every other. It checks that all are then equal, and that each stored
// write is live unless another write has seen it.
func (w *world) converge(t *rapid.T) {
	all := w.replicas[0]
	for _, k := range w.replicas[1:] {
		all = all.merge(k)
	}
	w.check(t, all)
	for i := range w.replicas {
		for j := range w.replicas {
			w.receive(t, i, w.replicas[(i+j)%len(w.replicas)])
		}
		if got := w.replicas[i].record; !bytes.Equal(encoded(got), encoded(all.record)) {
			t.Fatalf("replica %d ended as\n%+v, others as\n%+v", i, got, all.record)
		}
	}
	for e := range all.held {
		n := w.attempts[e].write
		live := slices.ContainsFunc(all.record.Live, func(v Version) bool { return w.attemptAt(v.Dot).write == n })
		if !live && !w.seenByAnother(all.held, n) {
			t.Fatalf("write %d is lost, although no other write had seen it", n)
		}
		if live && w.seenByAnother(all.held, n) {
			t.Fatalf("write %d is live, although another write had seen one of its attempts", n)
		}
	}
}

func (w *world) attemptAt(d vclock.Dot) attempt {
	return w.attempts[slices.IndexFunc(w.attempts, func(a attempt) bool { return a.dot == d })]
}

func (w *world) seenByAnother(held history, n int) bool {
	for later := range held {
		for e := range w.attempts[later].seen {
			if held[e] && w.attempts[e].write == n && w.attempts[later].write != n {
				return true
			}
		}
	}
	return false
}

// checkMergeLaws checks the algebraic laws of Merge, and that Covers agrees with Merge, on states that
// occurred in the run.
func (w *world) checkMergeLaws(t *rapid.T, state func(*rapid.T) replicaState) {
	x, y, z := state(t), state(t), state(t)
	w.check(t, x.merge(y).merge(z))
	w.check(t, x.merge(y.merge(z)))
	checkLaws(t, x.record, y.record, z.record)
}

func checkLaws(t *rapid.T, a, b, c Record) {
	ab, ba := encoded(a.Merge(b)), encoded(b.Merge(a))
	if !bytes.Equal(ab, ba) {
		t.Fatal("merge is not commutative")
	}
	if !bytes.Equal(encoded(a.Merge(b).Merge(c)), encoded(a.Merge(b.Merge(c)))) {
		t.Fatal("merge is not associative")
	}
	if !bytes.Equal(encoded(a.Merge(a)), encoded(a)) ||
		!bytes.Equal(encoded(a.Merge(b).Merge(a)), ab) || !bytes.Equal(encoded(a.Merge(b).Merge(b)), ab) {
		t.Fatal("merge is not idempotent")
	}
	checkCovers(t, a, b)
	checkCovers(t, b, a)
	checkCovers(t, a.Merge(b), c)
	checkCovers(t, a.Merge(b).Merge(c), b)
}

func checkCovers(t *rapid.T, r, o Record) {
	if unchanged := bytes.Equal(encoded(r.Merge(o)), encoded(r)); r.Covers(o) != unchanged {
		t.Fatalf("Covers says %v, and a merge leaves it unchanged: %v\n%+v\n%+v", r.Covers(o), unchanged, r, o)
	}
}
