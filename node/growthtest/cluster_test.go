package growthtest

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/valyala/fasthttp/fasthttputil"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/atomicbatch"
	"github.com/starling-kv/starling/coordinator/collections"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/auth/audit"
	"github.com/starling-kv/starling/internal/redis"
	"github.com/starling-kv/starling/internal/redis/lua"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api"
	"github.com/starling-kv/starling/node/api/admin"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/node/membership/membershiptest"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/badgerengine"
	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/recordcache"
	"github.com/starling-kv/starling/node/transport"
	"github.com/starling-kv/starling/node/transport/transporttest"
	"github.com/starling-kv/starling/ring"
	"github.com/starling-kv/starling/vclock"
)

// maxValue is the default of the setting max-value.
const maxValue = 4 << 20

// A deployment is a kind of cluster and bucket. Each has its own read and write paths.
type deployment struct {
	name        string
	nodes       int
	bucket      string
	leaderless  bool
	onlyNewData bool          // saves time where another deployment covers the same histories
	roundTrip   time.Duration // between two nodes, and between a command and a node
}

// A cluster runs a deployment inside a synctest bubble. Its first node serves the clients.
type cluster struct {
	deployment

	t           *testing.T
	dir         string
	view        ring.View
	network     *transporttest.Network
	mu          sync.Mutex // guards changes to members
	members     []*member  // in the order of their IDs
	redis, http *fasthttputil.InmemoryListener
	closers     []func() error // of the servers for clients
	serving     sync.WaitGroup
	extraWork   atomic.Int64 // see meteredEngine

	size int // number of items in each collection, and of plain keys
	runs int // number of examples that have run
}

// A member is a running node.
type member struct {
	*core.Core

	admin   *fasthttputil.InmemoryListener
	closers []func() error
}

func describeMember(id kv.NodeID) ring.Member {
	name := fmt.Sprint("n", uint64(id))
	return ring.Member{ID: id, Name: name, Address: name + ":1", Weight: 1}
}

func newCluster(t *testing.T, d deployment) *cluster {
	t.Helper()
	c := &cluster{deployment: d, t: t, dir: t.TempDir()}
	members := make([]ring.Member, d.nodes)
	for i := range members {
		members[i] = describeMember(kv.NodeID(i + 1))
	}
	layout, err := ring.Compute(ring.ClusterID{1}, 1, members, 16, nil)
	c.check(err)
	c.view, err = ring.View{}.With(layout)
	c.check(err)
	t.Cleanup(c.stop)
	c.start()
	c.send(fmt.Sprintf(`PUT /buckets/%s {"home":%t,"policy":"lww"}`, d.bucket, !d.leaderless))
	c.pass(5 * time.Second)
	return c
}

