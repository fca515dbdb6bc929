package recovery

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

var errDown = errors.New("connection refused")

const (
	latency            = time.Millisecond
	checkpointInterval = 10 * time.Second
	// soon is long enough for a starting node to have its start acknowledged by the members that are up.
	soon = reviewInterval + maxRetryDelay + 10*latency
)

// cluster is a fake cluster in a synctest bubble. Each node runs only a Tracker and an Announcer.
type cluster struct {
	t     *testing.T
	view  atomic.Pointer[ring.View]
	ahead atomic.Pointer[ring.View] // the ring layouts including a proposed one; nil if the same as view
	nodes map[kv.NodeID]*machine

	relayCalls atomic.Int64
	relayHangs atomic.Bool

	mu          sync.Mutex
	blocked     map[[2]kv.NodeID]bool
	trace       []string
	busy        map[kv.NodeID]int // announcements in flight, per sender
	maxInFlight int
	accepts     map[kv.NodeID]*machine // if two processes claim node ID 1, the one that each member talks to; nil allows both
}

// machine is one fake node. It persists across the node's restarts.
type machine struct {
	id     kv.NodeID
	disk   *disk
	up     atomic.Pointer[Tracker] // nil while the node is down
	relay  atomic.Pointer[Relay]
	acked  atomic.Uint64
	starts uint64
	stop   func()

	onRollback func(beyond uint64) (uint64, error)
	rollbacks  atomic.Int64
	quits      atomic.Int64
}

func newCluster(t *testing.T, n int) *cluster {
	t.Helper()
	c := &cluster{t: t, nodes: make(map[kv.NodeID]*machine), blocked: make(map[[2]kv.NodeID]bool), busy: make(map[kv.NodeID]int)}
	c.learn(viewOf(t, upTo(n)))
	c.add(n)
	return c
}

func (c *cluster) learn(v ring.View) { c.view.Store(&v) }

// pendingView returns the cluster's ring layouts, including the proposed one if a topology change is in
// progress.
func (c *cluster) pendingView() ring.View {
	if ahead := c.ahead.Load(); ahead != nil {
		return *ahead
	}
	return *c.view.Load()
}

// add adds machines until the cluster has n.
func (c *cluster) add(n int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, id := range upTo(n)[len(c.nodes):] {
		m := &machine{id: id, disk: newDisk()}
		m.onRollback = m.raiseStarts
		c.nodes[id] = m
	}
}

func (c *cluster) start(ids ...kv.NodeID) {
	for _, id := range ids {
		c.startOne(c.nodes[id])
	}
}

func (c *cluster) startOne(m *machine) {
	m.starts++
	m.disk.raiseStarts(m.disk.starts() + 1)
	l, err := Open(TrackerConfig{
		Self: m.id, Metadata: m.disk, Start: Start{Number: m.disk.starts(), Nonce: uint64(m.id)<<32 + m.starts}, OSBoot: "boot",
		View: func() ring.View { return *c.view.Load() }, PendingView: c.pendingView, Now: time.Now,
	})
	noError(c.t, err)
	relay := c.startRelay(m, l)
	m.up.Store(l)
	k := NewAnnouncer(AnnouncerConfig{
		Relay:   relay,
		Tracker: l, CheckpointInterval: checkpointInterval, RecordWrites: m.acked.Load, Log: zap.NewNop(),
		Random: func() uint64 { return uint64(m.id) },
		Announce: func(ctx context.Context, to kv.NodeID, a Announcement) (AnnounceReply, error) {
			if c.rejectsProcess(to, m) {
				time.Sleep(2 * latency)
				return AnnounceReply{}, ErrOtherProcess
			}
			ctx, cancel := context.WithTimeout(ctx, announceTimeout)
			defer cancel()
			return c.announce(ctx, m.id, to, a)
		},
		Connected: func(to kv.NodeID) bool { return !c.rejectsProcess(to, m) && c.connected(m.id, to) }, Quit: func(error) { m.quits.Add(1) },
		OnRollback: func(_ context.Context, beyond uint64) (uint64, error) {
			m.rollbacks.Add(1)
			return m.onRollback(beyond)
		},
	})
	ctx, cancel := context.WithCancel(c.t.Context())
	done := make(chan struct{})
	go func() {
		defer close(done)
		k.Run(ctx)
	}()
	m.stop = func() {
		cancel()
		<-done
		m.up.Store(nil)
	}
}

