// Package node is what one process of a cluster is made of, and its wiring:
// from top to bottom, what is opened, what is joined to what, and in which
// order it ends.
package node

import (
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
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/auth/audit"
	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/internal/netio/tlsport"
	"github.com/starling-kv/starling/internal/notify"
	"github.com/starling-kv/starling/internal/watch"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/node/resp"
	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/node/transport"
	"github.com/starling-kv/starling/ring"
)

// drainTimeout bounds how long a node that stops waits for requests under way.
const drainTimeout = 5 * time.Second

// Node is one running node.
type Node struct {
	*core.Core

	cfg     Config
	log     *zap.Logger
	started time.Time // when the node began to look for the other members

	dir              *datadir.Dir
	gossip           *membership.Gossip
	tcp              *transport.TCP
	peerAddr         string // where the other nodes reach tcp
	api              *api.Server
	redis            *resp.Server // nil: no port for clients of Redis
	hub              *resp.Hub    // of its clients who listen to messages
	waits            *resp.Waits  // has those who wait until something is stored
	runner           *resp.Runner
	registry         *prometheus.Registry
	certificate      certificateSource
	tlsPort          *tlsport.Port // for all but other nodes
	secrets          secretState
	lag              lagMeter
	inbound          *inboundProber
	outbound         *outboundProber
	loss             lossDetector
	gate             *access.Gate
	admins           atomic.Pointer[adminTokens]
	accessSynced     atomic.Bool // who has access, from enough members since the start
	usesStoredAccess atomic.Bool // too few are there for that: the node goes by what it knows
	audit            *audit.Log
	adminStreams     *streamListener
	adminTransport   *http.Transport // of other nodes' operators
	keyring          atomic.Pointer[keyring]
	wasEmpty         bool // no record was in the data directory when the node ended
	sharesName       bool // a member has the name, too, and this node is to take its place

	listeners listeners
	closers   []func() error // what Close does, the last first

	running  context.Context //nolint:containedctx // ends when Close begins
	cancel   context.CancelFunc
	serving  sync.WaitGroup
	ready    chan struct{} // closed once the node has been ready
	failed   chan error    // the first thing that ended by itself
	closing  sync.Once
	closeErr error
}

// Start opens the data directory, joins the cluster and serves. What it began
// is ended again if it fails.
func Start(ctx context.Context, cfg Config, log *zap.Logger) (*Node, error) {
	cfg, err := cfg.withDefaults()
	if err != nil {
		return nil, err
	}
	n := &Node{cfg: cfg, log: log, registry: prometheus.NewRegistry(), ready: make(chan struct{}), failed: make(chan error, 4)}
	n.secrets.listed = cfg.Secrets
	n.secrets.ordered.Store(&cfg.Secrets)
	n.running, n.cancel = context.WithCancel(context.WithoutCancel(ctx))
	for _, step := range []func() error{
		n.initTLS, n.resolveHosts, n.openListeners, n.openStore, n.openLossDetector, n.loadSecretUse, n.startGossip, n.connectPeers, n.startServers,
	} {
		if err := step(); err != nil {
			return nil, errors.Join(err, n.Close())
		}
	}
	log.Info("node started", zap.Stringer("id", n.ID()), zap.Uint64("start", n.Store().Starts()),
		zap.String("client", n.ClientURL()), zap.String("admin", n.AdminURL()))
	return n, nil
}

// ID returns the id of the node's data directory.
func (n *Node) ID() kv.NodeID { return n.Core.ID() }

// ClientURL returns where clients reach the node.
func (n *Node) ClientURL() string {
	return "http://" + n.cfg.advertisedAddress(n.cfg.AdvertiseHost, n.listeners.client.Addr().String())
}

// AdminURL returns where the operator reaches the node.
func (n *Node) AdminURL() string { return "http://" + n.listeners.admin.Addr().String() }

// Wait blocks until the node can no longer go on, and returns why, or until
// Close was called, and returns nil.
func (n *Node) Wait() error {
	select {
	case err := <-n.failed:
		return err
	case err := <-n.gossip.Fatal():
		return err
	case <-n.running.Done():
		return nil
	}
}

// Close ends the node: it takes no new requests, waits a while for those under
// way, leaves the gossip and closes the store. It may be called more than once.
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

// onClose has Close call fn, before all that was begun earlier.
func (n *Node) onClose(fn func() error) { n.closers = append(n.closers, fn) }

type listeners struct{ client, admin, peer, redis net.Listener }

