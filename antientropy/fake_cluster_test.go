package antientropy

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cespare/xxhash/v2"
	"go.uber.org/goleak"

	"github.com/starling-kv/starling/internal/base/budget"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// cluster is a fake cluster that runs in memory and in virtual time. Every node has its own Exchanger and
// Responder. Messages are encoded, take a few milliseconds, and suffer the faults that the test configures.
// The delay and faults of a message depend only on the seed and the message, so runs are reproducible.
type cluster struct {
	t     *testing.T
	seed  uint64
	began time.Time
	nodes []*node // sorted by node ID
	stop  context.CancelFunc
	ended sync.WaitGroup

	mu    sync.Mutex
	fault faultRates
	seen  map[string]uint64 // how often each distinct message has been sent
	trace []string
	calls map[string]int // number of messages of each kind
	hooks map[string]func()

	region   []kv.NodeID   // nodes that are far from all others
	distance time.Duration // the round trip between those nodes and the others

	scanned atomic.Int64 // number of records scanned by all nodes
}

// faultRates configures network faults. A value of n affects one message in n on average, and zero disables
// the fault.
type faultRates struct {
	refused, lostRequest, lostReply, busy uint64
	partial                               uint64 // rate of incomplete pulls, which skip every second key
}

var (
	errRefused = errors.New("connection refused")
	errLost    = errors.New("connection lost")
)

func busyError(pause time.Duration) error {
	return &kv.Error{Code: kv.CodeOverloaded, Message: "busy", RetryAfter: pause}
}

// withCluster runs fn on a new cluster with the given number of nodes (size), inside a synctest bubble.
func withCluster(t *testing.T, seed uint64, size, partitions int, fn func(c *cluster)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, seed, size, partitions)
		defer c.ended.Wait()
		defer c.stop()
		fn(c)
	})
}

func newCluster(t *testing.T, seed uint64, size, partitions int) *cluster {
	t.Helper()
	c := &cluster{t: t, seed: seed, began: time.Now(), seen: make(map[string]uint64), calls: make(map[string]int)}
	ctx, stop := context.WithCancel(t.Context())
	c.stop = stop
	view := viewOf(t, layoutOf(t, 1, nil, partitions, size))
	for i := range size {
		c.nodes = append(c.nodes, newNode(c, kv.NodeID(i+1), view))
	}
	for _, n := range c.nodes {
		c.ended.Go(func() { n.x.Run(ctx) })
	}
	synctest.Wait() // lets the nodes start up before the test runs
	return c
}

// layoutOf returns a ring layout whose members have the IDs 1 to size.
func layoutOf(tb testing.TB, version uint64, prev *ring.Layout, partitions, size int) *ring.Layout {
	tb.Helper()
	members := make([]ring.Member, size)
	for i := range members {
		name := fmt.Sprintf("n%d", i+1)
		members[i] = ring.Member{ID: kv.NodeID(i + 1), Name: name, Address: name + ":1", Weight: 1}
	}
	l, err := ring.Compute(ring.ClusterID{1}, version, members, partitions, prev)
	if err != nil {
		tb.Fatal(err)
	}
	return l
}

func viewOf(tb testing.TB, layouts ...*ring.Layout) ring.View {
	tb.Helper()
	var v ring.View
	for _, l := range layouts {
		var err error
		if v, err = v.With(l); err != nil {
			tb.Fatal(err)
		}
	}
	return v
}

// The following methods implement the fake network.

func (c *cluster) node(id kv.NodeID) *node { return c.nodes[id-1] }

// hook arranges for fn to be called once, just before the next message of the given kind is served.
func (c *cluster) hook(kind string, fn func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.hooks = map[string]func(){kind: fn}
}

func (c *cluster) unhook(kind string) func() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if fn := c.hooks[kind]; fn != nil {
		c.hooks = nil
		return fn
	}
	return func() {}
}

func (c *cluster) setFaults(f faultRates) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.fault = f
}

func (n *node) setIsolated(cut bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.isolated = cut
}

func (n *node) isIsolated() bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.isolated
}

