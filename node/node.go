// Package node runs one Starling node as a process. [Start] validates a [Config], opens the data directory
// and the ports, joins the cluster through gossip, and serves HTTP and Redis clients. The data path is in
// package core. This package adds everything that a simulation does not need: addresses, TLS, secrets, health
// checks, metrics, and the state behind the admin API.
//
// Invariants:
//
//   - Resources are closed in the reverse order of opening, also when Start fails.
//   - A starting node uses its stored access table only after it has synced with the members, or has waited
//     for them in vain.
//   - A node switches to a new cluster secret only after all other nodes accept it.
//   - Health checks, reachability probes and the detection of lost partitions only inform operators and load
//     balancers. Requests never depend on them.
package node

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/atomicbatch"
	"github.com/starling-kv/starling/coordinator/collections"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/auth/audit"
	"github.com/starling-kv/starling/internal/base/budget"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/base/notify"
	"github.com/starling-kv/starling/internal/diagnostics/background"
	"github.com/starling-kv/starling/internal/diagnostics/hotkeys"
	"github.com/starling-kv/starling/internal/diagnostics/slowlog"
	"github.com/starling-kv/starling/internal/netio/tlsport"
	"github.com/starling-kv/starling/internal/redis"
	"github.com/starling-kv/starling/internal/redis/roster"
	"github.com/starling-kv/starling/internal/watch"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/node/internal/health"
	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/node/standby"
	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/transport"
	"github.com/starling-kv/starling/ring"
)

// drainTimeout limits how long a stopping node waits for requests in progress.
const drainTimeout = 5 * time.Second

// Node is a running Starling node. [Start] creates one.
type Node struct {
	*core.Core

	cfg     Config
	log     *zap.Logger
	started time.Time // when the node started gossip

	dir         *datadir.Dir
	compacter   engine.Compacter
	standby     *standby.Standby
	gossip      *membership.Gossip
	tcp         *transport.TCP
	peerAddr    string // the advertised address of the peer transport
	api         *api.Server
	redis       *redis.Server // nil if the node has no Redis port
	hub         *redis.Hub    // pub/sub subscriptions of Redis clients
	waits       *redis.Waits  // Redis clients that are blocked in commands such as BLPOP
	runner      *redis.Runner
	roster      *roster.Tracker
	registry    *prometheus.Registry
	budget      *budget.Budget
	slowLog     slowlog.Log
	hotKeys     hotkeys.Tracker
	samples     *history
	sizes       usageService
	certificate certificateSource
	tlsPort     *tlsport.Port // TLS for the client, admin and Redis ports
	secrets     secretState
	lag         lagMeter
	pauses      health.PauseMeter
	agreement   *health.AgreementTracker
	inbound     *health.InboundProber
	outbound    *health.OutboundProber
	loss        *health.LossDetector
	isPreflight bool // the node only checks whether it could start
	files       fileGuard
	jobs        *background.Monitor
	gate        *access.Gate
	credentials atomic.Pointer[credentials]
	// accessSynced is true once enough members have synced their access tokens with this node since it
	// started.
	accessSynced atomic.Bool
	// usesStoredAccess is true if the node gave up waiting for the members, and uses the access tokens on its
	// disk.
	usesStoredAccess atomic.Bool
	audit            *audit.Log
	adminStreams     *streamListener
	adminTransport   *http.Transport // carries requests to the admin APIs of other nodes
	keyring          atomic.Pointer[keyring]
	wasEmpty         bool // whether the store had no records when the node was closed
	sharesName       bool // whether this node will replace a member of the same name

	ignoredSettings atomic.Pointer[[]schema.IgnoredSetting]
	quotaFailure    atomic.Pointer[string] // why the buckets that have a quota have not been measured for long, or nil

	// storeWriters owns the workers that Close must wait for before it closes the store. All others belong to serving.
	storeWriters sync.WaitGroup

	listeners listeners
	closers   []func() error // functions that Close calls, in reverse order

	running  context.Context //nolint:containedctx // cancelled when Close begins
	cancel   context.CancelFunc
	serving  sync.WaitGroup
	ready    chan struct{} // closed when the node first becomes ready
	failed   chan error    // errors for Wait to return
	closing  sync.Once
	closeErr error
}