// openListeners takes the ports first: one in use is reported before anything else.
func (n *Node) openListeners() error {
	for _, l := range []struct {
		what, address string
		into          *net.Listener
	}{
		{"listen", n.cfg.Listen, &n.listeners.client},
		{"admin", n.cfg.Admin, &n.listeners.admin},
		{"peer", n.cfg.Peer, &n.listeners.peer},
		{"redis", n.cfg.Redis.Listen, &n.listeners.redis},
	} {
		if l.address == "" {
			continue
		}
		ln, err := new(net.ListenConfig).Listen(n.running, "tcp", l.address)
		if err != nil {
			remedy := "stop what uses it, or choose another"
			if errors.Is(err, syscall.EADDRNOTAVAIL) {
				remedy = "this machine has no such address: use one of its own, or 0.0.0.0 for all"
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

// startGossip starts the gossip, which brings the layouts and says who is alive.
func (n *Node) startGossip() error {
	n.started = time.Now()
	shared, err := n.shouldShareName()
	if err != nil {
		return err
	}
	n.gossip, err = membership.Start(membership.Config{
		Name: n.cfg.Name, ID: n.ID(), Start: n.Store().Starts(), Shared: shared, Curious: n.cfg.mayShareName(),
		Bind: n.cfg.Gossip, Advertise: n.advertisedGossip(),
		PeerAddress: n.peerAddress(), ClientURL: n.ClientURL(),
		Zone: n.cfg.Zone, Weight: n.cfg.Weight, Seeds: n.cfg.Seeds, Secrets: n.currentSecrets(),
		Random: randomUint64, Peers: n.PeerStore(), Gone: n.PendingLayouts().Gone,
		Bootstrap: n.cfg.Bootstrap, Expect: n.cfg.Expect, Partitions: n.cfg.Partitions,
		Log: n.log.Named("gossip"),
	}, n.Views())
	if err == nil {
		n.onClose(n.gossip.Close)
	}
	n.sharesName = shared
	return err
}

// advertisedGossip is where others reach this node's gossip, empty where
// membership finds out by itself.
func (n *Node) advertisedGossip() string {
	_, port, err := net.SplitHostPort(n.cfg.Gossip)
	if err != nil || port == "0" {
		return ""
	}
	return n.cfg.advertisedAddress(n.cfg.advertiseIP.String(), n.cfg.Gossip)
}

// peerAddress is where others reach this node's transport.
func (n *Node) peerAddress() string {
	return n.cfg.advertisedAddress(n.cfg.advertiseIP.String(), n.listeners.peer.Addr().String())
}

// connectPeers joins the core to the other nodes.
func (n *Node) connectPeers() error {
	n.peerAddr = n.peerAddress()
	n.inbound, n.outbound = newInboundProber(n), &outboundProber{Node: n}
	n.adminStreams = newStreamListener(n.listeners.peer.Addr())
	n.adminTransport = n.newAdminTransport()
	n.onClose(func() error { n.adminTransport.CloseIdleConnections(); return nil })
	n.waits.Connect(n.RedisHomes())
	n.runner.Connect(n.hub, n.RedisMessages())
	err := n.Connect(gossipDiscovery{n.gossip}, func(h transport.Handler) (transport.Transport, error) {
		t, err := transport.NewTCP(transport.Options{
			Listener: n.listeners.peer, Handler: n.inbound.wrapHandler(h), Secrets: n.currentSecrets,
			Local: n.localHello, Admit: n.Admit, Resolve: n.resolvePeer, Stream: n.adminStreams.enqueue, Plain: n.cfg.PlainPeers,
			Rand: func() float64 { return float64(randomUint64()>>11) / (1 << 53) },
			Log:  n.log.Named("transport"),
		})
		n.tcp = t
		return t, err
	})
	if err == nil {
		n.serving.Go(n.inbound.run)
		n.serving.Go(n.outbound.run)
		n.serving.Go(n.loss.run)
		n.serving.Go(n.disconnectDeparted)
	}
	return err
}

// localHello is what this node says of itself to another.
func (n *Node) localHello() transport.Hello {
	h := n.Hello()
	h.Name = n.cfg.Name
	return h
}

// startServers answers clients and the operator.
func (n *Node) startServers() (err error) {
	n.initAccessGate()
	n.registerMetrics()
	samples := new(history)
	n.api, err = api.New(api.Options{
		KV: coordinator.ForClients{Coordinator: n.Coordinator()}, Watch: watchService{n}, Clock: n.Clock(),
		Inspector: inspector{n}, Repairs: &repairService{Node: n}, Orders: changeService{n},
		Backups: n.Backups(), Overview: consoleService{n, samples}, DevSocket: n.cfg.DevSocket,
		Copy:    resp.Copier{Programs: n.Coordinator()}.Copy,
		Buckets: n.BucketAdmin(), Access: n.AccessAdmin(), Gate: n.gate, Audit: n.audit,
		Defaults: n.cfg.Defaults, Reach: n.dialAdminByName,
		Keyring: n.tokenKeyring, Registry: n.registry, Log: n.log.Named("api"), Web: n.cfg.Web, TLS: n.tlsPort,
		Limits: api.Limits{ValueBytes: n.cfg.MaxValue}, Timeout: n.cfg.Defaults.Timeout, Late: n.lag.averageLag,
	})
	if err != nil {
		return err
	}
	n.onClose(func() error {
		ctx, cancel := context.WithTimeout(context.Background(), drainTimeout)
		defer cancel()
		return n.api.Close(ctx)
	})
	n.serving.Go(func() { n.recordHistory(n.running, samples) })
	n.serving.Go(func() { n.reportListenerError("client", n.api.Serve(n.listeners.client)) })
	n.serving.Go(func() { n.reportListenerError("admin", n.api.ServeAdmin(n.listeners.admin)) })
	n.serving.Go(func() { n.reportListenerError("operators", n.api.ServePassed(n.adminStreams)) })
	n.serveRedis()
	n.serving.Go(inspector{n}.awaitReady)
	n.serving.Go(n.watchCertificate)
	n.serving.Go(n.watchSecrets)
	if n.sharesName && !n.Options().JoinManual {
		n.serving.Go((&replacer{changeService: changeService{n}}).run)
	}
	return nil
}

// reportListenerError keeps the error of a listener that ended by itself.
func (n *Node) reportListenerError(name string, err error) {
	if err == nil || n.running.Err() != nil {
		return
	}
	select {
	case n.failed <- fmt.Errorf("%s listener: %w", name, err):
	default:
	}
}

// randomUint64 returns 64 random bits. It is safe for concurrent use.
func randomUint64() uint64 {
	var b [8]byte
	_, _ = rand.Read(b[:]) // never fails: it ends the process rather
	return binary.LittleEndian.Uint64(b[:])
}

// gossipDiscovery are the nodes as gossip knows them. It implements [Others].
type gossipDiscovery struct{ *membership.Gossip }

// Met implements [Others].
func (n gossipDiscovery) Met(v ring.View) (met []ring.Member) {
	for _, p := range n.Peers() {
		if _, member := v.Member(p.ID); member || p.State == membership.Alive && p.Cluster == v.Cluster() {
			met = append(met, ring.Member{ID: p.ID, Name: p.Name, Address: p.PeerAddress, Zone: p.Zone, Weight: p.Weight})
		}
	}
	return met
}

// resolvePeer returns where a node listens. A node that is gone is called no more, unless it is
// one of the [rivals]: another node may listen at its address.
func (n *Node) resolvePeer(id kv.NodeID) (address string, ok bool) {
	if n.PendingLayouts().Gone(id) && len(n.PendingLayouts().RemovedBy(id)) == 0 {
		return "", false
	}
	address, ok = n.gossip.Resolve(id)
	// The member whose lost directory this node replaces is still known at this node's address.
	return address, ok && address != n.peerAddr
}

// departureGrace is how long a node that is gone for good has to hear of it, and to answer
// what it was asked.
const departureGrace = 2 * time.Second

// disconnectDeparted ends the connections of nodes that are gone for good. A node that has not
// heard that it is gone learns it when it connects again.
func (n *Node) disconnectDeparted() {
	changed := make(chan struct{}, 1)
	n.PendingLayouts().OnChange(func() {
		notify.Set(changed)
	})
	for {
		select {
		case <-changed:
		case <-n.running.Done():
			return
		}
		if deadline.Sleep(n.running, departureGrace) == nil {
			n.tcp.Review()
		}
	}
}

// watchService are those of the clients of a node. They end as soon as the node begins to stop.
type watchService struct{ *Node }

// Watch implements [api.Watch].
func (w watchService) Watch(ctx context.Context, q watch.Query, from watch.Cursor, take func([]*watch.Event, watch.Cursor) error) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(w.running, cancel)() //nolint:contextcheck // it also ends with the node
	return w.Core.Watch(ctx, q, from, take)
}