// Connected implements [Peers].
func (n *node) Connected(id kv.NodeID) bool { return !n.isIsolated() && !n.c.node(id).isIsolated() }

// setRegion moves some nodes to a region that is the given round trip away from the others.
func (c *cluster) setRegion(roundTrip time.Duration, nodes ...kv.NodeID) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.distance, c.region = roundTrip, nodes
}

// RoundTrip implements [Peers].
func (n *node) RoundTrip(id kv.NodeID) time.Duration {
	n.c.mu.Lock()
	defer n.c.mu.Unlock()
	if slices.Contains(n.c.region, n.id) == slices.Contains(n.c.region, id) {
		return 0
	}
	return n.c.distance
}

// messagePlan holds the faults and delays of one message. A fault field is 1 if that fault occurs.
type messagePlan struct {
	faultRates

	delay, back time.Duration
}

// planMessage adds a message to the trace and chooses its faults and delays. They depend only on the seed,
// the message, and how often it has been sent.
func (c *cluster) planMessage(from, to kv.NodeID, kind string, body []byte) messagePlan {
	c.mu.Lock()
	defer c.mu.Unlock()
	name := fmt.Sprintf("%v>%v %s %016x", from, to, kind, xxhash.Sum64(body))
	c.seen[name]++
	c.calls[kind]++
	c.trace = append(c.trace, fmt.Sprintf("%015d %s", time.Since(c.began), name))
	var b [16]byte
	binary.BigEndian.PutUint64(b[:], c.seed)
	binary.BigEndian.PutUint64(b[8:], c.seen[name])
	h := xxhash.Sum64(append(b[:], name...))
	r := rand.New(rand.NewPCG(h, h))
	happens := func(odds uint64) uint64 {
		if draw := r.Uint64(); odds > 0 && draw%odds == 0 {
			return 1
		}
		return 0
	}
	return messagePlan{
		faultRates: faultRates{
			refused: happens(c.fault.refused), lostRequest: happens(c.fault.lostRequest),
			lostReply: happens(c.fault.lostReply), busy: happens(c.fault.busy), partial: happens(c.fault.partial),
		},
		delay: time.Millisecond + time.Duration(r.Uint64()%4e6),
		back:  time.Millisecond + time.Duration(r.Uint64()%4e6),
	}
}

// call simulates a remote call. It runs serve on the destination node, unless a fault drops the request.
func (n *node) call(ctx context.Context, to kv.NodeID, kind string, body []byte, serve func(*node) error) error {
	return n.callWith(ctx, to, kind, body, new(messagePlan), serve)
}

// callWith is like call, but stores the planned faults in f so that serve can read them.
func (n *node) callWith(
	ctx context.Context, to kv.NodeID, kind string, body []byte, f *messagePlan, serve func(*node) error,
) error {
	if _, ok := ctx.Deadline(); !ok {
		n.c.t.Errorf("%s without a deadline", kind)
	}
	other := n.c.node(to)
	*f = n.c.planMessage(n.id, to, kind, body)
	if f.refused == 1 || !n.Connected(to) {
		return errRefused
	}
	if err := deadline.Sleep(ctx, f.delay+n.RoundTrip(to)/2); err != nil {
		return err
	}
	if f.lostRequest == 1 || !n.Connected(to) {
		<-ctx.Done()
		return ctx.Err()
	}
	if f.busy == 1 {
		return busyError(30 * time.Millisecond)
	}
	n.c.unhook(kind)()
	if err := serve(other); err != nil {
		return err
	}
	if err := deadline.Sleep(ctx, f.back+n.RoundTrip(to)/2); err != nil {
		return err
	}
	if f.lostReply == 1 || !n.Connected(to) {
		return errLost
	}
	return nil
}

