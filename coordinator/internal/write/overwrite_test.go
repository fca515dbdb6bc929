package write

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// The rules of a majority overwrite that the model can leave out.
const (
	secondRead = "the second read"
	writeBack  = "the write-back"
)

// overwriteModel runs the decisions of majority overwrites and plain puts, with their steps and messages in a random order. Each write
// has two attempts, and a clock that is up to a minute wrong.
type overwriteModel struct {
	rng       *rand.Rand
	without   string
	now       time.Time
	replicas  []testReplica
	plan      quorum.Plan
	pending   []func()
	writes    []*modelWrite
	violation string
}

type modelWrite struct {
	in           Request
	began, acked time.Time
	replaced     []*modelWrite
}

func (w *modelWrite) precedes(o *modelWrite) bool {
	return !w.acked.IsZero() && w.acked.Before(o.began)
}

// hasReplaced reports whether w has replaced o, directly or through other writes.
func (w *modelWrite) hasReplaced(o *modelWrite, visited map[*modelWrite]bool) bool {
	visited[w] = true
	return slices.ContainsFunc(w.replaced, func(r *modelWrite) bool { return r == o || (!visited[r] && r.hasReplaced(o, visited)) })
}

func (m *overwriteModel) schedule(step func()) { m.pending = append(m.pending, step) }

// scheduleAfter runs step after the given number of empty steps.
func (m *overwriteModel) scheduleAfter(steps int, step func()) {
	if steps == 0 {
		step()
		return
	}
	m.schedule(func() { m.scheduleAfter(steps-1, step) })
}

// askMajority runs a step on all replicas except from, and continues once they and from are a majority. Some messages are lost.
func (m *overwriteModel) askMajority(from int, step func(to int), next func()) {
	missing := len(m.replicas) / 2
	for to := range m.replicas {
		if to == from || m.rng.IntN(5) == 0 {
			continue
		}
		m.schedule(func() {
			step(to)
			if missing--; missing == 0 {
				next()
			}
		})
	}
}

func (m *overwriteModel) store(from int, r kv.Record, next func()) {
	merge := func(to int) { m.replicas[to].record = m.replicas[to].record.Merge(r) }
	merge(from)
	m.askMajority(from, merge, func() { m.schedule(next) })
}

func (m *overwriteModel) read(from int, next func(*read.Result)) {
	own, found := m.replicas[from].record, read.Result{Plan: m.plan}
	fetch := func(at int) {
		r := m.replicas[at].record
		got := message.FetchReply{Record: r, InSync: true, Same: at != from && r.Covers(own) && own.Covers(r)}
		found.Replies, found.Merged = append(found.Replies, read.Reply{From: kv.NodeID(at + 1), FetchReply: got}), found.Merged.Merge(r)
	}
	fetch(from)
	m.askMajority(from, fetch, func() {
		result := found
		m.schedule(func() { next(&result) })
	})
}

func (m *overwriteModel) beginWrite() {
	w := &modelWrite{in: putOf(string(rune('a' + len(m.writes)))), began: m.now}
	w.in.N, w.in.W, w.in.policy = len(m.replicas), quorum.Quorum, bucket.Siblings
	w.in.Overwrite, w.in.hasSearched = m.rng.IntN(4) > 0, true
	w.in.WriteID = kv.NewWriteID(m.now.Add(time.Duration(m.rng.IntN(3)-1)*time.Minute), m.rng.Uint64)
	m.writes = append(m.writes, w)
	retry := w.in
	retry.IsFirstAttempt = false
	m.schedule(func() { m.runAttempt(w, w.in) })
	m.scheduleAfter(m.rng.IntN(8), func() { m.runAttempt(w, retry) })
}

func (m *overwriteModel) runAttempt(w *modelWrite, in Request) {
	at := m.rng.IntN(len(m.replicas))
	if !in.Overwrite {
		m.apply(w, in, at)
		return
	}
	readAgain := func() {
		m.read(at, func(again *read.Result) {
			if len(again.Merged.Attempts(in.WriteID)) > 0 && m.without != secondRead {
				in.PreRead = again
			}
			m.apply(w, in, at)
		})
	}
	m.read(at, func(found *read.Result) {
		switch in.PreRead, in.isConfirmed = found, true; {
		case len(found.Merged.Live) == 0 || isUnanimous(found, m.plan, kv.NodeID(at+1)):
			m.apply(w, in, at)
		case m.without == writeBack:
			readAgain()
		default:
			m.store(at, found.Merged, readAgain)
		}
	})
}