// announceTimeout is the deadline that the fake nodes give each announcement.
const announceTimeout = 2 * time.Second

// raiseStarts is a minimal OnRollback handler. The fake node has no records to quarantine, so the handler
// only advances the node's restart counter.
func (m *machine) raiseStarts(beyond uint64) (uint64, error) {
	m.disk.raiseStarts(beyond + 1)
	return beyond + 1, nil
}

func (c *cluster) kill(ids ...kv.NodeID) {
	for _, id := range ids {
		c.nodes[id].stop()
	}
}

func (c *cluster) stop() {
	for _, id := range upTo(len(c.nodes)) {
		if c.nodes[id].up.Load() != nil {
			c.kill(id)
		}
	}
}

func (c *cluster) setBlocked(cut bool, links ...[2]kv.NodeID) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, l := range links {
		c.blocked[l], c.blocked[[2]kv.NodeID{l[1], l[0]}] = cut, cut
	}
}

// announce delivers an announcement over the fake network and returns the reply.
func (c *cluster) announce(ctx context.Context, from, to kv.NodeID, a Announcement) (AnnounceReply, error) {
	c.mu.Lock()
	c.trace = append(c.trace, fmt.Sprintf("%v %d->%d %v", time.Now().UnixMicro(), from, to, a.History.Tip()))
	c.busy[from]++
	c.maxInFlight = max(c.maxInFlight, c.busy[from])
	cut := c.blocked[[2]kv.NodeID{from, to}]
	c.mu.Unlock()
	defer func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.busy[from]--
	}()
	if cut {
		<-ctx.Done()
		return AnnounceReply{}, ctx.Err()
	}
	time.Sleep(latency)
	l := c.nodes[to].up.Load()
	if l == nil {
		return AnnounceReply{}, errDown
	}
	a, err := DecodeAnnouncement(a.Append(nil))
	noError(c.t, err)
	known, err := l.HandleAnnouncement(a)
	time.Sleep(latency)
	return known, err
}

func (c *cluster) rejectsProcess(member kv.NodeID, m *machine) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	taken := c.accepts[member]
	return taken != nil && m.id == 1 && taken != m
}

func (c *cluster) connected(from, to kv.NodeID) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.nodes[to].up.Load() != nil && !c.blocked[[2]kv.NodeID{from, to}]
}

// traced returns the lines of the announcement trace that contain part.
func (c *cluster) traced(part string) (lines []string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, line := range c.trace {
		if strings.Contains(line, part) {
			lines = append(lines, line)
		}
	}
	return lines
}

// expectRegistered checks that exactly the given nodes are running and registered.
func (c *cluster) expectRegistered(want ...kv.NodeID) {
	c.t.Helper()
	var got []kv.NodeID
	for _, id := range upTo(len(c.nodes)) {
		if l := c.nodes[id].up.Load(); l != nil && l.Registered() {
			got = append(got, id)
		}
	}
	if !slices.Equal(got, want) {
		c.t.Fatalf("registered nodes: %v, want %v", got, want)
	}
}

// expectAgreement checks that every node has stored the latest start and checkpoint of every other node.
func (c *cluster) expectAgreement() {
	c.t.Helper()
	for _, id := range upTo(len(c.nodes)) {
		for _, of := range upTo(len(c.nodes)) {
			l, tip := c.nodes[id].up.Load(), c.nodes[of].up.Load().currentHistory().Tip()
			l.mu.RLock()
			got := l.others[of]
			l.mu.RUnlock()
			if id != of && got != tip {
				c.t.Errorf("%d remembers %v of %d, which is at %v", id, got, of, tip)
			}
		}
	}
}

