package rebalance

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

const (
	citizens   = 200
	oneWay     = 2 * time.Millisecond // network latency in one direction
	fsync      = 5 * time.Millisecond // time to store a layout
	longest    = 2 * time.Second      // longest time that a node takes to copy its data
	lostOf     = 100                  // one in this many messages is lost
	absent     = 3                    // number of members that are down at the start
	absentFor  = 5 * time.Second
	frameBytes = 32 // approximate transport overhead per message
)

// lossyCluster is a set of nodes that exchange encoded messages over a network with latency and packet loss.
type city struct {
	mu       sync.Mutex
	random   *rand.Rand
	citizens map[kv.NodeID]*citizen
	layouts  map[carried]int // how often each layout was sent to each node
}

type carried struct {
	to     kv.NodeID
	layout ring.Hash
}

// traffic counts the messages and bytes of one node.
type traffic struct{ calls, sent, received int }

// lossyNode is a test node that runs the real Syncer and Rebalancer. It implements [Layouts] and [LocalNode].
type citizen struct {
	*city
	id      kv.NodeID
	courier *Courier
	steward *Steward

	// The following fields are guarded by lossyCluster.mu.
	down     bool
	view     ring.View
	prospect ring.Prospect
	ahead    uint64    // digest of the pending view for which the node is copying
	copied   time.Time // when the node finishes copying
	traffic  traffic
}

func (c *citizen) Known() (ring.View, ring.Prospect) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.view, c.prospect.Under(c.view)
}

func (c *citizen) Learn(v ring.View, p ring.Prospect) error {
	time.Sleep(fsync)
	c.mu.Lock()
	defer c.mu.Unlock()
	merged, err := c.view.Merge(v)
	if err != nil {
		return err
	}
	c.view, c.prospect = merged, c.prospect.Merge(p).Under(merged)
	if ahead := c.view.Ahead(c.prospect).Digest(); ahead != c.ahead {
		c.ahead, c.copied = ahead, time.Now().Add(time.Duration(c.random.Int64N(int64(longest))))
	}
	c.steward.Wake()
	return nil
}

func (c *citizen) Status() Status {
	c.mu.Lock()
	defer c.mu.Unlock()
	s := Status{View: c.view.Digest(), Ahead: c.ahead, Settled: true, Synced: !time.Now().Before(c.copied), Partitions: 100}
	s.Progress = c.steward.Progress()
	if !s.Synced {
		s.Behind = s.Partitions
	}
	return s
}

func (c *citizen) Ready() bool { return c.steward.Ready() }

func (c *citizen) Consult(ctx context.Context, id kv.NodeID) (Status, error) {
	if id == c.id {
		return c.Status(), nil
	}
	return c.courier.Consult(ctx, id, c.tell)
}

func (c *citizen) Change(fn func(ring.View) (ring.View, error)) error {
	v, _ := c.Known()
	next, err := fn(v)
	if err != nil {
		return err
	}
	return c.Learn(next, ring.Prospect{})
}

func (c *citizen) Alive(id kv.NodeID) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return !c.citizens[id].down
}

func (*citizen) Newcomers() []ring.Member                   { return nil }
func (*citizen) Admit(context.Context, []ring.Member) error { return nil }
func (*citizen) Carry(context.Context, Plan) error          { return nil }

// send encodes a message, delivers it to a node, and returns the decoded reply.
func (c *citizen) tell(ctx context.Context, to kv.NodeID, w Word) (Reply, error) {
	there := c.citizens[to]
	request, err := c.deliver(ctx, c, there, w.Append(nil), w)
	if err != nil {
		return Reply{}, err
	}
	if w, err = DecodeWord(request); err != nil {
		return Reply{}, err
	}
	reply, err := there.courier.Told(w)
	if err != nil {
		return Reply{}, err
	}
	if w.Ready && w.ViewDigest == reply.Knows.ViewDigest && w.ProspectDigest == reply.Knows.ProspectDigest {
		there.steward.Heard(c.id)
	}
	answer, err := c.deliver(ctx, there, c, reply.Append(nil), reply.Knows)
	if err != nil {
		return Reply{}, err
	}
	return DecodeReply(answer)
}