// roundTrip sends a comparison request to another node. It encodes and decodes both the request and the
// reply.
func roundTrip[Q, A message](
	ctx context.Context, n *node, to kv.NodeID, kind string, req Q,
	decodeQ func([]byte) (Q, error), serve func(*Responder, kv.NodeID, Q) (A, error), decodeA func([]byte) (A, error),
) (A, error) {
	var reply A
	body := req.Append(nil)
	err := n.call(ctx, to, kind, body, func(other *node) error {
		got, err := decodeQ(body)
		if err != nil {
			return err
		}
		answer, err := serve(other.Responder, n.id, got)
		if err != nil {
			return err
		}
		reply, err = decodeA(answer.Append(nil))
		return err
	})
	return reply, err
}

// peers implements [Peers] for a node. It is a separate type because the node's embedded Responder has
// methods with the same names.
type peers struct{ *node }

func (n peers) Compare(ctx context.Context, to kv.NodeID, req CompareRequest) (CompareReply, error) {
	return roundTrip(ctx, n.node, to, "compare", req, DecodeCompareRequest, (*Responder).Compare, DecodeCompareReply)
}

func (n peers) Children(ctx context.Context, to kv.NodeID, req ChildrenRequest) (ChildrenReply, error) {
	return roundTrip(ctx, n.node, to, "children", req, DecodeChildrenRequest, (*Responder).Children, DecodeChildrenReply)
}

func (n peers) Keys(ctx context.Context, to kv.NodeID, req KeysRequest) (KeysReply, error) {
	return roundTrip(ctx, n.node, to, "keys", req, DecodeKeysRequest, (*Responder).Keys, DecodeKeysReply)
}

func (n peers) Split(ctx context.Context, to kv.NodeID, req SplitRequest) (SplitReply, error) {
	return roundTrip(ctx, n.node, to, "split", req, DecodeSplitRequest, (*Responder).Split, DecodeSplitReply)
}

func (n peers) ListFallback(ctx context.Context, to kv.NodeID, req FallbackRequest) (FallbackReply, error) {
	return roundTrip(ctx, n.node, to, "fallback", req, DecodeFallbackRequest, (*Responder).ListFallback, DecodeFallbackReply)
}

func (n peers) FetchShare(context.Context, kv.NodeID) (budget.Share, error) {
	if n.sourcesAreBusy.Load() {
		return budget.MinShare, nil
	}
	return budget.Unlimited, nil
}

