package antientropy

import (
	"context"
	"slices"
	"sync"
	"testing"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/base/budget"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/merkle/segment"
	"github.com/starling-kv/starling/ring"
	"github.com/starling-kv/starling/vclock"
)

// This benchmark measures the cost of the exchange protocol itself. Records are only digests in memory, and
// every message is encoded and decoded. Each transferred record is counted as about 200 bytes, the wire size
// of a record with a 100-byte value.

const (
	costPartitions = 1024
	costKeys       = 1_000_000
	costRecord     = 200
)

// healthyNode is a stub for a node that has lost no data and has no damage, so it never catches up or repairs
// its disk.
type healthyNode struct{}

func (healthyNode) Registered() bool { return true }

func (healthyNode) PendingSources(uint16, []kv.NodeID) ([]kv.NodeID, uint64) { return nil, 0 }
func (healthyNode) RecordMerge(uint16, kv.NodeID, uint64, uint64) error      { return nil }
func (healthyNode) AwaitWrites(context.Context, kv.NodeID, []uint16) error   { return nil }

func (healthyNode) CopyHomeEpochs(context.Context, kv.NodeID, []uint16) error { return nil }
func (healthyNode) CheckLeaf(uint16, uint8) error                             { return nil }
func (healthyNode) ScrubProgress() float64                                    { return 0 }
func (healthyNode) SaveScrubProgress(float64)                                 {}
func (healthyNode) CheckFiles(time.Duration, func(uint16, uint8)) error       { return nil }
func (healthyNode) RebuildLeaf(_ uint16, _ uint8, done func(error)) error     { done(nil); return nil }

func (healthyNode) CheckValues(uint16, uint8, func(kv.Key, kv.Version)) (int, error) { return 0, nil }
func (healthyNode) PullValue(context.Context, kv.NodeID, kv.Key, kv.Version) error   { return nil }
func (healthyNode) MarkSuspect(uint16, uint8)                                        {}
func (healthyNode) ClearSuspect(uint16, uint8)                                       {}
func (healthyNode) IsSuspect(uint16, uint8) bool                                     { return false }

// benchNode is an in-memory node that stores only a digest per key. All nodes have the same keys.
type benchNode struct {
	healthyNode

	id        kv.NodeID
	view      ring.View
	keys      [][]kv.Key // the keys of each Merkle leaf, indexed by partition*merkle.Leaves + leaf
	others    map[kv.NodeID]*benchNode
	responder *Responder
	x         *Exchanger

	mu      sync.Mutex
	digests map[kv.Key]uint64 // digests of the records that differ from defaultDigest
	trees   []merkle.Tree
	moved   int // total size of the records pulled from other nodes, in bytes
}

func defaultDigest(k kv.Key) uint64 { return k.Hash() * 0x9e3779b97f4a7c15 }

func (n *benchNode) digest(k kv.Key) uint64 {
	if d, ok := n.digests[k]; ok {
		return d
	}
	return defaultDigest(k)
}

func (n *benchNode) at(k kv.Key) (partition uint16, leaf uint8) {
	return uint16(n.view.Active()[0].Partition(k.Hash())), k.Leaf()
}

func (n *benchNode) set(k kv.Key, digest uint64) {
	n.mu.Lock()
	defer n.mu.Unlock()
	p, leaf := n.at(k)
	n.trees[p].Apply(merkle.Replaced(merkle.ID{}, leaf, n.digest(k), digest))
	n.digests[k] = digest
}

func (n *benchNode) Tree(partition uint16, _ uint8) merkle.Tree {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.trees[partition]
}

func (n *benchNode) Summary(partition uint16, least uint8) (merkle.Summary, uint64) {
	all := n.Tree(partition, least)
	return all.Inner(), all.Count()
}

func (n *benchNode) ScanOutlines(partition uint16, first, last uint8, fn func(kv.Key, kv.Record, uint64) error) error {
	from := int(partition) * merkle.Leaves
	for _, k := range slices.Concat(n.keys[from+int(first) : from+int(last)+1]...) {
		r, d, _ := n.Lookup(partition, k)
		if err := fn(k, r, d); err != nil {
			return err
		}
	}
	return nil
}

// Lookup implements [Local].
func (n *benchNode) Lookup(_ uint16, k kv.Key) (kv.Record, uint64, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	d := n.digest(k)
	r := kv.Record{NMax: 3}
	r.Clock = vclock.Clock{{Actor: 1, Counter: 1 + d - defaultDigest(k)}}
	return r, d, nil
}

func callDirectly[Q, A message](
	from kv.NodeID, req Q, decodeQ func([]byte) (Q, error), serve func(kv.NodeID, Q) (A, error), decodeA func([]byte) (A, error),
) (A, error) {
	got, err := decodeQ(req.Append(nil))
	if err != nil {
		panic(err)
	}
	reply, err := serve(from, got)
	if err != nil {
		return reply, err
	}
	return decodeA(reply.Append(nil))
}

func (n *benchNode) Compare(_ context.Context, to kv.NodeID, req CompareRequest) (CompareReply, error) {
	return callDirectly(n.id, req, DecodeCompareRequest, n.others[to].responder.Compare, DecodeCompareReply)
}

func (n *benchNode) Children(_ context.Context, to kv.NodeID, req ChildrenRequest) (ChildrenReply, error) {
	return callDirectly(n.id, req, DecodeChildrenRequest, n.others[to].responder.Children, DecodeChildrenReply)
}

func (n *benchNode) Keys(_ context.Context, to kv.NodeID, req KeysRequest) (KeysReply, error) {
	return callDirectly(n.id, req, DecodeKeysRequest, n.others[to].responder.Keys, DecodeKeysReply)
}