// withCluster starts n nodes in a synctest bubble, waits until all are registered, and calls story.
func withCluster(t *testing.T, n int, story func(*cluster)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, n)
		defer c.stop()
		c.start(upTo(n)...)
		time.Sleep(soon)
		c.expectRegistered(upTo(n)...)
		story(c)
	})
}

func TestAClusterStarts(t *testing.T) {
	for _, n := range []int{1, 2, 3, 5, 20} {
		withCluster(t, n, func(c *cluster) {
			c.expectAgreement()
			if c.maxInFlight > maxAnnouncing {
				t.Errorf("%d nodes: %d concurrent announcements", n, c.maxInFlight)
			}
			c.stop() // all nodes go down at once
			c.start(upTo(n)...)
			time.Sleep(20 * latency)
			c.expectRegistered(upTo(n)...)
			for id, m := range c.nodes {
				if s := m.up.Load().Stats(); s.DataLosses != 0 || s.Start.Number != 2 {
					t.Errorf("%d: %+v", id, s)
				}
			}
		})
	}
}

// TestRegistrationWaitsForQuorum checks that a restarted node does not serve requests until a quorum of
// members has acknowledged its restart. One member of that quorum is down or unresponsive at first. The node
// must begin to serve soon after that member returns.
func TestRegistrationWaitsForQuorum(t *testing.T) {
	for name, keep := range map[string]func(c *cluster, away bool){
		"down": func(c *cluster, away bool) {
			if away {
				c.kill(2)
			} else {
				c.start(2)
			}
		},
		"silent": func(c *cluster, away bool) { c.setBlocked(away, [2]kv.NodeID{1, 2}) },
	} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, 3, func(c *cluster) {
				keep(c, true)
				c.kill(1)
				c.start(1)
				time.Sleep(time.Minute) // node 1 reaches only node 3, but needs a reply from node 2 before it may serve requests
				if c.nodes[1].up.Load().Registered() {
					t.Fatal("registered with one of two")
				}
				keep(c, false)
				time.Sleep(soon + announceTimeout)
				c.expectRegistered(1, 2, 3)
				c.expectAgreement()
			})
		})
	}
}

// TestTheWitnessIsEnough checks that node 1 of three can resume service after a restart while node 3 is down.
// A restarted node normally needs acknowledgments from more than half of the other members. Exactly half is
// enough if it includes the tie-breaker (witness), which is node 2 here.
func TestTheWitnessIsEnough(t *testing.T) {
	withCluster(t, 3, func(c *cluster) {
		c.kill(1, 3)
		c.start(1)
		time.Sleep(20 * latency)
		c.expectRegistered(1, 2)
	})
}

// TestLayouts checks that a node announces itself to the other members as soon as it receives its first ring
// layout. If the node later receives a layout with different members, it must announce itself to those too,
// and wait for a quorum of them.
func TestLayouts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 3)
		defer c.stop()
		c.learn(ring.View{})
		c.start(1, 2, 3)
		time.Sleep(time.Minute)
		c.expectRegistered()
		c.learn(viewOf(t, upTo(3)))
		time.Sleep(soon)
		c.expectRegistered(1, 2, 3)

		c.add(6)
		c.learn(viewOf(t, upTo(3), upTo(6)))
		time.Sleep(2 * reviewInterval)
		c.expectRegistered() // no node may serve requests yet: each has reached only two of the five other members
		c.start(4, 5, 6)
		time.Sleep(soon)
		c.expectRegistered(upTo(6)...)
		c.expectAgreement()
	})
}

