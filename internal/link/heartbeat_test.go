package link

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// metaDisk is a store without records.
type metaDisk struct {
	Store

	updating sync.Mutex
	entries  sync.Map
	onUpdate func()
}

func (*metaDisk) EnableWatch() error { return nil }

func (*metaDisk) ReadLog(context.Context, string, kv.Moment) ([]kv.News, kv.Moment, bool) {
	return nil, 0, true
}

func (d *metaDisk) GetMeta(name string) ([]byte, error) {
	stored, _ := d.entries.Load(name)
	value, _ := stored.([]byte)
	return value, nil
}

func (d *metaDisk) UpdateMeta(_ context.Context, name string, fn func([]byte) ([]byte, error)) error {
	d.updating.Lock()
	defer d.updating.Unlock()
	d.onUpdate()
	old, _ := d.GetMeta(name)
	value, err := fn(old)
	d.entries.Store(name, value)
	return err
}

// beatCluster has three nodes that only exchange heartbeats. The test plays the peer.
type beatCluster struct {
	Members

	t     *testing.T
	nodes []*sender
	disks [3]metaDisk
	view  atomic.Pointer[ring.View]
	down  atomic.Uint64 // the ID of an unreachable node
	peer  atomic.Pointer[func(mark) (Reply, error)]
}

func (c *beatCluster) Connected(id kv.NodeID) bool     { return uint64(id) != c.down.Load() }
func (*beatCluster) RoundTrip(kv.NodeID) time.Duration { return 0 }

func (c *beatCluster) CallLinkMember(ctx context.Context, to kv.NodeID, req *MemberRequest) (MemberReply, error) {
	return c.nodes[to-1].service.ServeMember(ctx, req)
}

func (c *beatCluster) Send(_ context.Context, call Call) ([]byte, error) {
	req, err := DecodeRequest(call.Method, call.Body)
	if err != nil {
		return nil, err
	}
	reply, err := (*c.peer.Load())(req.Heartbeat.mark)
	reply.Clock = c.nodes[0].cfg.Clock.Now()
	return reply.Append(nil), err
}

