package coordinator

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
	"github.com/starling-kv/starling/vclock"
)

// This file runs random clients against a cluster with random faults, records their results, and then checks
// these properties of the history:
//
//   - If r + w > n, a read returns each earlier acknowledged write, or a write that replaced it directly or
//     indirectly.
//   - A read returns a write at most once.
//   - A read does not return both a write and its replacement. This is excused if the first write's ID was
//     known only to unreachable nodes when it was replaced; see dotTracker.
//   - A write that was reported as not applied is never returned.
//   - A client that reads with the context of its own writes sees them, with any r.

// clientOp is one request of a client in a scenario.
type clientOp struct {
	kind      string        // put, delete, overwrite, create, get, or repeat (retry the last failed write)
	via       int           // the index of the node that receives the request
	n, count  int           // n is the request's replication factor, and count is its r or w
	context   bool          // send the client's context token
	pause     time.Duration // delay before the request
	anonymous bool          // send no write id
	sloppy    bool
}

// faultEvent changes the injected faults of one node at a given time.
type faultEvent struct {
	at      time.Duration
	node    int
	fault   nodeFault
	session bool // the node's store begins a new session, as after a restart
	learn   bool // the node learns a second ring layout, as when rebalancing starts
}

type scenario struct {
	seed    uint64
	clients [][]clientOp
	events  []faultEvent
}

const members, joining = 5, 2

func anyScenario(t *rapid.T) scenario {
	s := scenario{seed: rapid.Uint64().Draw(t, "seed")}
	millis := func(most int, label string) time.Duration {
		return time.Duration(rapid.IntRange(0, most).Draw(t, label)) * time.Millisecond
	}
	kinds := []string{"put", "put", "put", "get", "get", "get", "delete", "overwrite", "create", "repeat", "repeat"}
	for range 3 {
		s.clients = append(s.clients, rapid.SliceOfN(rapid.Custom(func(t *rapid.T) clientOp {
			a := clientOp{
				kind: rapid.SampledFrom(kinds).Draw(t, "kind"), via: rapid.IntRange(0, members+joining-1).Draw(t, "via"),
				n: rapid.SampledFrom([]int{3, 3, 3, 1, 2, 5}).Draw(t, "n"), context: rapid.Bool().Draw(t, "context"),
				anonymous: rapid.Bool().Draw(t, "anonymous"), sloppy: rapid.IntRange(0, 9).Draw(t, "sloppy") == 0,
			}
			a.count = rapid.IntRange(1, a.n).Draw(t, "count")
			a.pause = millis(300, "pause")
			return a
		}), 1, 10).Draw(t, "client"))
	}
	s.events = rapid.SliceOfN(rapid.Custom(func(t *rapid.T) faultEvent {
		return faultEvent{
			at: millis(2000, "at"), node: rapid.IntRange(0, members+joining-1).Draw(t, "node"), fault: anyFault(t, millis),
			session: rapid.IntRange(0, 3).Draw(t, "session") == 0, learn: rapid.IntRange(0, 3).Draw(t, "learn") == 0,
		}
	}), 0, 12).Draw(t, "events")
	return s
}

func anyFault(t *rapid.T, millis func(int, string) time.Duration) nodeFault {
	var f nodeFault
	switch rapid.IntRange(0, 11).Draw(t, "fault") {
	case 0:
		f.refused = true
	case 1:
		f.silent = true
	case 2:
		f.unconnected = true
	case 3:
		f.slow = millis(600, "slow")
	case 4:
		f.loseReply = true
	case 5:
		f.recovering = true
	case 6:
		f.queue = millis(600, "queue")
	case 7:
		f.disk = millis(600, "disk")
	case 8:
		f.commit = errors.New("input/output error")
	case 9:
		f.reject = &kv.Error{Code: kv.CodeOverloaded, Outcome: kv.NotApplied, Message: "too many updates are waiting"}
	case 10:
		f.suspected = true
	}
	return f
}

// writeInfo describes one write of a client across all its attempts.
type writeInfo struct {
	put        Put
	mayCover   map[string]bool // values that the context sent with put possibly covers
	covers     map[string]bool // the values that the write's context certainly covers
	own        []string        // the same client's earlier writes that are included in the context sent with put
	overwrites bool            // the write is an overwrite, and may replace any value
	acked      time.Time       // when the write was acknowledged; zero if it never was
	n, w       int             // the n and w of the attempt that was acknowledged
	unapplied  bool            // every attempt was reported as not applied
}