// TestDeadNewcomers grows a cluster from one node to three, and restarts the original node while both new
// members are down. That node must not serve requests until a new member has returned and acknowledged the
// restart. From then on it must keep serving, even if that member fails again.
func TestDeadNewcomers(t *testing.T) {
	withCluster(t, 1, func(c *cluster) {
		settled := func() bool { return c.nodes[1].up.Load().Settled(c.pendingView().Digest()) }
		if !settled() {
			t.Error("the only member is not settled")
		}
		c.add(3)
		alone := *c.view.Load()
		next := nextLayout(t, alone, upTo(3))
		ahead := alone.Ahead(ring.Prospect{Proposed: next})
		c.ahead.Store(&ahead)
		c.start(2, 3)
		time.Sleep(soon)
		c.expectRegistered(upTo(3)...)
		if !settled() {
			t.Error("all members have stored the start, but the node is not settled")
		}

		c.kill(2, 3)
		c.learn(withLayout(t, alone, next))
		c.ahead.Store(nil)
		c.kill(1)
		c.start(1)
		time.Sleep(time.Minute)
		if c.nodes[1].up.Load().Registered() || settled() {
			t.Error("a start that no member of the newer layout knows is registered")
		}
		c.start(2)
		time.Sleep(soon)
		// With one of three nodes down, a restarted node needs an acknowledgment from the node with the next
		// higher ID. Node 1 gets one from node 2. Node 2 would need one from node 3, which is still down.
		c.expectRegistered(1)
		c.kill(2)
		time.Sleep(time.Minute)
		c.expectRegistered(1)
	})
}

// TestMembersThatLeft checks that a node stops announcing to a member that has left the cluster.
func TestMembersThatLeft(t *testing.T) {
	withCluster(t, 3, func(c *cluster) {
		c.kill(3)
		c.nodes[1].acked.Add(1)
		time.Sleep(2 * checkpointInterval) // let node 1 try, and fail, to announce its progress to node 3
		two, err := c.view.Load().With(viewOf(t, upTo(3), upTo(2)).Active()[0])
		noError(t, err)
		two, err = two.Retire(c.view.Load().Active()[0].Hash())
		noError(t, err)
		c.learn(two)
		time.Sleep(2 * reviewInterval)
		before := len(c.traced("->3"))
		time.Sleep(time.Minute)
		if got := len(c.traced("->3")); got != before {
			t.Errorf("%d announcements to a member after it left", got-before)
		}
		c.expectRegistered(1, 2)
	})
}

// TestRetryDelay checks that the retry delay doubles up to its maximum, and that its jitter differs between
// members.
func TestRetryDelay(t *testing.T) {
	k := NewAnnouncer(AnnouncerConfig{Random: func() uint64 { return 77 }})
	seen := make(map[time.Duration]bool)
	for failures, most := 0, minRetryDelay; failures < 100; failures, most = failures+1, min(2*most, maxRetryDelay) {
		for _, id := range upTo(20) {
			got := k.retryDelay(id, failures)
			if got > most || got < most/2 {
				t.Errorf("%v after %d failures, want %v to %v", got, failures, most/2, most)
			}
			if got != k.retryDelay(id, failures) {
				t.Error("retryDelay is not deterministic")
			}
			seen[got] = true
		}
	}
	if len(seen) < 1900 {
		t.Errorf("only %d of 2000 delays are distinct", len(seen))
	}
}

// TestRollbackIsDetected checks that a wiped or rolled-back disk is detected. The node must record a data
// loss and continue with a higher start number.
func TestRollbackIsDetected(t *testing.T) {
	for _, c := range []struct {
		name    string
		prepare func(*cluster) *disk // returns the disk that node 1 restarts with
	}{
		{"emptied", func(*cluster) *disk { return newDisk() }},
		{"an earlier start", func(c *cluster) *disk {
			old := c.nodes[1].disk.clone()
			c.kill(1)
			c.start(1)
			time.Sleep(soon)
			return old
		}},
		{"an earlier checkpoint", func(c *cluster) *disk {
			old := c.nodes[1].disk.clone()
			c.nodes[1].acked.Add(1)
			time.Sleep(checkpointInterval + soon)
			return old
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			withCluster(t, 3, func(cl *cluster) {
				m, old := cl.nodes[1], c.prepare(cl)
				before := m.up.Load().Start()
				cl.kill(1)
				m.disk = old
				m.onRollback = func(beyond uint64) (uint64, error) {
					if s := m.up.Load().Stats(); s.Registered || !s.QuarantinePending || s.OutOfSync != partitions {
						t.Errorf("while the records are moved to quarantine: %+v", s)
					}
					return m.raiseStarts(beyond)
				}
				cl.start(1)
				time.Sleep(soon)
				cl.expectRegistered(1, 2, 3)
				cl.expectAgreement()
				s := m.up.Load().Stats()
				want := Stats{
					Registered: true, Start: m.up.Load().Start(), DataLosses: 1, Cause: CauseRollback, Since: s.Since,
					Partitions: partitions, OutOfSync: partitions,
				}
				if s != want || s.Start.Number <= before.Number || m.rollbacks.Load() != 1 {
					t.Errorf("%+v after %v, %d rollbacks", s, before, m.rollbacks.Load())
				}
				cl.kill(1)
				cl.start(1)
				time.Sleep(soon)
				if s := m.up.Load().Stats(); !s.Registered || s.DataLosses != 1 || m.rollbacks.Load() != 1 {
					t.Errorf("another start: %+v, %d rollbacks", s, m.rollbacks.Load())
				}
			})
		})
	}
}

