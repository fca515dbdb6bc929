package clienttest

import (
	"context"
	"math/rand/v2"
	"net"
	"net/http/httptest"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/atomicbatch"
	"github.com/starling-kv/starling/coordinator/wholekey"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/auth/audit"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/internal/index/unique"
	"github.com/starling-kv/starling/internal/session"
	"github.com/starling-kv/starling/internal/watch"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api"
	"github.com/starling-kv/starling/node/api/admin"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/peer"
	"github.com/starling-kv/starling/node/replica"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/memory"
	"github.com/starling-kv/starling/ring"
	"github.com/starling-kv/starling/vclock"
)

// self is the id of the cluster's only member.
const self kv.NodeID = 1

// defaults are the same request defaults as on a real node.
var defaults = coordinator.Defaults{N: 3, Timeout: 5 * time.Second}

// node holds the components of a real node that serve clients. It does not use package node, which would add
// the storage engine and gossip to the dependencies of every user's tests.
type node struct {
	clock       *kv.Clock
	store       *storage.Store
	peers       *peer.Client // client for calls between nodes; here it reaches only this node
	coordinator *coordinator.Coordinator
	watches     *watch.Hub
	api         *api.Server
	listener    net.Listener
	serving     sync.WaitGroup

	uniqueIndexes *unique.Creator
	stopCreator   func()
}

// startNode starts an empty node. The node refuses each request for which injectedError returns an error.
func startNode(now func() time.Time, injectedError func(method string, key kv.Key) error) (*node, error) {
	layout, err := ring.Compute(ring.ClusterID{1}, 1, []ring.Member{{ID: self, Name: "n1", Address: "n1:1", Weight: 1}}, 1, nil)
	if err != nil {
		return nil, err
	}
	var member singleMember
	if member.view, err = member.view.With(layout); err != nil {
		return nil, err
	}
	n := &node{clock: kv.NewClock(now)}
	n.clock.Agree(0, nil)
	known := &buckets{node: n, now: now}
	n.store, err = storage.Open(memory.New().Open(), storage.Options{Random: rand.Uint64, Now: now, Indexes: known.listIndexes})
	if err != nil {
		return nil, err
	}
	log, sessions := zap.NewNop(), loneSessions{member.view, n.clock}
	own, err := replica.New(replica.Config{
		Self: self, Store: n.store, View: member.View, PendingView: member.View, Tracker: member, ScheduleCheck: member.MarkSuspect,
		Clock: n.clock, Log: log, Sessions: session.NewTracker(self, sessions, n.clock), StableN: func(string) int { return 0 },
	})
	if err != nil {
		return nil, err
	}
	n.peers = peer.NewClient(peer.Config{Self: self, Local: own, Merger: own, Views: member})
	n.coordinator = coordinator.New(coordinator.Config{
		Self: self, Cluster: member, Replicas: n.peers, Local: own, Defaults: defaults, Bucket: known.get, Sessions: sessions,
		Clock: n.clock, Now: time.Now, Random: rand.Uint64, Log: log,
	}, atomicbatch.Runner{})
	n.watches = watch.New(watchNodes{member, n}, n.coordinator, own, new(watch.PendingLogs), nil)
	n.uniqueIndexes = unique.NewCreator(uniqueNode{member, known}, log)
	ctx, cancel := context.WithCancel(context.Background())
	n.stopCreator = cancel
	n.serving.Go(func() { n.uniqueIndexes.Run(ctx) })
	return n, n.serve(&interceptor{n.coordinator, known, injectedError}, now, log)
}

// serve starts the HTTP API on a loopback port.
func (n *node) serve(d *interceptor, now func() time.Time, log *zap.Logger) (err error) {
	type repairs = admin.Repairs // a field named Repairs would hide the method Repairs, so embed the interface under this alias
	keyring := vclock.NewKeyring([]byte("clienttest"), nil, time.Now)
	n.api, err = api.New(api.Options{
		KV: d, Watch: n, Clock: kv.NewClock(now), // report expiry times by the test cluster's clock, which Advance moves
		Keys:   wholekey.Writer{Store: keyStore{d.coordinator, d}},
		Atomic: d.sendAtomic, Buckets: d.buckets, Inspector: inspector{}, Defaults: defaults, Timeout: defaults.Timeout,
		Keyring: func() *vclock.Keyring { return keyring }, Registry: prometheus.NewRegistry(), Log: log, Audit: audit.New(log),
		Tracer: &trace.Tracer{Self: self, Cluster: loneTraces{}},
		Gate: access.NewGate(access.Config{
			Table: func() (access.Table, access.SyncState) { return access.Table{}, access.Synced },
			Admin: func(string) bool { return false }, Now: time.Now,
		}),
		// Stubs: only the admin port uses these, and this node has none.
		Repairs: struct{ repairs }{}, Rebalancer: struct{ admin.Rebalancer }{}, Backups: struct{ admin.Backups }{},
		Access:   struct{ admin.Access }{},
		Overview: struct{ admin.Overview }{},
	})
	if err != nil {
		return err
	}
	n.listener = httptest.NewUnstartedServer(nil).Listener // httptest picks an IPv4 or IPv6 loopback address
	n.serving.Go(func() { _ = n.api.Serve(n.listener) })   // returns when the server is closed
	return nil
}