func (w *writeInfo) name() string { return w.put.ContentType }

// readInfo is the result of one successful read.
type readInfo struct {
	begun   time.Time
	n, r    int
	own     []string // writes that the read must reflect, because the client made them and sent their context
	values  []string
	deleted bool
}

// history records the results that the clients received.
type history struct {
	mu         sync.Mutex
	writes     map[string]*writeInfo
	reads      []readInfo
	violations []string
	tracker    *dotTracker
}

func (h *history) addViolationf(format string, args ...any) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.violations = append(h.violations, fmt.Sprintf(format, args...))
}

// testClient runs the requests of one client, and tracks its context token.
type testClient struct {
	w          *world
	h          *history
	name       int
	token      vclock.Token
	mayCover   map[string]bool // values that are possibly covered by the client's token
	covers     map[string]bool // values that are certainly covered by the client's token
	own        []string        // the client's own acknowledged writes that are covered by its token
	failed     *writeInfo
	writeCount int
}

func (p *testClient) run(acts []clientOp) {
	for _, a := range acts {
		p.w.sleep(a.pause)
		switch {
		case a.kind == "get":
			p.get(a)
		case a.kind == "repeat" && p.failed != nil:
			p.attempt(a, p.failed)
		case a.kind != "repeat":
			p.attempt(a, p.newWrite(a))
		}
	}
}

func (p *testClient) get(a clientOp) {
	r := readInfo{begun: time.Now(), n: a.n, r: a.count}
	g := Get{Key: key, Options: Options{N: a.n, R: quorum.Exactly(a.count), Timeout: 500 * time.Millisecond}}
	if a.context {
		g.Floor, r.own = p.token.Floor, slices.Clone(p.own)
	}
	got, err := p.w.nodes[a.via].Get(p.w.t.Context(), g)
	if err != nil {
		return
	}
	p.token, p.mayCover, p.covers = got.Token, map[string]bool{}, map[string]bool{}
	if a.context {
		p.own = r.own
	} else {
		p.own = nil // the client read without its old token, so the new token need not cover its earlier writes
	}
	for _, v := range got.Values {
		r.values = append(r.values, v.Value.ContentType)
		p.mayCover[v.Value.ContentType], p.covers[v.Value.ContentType] = true, true
	}
	r.deleted = got.Deleted
	p.h.mu.Lock()
	defer p.h.mu.Unlock()
	p.h.reads = append(p.h.reads, r)
}

// newWrite creates and records a new write. It stores the write's name in the content type, because a
// tombstone has a content type but no value.
func (p *testClient) newWrite(a clientOp) *writeInfo {
	p.writeCount++
	w := &writeInfo{mayCover: map[string]bool{}, covers: map[string]bool{}, unapplied: true}
	w.put = Put{Key: key, ContentType: fmt.Sprintf("c%d.%d", p.name, p.writeCount), Tombstone: a.kind == "delete"}
	if !a.anonymous {
		w.put.WriteID = p.w.writeID()
	}
	if a.context {
		w.put.Token, w.mayCover, w.covers, w.own = p.token, maps.Clone(p.mayCover), maps.Clone(p.covers), p.own
	}
	w.put.Overwrite, w.overwrites = a.kind == "overwrite", a.kind == "overwrite"
	w.put.Condition.IfAbsent = a.kind == "create"
	p.h.mu.Lock()
	defer p.h.mu.Unlock()
	p.h.writes[w.name()] = w
	return w
}

func (p *testClient) attempt(a clientOp, w *writeInfo) {
	put := w.put
	put.Options = Options{N: a.n, W: quorum.Exactly(a.count), Sloppy: a.sloppy, Timeout: 500 * time.Millisecond}
	done, err := p.w.nodes[a.via].Put(p.w.t.Context(), put)
	p.h.mu.Lock()
	defer p.h.mu.Unlock()
	p.failed = nil
	if err == nil {
		w.unapplied = false
		if !a.sloppy {
			w.acked, w.n, w.w = time.Now(), a.n, a.count
		}
		p.token = done.Token
		p.mayCover = maps.Clone(w.mayCover)
		p.mayCover[w.name()] = true
		p.covers = maps.Clone(w.covers)
		p.own = append(slices.Clone(w.own), w.name())
		return
	}
	var e *kv.Error
	if !errors.As(err, &e) || e.Outcome == "" {
		p.h.violations = append(p.h.violations, fmt.Sprintf("%s: an error without an outcome: %v", w.name(), err))
		return
	}
	w.unapplied = w.unapplied && e.Outcome == kv.NotApplied
	// A write without an id may be retried only if it was not applied.
	if e.Outcome == kv.NotApplied || !w.put.WriteID.IsZero() {
		p.failed = w
	}
}