// TestRollbackSinceLastCheckpoint shows a known limit. A disk rollback goes undetected if it undoes only the
// time since the node last reported its counters to the members. See DESIGN.md.
func TestRollbackSinceLastCheckpoint(t *testing.T) {
	withCluster(t, 3, func(c *cluster) {
		old := c.nodes[1].disk.clone()
		c.nodes[1].acked.Add(1)
		time.Sleep(checkpointInterval / 2)
		c.kill(1)
		c.nodes[1].disk = old
		c.start(1)
		time.Sleep(soon)
		c.expectRegistered(1, 2, 3)
	})
}

// TestUnannouncedStartsHideNoRollback checks that a disk rollback is detected even if the node then restarts
// several times without reaching any member.
func TestUnannouncedStartsHideNoRollback(t *testing.T) {
	withCluster(t, 3, func(c *cluster) {
		m, old := c.nodes[1], c.nodes[1].disk.clone()
		c.kill(1)
		c.start(1)
		time.Sleep(soon)
		c.kill(1)
		m.disk = old
		c.setBlocked(true, [2]kv.NodeID{1, 2}, [2]kv.NodeID{1, 3})
		for range 5 {
			c.start(1)
			time.Sleep(soon)
			c.kill(1)
		}
		c.setBlocked(false, [2]kv.NodeID{1, 2}, [2]kv.NodeID{1, 3})
		c.start(1)
		time.Sleep(soon)
		if s := m.up.Load().Stats(); !s.Registered || s.DataLosses != 1 {
			t.Errorf("%+v", s)
		}
	})
}

// TestQuarantineIsRetried checks that moving records to quarantine is retried after a failure. If the node
// restarts in between, it must finish the move before it sends any announcement.
func TestQuarantineIsRetried(t *testing.T) {
	withCluster(t, 3, func(c *cluster) {
		m := c.nodes[1]
		c.kill(1)
		m.disk, m.onRollback = newDisk(), func(uint64) (uint64, error) { return 0, errDisk }
		c.start(1)
		time.Sleep(time.Minute)
		tries := m.rollbacks.Load()
		if s := m.up.Load().Stats(); s.Registered || !s.QuarantinePending || tries < int64(time.Minute/maxRetryDelay) || tries > 100 {
			t.Fatalf("%+v after %d attempts", s, tries)
		}
		c.kill(1)
		before := len(c.traced(" 1->"))
		m.onRollback = func(beyond uint64) (uint64, error) {
			if early := c.traced(" 1->")[before:]; len(early) > 0 {
				t.Errorf("announced before the quarantine was complete: %q", early)
			}
			m.onRollback = m.raiseStarts // check only the first call; later calls use the plain handler
			return m.raiseStarts(beyond)
		}
		c.start(1)
		time.Sleep(soon)
		c.expectRegistered(1, 2, 3)
		if s := m.up.Load().Stats(); s.QuarantinePending || s.Cause != CauseRollback {
			t.Errorf("%+v", s)
		}
	})
}