// Pull implements [Mover].
func (n *node) Pull(ctx context.Context, from kv.NodeID, keys []kv.Key, fallback bool) ([]bool, error) {
	got := make([]kv.Record, len(keys))
	held := make([]bool, len(keys))
	var f messagePlan
	err := n.callWith(ctx, from, "pull", fmt.Append(nil, keys), &f, func(other *node) error {
		for i, k := range keys {
			if got[i], held[i] = other.get(k), f.partial == 0 || i%2 == 0; other.isDamaged(k) {
				held[i] = false
			}
			if fallback {
				got[i] = got[i].Merge(other.fallbackRecord(k))
			}
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	for i, k := range keys {
		if held[i] && !got[i].Absent() {
			n.merge(k, got[i])
		}
	}
	n.mu.Lock()
	n.pulledKeys += len(keys)
	n.mu.Unlock()
	return held, nil
}

// streamPage is the number of records after which the fake PullLeaves stops.
const streamPage = 1000

// PullLeaves implements [Mover].
func (n *node) PullLeaves(ctx context.Context, from kv.NodeID, partition uint16, leaves []uint8, after kv.Key) (Pulled, error) {
	var keys []kv.Key
	var records []kv.Record
	var damage error
	view := n.View()
	err := n.call(ctx, from, "stream", append(binary.BigEndian.AppendUint16(nil, partition), leaves...), func(other *node) error {
		for _, leaf := range leaves {
			err := other.ScanOutlines(partition, leaf, leaf, func(k kv.Key, r kv.Record, _ uint64) error {
				if owns(view, k, r.NMax, n.id) && len(keys) < streamPage && (leaf != leaves[0] || k.Compare(after) > 0) {
					keys, records = append(keys, k), append(records, r)
				}
				return nil
			})
			damage = cmp.Or(damage, err)
		}
		return nil
	})
	if err != nil {
		return Pulled{}, err
	}
	pulled := Pulled{Records: len(keys), Bytes: 100 * len(keys)}
	if len(keys) == streamPage {
		pulled.Next = keys[streamPage-1]
	}
	for i, k := range keys {
		if r := n.get(k); r.Absent() {
			pulled.Added++
		}
		n.merge(k, records[i])
	}
	if n.RoundTrip(from) > 0 {
		n.streamedFar.Add(int64(len(keys)))
	}
	n.mu.Lock()
	n.streamed += len(keys)
	n.mu.Unlock()
	return pulled, damage
}

// RequestRepair implements [Mover].
func (n *node) RequestRepair(ctx context.Context, to, from kv.NodeID, keys []kv.Key, _ bool) ([]bool, int, time.Duration, error) {
	held := make([]bool, len(keys))
	var room int
	var pause time.Duration
	err := n.call(ctx, to, "repair", fmt.Append(nil, keys), func(other *node) error {
		if room, pause = other.currentCapacity(); room == 0 {
			return nil
		}
		var err error
		if pulled, err := other.Pull(ctx, from, keys, false); err == nil {
			copy(held, pulled)
		}
		return err
	})
	return held, room, pause, err
}

// The following methods inspect and populate the whole cluster.

func (c *cluster) count(kind string) int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.calls[kind]
}

// sortedTrace returns one line per message sent, sorted by time and then by text.
func (c *cluster) sortedTrace() string {
	c.mu.Lock()
	defer c.mu.Unlock()
	slices.Sort(c.trace)
	return strings.Join(c.trace, "\n")
}

// divergentKeys returns a description of each inconsistency: a replica whose record differs from the merge of
// all replicas, or a record on a node that does not own it.
func (c *cluster) divergentKeys() []string {
	whole := make(map[kv.Key]kv.Record)
	for _, n := range c.nodes {
		for k, r := range n.snapshot() {
			whole[k] = whole[k].Merge(r)
		}
	}
	var out []string
	for k, r := range whole { // map order does not matter, because the output is sorted below
		for _, n := range c.nodes {
			got := n.get(k)
			switch {
			case owns(n.View(), k, r.NMax, n.id) && digestOf(k, got) != digestOf(k, r):
				out = append(out, fmt.Sprintf("%v at %v: %v of n_max %d", k, n.id, got.Clock, r.NMax))
			case !owns(n.View(), k, r.NMax, n.id) && !got.Absent():
				out = append(out, fmt.Sprintf("%v at %v, which does not own it", k, n.id))
			}
		}
	}
	slices.Sort(out)
	return out
}

func (c *cluster) mustAgree(when string) {
	c.t.Helper()
	if d := c.divergentKeys(); len(d) > 0 {
		c.t.Errorf("%s %d replicas differ: %s", when, len(d), strings.Join(d[:min(len(d), 10)], "; "))
	}
}

// wait advances virtual time by d.
func (c *cluster) wait(d time.Duration) { time.Sleep(d) }

func keyAt(i int) kv.Key { return kv.Key{Bucket: "b", Name: fmt.Sprint("key", i)} }

// load writes the given number of keys, each to n replicas, and returns the keys.
func (c *cluster) load(keys, n int) []kv.Key {
	list := make([]kv.Key, 0, keys)
	for i := range keys {
		k := keyAt(i)
		list = append(list, k)
		c.writeReplicated(k, uint8(n))
	}
	return list
}

// writeReplicated writes a key on its first replica and copies the record to the other replicas.
func (c *cluster) writeReplicated(k kv.Key, n uint8) {
	owners := c.ownersOf(k, n)
	r := owners[0].write(k, n, nil)
	for _, o := range owners[1:] {
		o.merge(k, r)
	}
}

// ownersOf returns the n replicas of a key in each active ring layout, starting with the newest layout.
func (c *cluster) ownersOf(k kv.Key, n uint8) []*node {
	var out []*node
	v := c.nodes[0].View()
	for _, id := range v.Owners(v.Partition(k.Hash()), kv.MaxN) {
		if owns(v, k, n, id) {
			out = append(out, c.node(id))
		}
	}
	return out
}