// close stops the node's components, from the API down to the store.
func (n *node) close() {
	n.watches.Close()
	_ = n.api.Close(context.Background()) // waits for all running requests
	n.stopCreator()
	n.serving.Wait()
	n.coordinator.Close()
	n.peers.Wait()
	_ = n.store.Close() // the data is discarded, so an error does not matter
}

// inspector reports an empty member list, so that a client keeps using the address that the test gave it. It
// implements only the methods of [admin.Inspector] that clients need.
type inspector struct{ admin.Inspector }

func (inspector) Cluster() schema.Cluster { return schema.Cluster{Node: "n1"} }

func (inspector) Checks() []schema.Check { return nil }

// singleMember describes a cluster of one node that is always in sync. It implements [message.Cluster],
// [peer.Views] and [replica.SyncTracker].
type singleMember struct{ view ring.View }

func (a singleMember) View() ring.View { return a.view }

func (singleMember) Learn(ring.View) error { return nil }

func (singleMember) Alive(kv.NodeID) bool { return true }

func (singleMember) Registered() bool { return true }

func (singleMember) InSync(uint16, []kv.NodeID) bool { return true }

func (singleMember) IsSuspect(uint16, uint8) bool { return false }

func (singleMember) SuspectCount() int { return 0 }

func (singleMember) MarkSuspect(uint16, uint8) {}

func (singleMember) BeforeUnsynced() error { return nil }

// buckets holds the properties of buckets. It implements [admin.Buckets].
type buckets struct {
	node *node
	now  func() time.Time

	mu    sync.Mutex
	table bucket.Table
}

// Table implements [admin.Buckets].
func (b *buckets) Table() bucket.Table {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.table
}

func (b *buckets) get(name string) (bucket.Entry, error) {
	e, _ := b.Table().Get(name)
	return e, nil
}

// Put implements [admin.Buckets].
func (b *buckets) Put(_ context.Context, name string, c bucket.Change) (unheard []string, err error) {
	c.DefaultN = defaults.N
	return nil, b.updateTable(func(t bucket.Table) (bucket.Table, error) { return t.Put(name, c, self, b.now()) })
}

// Delete implements [admin.Buckets].
func (b *buckets) Delete(ctx context.Context, name string, keepKeys bool) (unheard []string, err error) {
	if !keepKeys {
		if err := b.node.coordinator.CheckEmpty(ctx, name); err != nil {
			return nil, err
		}
	}
	return nil, b.updateTable(func(t bucket.Table) (bucket.Table, error) { return t.Delete(name, defaults.N, self, b.now()) })
}

func (b *buckets) updateTable(change func(bucket.Table) (bucket.Table, error)) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	next, err := change(b.table)
	if err == nil {
		b.table = next
		b.node.store.SyncIndexes()
	}
	return err
}

// Pending implements [admin.Buckets].
func (*buckets) Pending(bucket.Entry) []string { return nil }

// watchNodes presents the single node as the cluster that watches read from. It implements [watch.Nodes].
type watchNodes struct {
	singleMember

	node *node
}

func (watchNodes) Members() []kv.NodeID { return []kv.NodeID{self} }

func (w watchNodes) Partitions() int { return w.view.Partitions() }

func (w watchNodes) Partition(key kv.Key) uint16 { return uint16(w.view.Partition(key.Hash())) }

func (w watchNodes) PartitionRange(name string) (first, end int) {
	return bucket.PartitionRange(name, w.view.Partitions(), w.view.Partition)
}

func (watchNodes) LongestRoundTrip() time.Duration { return 0 }

func (watchNodes) Owners(string, uint16) []kv.NodeID { return []kv.NodeID{self} }

func (w watchNodes) SettledLayout() uint64 { return w.view.Digest() }

// Retention implements [watch.Nodes]. It does not matter with a single node.
func (watchNodes) Retention(string) time.Duration { return time.Minute }

func (w watchNodes) Changes(ctx context.Context, _ kv.NodeID, req watch.ChangesRequest) (watch.ChangesReply, error) {
	return w.node.watches.Changes(ctx, req)
}

func (w watchNodes) Scan(ctx context.Context, _ kv.NodeID, req watch.ScanRequest) (watch.ScanReply, error) {
	return w.node.watches.Scan(ctx, req)
}

// CanWatch implements [data.Watcher].
func (*node) CanWatch(context.Context) error { return nil }

// Watch implements [data.Watcher].
func (n *node) Watch(ctx context.Context, q watch.Query, from watch.Cursor, take func([]*watch.Event, watch.Cursor) error) error {
	return n.watches.Follow(ctx, q, from, take)
}

// loneTraces implements [trace.Cluster] for the only member.
type loneTraces struct{}

func (loneTraces) Members() []trace.Member { return []trace.Member{{ID: self, Name: "n1"}} }

func (loneTraces) RoundTrip(kv.NodeID) time.Duration { return 0 }

func (loneTraces) FetchTrace(context.Context, kv.NodeID, string, time.Duration) (*trace.Timeline, error) {
	return nil, trace.ErrNotFound
}