// Start opens the data directory, joins the cluster and starts serving. If it fails, it releases everything
// that it has opened. At a new address, it first waits until the node has checked that it is not a copy, or ctx ends.
//
// The storage engine hooks into badger, which has two consequences for the calling program:
//
//   - Start fails if the program was built with another version of badger than Starling's go.mod names.
//   - The node wraps the global OpenTelemetry tracer provider, because badger announces its compactions only there.
//     All other spans reach the program's provider. Keep a reference to that provider to shut it down, because
//     otel.GetTracerProvider returns the wrapper.
//
// Install a provider before calling Start if you can. A later one is wrapped at the node's next write or compaction.
// A compaction that is already due at that moment may run without checking its input, so a damaged file could
// crash the process.
func Start(ctx context.Context, cfg Config, log *zap.Logger) (*Node, error) {
	cfg, err := cfg.withDefaults()
	if err != nil {
		return nil, err
	}
	n := &Node{cfg: cfg, registry: prometheus.NewRegistry(), ready: make(chan struct{}), failed: make(chan error, 4)}
	n.log, n.jobs = background.Attach(cmp.Or(log, zap.NewNop()))
	n.initSecrets()
	n.running, n.cancel = context.WithCancel(context.WithoutCancel(ctx))
	for _, step := range []func() error{
		n.initTLS, n.resolveHosts, n.openListeners, n.openCheckedStore, n.storeCheckedSettings, n.openLossDetector, n.loadSecretUse,
		n.adoptPartitions, n.startGossip, func() error { return n.awaitCopyCheck(ctx) }, n.startServices,
	} {
		if err := step(); err != nil {
			return nil, errors.Join(n.markIfCopy(err), n.Close())
		}
	}
	n.log.Info("node started", zap.Stringer("id", n.ID()), zap.Uint64("start", n.Store().Starts()),
		zap.String("client", n.ClientURL()), zap.String("admin", n.AdminURL()))
	return n, nil
}

func (n *Node) startServices() error {
	if n.isStandby() {
		return n.startStandby()
	}
	n.sizes = newUsageService(n) // before any write, which would outdate the saved totals
	if err := n.connectPeers(); err != nil {
		return err
	}
	return n.startServers()
}

// ID returns the node's id, which is stored in its data directory.
func (n *Node) ID() kv.NodeID { return n.Core.ID() }

// ClientURL returns the advertised URL of the node's client port.
func (n *Node) ClientURL() string {
	bound := n.listeners.client.Addr()
	return "http://" + n.cfg.advertisedAddress(n.cfg.chooseClientHost(n.cfg.Listen, bound), bound.String())
}

// AdminURL returns the URL of the node's admin port.
func (n *Node) AdminURL() string { return "http://" + n.listeners.admin.Addr().String() }

// Wait blocks until the node fails or is closed. It returns the cause of the failure, or nil after Close.
//
// After a disk error or the loss of a file, Wait returns once the cause is gone. The program must then exit, because
// only a new process can open the data directory again.
func (n *Node) Wait() error {
	select {
	case err := <-n.failed:
		return err
	case err := <-n.gossip.Fatal():
		return n.markIfCopy(err)
	case <-n.running.Done():
		return nil
	}
}

// Close stops the node. It stops accepting requests, waits briefly for those in progress, leaves gossip and
// closes the store. It may be called more than once.
func (n *Node) Close() error {
	n.closing.Do(func() {
		n.cancel()
		if n.Core != nil {
			empty, err := n.Store().Empty()
			n.wasEmpty = empty && err == nil
		}
		for _, closer := range slices.Backward(n.closers) {
			n.closeErr = errors.Join(n.closeErr, closer())
		}
		n.serving.Wait()
	})
	return n.closeErr
}

