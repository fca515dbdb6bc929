package write

import (
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/trials"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// overwriteModel runs the decisions of strict overwrites on three replicas, with their steps and messages in a random order.
type overwriteModel struct {
	rng      *rand.Rand
	now      time.Time
	replicas [3]testReplica
	pending  []func()
	writes   []*modelWrite
}

type modelWrite struct {
	in           Request
	began, acked time.Time
	slowClock    bool
}

func (m *overwriteModel) schedule(step func()) { m.pending = append(m.pending, step) }

// beginWrite schedules an overwrite. One with an ID also gets a retry, which may overtake the first attempt.
func (m *overwriteModel) beginWrite() {
	w := &modelWrite{in: putOf(string(rune('a' + len(m.writes)))), began: m.now}
	w.in.Overwrite, w.in.isStrict, w.in.Fresh, w.in.policy = true, true, true, bucket.Siblings
	m.writes = append(m.writes, w)
	m.schedule(func() { m.runAttempt(w, w.in) })
	if m.rng.IntN(4) == 0 {
		return
	}
	issued := m.now
	if w.slowClock = m.rng.IntN(4) == 0; w.slowClock {
		issued = issued.Add(-time.Second)
	}
	w.in.WriteID = kv.NewWriteID(issued, m.rng.Uint64)
	retry := w.in
	retry.Fresh = false
	m.schedule(func() {
		if earliest := w.began.Add(time.Millisecond); m.now.Before(earliest) {
			m.now = earliest
		}
		m.runAttempt(w, retry)
	})
}

// replicate sends a replica's record to the two others, and calls done after the first acknowledgment.
func (m *overwriteModel) replicate(from int, done func(hasUnseen bool, acks *int)) {
	sent, acks := m.replicas[from].record, 0
	for i := range 2 {
		m.schedule(func() {
			to := &m.replicas[(from+1+i)%3].record
			*to = to.Merge(sent)
			if acks++; acks == 1 {
				done(!sent.Clock.Dominates(to.Clock), &acks)
			}
		})
	}
}

func (m *overwriteModel) runAttempt(w *modelWrite, in Request) {
	at := m.rng.IntN(3)
	made, err := m.replicas[at].assign(in, m.now)
	if err != nil {
		return
	}
	acknowledge := func(bool, *int) {
		if w.acked.IsZero() {
			w.acked = m.now
		}
	}
	m.replicate(at, func(hasUnseen bool, acks *int) {
		if !hasUnseen && len(made.record.Live) == 1 {
			acknowledge(false, nil)
			return
		}
		m.schedule(func() {
			found, allAcked := m.replicas[(at+1+m.rng.IntN(2))%3].record, *acks == 2
			if allAcked {
				found = m.mergeAll()
			}
			m.schedule(func() {
				l := newLeftovers(&in, &made)
				if next, err := l.removeFrom(&in, m.replicas[at].record.Merge(found), allAcked); err == nil {
					m.replicas[at].record = next
					m.replicate(at, acknowledge)
				}
			})
		})
	})
}

func (m *overwriteModel) mergeAll() kv.Record {
	return m.replicas[0].record.Merge(m.replicas[1].record).Merge(m.replicas[2].record)
}

// isReplaced reports whether an acknowledged write began after w was acknowledged. IDs order only whole milliseconds.
func (m *overwriteModel) isReplaced(w *modelWrite) bool {
	return !w.acked.IsZero() && slices.ContainsFunc(m.writes, func(o *modelWrite) bool {
		began := o.began
		if !o.in.WriteID.IsZero() {
			began = o.in.WriteID.Issued()
		}
		return !o.acked.IsZero() && began.After(w.acked)
	})
}

// TestOverwritesInAnyOrder checks that overwrites never remove each other, and that no majority shows a replaced value.
func TestOverwritesInAnyOrder(t *testing.T) {
	for seed := range trials.Of(20_000) {
		m := &overwriteModel{rng: rand.New(rand.NewPCG(seed, 0)), now: baseTime}
		for i := range m.replicas {
			m.replicas[i].minted = vclock.Actor(100 * i)
		}
		for range 2 + seed%3 {
			m.schedule(m.beginWrite)
		}
		for len(m.pending) > 0 {
			i := max(m.rng.IntN(len(m.pending)), m.rng.IntN(len(m.pending))) // favoring new steps delays a few old ones for long
			step := m.pending[i]
			m.pending, m.now = slices.Delete(m.pending, i, i+1), m.now.Add(time.Duration(10+m.rng.IntN(400))*time.Microsecond)
			step()
			pair := testReplica{record: m.replicas[i%3].record.Merge(m.replicas[(i+1)%3].record)}
			for _, value := range pair.values(m.now) {
				if m.isReplaced(m.writes[value[0]-'a']) {
					t.Fatalf("seed %d: a majority shows %s, although a later overwrite was acknowledged", seed, value)
				}
			}
		}
		if len(m.mergeAll().Live) == 0 {
			t.Fatalf("seed %d: the overwrites have removed each other", seed)
		}
	}
}