func (c *cluster) check(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

// pass lets virtual time pass, and returns when the nodes are idle.
func (*cluster) pass(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}

// awaitRoundTrip lets the virtual time of one round trip pass. Unlike pass, it may be called concurrently.
func (c *cluster) awaitRoundTrip() { time.Sleep(c.roundTrip) }

func (c *cluster) start() {
	c.network = transporttest.NewNetwork()
	for i := range c.nodes {
		c.startNode(kv.NodeID(i + 1))
	}
	c.pass(20 * time.Second) // the nodes register, and warm their caches and filters
}

func (c *cluster) stop() {
	c.closeAll(c.closers)
	for _, m := range slices.Backward(c.members) {
		c.closeAll(m.closers)
	}
	c.serving.Wait()
	c.members, c.closers = nil, nil
}

func (c *cluster) closeAll(closers []func() error) {
	for _, closePart := range slices.Backward(closers) {
		c.check(closePart())
	}
}

// commitTime is the virtual duration of a commit. Without it, work that continues after a reply, such as freeing the items
// of a deleted key, would finish in the same instant, and count as part of the request.
const commitTime = time.Microsecond

// startNode adds a node, or starts one that has been closed.
func (c *cluster) startNode(id kv.NodeID) {
	const cacheBytes, never = 32 << 20, 10000 * time.Hour
	name := describeMember(id).Name
	dir, err := datadir.Open(filepath.Join(c.dir, name), name, rand.Uint64)
	c.check(err)
	disk, err := badgerengine.Open(dir, badgerengine.Options{MemTableSize: 16 << 20})
	c.check(err)
	full, ok := disk.(fullEngine)
	if !ok {
		c.t.Fatal("the engine does not implement fullEngine")
	}
	cache, err := recordcache.New(cacheBytes)
	c.check(err)
	clock, scripts, hub := core.NewClock(time.Now), lua.NewCache(), redis.NewHub()
	waits := redis.NewWaits(id, clock)
	runner := redis.NewRunner(scripts, &waits.WaitQueues, clock, maxValue, zap.NewNop())
	n, err := core.Open(id, core.World{
		Engine: meteredEngine{full, &c.extraWork}, Binder: &membershiptest.Disk{}, Now: time.Now, Clock: clock, Random: rand.Uint64,
		OSBoot: "boot", Log: zap.NewNop(), Quit: func(error) {},
	}, core.Options{
		Storage:  storage.Options{Cache: cache, WarmBytes: cacheBytes, RebuildFilters: true, BeforeRound: func() { time.Sleep(commitTime) }},
		Defaults: coordinator.Defaults{N: c.nodes, Timeout: 5 * time.Second},
		Repairs:  core.RepairOptions{Exchange: never, ReapEvery: never, Scrub: never},
		Runner:   runner, Scripts: scripts, Hub: hub, Waits: waits,
	})
	c.check(err)
	m := &member{Core: n, closers: []func() error{dir.Close, n.Close}}
	c.mu.Lock()
	if int(id) > len(c.members) {
		c.members = append(c.members, nil)
	}
	c.members[id-1] = m
	c.mu.Unlock()
	c.check(n.Views().Learn(c.view))
	for i := range c.nodes + 1 { // one node may join
		if peer := kv.NodeID(i + 1); peer != id {
			n.NoteRelease(transport.Hello{Node: peer, Release: release.Current, Start: n.Store().Starts()})
		}
	}
	waits.Connect(n.RedisHomes())
	runner.Connect(hub, n.RedisMessages())
	c.check(n.Connect(allAlive{c}, func(h transport.Handler) (transport.Transport, error) {
		return distantTransport{c.network.Join(id, h), c.roundTrip}, nil
	}))
	c.serve(m, hub, waits)
}

// serve starts a node's servers, with the same data path as package node gives them. Only the first node has ports for clients.
func (c *cluster) serve(m *member, hub *redis.Hub, waits *redis.Waits) {
	n := m.Core
	log, defaults, sampler := zap.NewNop(), n.Options().Defaults, coordinator.Sampler{Coordinator: n.Coordinator()}
	gate := access.NewGate(access.Config{
		Table: func() (access.Table, access.SyncState) { return access.Table{}, access.Synced },
		Admin: func(string) bool { return false }, Now: time.Now,
	})
	keyring := vclock.NewKeyring(make([]byte, 32), []byte("cluster"), time.Now)
	httpServer, err := api.New(api.Options{
		KV: collections.Store{Sampler: sampler}, BulkKV: sampler, Keys: n.KeyWriter(), Watch: n, Clock: n.Clock(),
		Copy:   n.KeyWriter().Copy,
		Atomic: atomicbatch.Sender{Coordinator: n.Coordinator()}.Send, Queues: redis.QueueTransfer{Procedures: n.Coordinator()},
		Buckets: n.BucketAdmin(), Access: n.AccessAdmin(), Backups: n.Backups(), Gate: gate, Audit: audit.New(log), Log: log,
		Defaults: defaults, Timeout: defaults.Timeout, Keyring: func() *vclock.Keyring { return keyring }, Registry: prometheus.NewRegistry(),
		Inspector: inspector{node: n}, Repairs: repairReports{node: n},
		// No measured route uses these.
		Rebalancer: struct{ admin.Rebalancer }{}, Overview: struct{ admin.Overview }{},
	})
	c.check(err)
	m.admin = fasthttputil.NewInmemoryListener()
	c.serving.Go(func() { _ = httpServer.ServeAdmin(m.admin) })
	m.closers = append(m.closers, func() error { return httpServer.Close(context.Background()) })
	if n.ID() != 1 {
		return
	}
	settings, err := redis.Settings{Listen: loopback.String(), Buckets: []string{c.bucket}}.WithDefaults(defaults)
	c.check(err)
	redisServer := redis.New(redis.Options{
		Settings: settings, Gate: gate, Audit: audit.New(log), Hub: hub, Messages: n.RedisMessages(), Waits: waits, Clock: n.Clock(),
		KV: sampler, Procedures: n.Coordinator(), Scripts: n.RedisScripts(), Properties: n.BucketAdmin(),
		Enter: httpServer.Enter, Leave: httpServer.Leave, MaxValue: maxValue, Log: log,
	})
	c.redis, c.http = fasthttputil.NewInmemoryListener(), fasthttputil.NewInmemoryListener()
	c.serving.Go(func() { _ = redisServer.Serve(c.redis) }) // the listeners fail only when they are closed
	c.serving.Go(func() { _ = httpServer.Serve(c.http) })
	c.closers = append(c.closers,
		func() error { return httpServer.Close(context.Background()) }, func() error { return redisServer.Close(context.Background()) })
}

// loopback is the address of the in-memory clients. A server without authentication refuses all others.
var loopback = &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 1}