// onClose registers a function for Close to call. Close calls the functions in reverse order of registration.
func (n *Node) onClose(fn func() error) { n.closers = append(n.closers, fn) }

type listeners struct{ client, admin, peer, redis, sentinel net.Listener }

// openListeners binds the TCP ports. It runs before the store is opened, so that a port in use is reported
// early.
func (n *Node) openListeners() error {
	for _, l := range []struct {
		what, address string
		into          *net.Listener
	}{
		{"listen", n.cfg.Listen, &n.listeners.client},
		{"admin", n.cfg.Admin, &n.listeners.admin},
		{"peer", n.cfg.Peer, &n.listeners.peer},
		{"redis", n.cfg.Redis.Listen, &n.listeners.redis},
		{"redis-sentinel", n.cfg.Redis.SentinelListen, &n.listeners.sentinel},
	} {
		if l.address == "" {
			continue
		}
		ln, err := new(net.ListenConfig).Listen(n.running, "tcp", l.address)
		if err != nil {
			remedy := "stop the process that uses the port, or choose another port"
			if errors.Is(err, syscall.EADDRNOTAVAIL) {
				remedy = "this machine has no such address: use a local address, or 0.0.0.0 for all interfaces"
			}
			return fmt.Errorf("%s address %s: %w: %s", l.what, l.address, err, remedy)
		}
		*l.into = ln
		n.onClose(func() error {
			if err := ln.Close(); !errors.Is(err, net.ErrClosed) {
				return err
			}
			return nil
		})
	}
	return nil
}

// startGossip starts the gossip protocol, which distributes the ring layouts and detects failed nodes.
func (n *Node) startGossip() error {
	n.started = time.Now()
	shared, err := n.shouldShareName()
	if err != nil {
		return err
	}
	n.gossip, err = membership.Start(membership.Config{
		Name: n.cfg.Name, ID: n.ID(), Start: n.Store().Starts(), SharesName: shared, LearnLayoutFirst: n.cfg.mayShareName(),
		Bind: n.cfg.Gossip, Advertise: n.advertisedGossip(),
		PeerAddress: n.peerAddress(), ClientURL: n.ClientURL(),
		Zone: n.cfg.Zone, Weight: n.cfg.Weight, Seeds: n.cfg.Seeds, Secrets: n.currentSecrets(),
		Random: randomUint64, Peers: n.PeerStore(), IsGone: n.PendingLayouts().IsGone, KnownCopy: n.isMarkedAsCopy(),
		Bootstrap: n.cfg.Bootstrap, Expect: n.cfg.Expect, Partitions: n.cfg.Partitions,
		IsCut: n.newGossipFilter(), Log: n.log.Named("gossip"),
	}, n.Views())
	if err == nil {
		n.onClose(n.gossip.Close)
	}
	n.sharesName = shared
	return err
}

// advertisedGossip returns the address at which other nodes reach this node's gossip port. It returns "" if
// the port is chosen at random, and package membership then determines the address.
func (n *Node) advertisedGossip() string {
	_, port, err := net.SplitHostPort(n.cfg.Gossip)
	if err != nil || port == "0" {
		return ""
	}
	return n.cfg.advertisedAddress(n.cfg.advertiseIP.String(), n.cfg.Gossip)
}

// peerAddress returns the address at which other nodes reach this node's peer port.
func (n *Node) peerAddress() string {
	return n.cfg.advertisedAddress(n.cfg.advertiseIP.String(), n.listeners.peer.Addr().String())
}