// deliver passes a message from one node to another, or drops it at random.
func (w *city) deliver(ctx context.Context, from, to *citizen, message []byte, holds Word) ([]byte, error) {
	w.mu.Lock()
	size := len(message) + frameBytes
	from.traffic.calls++
	from.traffic.sent += size
	lost := w.random.IntN(lostOf) == 0
	down := from.down || to.down
	if !lost && !down {
		to.traffic.received += size
		v, _ := holds.DecodeView()
		p, _ := holds.DecodeProspect()
		for _, l := range append(slices.Clone(v.Active()), p.Proposed) {
			if l != nil {
				w.layouts[carried{to.id, l.Hash()}]++
			}
		}
	}
	w.mu.Unlock()
	if down {
		return nil, errDown
	}
	if lost {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	time.Sleep(oneWay)
	return message, nil
}

// newLossyCluster returns count nodes. All but the last are members, and one member holds a proposal that
// adds the last.
func populate(tb testing.TB, count int) *city {
	tb.Helper()
	w := &city{random: rand.New(rand.NewPCG(1, 2)), citizens: make(map[kv.NodeID]*citizen), layouts: make(map[carried]int)}
	members := make([]ring.Member, 0, count)
	for i := range count {
		members = append(members, ring.Member{
			ID: kv.NodeID(i+1) << 40, Name: fmt.Sprintf("node-%d", i+1), Address: fmt.Sprintf("10.0.%d.%d:7001", i/250, i%250), Weight: 1,
		})
	}
	first, err := ring.Compute(ring.ClusterID{1}, 1, members[:count-1], 1024, nil)
	if err != nil {
		tb.Fatal(err)
	}
	v, err := ring.View{}.With(first)
	if err != nil {
		tb.Fatal(err)
	}
	for _, m := range members {
		c := &citizen{city: w, id: m.ID, view: v, ahead: v.Digest()}
		c.courier = NewCourier(c)
		c.steward = NewSteward(StewardConfig{Self: m.ID, Layouts: c, N: 3, Log: zap.NewNop()})
		w.citizens[m.ID] = c
	}
	next, err := v.Succeed(members)
	if err != nil {
		tb.Fatal(err)
	}
	operator := w.citizens[members[count/2].ID]
	operator.prospect = ring.Prospect{Proposed: next}
	operator.ahead = v.Ahead(operator.prospect).Digest()
	return w
}

// hasConverged reports whether layout 2 is the only active layout on every node.
func (w *city) agreed() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, c := range w.citizens {
		if len(c.view.Active()) != 1 || c.view.Newest().Version() != 2 {
			return false
		}
	}
	return true
}

// run runs all rebalancers until done returns true, and returns the elapsed time.
func (w *city) run(ctx context.Context, done func() bool) time.Duration {
	ctx, cancel := context.WithTimeout(ctx, time.Hour)
	defer cancel()
	begun := time.Now()
	var running sync.WaitGroup
	for _, c := range w.citizens {
		running.Go(func() { c.steward.Run(ctx) })
	}
	for !done() && ctx.Err() == nil {
		time.Sleep(20 * time.Millisecond)
	}
	took := time.Since(begun)
	cancel()
	running.Wait()
	return took
}

func (w *city) setDown(ids []kv.NodeID, down bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, id := range ids {
		w.citizens[id].down = down
		w.citizens[id].steward.Wake() // a starting node also wakes its rebalancer
	}
}

// nodesByTraffic returns the nodes sorted by the number of bytes that they sent.
func (w *city) sorted() []*citizen {
	all := make([]*citizen, 0, len(w.citizens))
	for _, c := range w.citizens {
		all = append(all, c)
	}
	slices.SortFunc(all, func(a, b *citizen) int { return cmp.Compare(a.traffic.sent, b.traffic.sent) })
	return all
}

// A node joins 199 members, some of which are down at first. All nodes must converge quickly, and no layout
// may be sent to a node twice.
func TestTwoHundredNodesAgree(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := populate(t, citizens)
		away := []kv.NodeID{1 << 40, 20 << 40, 120 << 40}[:absent]
		w.setDown(away, true)
		back := time.AfterFunc(absentFor, func() { w.setDown(away, false) })
		defer back.Stop()
		took := w.run(t.Context(), w.agreed)
		if took > 30*time.Second {
			t.Errorf("it took %v until all agreed", took)
		}
		all := w.sorted()
		for _, c := range all {
			t.Logf("%v sent %d bytes in %d messages, received %d bytes", c.id, c.traffic.sent, c.traffic.calls, c.traffic.received)
		}
		v, _ := all[0].Known()
		t.Logf("%d nodes agreed after %v; a view takes %d bytes; half of the nodes sent up to %d bytes, one %d",
			citizens, took, len(v.Append(nil)), all[citizens/2].traffic.sent, all[citizens-1].traffic.sent)
		again := 0
		for _, times := range w.layouts {
			again += times - 1
		}
		if again > 0 || len(w.layouts) > citizens {
			t.Errorf("%d layouts went to %d nodes, and %d of them again", len(w.layouts), citizens, again)
		}
	})
}

// The leader sends few messages while a change waits for hours for a member that is down.
func TestALongWaitCostsLittle(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := populate(t, citizens)
		w.setDown([]kv.NodeID{120 << 40}, true)
		pass := func(d time.Duration) {
			begun := time.Now()
			w.run(t.Context(), func() bool { return time.Since(begun) >= d })
		}
		pass(15 * time.Second)
		leader := w.citizens[1<<40]
		waited := leader.steward.Progress()
		waited.Still += time.Hour
		leader.steward.note(waited)
		pass(15 * time.Second)
		before := leader.traffic
		pass(time.Minute)
		calls, bytes := (leader.traffic.calls-before.calls)/60, (leader.traffic.sent-before.sent)/60
		t.Logf("a leader of %d nodes sends %d messages of %d bytes a second while a change waits", citizens, calls, bytes)
		if calls > 50 {
			t.Errorf("the leader sends %d messages a second", calls)
		}
	})
}