// TestAMemberThatForgot wipes one member's disk, so that it forgets how often the other nodes have started.
// The running nodes must announce their starts to that member again.
func TestAMemberThatForgot(t *testing.T) {
	withCluster(t, 3, func(c *cluster) {
		c.kill(2)
		c.nodes[2].disk = newDisk()
		c.start(2)
		time.Sleep(soon)
		c.expectRegistered(1, 2, 3)
		c.expectAgreement()
	})
}

// TestAWitnessThatForgot wipes the disks of nodes 1 and 2. A reply from node 2 would normally let node 1
// resume service, but node 2 no longer remembers node 1. Node 1 must therefore wait for node 3, which detects
// that node 1 has lost data.
func TestAWitnessThatForgot(t *testing.T) {
	withCluster(t, 3, func(c *cluster) {
		c.kill(1, 2)
		c.nodes[1].disk, c.nodes[2].disk = newDisk(), newDisk()
		c.start(2)
		time.Sleep(soon) // give node 2 time to learn of its data loss from node 3, and to resume service
		c.setBlocked(true, [2]kv.NodeID{1, 3})
		c.start(1)
		time.Sleep(time.Minute)
		c.expectRegistered(2, 3)
		c.setBlocked(false, [2]kv.NodeID{1, 3})
		time.Sleep(2 * soon)
		c.expectRegistered(1, 2, 3)
		if s := c.nodes[1].up.Load().Stats(); s.Cause != CauseRollback {
			t.Errorf("%+v", s)
		}
	})
}

// TestCheckpoints checks that a node advances its rollback detection counter only while its records
// change.
func TestCheckpoints(t *testing.T) {
	withCluster(t, 3, func(c *cluster) {
		at := func(want uint64) {
			t.Helper()
			c.expectAgreement()
			if got := c.nodes[1].up.Load().currentHistory().Tip().Checkpoint; got != want {
				t.Errorf("checkpoint %d, want %d", got, want)
			}
		}
		before := len(c.traced(""))
		time.Sleep(10 * checkpointInterval)
		at(0)
		if more := c.traced("")[before:]; len(more) > 0 {
			t.Errorf("announced while nothing happened: %q", more)
		}
		for i := range uint64(5) {
			c.nodes[1].acked.Add(1)
			time.Sleep(checkpointInterval + soon)
			at(i + 1)
		}
		c.expectRegistered(1, 2, 3)
	})
}

// TestADiskThatFails checks that nodes stay out of service while disk errors keep their starts from being
// recorded, and enter service once the disks work again.
func TestADiskThatFails(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 3)
		defer c.stop()
		c.start(1, 2, 3)
		c.nodes[1].disk.failUpdates("history")
		c.nodes[3].disk.failUpdates("lives")
		time.Sleep(time.Minute)
		c.expectRegistered(3) // node 1 cannot record its own start, and node 3 cannot record the start of node 2
		c.nodes[1].disk.failUpdates("")
		c.nodes[3].disk.failUpdates("")
		time.Sleep(soon)
		c.expectRegistered(1, 2, 3)
	})
}

// TestAnnouncersAreDeterministic checks that the same scenario always produces the same announcements at the
// same times.
func TestAnnouncersAreDeterministic(t *testing.T) {
	run := func() (trace []string) {
		withCluster(t, 5, func(c *cluster) {
			c.setBlocked(true, [2]kv.NodeID{1, 2}, [2]kv.NodeID{1, 4}, [2]kv.NodeID{3, 5})
			c.kill(1, 3)
			c.start(3, 1)
			time.Sleep(time.Minute)
			c.kill(2)
			c.nodes[2].disk = newDisk()
			c.start(2)
			time.Sleep(time.Minute)
			trace = c.traced("")
		})
		slices.Sort(trace) // simultaneous announcements may be traced in either order
		return trace
	}
	first := run()
	for range 5 {
		if again := run(); !slices.Equal(first, again) {
			t.Fatalf("%d announcements, then %d others", len(first), len(again))
		}
	}
}

