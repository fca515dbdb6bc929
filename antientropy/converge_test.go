package antientropy

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/trials"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

var (
	seedFlag = flag.Uint64("seed", 0, "replay the random run of this seed alone")
	runs     = flag.Int("runs", int(trials.Of(150)), "how many random runs to make")
)

// TestReplicasConverge runs random clusters through random histories: writes
// with any n that reach any of their owners at any time, some never; lost,
// refused and slow calls, busy nodes, nodes cut off and emptied, two layouts at
// a time. The fakes check at every step that nothing is moved to a node that
// does not own it and that no merge from a source is claimed that was not one.
func TestReplicasConverge(t *testing.T) {
	first, last := uint64(1), uint64(*runs)
	if *seedFlag != 0 {
		first, last = *seedFlag, *seedFlag
	}
	for seed := first; seed <= last; seed++ {
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) { randomRun(t, seed) })
		if t.Failed() {
			t.Fatalf("replay with -run TestReplicasConverge -seed %d", seed)
		}
	}
}

func TestRunsReplay(t *testing.T) {
	for seed := range uint64(20) {
		if a, b := randomRun(t, seed+1), randomRun(t, seed+1); a != b {
			t.Fatalf("seed %d gave two histories:\n%s", seed+1, firstDifference(a, b))
		}
	}
}

func firstDifference(a, b string) string {
	for i := range min(len(a), len(b)) {
		if a[i] != b[i] {
			from := max(0, i-200)
			return a[from:min(len(a), i+200)] + "\n---\n" + b[from:min(len(b), i+200)]
		}
	}
	return "one goes on after the other ends"
}

// randomRun returns what was sent.
func randomRun(t *testing.T, seed uint64) (trace string) {
	t.Helper()
	r := rand.New(rand.NewPCG(seed, 0))
	size := 2 + r.IntN(5)
	withCluster(t, seed, size, 1<<(1+r.IntN(5)), func(c *cluster) {
		h := history{cluster: c, Rand: r}
		if r.IntN(2) == 0 {
			h.addLayout()
		}
		c.setFaults(faultRates{
			refused: 20 * r.Uint64N(2), lostRequest: 40 * r.Uint64N(2), lostReply: 40 * r.Uint64N(2), busy: 15 * r.Uint64N(2),
			partial: 10 * r.Uint64N(2),
		})
		for range 100 + r.IntN(200) {
			h.step()
			c.wait(time.Duration(r.IntN(1e9))) // hardly ever to the tick of a node
		}
		h.clearFaults()
		c.wait(2*(30+8)*time.Second + 10*time.Second) // two cycles, and what was put off before
		c.mustAgree("two cycles after the faults ended")
		for _, n := range c.nodes {
			if n.pendingPartitions() > 0 || n.suspectCount() > 0 {
				t.Errorf("node %v has not merged %d partitions, and doubts %d leaves", n.id, n.pendingPartitions(), n.suspectCount())
			}
		}
		trace = c.sortedTrace()
	})
	return trace
}

// history is a random one.
type history struct {
	*cluster
	*rand.Rand

	delayed []func() // copies that are still on their way
}

func (h *history) addLayout() {
	old := h.nodes[0].View().Active()[0]
	members := make([]ring.Member, 0, len(h.nodes))
	for i, m := range old.Members() {
		m.Weight = 1 + uint32(h.IntN(5))
		if i == 0 && len(h.nodes) > 2 {
			m.Weight = 0 // it leaves
		}
		members = append(members, m)
	}
	l, err := ring.Compute(old.Cluster(), 2, members, old.Partitions(), old)
	if err != nil {
		h.t.Fatal(err)
	}
	for _, n := range h.nodes {
		n.setView(viewOf(h.t, old, l))
	}
}

func (h *history) randomNode() *node { return h.nodes[h.IntN(len(h.nodes))] }

func (h *history) step() {
	switch h.IntN(40) {
	case 0:
		n := h.randomNode()
		n.setIsolated(!n.isIsolated())
	case 1:
		h.wipeRandomNode()
	case 2:
		h.randomNode().x.Mark(h.randomNode().id, uint16(h.IntN(40)))
	case 3:
		h.corruptRandomRecord()
	default:
		h.write()
	}
	if len(h.delayed) > 0 && h.IntN(2) == 0 {
		h.delayed[0]()
		h.delayed = h.delayed[1:]
	}
}

// wipeRandomNode empties a node, if all others are whole: what only it held is lost then
// to the whole cluster, which is no divergence.
func (h *history) wipeRandomNode() {
	for _, n := range h.nodes {
		if n.pendingPartitions() > 0 {
			return
		}
	}
	h.randomNode().wipeDisk()
}

// corruptRandomRecord takes a record away behind the back of the node.
func (h *history) corruptRandomRecord() {
	n, k := h.randomNode(), keyAt(h.IntN(100))
	if !n.get(k).Absent() && n.pendingPartitions() == 0 {
		n.corruptRecord(k, h.IntN(2) == 0)
		n.x.Suspect(n.partition(k), k.Leaf())
	}
}

// write puts a value at one owner and gives it to others, now, later or never.
func (h *history) write() {
	k, n := keyAt(h.IntN(100)), uint8(1+h.IntN(5))
	owners := h.ownersOf(k, n)
	first := owners[h.IntN(len(owners))]
	r := first.write(k, n, first.get(k).Clock)
	for _, o := range owners {
		switch lives := o.starts; h.IntN(4) {
		case 0, 1:
			o.receiveWrite(k, r)
		case 2:
			h.delayed = append(h.delayed, func() {
				if o.Starts() == lives {
					o.receiveWrite(k, r)
				}
			})
		}
	}
}

// receiveWrite merges what a coordinator sends, unless the record there is damaged: a
// store takes no update of that but by repair.
func (n *node) receiveWrite(k kv.Key, r kv.Record) {
	if !n.isDamaged(k) {
		n.merge(k, r)
	}
}

func (h *history) clearFaults() {
	h.setFaults(faultRates{})
	for _, n := range h.nodes {
		n.setIsolated(false)
	}
}
