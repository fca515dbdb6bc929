package antientropy

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

var (
	seedFlag = flag.Uint64("seed", 0, "replay only the random run with this seed")
	runs     = flag.Int("runs", defaultRuns(), "how many random runs to make")
)

// defaultRuns returns the number of random scenarios of writes and faults to run. Each is expensive, so the
// default is small.
func defaultRuns() int {
	if trials.All() {
		return int(trials.Of(150))
	}
	return int(trials.Of(50))
}

// TestReplicasConverge applies random writes and faults to random clusters, and checks that the replicas end
// up equal. Writes use any replication factor, and reach each replica immediately, late or never. The faults
// include lost, refused and slow calls, busy nodes, network partitions, wiped disks and rebalancing.
//
// At every step, the fake nodes check that no record moves to a node that does not own it, and that a node
// which claims to have merged a partition has all of its source's records.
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
	for seed := range trials.Of(20) {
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
	return "one trace is a prefix of the other"
}

// randomRun runs the scenario of writes and faults that seed determines, and returns the trace of all
// messages sent.
func randomRun(t *testing.T, seed uint64) (trace string) {
	t.Helper()
	r := rand.New(rand.NewPCG(seed, 0))
	size := 2 + r.IntN(5)
	withCluster(t, seed, size, 1<<(1+r.IntN(5)), func(c *cluster) {
		h := history{cluster: c, Rand: r}
		if seed%3 == 0 {
			c.setRegion(longLink, 1, 3)
		}
		if r.IntN(2) == 0 {
			h.addLayout()
		}
		c.setFaults(faultRates{
			refused: 20 * r.Uint64N(2), lostRequest: 40 * r.Uint64N(2), lostReply: 40 * r.Uint64N(2), busy: 15 * r.Uint64N(2),
			partial: 10 * r.Uint64N(2),
		})
		for range 100 + r.IntN(200) {
			h.step()
			c.wait(time.Duration(r.IntN(1e9))) // a random delay, so that steps rarely coincide with a node's timers
		}
		h.clearFaults()
		// long enough for two periodic exchanges (30 s each, plus jitter) and for retries of postponed ones
		c.wait(2*(30+8)*time.Second + 10*time.Second)
		c.mustAgree("two cycles after the faults ended")
		for _, n := range c.nodes {
			if n.pendingPartitions() > 0 || n.suspectCount() > 0 {
				t.Errorf("node %v has %d unmerged partitions and %d suspect leaves", n.id, n.pendingPartitions(), n.suspectCount())
			}
		}
		trace = c.sortedTrace()
	})
	return trace
}

// history applies random writes and faults to a cluster.
type history struct {
	*cluster
	*rand.Rand

	delayed []func() // replica writes that have not been delivered yet
}

func (h *history) addLayout() {
	old := h.nodes[0].View().Active()[0]
	members := make([]ring.Member, 0, len(h.nodes))
	for i, m := range old.Members() {
		m.Weight = 1 + uint32(h.IntN(5))
		if i == 0 && len(h.nodes) > 2 {
			m.Weight = 0 // this member leaves the cluster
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
		h.randomNode().x.MarkDivergent(h.randomNode().id, uint16(h.IntN(40)))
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

// wipeRandomNode wipes the disk of a random node, unless any node is still catching up. The test accepts the
// loss of records that only the wiped node had.
func (h *history) wipeRandomNode() {
	for _, n := range h.nodes {
		if n.pendingPartitions() > 0 {
			return
		}
	}
	h.randomNode().wipeDisk()
}

// corruptRandomRecord damages or deletes a random record without updating the node's Merkle trees, as a
// failing disk would.
func (h *history) corruptRandomRecord() {
	n, k := h.randomNode(), keyAt(h.IntN(100))
	if !n.get(k).Absent() && n.pendingPartitions() == 0 {
		n.corruptRecord(k, h.IntN(2) == 0)
		n.x.ScheduleCheck(n.partition(k), k.Leaf())
	}
}

// write stores a value on one replica, and delivers it to each other replica immediately, later or never.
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

// receiveWrite merges a record sent by a coordinator. Like the real store, it ignores the write if the local
// record is damaged, because only a repair may replace a damaged record.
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
