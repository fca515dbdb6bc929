package session

import (
	"context"
	"reflect"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

var bothNodes = []kv.NodeID{1, 2}

// fakeNode is one of two replicas. It is also its own connection to the other one.
type fakeNode struct {
	tracker     *Tracker
	peer        *fakeNode
	view        ring.View
	epoch       uint64
	skew        time.Duration
	isDamaged   bool
	duringMerge func()
	calls       atomic.Int64
}

func (n *fakeNode) View() ring.View                              { return n.view }
func (n *fakeNode) Digest() uint64                               { return n.view.Digest() }
func (n *fakeNode) Epoch() uint64                                { return n.epoch }
func (n *fakeNode) IsIntact(uint16) bool                         { return !n.isDamaged }
func (*fakeNode) SyncChanges(context.Context) (kv.Moment, error) { return 7, nil }

func (n *fakeNode) MergeFrom(_ context.Context, _ kv.NodeID, partitions []uint16) []uint16 {
	if n.duringMerge != nil {
		n.duringMerge()
	}
	return partitions
}

func (n *fakeNode) RequestMark(ctx context.Context, _ kv.NodeID, req MarkRequest) (Mark, error) {
	n.calls.Add(1)
	return n.peer.tracker.ServeMark(ctx, n.tracker.self, req)
}

func (n *fakeNode) SendReport(_ context.Context, _ kv.NodeID, r Report) (bool, error) {
	return n.peer.tracker.ServeReport(n.tracker.self, r), nil
}

// runRound runs one round, and returns the time up to which the node is then caught up.
func (n *fakeNode) runRound() kv.HLC {
	n.tracker.NoteRead(2)
	n.tracker.runRound(context.Background(), n, n.peer.tracker.self)
	return n.tracker.FindCaughtUpTime(0, bothNodes)
}

func playWithTwoNodes(t *testing.T, play func(a, b *fakeNode)) {
	t.Helper()
	members := []ring.Member{{ID: 1, Name: "a", Address: "a:1", Weight: 1}, {ID: 2, Name: "b", Address: "b:1", Weight: 1}}
	layout, err := ring.Compute(ring.ClusterID{1}, 1, members, 8, nil)
	if err != nil {
		t.Fatal(err)
	}
	view, err := ring.View{}.With(layout)
	if err != nil {
		t.Fatal(err)
	}
	synctest.Test(t, func(*testing.T) {
		nodes := []*fakeNode{{view: view, epoch: 1}, {view: view, epoch: 1}}
		for i, n := range nodes {
			n.peer, n.tracker = nodes[1-i], NewTracker(bothNodes[i], n, kv.NewClock(func() time.Time { return time.Now().Add(n.skew) }))
			n.tracker.NoteInformed(bothNodes[1-i])
		}
		play(nodes[0], nodes[1])
	})
}

func TestMarkPrecedesTheMerge(t *testing.T) {
	playWithTwoNodes(t, func(a, b *fakeNode) {
		before := b.tracker.clock.Now()
		a.duringMerge = func() { time.Sleep(time.Second) }
		if got := a.runRound(); got != before {
			t.Errorf("caught up to %v, want %v", got.Time(), before.Time())
		}
		for change, want := range map[kv.Moment]kv.HLC{7: a.tracker.clock.Now(), 8: 0} {
			if got := b.tracker.FindSettledTime(0, bothNodes, change); got != want {
				t.Errorf("change %d is settled at %d, want %d", change, got, want)
			}
		}
	})
}

func TestInvalidMarksAreDropped(t *testing.T) {
	for name, play := range map[string]func(a, b *fakeNode){
		"the peer is not in sync":            func(a, b *fakeNode) { b.isDamaged = true; a.runRound() },
		"the peer is rebalancing":            func(a, b *fakeNode) { b.epoch = 0; a.runRound() },
		"the peer loses data during a merge": func(a, b *fakeNode) { a.duringMerge = func() { b.epoch++ }; a.runRound() },
		"the epoch ends during a merge":      func(a, _ *fakeNode) { a.duringMerge = func() { a.epoch++ }; a.runRound() },
		"the peer restarts during a merge":   func(a, _ *fakeNode) { a.duringMerge = func() { a.tracker.NoteHandshake(2) }; a.runRound() },
		"the epoch ends":                     func(a, _ *fakeNode) { a.runRound(); a.epoch++ },
		"the peer restarts":                  func(a, _ *fakeNode) { a.runRound(); a.tracker.NoteHandshake(2) },
		"the mark expires":                   func(a, _ *fakeNode) { a.runRound(); time.Sleep(MarkLifetime) },
	} {
		playWithTwoNodes(t, func(a, b *fakeNode) {
			if play(a, b); a.tracker.FindCaughtUpTime(0, bothNodes) != 0 {
				t.Errorf("a mark counts although %s", name)
			}
		})
	}
}

func TestClockStaysAboveLiveMarks(t *testing.T) {
	playWithTwoNodes(t, func(a, b *fakeNode) {
		b.skew = time.Hour
		mark := a.runRound()
		b.skew = 0
		a.runRound()
		if now, _ := b.tracker.ReadClock(); now < mark {
			t.Error("the clock fell below a live mark")
		}
		restarted := NewTracker(2, b, b.tracker.clock)
		if _, err := restarted.ReadClock(); err == nil {
			t.Error("a restarted node serves sessions before its peer knows of the restart")
		}
		time.Sleep(markMemory)
		for _, tracker := range []*Tracker{b.tracker, restarted} {
			if now, err := tracker.ReadClock(); now != tracker.clock.Now() || tracker.HasLiveMarks() {
				t.Errorf("an expired mark still affects the clock: %v, %v", now.Time(), err)
			}
		}
	})
}

func TestEvidenceNeedsAMajority(t *testing.T) {
	e, now, replicas := newEvidence(1, 1), time.Now(), []kv.NodeID{1, 2, 3, 4, 5}
	for _, step := range []struct {
		peer                  kv.NodeID
		at, caughtUp, settled kv.HLC
	}{{2, 30, 0, 0}, {6, 40, 0, 0}, {3, 10, 10, 30}, {4, 20, 20, 20}} {
		mark := Mark{Time: step.at, Partitions: []uint16{3}}
		e.marks[step.peer] = heldMark{mark, now.Add(time.Second)}
		e.addReport(step.peer, Report(mark))
		if c, s := e.findCaughtUpTime(3, replicas, now), e.findSettledTime(3, replicas, 0); c != step.caughtUp || s != step.settled {
			t.Errorf("%+v: caught up to %d, settled at %d", step, c, s)
		}
	}
	if e.findCaughtUpTime(2, replicas, now) != 0 || e.findSettledTime(2, replicas, 0) != 0 {
		t.Error("the evidence counts for a partition that was not merged")
	}
}

func TestRoundsRunOnlyOnDemand(t *testing.T) {
	playWithTwoNodes(t, func(a, b *fakeNode) {
		var running sync.WaitGroup
		defer running.Wait()
		ctx, cancel := context.WithCancel(context.Background())
		defer cancel()
		running.Go(func() { a.tracker.Run(ctx, a) })
		running.Go(func() { b.tracker.Run(ctx, b) })
		for _, inUse := range []bool{false, true, false} {
			if inUse {
				a.tracker.NoteRead(2)
			}
			time.Sleep(3 * IdleTime)
			if byA, byB := a.calls.Swap(0), b.calls.Swap(0); (byA > 0) != inUse || (byB > 0) != inUse {
				t.Errorf("sessions in use: %t, but the nodes ran %d and %d rounds", inUse, byA, byB)
			}
		}
	})
}

func TestMarkEncoding(t *testing.T) {
	want := Report{Epoch: 1, Time: 2, Sequence: 3, Partitions: []uint16{4, 500}}
	b := want.Append(nil)
	if got, err := DecodeReport(b); err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v, %v", got, err)
	}
	for i := range b {
		if _, err := DecodeMark(b[:i]); err == nil {
			t.Errorf("accepted the first %d bytes", i)
		}
	}
	if _, err := DecodeMarkRequest(MarkRequest{N: kv.MaxN + 1}.Append(nil)); err == nil {
		t.Error("accepted too large an n")
	}
}