// connectPeers creates the TCP transport between nodes, and attaches it to the node's data path (n.Core).
func (n *Node) connectPeers() error {
	n.inbound = health.NewInboundProber(healthAdapter{n}, health.InboundConfig{
		PeerAddress: n.peerAddress(), PeerBind: n.listeners.peer.Addr().String(), GossipBind: n.cfg.Gossip,
		Owner: &n.serving, Random: randomUint64, Log: n.log,
	})
	n.outbound = health.NewOutboundProber(healthAdapter{n})
	n.adminStreams = newStreamListener(n.listeners.peer.Addr())
	n.adminTransport = n.newAdminTransport()
	n.onClose(func() error { n.adminTransport.CloseIdleConnections(); return nil })
	n.waits.Connect(n.RedisHomes())
	n.runner.Connect(n.hub, n.RedisMessages())
	return n.Connect(gossipDiscovery{n.gossip}, func(h transport.Handler) (transport.Transport, error) {
		err := n.openTransport(n.agreement.WrapHandler(n.inbound.WrapHandler(h)), n.adminStreams.enqueue)
		return n.tcp, err
	})
}

// openTransport starts to serve the peer port. A standby has neither of the two handlers.
func (n *Node) openTransport(h transport.Handler, stream func(net.Conn) bool) (err error) {
	n.peerAddr = n.peerAddress()
	n.tcp, err = transport.NewTCP(transport.Options{
		Listener: n.listeners.peer, Handler: n.standby.WrapHandler(h),
		Secrets: n.currentSecrets, Dial: n.newPeerDialer(),
		Local: n.localHello, Admit: n.Admit, Resolve: n.resolvePeer, Stream: stream, Plain: n.cfg.PlainPeers,
		NoteRelease: n.NoteRelease, CountMembers: func() int { return len(n.Views().Current().Members()) },
		Rand: func() float64 { return float64(randomUint64()>>11) / (1 << 53) },
		Log:  n.log.Named("transport"),
	})
	n.standby.Connect(n.tcp, n.gossip.Alive)
	return err
}

// localHello returns the handshake message that this node sends to other nodes.
func (n *Node) localHello() transport.Hello {
	h := n.Hello()
	h.Name = n.cfg.Name
	return h
}

// startServers starts the HTTP and Redis servers and the goroutines that monitor the node.
func (n *Node) startServers() (err error) {
	n.initAccessGate()
	n.registerMetrics()
	n.slowLog.SetThreshold(n.cfg.SlowLogThreshold)
	n.samples = &history{hasRedis: n.listeners.redis != nil}
	data := collections.Store{Sampler: coordinator.Sampler{Coordinator: n.Coordinator()}}
	n.api, err = api.New(api.Options{
		KV: data, BulkKV: data.Sampler, Groups: data.Sampler, Watch: watchService{n}, Clock: n.Clock(),
		Inspector: inspector{n}, Repairs: &repairService{Node: n}, Rebalancer: changeService{n},
		Backups: n.Backups(), Overview: consoleService{n, n.samples}, Usage: n.sizes, DevSocket: n.cfg.DevSocket,
		Copy:    n.KeyWriter().Copy,
		Keys:    n.KeyWriter(),
		Compact: n.compactStore,
		Atomic:  atomicbatch.Sender{Coordinator: n.Coordinator()}.Send,
		Queues:  redis.QueueTransfer{Procedures: n.Coordinator()},
		Buckets: n.BucketAdmin(), Access: n.AccessAdmin(), Gate: n.gate, Audit: n.audit,
		Defaults: n.cfg.Defaults, Reach: n.dialAdminByName, LinkSetup: n.LinkSetup(), ServeLink: n.ServeLink,
		StandbyRoutes: n.standby.Routes(),
		Keyring:       n.tokenKeyring, Registry: n.registry, Log: n.log.Named("api"), Web: n.cfg.Web, TLS: n.tlsPort,
		Limits: api.Limits{ValueBytes: n.cfg.MaxValue, Connections: n.cfg.MaxConnections}, HeapBytes: int(n.cfg.HeapLimit),
		Timeout: n.cfg.Defaults.Timeout, SchedulerLag: n.lag.averageLag, LongestRoundTrip: n.LongestRoundTrip,
		Budget: n.budget, SlowLog: &n.slowLog, HotKeys: &n.hotKeys, LogLevel: n.cfg.LogLevel, Tracer: n.Tracer(),
	})
	if err != nil {
		return err
	}
	n.onClose(func() error {
		ctx, cancel := context.WithTimeout(context.Background(), drainTimeout)
		defer cancel()
		return n.api.Close(ctx)
	})
	n.serveRedis(n.sizes) // before the HTTP ports, whose handlers read n.redis
	n.serving.Go(func() { n.reportListenerError("client", n.api.Serve(n.listeners.client)) })
	n.serving.Go(func() { n.reportListenerError("admin", n.api.ServeAdmin(n.listeners.admin)) })
	n.serving.Go(func() { n.reportListenerError("operators", n.api.ServeForwarded(n.adminStreams)) })
	n.startWorkers(phaseServing)
	return nil
}