// TestOperatorConfirmsAStart checks that, with half of the members down, a restarted node takes part only
// after an operator confirms that its disk was not rolled back. The members that return must not report a
// rollback.
func TestOperatorConfirmsAStart(t *testing.T) {
	withCluster(t, 6, func(c *cluster) {
		c.kill(4, 5, 6)
		for range 2 {
			c.kill(1)
			c.start(1)
			time.Sleep(time.Minute)
			c.expectRegistered(2, 3)
			c.nodes[1].up.Load().ConfirmStart()
			time.Sleep(soon)
			c.expectRegistered(1, 2, 3)
			c.nodes[1].acked.Add(1)
			time.Sleep(checkpointInterval + soon)
		}
		c.start(4, 5, 6)
		time.Sleep(soon)
		c.expectRegistered(upTo(6)...)
		c.expectAgreement()
		if l := c.nodes[1].up.Load(); l.Stats().DataLosses != 0 || len(l.currentHistory().Recent) > 0 || l.currentHistory().Base.Checkpoint != 1 {
			t.Errorf("%+v, history %+v", l.Stats(), l.currentHistory())
		}
	})
}

// TestConfirmationHidesNoRollback rolls back a node's disk, and lets an operator wrongly state that the disk
// is intact. A member that knows the node's later progress must still detect the rollback. If that member is
// down, the detection must happen once the member is back.
func TestConfirmationHidesNoRollback(t *testing.T) {
	for name, knownNearby := range map[string]bool{"a reachable member knows": true, "only the other zone knows": false} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, 6, func(c *cluster) {
				m := c.nodes[1]
				old := m.disk.clone()
				c.setBlocked(!knownNearby, [2]kv.NodeID{1, 2}, [2]kv.NodeID{1, 3})
				c.kill(1)
				c.start(1)
				time.Sleep(soon)
				c.kill(1, 4, 5, 6)
				c.setBlocked(false, [2]kv.NodeID{1, 2}, [2]kv.NodeID{1, 3})
				m.disk = old
				c.start(1)
				m.up.Load().ConfirmStart()
				time.Sleep(soon)
				if s := m.up.Load().Stats(); s.Registered == knownNearby || (s.DataLosses == 1) != knownNearby {
					t.Errorf("after the confirmation: %+v", s)
				}
				m.acked.Add(1)
				time.Sleep(checkpointInterval + soon)
				c.start(4, 5, 6)
				time.Sleep(2 * soon)
				if s := m.up.Load().Stats(); s.DataLosses != 1 || s.Cause != CauseRollback || !s.Registered {
					t.Errorf("after the other zone returned: %+v", s)
				}
			})
		})
	}
}

// TestReturningMemberDetectsRollback rolls back a node's disk while the only members that know are down. They
// must detect the rollback when they return, even if the node has restarted again meanwhile.
func TestReturningMemberDetectsRollback(t *testing.T) {
	for _, rolledBack := range []bool{true, false} {
		withCluster(t, 5, func(c *cluster) {
			m := c.nodes[1]
			c.kill(2, 3)
			old := m.disk.clone()
			m.acked.Add(1)
			time.Sleep(checkpointInterval + soon)
			c.kill(1, 4, 5)
			if rolledBack {
				m.disk = old
			}
			c.start(2, 3, 1)
			time.Sleep(soon)
			c.kill(1)
			c.start(1)
			time.Sleep(soon)
			if s := m.up.Load().Stats(); !s.Registered || s.DataLosses != 0 {
				t.Errorf("while the members that know are down: %+v", s)
			}
			c.start(4)
			time.Sleep(2 * soon)
			c.start(5)
			time.Sleep(2 * soon)
			l := m.up.Load()
			if s := l.Stats(); !s.Registered || s.DataLosses > 1 || (s.DataLosses == 1) != rolledBack || len(l.currentHistory().Recent) > 0 {
				t.Errorf("rolled back: %v; after the members returned: %+v, history %+v", rolledBack, s, l.currentHistory())
			}
		})
	}
}
