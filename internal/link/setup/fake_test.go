package setup

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/link"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

var errLost = errors.New("connection lost")

// fakeWorld connects the clusters a, b and c, of two nodes each. All calls are synchronous.
type fakeWorld struct {
	clusters map[string][]*fakeNode
	// onEvent, if set, runs before and after each change of a table and each call between clusters, and may fail it.
	onEvent func() error
}

type fakeNode struct {
	*Manager

	world   *fakeWorld
	cluster string
	view    ring.View
	table   bucket.Table
	secrets secret.Set
	status  link.Status // of every link
	losses  uint64      // of the whole disk
	cuts    uint64      // later losses of unsynced writes
	isDown  bool
	records map[kv.NodeID][]kv.Record // of partition 0, by target; a key's name is its index

	suspects []uint16
	gone     []kv.NodeID
	isBehind bool // it has yet to merge from the other replicas

	skew             time.Duration
	number, reserved uint64 // reap numbers
}

func newFakeWorld(tb testing.TB) *fakeWorld {
	tb.Helper()
	w := &fakeWorld{clusters: map[string][]*fakeNode{}}
	for _, name := range []string{"a", "a", "b", "b", "c", "c"} {
		layout, err := ring.Compute(ring.ClusterID{name[0]}, 1, []ring.Member{{ID: 1, Name: "n", Address: "n:1", Weight: 1}}, 64, nil)
		if err != nil {
			tb.Fatal(err)
		}
		n := &fakeNode{world: w, cluster: name, secrets: secret.Set{[]byte(name)}, records: map[kv.NodeID][]kv.Record{}}
		if n.view, err = n.view.With(layout); err != nil {
			tb.Fatal(err)
		}
		n.Manager = NewManager(Config{
			Cluster: n, Store: n, Losses: n, Transport: w, DefaultN: 3, Now: time.Now, Random: rand.Uint64, Log: zap.NewNop(),
			Endpoint: func() Endpoint { return Endpoint{Addresses: []string{"https://" + name}} },
			Secrets:  func() secret.Set { return n.secrets },
		})
		w.clusters[name] = append(w.clusters[name], n)
	}
	return w
}

func (w *fakeWorld) runEvent(do func() error) error {
	if w.onEvent != nil && w.onEvent() != nil {
		return errLost
	}
	err := do()
	if w.onEvent != nil && w.onEvent() != nil {
		return errLost
	}
	return err
}

func (w *fakeWorld) Send(ctx context.Context, call link.Call) (reply []byte, err error) {
	err = w.runEvent(func() (err error) {
		n, id := w.clusters[strings.TrimPrefix(call.Address, "https://")][0], bucket.LinkID(access.ParseLinkID(call.Token))
		switch l, _ := n.getEntry(call.Bucket).FindLink(id); {
		case call.Method == link.MethodSetup:
			reply, err = n.ServeSetup(ctx, call.Bucket, call.Body)
		case slices.Contains(l.Contact.Accepted, string(hashToken(call.Token))):
			reply, err = n.ServeNotice(ctx, call.Bucket, id, call.Body)
		default:
			err = &kv.Error{Code: kv.CodeNoAccess}
		}
		return err
	})
	return reply, err
}

func (w *fakeWorld) addLink(ctx context.Context, joiner, source string, r AddLinkRequest) error {
	r.From = []string{"https://" + source}
	_, err := w.clusters[joiner][0].Add(ctx, "carts", r, func(AddLinkProgress) error { return nil })
	return err
}

// countLinks returns the number of links on all nodes, and how many are active and have a token that their peer accepts.
func (w *fakeWorld) countLinks(ctx context.Context) (all, working int) {
	for _, n := range slices.Concat(w.clusters["a"], w.clusters["b"], w.clusters["c"]) {
		for _, l := range n.getEntry("carts").Links() {
			all++
			if _, err := n.sendNotice(ctx, "carts", l, notice{}, time.Minute); err == nil && l.State == bucket.LinkActive {
				working++
			}
		}
	}
	return all, working
}

func (n *fakeNode) View() ring.View                 { return n.view }
func (n *fakeNode) Table() bucket.Table             { return n.table }
func (*fakeNode) CheckReady() error                 { return nil }
func (*fakeNode) Sync(context.Context) error        { return nil }
func (*fakeNode) ListTargets() ([]kv.NodeID, error) { return []kv.NodeID{0, 7}, nil }

func (n *fakeNode) ReadClock() time.Time      { return time.Now().Add(n.skew) }
func (n *fakeNode) FindHighestNumber() uint64 { return max(n.number, n.reserved) }

func (n *fakeNode) RaiseNumbers(_ context.Context, number, reserved uint64) error {
	if slices.ContainsFunc(n.world.clusters[n.cluster], func(o *fakeNode) bool { return o.reserved < number }) {
		return errors.New("a reap number is used before all nodes have reserved it")
	}
	n.number, n.reserved = max(n.number, number), max(n.reserved, reserved)
	return nil
}

func (n *fakeNode) ChangeTable(change func(bucket.Table) (bucket.Table, error)) error {
	return n.world.runEvent(func() error {
		next, err := change(n.table)
		if err != nil {
			return err
		}
		n.table, err = bucket.Decode(next.Append(nil))
		return err
	})
}

func (n *fakeNode) SyncTable(context.Context) []string {
	nodes := n.world.clusters[n.cluster]
	if nodes[1].isDown {
		return []string{"n1"}
	}
	merged := nodes[0].table.Merge(nodes[1].table)
	nodes[0].table, nodes[1].table = merged, merged
	return nil
}

func (n *fakeNode) CallAll(ctx context.Context, _ time.Duration, request []byte) (replies []NodeReply) {
	for i, o := range n.world.clusters[n.cluster] {
		body, err := o.ServeNode(ctx, request)
		replies = append(replies, NodeReply{ID: kv.NodeID(i + 1), Node: fmt.Sprint("n", i), Body: body, Err: err})
	}
	return replies
}

func (n *fakeNode) ScanAfter(slot kv.Slot, visit func(kv.Key, kv.Record) error) (err error) {
	last := -1
	_, _ = fmt.Sscan(slot.Key.Name, &last)
	for i := last + 1; slot.Partition == 0 && i < len(n.records[slot.Target]) && err == nil; i++ {
		err = visit(kv.Key{Bucket: "carts", Name: strconv.Itoa(i)}, n.records[slot.Target][i])
	}
	return err
}

func (n *fakeNode) CountLosses() (uint64, uint64)               { return n.losses + n.cuts, n.losses }
func (n *fakeNode) ListSuspectPartitions() []uint16             { return n.suspects }
func (n *fakeNode) HasCaughtUp() bool                           { return !n.isBehind }
func (n *fakeNode) HasMerged(uint64) bool                       { return !n.isBehind }
func (n *fakeNode) PendingView() ring.View                      { return n.view }
func (n *fakeNode) ListGone() []kv.NodeID                       { return n.gone }
func (*fakeNode) GetMeta(string) ([]byte, error)                { return nil, nil }
func (*fakeNode) PutMeta(context.Context, string, []byte) error { return nil }

func (n *fakeNode) LinkStatus() (all []link.Status) {
	for _, l := range n.getEntry("carts").Links() {
		s := n.status
		s.Bucket, s.Link, s.IsConnected = "carts", uint64(l.ID), s.Obstacle == ""
		all = append(all, s)
	}
	return all
}