// check returns a description of every violation in the history.
func (h *history) check() []string {
	for i, r := range h.reads {
		for _, v := range r.values {
			w := h.writes[v]
			switch {
			case w == nil:
				h.addViolationf("read %d shows %s, which nobody wrote", i, v)
				continue
			case w.unapplied:
				h.addViolationf("read %d shows %s, which was not applied", i, v)
			}
			for _, u := range r.values {
				if h.writes[u] != nil && h.writes[u].covers[v] && u != v && !h.tracker.allowsSibling(v, r.r) {
					h.addViolationf("read %d returns %s together with %s, which replaced it", i, v, u)
				}
			}
		}
		if !distinctNames(r.values) {
			h.addViolationf("read %d shows a write twice: %v", i, r.values)
		}
		for name, w := range h.writes {
			mustReflect := !w.acked.IsZero() && w.acked.Before(r.begun) && r.r+w.w > max(r.n, w.n) || slices.Contains(r.own, name)
			if !mustReflect {
				continue
			}
			// Require only puts to be visible, not deletes: a concurrent put may discard a tombstone. The
			// loop below still checks that deleted values stay absent.
			if !w.put.Tombstone && !h.isReflected(name, r, map[string]bool{}) {
				h.addViolationf("read %d (n=%d, r=%d, %v, deleted %v) does not reflect %s (n=%d, w=%d, shown %v), own %v",
					i, r.n, r.r, r.values, r.deleted, name, w.n, w.w, slices.Sorted(maps.Keys(w.mayCover)), r.own)
			}
			for _, v := range r.values {
				if w.covers[v] && v != name && !h.tracker.allowsSibling(v, r.r) {
					h.addViolationf("read %d shows %s, which the earlier %s replaced", i, v, name)
				}
			}
		}
	}
	h.violations = append(h.violations, h.tracker.violations...)
	slices.Sort(h.violations)
	return h.violations
}

// isReflected reports whether the read r returns the named write, or a write that replaced it directly or
// indirectly. It also returns true if a delete replaced it.
func (h *history) isReflected(name string, r readInfo, visited map[string]bool) bool {
	if w := h.writes[name]; slices.Contains(r.values, name) || w.put.Tombstone {
		return true
	}
	visited[name] = true
	for later, u := range h.writes {
		if had := u.mayCover[name] || u.overwrites; had && !visited[later] && h.isReflected(later, r, visited) {
			return true
		}
	}
	return false
}

func distinctNames(list []string) bool {
	sorted := slices.Sorted(slices.Values(list))
	return len(slices.Compact(sorted)) == len(list)
}

// run executes the scenario in virtual time, and returns the violations that it found.
func (s scenario) run(t *testing.T) []string {
	t.Helper()
	h := &history{writes: map[string]*writeInfo{}}
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, members, s.seed)
		h.tracker = w.tracker
		second := w.addLayout(members + joining)
		for _, event := range s.events {
			time.AfterFunc(event.at, func() { w.applyEvent(event, second) })
		}
		var running sync.WaitGroup
		for i, acts := range s.clients {
			p := &testClient{w: w, h: h, name: i, mayCover: map[string]bool{}, covers: map[string]bool{}}
			running.Go(func() { p.run(acts) })
		}
		running.Wait()
		w.sleep(3 * time.Second)
		for _, n := range w.nodes {
			n.setFault(nodeFault{})
		}
		reader := &testClient{w: w, h: h}
		for i := range w.nodes {
			reader.get(clientOp{via: i, n: 5, count: 5})
		}
		w.close()
	})
	if len(h.reads) < 1 {
		h.addViolationf("no read succeeded, even after the faults ended")
	}
	return h.check()
}

func (w *world) applyEvent(event faultEvent, second ring.View) {
	n := w.nodes[event.node]
	n.setFault(event.fault)
	if event.session {
		n.restart()
	}
	if event.learn {
		_ = n.Learn(second)
	}
}

func TestHistories(t *testing.T) {
	rapid.Check(t, func(rt *rapid.T) {
		s := anyScenario(rt)
		if violations := s.run(t); len(violations) > 0 {
			rt.Fatalf("%d violations; the first is: %s", len(violations), violations[0])
		}
	})
}