func (m *overwriteModel) apply(w *modelWrite, in Request, at int) {
	before := m.replicas[at].record
	if in.PreRead != nil {
		before = before.Merge(in.PreRead.Merged)
	}
	made, err := m.replicas[at].assign(in, m.now)
	if err != nil {
		m.violation = err.Error()
		return
	}
	for _, v := range before.Live {
		if old := m.writes[v.Value.Inline[0]-'a']; !made.record.Holds(v.Dot) {
			if w.replaced = append(w.replaced, old); w.precedes(old) || old.hasReplaced(w, map[*modelWrite]bool{}) {
				m.violation = fmt.Sprintf("%s has replaced %s, which came later", in.Value, old.in.Value)
			}
		}
	}
	if in.IsFirstAttempt && m.rng.IntN(2) == 0 { // the coordinator is cut off before it sends the record
		return
	}
	m.store(at, made.record, func() {
		if w.acked.IsZero() {
			w.acked = m.now
		}
	})
}

// checkMajority checks what a read of a random majority returns.
func (m *overwriteModel) checkMajority() {
	var merged testReplica
	for _, i := range m.rng.Perm(len(m.replicas))[:len(m.replicas)/2+1] {
		merged.record = merged.record.Merge(m.replicas[i].record)
	}
	values := merged.values(m.now)
	for _, w := range m.writes {
		isOlder := func(value string) bool { return m.writes[value[0]-'a'].precedes(w) }
		if !w.acked.IsZero() && (len(values) == 0 || (w.in.Overwrite && slices.ContainsFunc(values, isOlder))) {
			m.violation = fmt.Sprintf("a majority shows %q after %s was acknowledged", values, w.in.Value)
		}
	}
}

func findOverwriteViolation(seed uint64, without string) string {
	m := &overwriteModel{rng: rand.New(rand.NewPCG(seed, 0)), without: without, now: baseTime}
	m.plan.Groups = make([][]kv.NodeID, 1)
	for i := range 3 + 2*(seed%2) {
		m.replicas = append(m.replicas, testReplica{minted: vclock.Actor(100 * i)})
		m.plan.Groups[0] = append(m.plan.Groups[0], kv.NodeID(i+1))
	}
	for range 2 + seed%3 {
		m.scheduleAfter(m.rng.IntN(4)*m.rng.IntN(4), m.beginWrite)
	}
	for len(m.pending) > 0 && m.violation == "" {
		i := m.rng.IntN(len(m.pending))
		if seed%5 < 2 { // favoring new steps delays a few old ones for long
			i = max(i, m.rng.IntN(len(m.pending)))
		}
		step := m.pending[i]
		m.pending, m.now = slices.Delete(m.pending, i, i+1), m.now.Add(time.Duration(10+m.rng.IntN(400))*time.Microsecond)
		step()
		m.checkMajority()
	}
	return m.violation
}

// TestOverwritesInAnyOrder checks that an overwrite replaces all earlier writes and no later one, and that writes never replace each other.
func TestOverwritesInAnyOrder(t *testing.T) {
	trials.SkipUnlessSlow(t)
	for seed := range trials.Of(50_000) {
		if violation := findOverwriteViolation(seed, ""); violation != "" {
			t.Fatalf("seed %d: %s", seed, violation)
		}
	}
}

func TestOverwriteNeedsEachRule(t *testing.T) {
	trials.SkipUnlessSlow(t)
	for _, rule := range []string{secondRead, writeBack} {
		seed := uint64(0)
		for ; findOverwriteViolation(seed, rule) == ""; seed++ {
			if seed == 200_000 {
				t.Fatalf("the model finds no violation without %s", rule)
			}
		}
		t.Logf("without %s, seed %d: %s", rule, seed, findOverwriteViolation(seed, rule))
	}
}

func TestOverwritesThatKeepSiblings(t *testing.T) {
	for name, c := range map[string]struct {
		isLinked bool
		want     int
	}{"ordinary": {false, 1}, "linked bucket": {true, 2}} {
		replicas := [2]testReplica{{}, {minted: 100}}
		for i := range replicas {
			in := putOf("v")
			in.N, in.W, in.policy, in.Overwrite = 3, quorum.Quorum, bucket.Siblings, true
			in.hasBucketN, in.isLinked = true, c.isLinked
			replicas[i].mustAssign(t, in)
		}
		if got := replicas[0].record.Merge(replicas[1].record).View(false, baseTime).Count(); got != c.want {
			t.Errorf("%s: two concurrent overwrites show %d values, want %d", name, got, c.want)
		}
	}
}

// TestLoneSetInLinkedBucket checks that the value gets the bucket's TTL, although the key cannot have an expiry.
func TestLoneSetInLinkedBucket(t *testing.T) {
	plan := quorum.Plan{Groups: [][]kv.NodeID{{1, 2, 3}}}
	in := Request{isLinked: true, IsFirstAttempt: true}
	in.N, in.W, in.TTL, in.Ops = 3, quorum.One, time.Hour, []message.Op{{Verb: message.VerbSet}}
	in.PreRead = &read.Result{Plan: plan, Tally: plan.NewTally(quorum.Quorum)}
	m := mutator{Request: &in, author: kv.Author{Stamp: kv.Instant(1), Mint: new(testReplica).mint}}
	next, _, err := m.applyAttempt(make([]kv.Record, 1))
	if err != nil || next[0].record.End() == 0 {
		t.Errorf("the set has left %+v (error %v)", next, err)
	}
}