func (c *beatCluster) check(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

// addLayout returns the view with another active layout, in which the nodes have the given weights.
func (c *beatCluster) addLayout(view ring.View, weights ...uint32) *ring.View {
	members := make([]ring.Member, len(weights))
	for i, weight := range weights {
		members[i] = ring.Member{ID: kv.NodeID(i + 1), Name: fmt.Sprint("n", i), Address: fmt.Sprintf("n%d:1", i), Weight: weight}
	}
	layout, err := ring.Compute(ring.ClusterID{1}, uint64(len(view.Active())+1), members, 4, view.Newest())
	c.check(err)
	view, err = view.With(layout)
	c.check(err)
	return &view
}

func newBeatCluster(t *testing.T) *beatCluster {
	t.Helper()
	c, link := &beatCluster{t: t}, bucket.Link{ID: 1, Peer: "peer", State: bucket.LinkActive}
	link.Contact.Addresses = []string{"peer"}
	table, members := bucket.Table{}.MergeLink("b", link), []kv.NodeID{1, 2, 3}
	c.view.Store(c.addLayout(ring.View{}, 1, 1, 1))
	c.setPeer(acceptMark)
	for i, id := range members {
		c.disks[i].onUpdate = func() {}
		s := NewService(Config{
			Self: id, Store: &c.disks[i], Members: c, Transport: c, Clock: kv.NewClock(time.Now), Log: zap.NewNop(),
			Buckets: func() bucket.Table { return table }, View: func() ring.View { return *c.view.Load() },
			ListMembers: func() []kv.NodeID { return members }, IsAlive: c.Connected, IsReady: func() bool { return true },
			Incarnation: func() uint64 { return 1 }, CheckLoss: func(string) error { return nil },
			UnsealToken: func(bucket.Link) (string, error) { return "", nil }, Random: func() uint64 { return uint64(id) },
		})
		l, err := openSender(t.Context(), s, "b", link)
		c.check(err)
		s.senders.Store(&[]*sender{l})
		s.calls.open(t.Context())
		c.nodes = append(c.nodes, l)
	}
	return c
}

func acceptMark(m mark) (Reply, error) { return Reply{heard: m}, nil }

func (c *beatCluster) setPeer(reply func(mark) (Reply, error)) { c.peer.Store(&reply) }

// runHeartbeats lets the first node send heartbeats while those of the peer arrive. It returns nil if records may then cross the link.
func (c *beatCluster) runHeartbeats(d time.Duration) error {
	c.nodes[0].noteHeartbeat(Heartbeat{mark: mark{number: 1}})
	ctx, cancel := context.WithTimeout(c.t.Context(), d+passInterval/2)
	defer cancel()
	c.nodes[0].sendHeartbeats(ctx)
	return c.nodes[0].checkHeartbeat()
}

func (c *beatCluster) storeMark() error {
	_, _, err := c.nodes[0].shareNumbers(c.t.Context(), numbers{issued: mark{number: 1}}, Heartbeat{}, mark{})
	synctest.Wait()
	return err
}

// receiveMark delivers a heartbeat of the peer to the first node while another is down.
func (c *beatCluster) receiveMark(m mark, down uint64) Reply {
	c.down.Store(down)
	reply, err := c.nodes[0].receiveHeartbeat(c.t.Context(), Heartbeat{mark: m})
	c.check(err)
	synctest.Wait()
	return reply
}

func TestHeartbeats(t *testing.T) {
	for name, play := range map[string]func(*beatCluster){
		"two layouts": playTwoLayouts, "no weight": playNoWeight, "layout change": playLayoutChange,
		"start": playStart, "outage": playOutage, "late clone": playLateClone, "memory clone": playMemoryClone,
		"minority": playMinorityMark, "rollback": playRollback, "member down": playMemberDown, "stopped peer": playStoppedPeer,
		"wiped member": playWipedMember,
	} {
		t.Run(name, func(t *testing.T) { synctest.Test(t, func(t *testing.T) { play(newBeatCluster(t)) }) })
	}
}

func playTwoLayouts(c *beatCluster) {
	c.down.Store(2)
	c.check(c.storeMark())
	if c.view.Store(c.addLayout(*c.view.Load(), 1, 1)); c.storeMark() == nil {
		c.t.Error("a number counts as stored without a majority of the new layout")
	}
}

func playNoWeight(c *beatCluster) {
	c.down.Store(2)
	if c.view.Store(c.addLayout(ring.View{}, 0, 1, 0)); c.storeMark() == nil {
		c.t.Error("a number counts as stored on members from which no node copies")
	}
}

// playLayoutChange activates a layout during a member's write. The heartbeat must be repeated, with a majority of that layout.
func playLayoutChange(c *beatCluster) {
	for _, weights := range [][]uint32{{1, 0, 1}, {0, 1, 0}} {
		c := newBeatCluster(c.t)
		c.down.Store(2)
		next := c.addLayout(*c.view.Load(), weights...)
		c.disks[2].onUpdate = func() { time.Sleep(time.Millisecond); c.view.Store(next) }
		if err := c.storeMark(); (err == nil) != (weights[1] == 0) {
			c.t.Errorf("with the weights %v and the second node down, the result is %v", weights, err)
		}
	}
}

// requireNewNumber lets the peer accept only the heartbeats that are already stored, which a clone could send too.
func (c *beatCluster) requireNewNumber() {
	stored := c.nodes[0].readNumbers().issued
	c.setPeer(func(m mark) (Reply, error) {
		if m.number > stored.number {
			return Reply{}, errMemberDown
		}
		return acceptMark(m)
	})
	if c.runHeartbeats(2*time.Second) == nil {
		c.t.Error("a repeated heartbeat has connected the node")
	}
	c.setPeer(acceptMark)
	c.check(c.runHeartbeats(2 * time.Second))
}

func playStart(c *beatCluster) {
	c.check(c.storeMark())
	c.requireNewNumber()
}

func playOutage(c *beatCluster) {
	c.check(c.runHeartbeats(2 * time.Second))
	c.setPeer(func(mark) (Reply, error) { return Reply{}, errMemberDown })
	_ = c.runHeartbeats(2 * heartbeatLifetime)
	c.requireNewNumber()
}

func playLateClone(c *beatCluster) {
	original, clone := mark{5, []uint64{1}}, mark{5, []uint64{2}}
	for _, m := range []mark{original, clone, original} {
		if got := c.receiveMark(m, 0).heard; !slices.Equal(got.nonces, original.nonces) {
			c.t.Errorf("the reply to %v is %v, want %v", m, got, original)
		}
	}
}

// playMemoryClone runs two clusters whose random sources are in the same state.
func playMemoryClone(c *beatCluster) {
	clone := newBeatCluster(c.t)
	c.check(c.runHeartbeats(time.Second))
	c.check(clone.runHeartbeats(time.Second))
	if m := c.nodes[0].next; m.covers(clone.nodes[0].next) {
		c.t.Errorf("both have sent %v", m)
	}
}

// playMinorityMark checks that a number which was once in a reply is in all later ones.
func playMinorityMark(c *beatCluster) {
	_, err := c.nodes[1].service.numbers.raiseNumbers(c.t.Context(), 1, numbers{heard: mark{number: 9}})
	c.check(err)
	for _, down := range []uint64{3, 2} {
		if got := c.receiveMark(mark{number: 1}, down).heard; got.number != 9 {
			c.t.Errorf("without node %d, the reply is %v", down, got)
		}
	}
}

// playWipedMember leaves only the third node with a number, which the first has missed and the second has lost.
func playWipedMember(c *beatCluster) {
	_, err := c.nodes[2].service.numbers.raiseNumbers(c.t.Context(), 1, numbers{heard: mark{number: 9}})
	c.check(err)
	c.nodes[1].cfg.CheckLoss = func(string) error { return kv.ErrDamaged }
	c.down.Store(3)
	if got, err := c.nodes[0].receiveHeartbeat(c.t.Context(), Heartbeat{mark: mark{number: 1}}); err == nil {
		c.t.Errorf("the reply is %v, which hides the peer's rollback", got.heard)
	}
	synctest.Wait()
	c.nodes[0].cfg.CheckLoss = c.nodes[1].cfg.CheckLoss
	if got := c.receiveMark(mark{number: 1}, 0).heard; got.number != 9 {
		c.t.Errorf("with all members up, the reply is %v", got)
	}
}

// forgetHeartbeats connects the cluster, and then puts the peer slightly ahead of it.
func (c *beatCluster) forgetHeartbeats() {
	c.check(c.runHeartbeats(time.Second))
	ahead := mark{c.nodes[0].confirmed + 2, []uint64{7}}
	c.setPeer(func(m mark) (Reply, error) { return acceptMark(ahead.merge(m)) })
}

func playRollback(c *beatCluster) {
	c.forgetHeartbeats()
	for _, d := range []time.Duration{0, 5 * time.Second} {
		if err := c.runHeartbeats(d); findObstacle(err) != ObstacleRolledBack {
			c.t.Errorf("after %v, the obstacle is %v", d, err)
		}
	}
	if _, err := c.nodes[0].receiveBatch(c.t.Context(), &Request{}, nil); err == nil {
		c.t.Error("the cluster accepts a batch")
	}
	if !c.receiveMark(mark{number: 1}, 0).IsRolledBack {
		c.t.Error("the peer is not notified")
	}
}

func playMemberDown(c *beatCluster) {
	c.forgetHeartbeats()
	c.down.Store(3)
	if err := c.runHeartbeats(time.Second); err == nil || findObstacle(err) == ObstacleRolledBack {
		c.t.Errorf("got %v, want a pause until the member that may know the number returns", err)
	}
}

func playStoppedPeer(c *beatCluster) {
	c.setPeer(func(m mark) (Reply, error) { return Reply{heard: m, IsRolledBack: true}, nil })
	if err := c.runHeartbeats(time.Second); findObstacle(err) != ObstaclePeerRolledBack {
		c.t.Errorf("the obstacle is %v", err)
	}
}