// reportListenerError passes the error of a listener that stopped unexpectedly to Wait.
func (n *Node) reportListenerError(name string, err error) {
	if err != nil {
		n.reportFailure(fmt.Errorf("%s listener: %w", name, err))
	}
}

// reportFailure makes Wait return err, unless the node is closing.
func (n *Node) reportFailure(err error) {
	if n.running.Err() != nil {
		return
	}
	select {
	case n.failed <- err:
	default:
	}
}

// randomUint64 returns 64 cryptographically random bits. It is safe for concurrent use.
func randomUint64() uint64 {
	var b [8]byte
	_, _ = rand.Read(b[:]) // rand.Read never returns an error
	return binary.LittleEndian.Uint64(b[:])
}

// gossipDiscovery reports the nodes that gossip has found. It implements [core.Discovery].
type gossipDiscovery struct{ *membership.Gossip }

// KnownNodes returns the members of v's ring layouts that gossip has seen, plus the other live nodes of the
// same cluster.
func (n gossipDiscovery) KnownNodes(v ring.View) (met []ring.Member) {
	for _, p := range n.Peers() {
		if _, member := v.Member(p.ID); member || p.State == membership.Alive && p.Cluster == v.Cluster() {
			met = append(met, ring.Member{ID: p.ID, Name: p.Name, Address: p.PeerAddress, Zone: p.Zone, Weight: p.Weight})
		}
	}
	return met
}

// resolvePeer returns the address of a node's peer port. It returns false for a node that has left the
// cluster, because another node may now use the address.
//
// A node that was removed without a majority still resolves. Such a removal can be overturned, so this node
// must remain able to contact the removed node.
func (n *Node) resolvePeer(id kv.NodeID) (address string, ok bool) {
	if n.PendingLayouts().IsGone(id) && len(n.PendingLayouts().RemovedBy(id)) == 0 {
		return "", false
	}
	address, ok = n.gossip.Resolve(id)
	// If this node replaces a lost member, gossip may still list that member at this node's own address.
	return address, ok && address != n.peerAddr
}

// departureGrace is how long a removed node stays connected, so that it can learn of its removal and finish
// its pending replies.
const departureGrace = 2 * time.Second

// disconnectDeparted closes the connections to nodes that have left the cluster. A node that has not learned
// of its removal does so when it reconnects.
func (n *Node) disconnectDeparted(ctx context.Context) {
	changed := make(chan struct{}, 1)
	n.PendingLayouts().OnChange(func() {
		notify.Set(changed)
	})
	for {
		select {
		case <-changed:
		case <-ctx.Done():
			return
		}
		if deadline.Sleep(ctx, departureGrace) == nil {
			n.tcp.RecheckPeers()
		}
	}
}

// watchService serves the clients that watch keys for changes. It ends their watches as soon as the node
// begins to stop.
type watchService struct{ *Node }

// Watch is like [core.Core.Watch], but also returns when the node begins to stop.
func (w watchService) Watch(ctx context.Context, q watch.Query, from watch.Cursor, take func([]*watch.Event, watch.Cursor) error) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(w.running, cancel)() //nolint:contextcheck // the watch must also end when the node stops
	return w.Core.Watch(ctx, q, from, take)
}