// allAlive implements [core.Discovery].
type allAlive struct{ cluster *cluster }

func (allAlive) Alive(kv.NodeID) bool { return true }

func (a allAlive) KnownNodes(ring.View) (known []ring.Member) {
	a.cluster.mu.Lock()
	defer a.cluster.mu.Unlock()
	for _, m := range a.cluster.members {
		known = append(known, describeMember(m.ID()))
	}
	return known
}

// distantTransport delays every reply by a round trip.
type distantTransport struct {
	transport.Transport

	roundTrip time.Duration
}

func (d distantTransport) Call(ctx context.Context, to kv.NodeID, m transport.Method, body []byte) ([]byte, error) {
	defer time.Sleep(d.roundTrip)
	return d.Transport.Call(ctx, to, m, body)
}

func (d distantTransport) Go(ctx context.Context, to kv.NodeID, m transport.Method, body []byte, done func([]byte, error)) {
	d.Transport.Go(ctx, to, m, body, func(reply []byte, err error) {
		if err == nil { // only then has the test network called this function in a goroutine of its own for certain
			time.Sleep(d.roundTrip)
		}
		done(reply, err)
	})
}

func (d distantTransport) RoundTrip(kv.NodeID) time.Duration { return d.roundTrip }

// countWork returns the number of entries that all nodes have read or written. That includes cached records, and the old
// versions and deleted keys that scans have passed.
func (c *cluster) countWork() int {
	synctest.Wait()
	total := int(c.extraWork.Load())
	for _, n := range c.members {
		stats := n.Store().Stats()
		total += int(stats.EntriesRead + stats.CacheHits)
	}
	return total
}

// fullEngine lists the abilities of the engine that a store uses for requests. meteredEngine hides any other from the store.
type fullEngine interface {
	engine.Checker
	engine.CountingScanner
	engine.NonBlocking
	engine.ReadCounter
	engine.Sizer
}

// meteredEngine counts the work that a store's statistics leave out: written entries, and the size of large ones.
type meteredEngine struct {
	fullEngine

	work *atomic.Int64
}

// entryBytes is how much of a large entry counts as another entry.
const entryBytes = 4 << 10

func (e meteredEngine) Get(key []byte) ([]byte, error) {
	value, err := e.fullEngine.Get(key)
	e.work.Add(int64(len(value) / entryBytes))
	return value, err
}

func (e meteredEngine) Commit(b *engine.Batch, _ bool) error {
	e.work.Add(int64(b.Len() + b.PayloadSize()/entryBytes))
	return e.fullEngine.Commit(b, false) // no node crashes, so a sync would only take time
}