// noSegments only supplies the limits, because the benchmark has no large leaves.
var noSegments = segment.NewIndex(nil, segment.Limits{})

func (*benchNode) Segments() *segment.Index { return noSegments }

func (*benchNode) ScanSpan(segment.LeafID, segment.Span, func(kv.Key, kv.Record, uint64) error) error {
	return errBadMessage
}

func (*benchNode) Split(context.Context, kv.NodeID, SplitRequest) (SplitReply, error) {
	return SplitReply{}, errBadMessage
}

func (*benchNode) RoundTrip(kv.NodeID) time.Duration { return 0 }

func (*benchNode) FetchShare(context.Context, kv.NodeID) (budget.Share, error) {
	return budget.Unlimited, nil
}

func (n *benchNode) Connected(kv.NodeID) bool { return true }

func (n *benchNode) Pull(_ context.Context, from kv.NodeID, keys []kv.Key, _ bool) ([]bool, error) {
	for _, k := range keys {
		other := n.others[from]
		other.mu.Lock()
		d := other.digest(k)
		other.mu.Unlock()
		n.set(k, max(d, n.digest(k)))
		n.moved += costRecord + 2*len(k.Name)
	}
	return slices.Repeat([]bool{true}, len(keys)), nil
}

func (n *benchNode) PullLeaves(context.Context, kv.NodeID, uint16, []uint8, kv.Key) (Pulled, error) {
	return Pulled{}, nil
}

func (n *benchNode) RequestRepair(ctx context.Context, to, from kv.NodeID, keys []kv.Key, _ bool) ([]bool, int, time.Duration, error) {
	held, err := n.others[to].Pull(ctx, from, keys, false)
	return held, 256, 0, err
}

func newBenchNodes(b *testing.B) []*benchNode {
	b.Helper()
	view := viewOf(b, layoutOf(b, 1, nil, costPartitions, 3))
	keys := make([][]kv.Key, costPartitions*merkle.Leaves)
	for i := range costKeys {
		k := keyAt(i)
		at := int(view.Active()[0].Partition(k.Hash()))*merkle.Leaves + int(k.Leaf())
		keys[at] = append(keys[at], k)
	}
	others := make(map[kv.NodeID]*benchNode)
	var list []*benchNode
	for id := kv.NodeID(1); id <= 3; id++ {
		n := &benchNode{id: id, view: view, keys: keys, others: others, digests: make(map[kv.Key]uint64)}
		n.trees = make([]merkle.Tree, costPartitions)
		for at, leaf := range keys {
			for _, k := range leaf {
				n.trees[at/merkle.Leaves].Apply(merkle.Added(merkle.ID{}, uint8(at%merkle.Leaves), defaultDigest(k)))
			}
		}
		viewNow := func() ring.View { return view }
		n.responder = NewResponder(ResponderConfig{
			Self: id, View: viewNow, Local: n, Tracker: n, Starts: func() uint64 { return 1 }, ScheduleCheck: func(uint16, uint8) {},
			NeedsMerge: func(uint64, uint16, kv.NodeID) bool { return false },
		})
		n.x = New(Config{
			Self: id, View: viewNow, Node: n, Suspects: n, Peers: n, Mover: n,
			Now: time.Now, Random: func() uint64 { return 1 }, Log: zap.NewNop(), RecheckDelay: time.Nanosecond,
		})
		others[id] = n
		list = append(list, n)
	}
	return list
}

// runCycle makes every node run one anti-entropy exchange with every other node. It returns the total size of
// the comparison messages and that of the transferred records, in bytes.
func runCycle(b *testing.B, nodes []*benchNode) (compared, moved int) {
	b.Helper()
	for _, n := range nodes {
		before := n.x.Stats().ComparedBytes
		for _, peer := range n.x.ownerships.forView(n.view).peers {
			e := &exchange{Exchanger: n.x, peer: peer.id, ownership: n.x.ownerships.forView(n.view), shares: peer.shares, window: 1}
			if err := n.x.runExchange(b.Context(), e); err != nil {
				b.Fatal(err)
			}
		}
		compared += int(n.x.Stats().ComparedBytes - before)
	}
	for _, n := range nodes {
		moved += n.moved
		n.moved = 0
	}
	return compared, moved
}

// BenchmarkCycle measures one exchange of all 1024 partitions in each direction between all pairs of three
// nodes, with 1,000,000 keys each. No call blocks, so ns/op is CPU time.
func BenchmarkCycle(b *testing.B) {
	nodes := newBenchNodes(b)
	for _, differ := range []int{0, 100, 10_000} {
		b.Run(map[int]string{0: "identical", 100: "100 keys differ", 10_000: "10000 keys differ"}[differ], func(b *testing.B) {
			var compared, moved int
			for i := range b.N {
				b.StopTimer()
				for j := range differ {
					k := keyAt(j * (costKeys / max(1, differ)))
					nodes[(i+j)%3].set(k, max(nodes[0].digest(k), defaultDigest(k))+1)
				}
				b.StartTimer()
				compared, moved = runCycle(b, nodes)
			}
			b.ReportMetric(float64(compared), "compared-B")
			b.ReportMetric(float64(moved), "moved-B")
		})
	}
}

func (*benchNode) FallbackTargets() []kv.NodeID { return nil }

func (*benchNode) ScanFallback(kv.NodeID, uint16, kv.Key, func(kv.Key, kv.Record, uint64) error) error {
	return nil
}

func (*benchNode) ListFallback(context.Context, kv.NodeID, FallbackRequest) (FallbackReply, error) {
	return FallbackReply{}, nil
}
