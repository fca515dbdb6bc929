package skeleton

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync/atomic"
	"time"

	"github.com/valyala/fasthttp"
	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/internal/base/deadline"
)

const (
	// These are Dynamo's n, w and r: the replication factor and the write and read quorums.
	replicas    = 3
	writeQuorum = 2
	readQuorum  = 2

	dialPause   = 50 * time.Millisecond
	dialTimeout = time.Second
)

// Config configures one of the three nodes.
type Config struct {
	Client net.Listener
	Peer   net.Listener
	Others []string // peer addresses of the other two nodes
	Dir    string   // data directory; existing data is kept
}

// Node is one of the three nodes of the benchmark's minimal reference store.
type Node struct {
	cfg      Config
	store    *store
	peers    []*peer
	nextPeer atomic.Uint32 // round-robin counter that selects the peer for a read
	ready    atomic.Bool
}

// New opens a node's store. The caller must call Run, which also closes the store.
func New(cfg Config) (*Node, error) {
	if len(cfg.Others) != replicas-1 {
		return nil, fmt.Errorf("the skeleton has %d nodes, so it needs %d peer addresses, but got %d", replicas, replicas-1, len(cfg.Others))
	}
	s, err := openStore(cfg.Dir)
	if err != nil {
		return nil, err
	}
	return &Node{cfg: cfg, store: s}, nil
}

// Ready reports whether the node is connected to the others and takes requests.
func (n *Node) Ready() bool { return n.ready.Load() }

// Run serves until ctx is done, in which case it returns nil, or until something fails. It closes the
// listeners and the store.
func (n *Node) Run(ctx context.Context) error {
	running, during := errgroup.WithContext(ctx)
	context.AfterFunc(during, func() { _, _ = n.cfg.Peer.Close(), n.cfg.Client.Close() })
	running.Go(func() error { return n.store.run(during) })
	running.Go(func() error { return n.acceptPeers(during, running) })
	running.Go(func() error {
		if err := n.connectPeers(during, running); err != nil {
			return err
		}
		n.ready.Store(true)
		return n.serveClients(during)
	})
	err := running.Wait()
	if ctx.Err() != nil {
		err = nil // errors during shutdown are expected
	}
	return errors.Join(err, n.store.close())
}

func (n *Node) acceptPeers(ctx context.Context, running *errgroup.Group) error {
	for {
		conn, err := n.cfg.Peer.Accept()
		if err != nil {
			return err
		}
		newLink(ctx, running, conn, n.onRequest)
	}
}

func (n *Node) connectPeers(ctx context.Context, running *errgroup.Group) error {
	for _, addr := range n.cfg.Others {
		conn, err := dialPeer(ctx, addr)
		if err != nil {
			return err
		}
		n.peers = append(n.peers, newPeer(ctx, running, conn))
	}
	return nil
}

// dialPeer retries until the other node is up.
func dialPeer(ctx context.Context, addr string) (net.Conn, error) {
	dialer := net.Dialer{Timeout: dialTimeout}
	for {
		conn, err := dialer.DialContext(ctx, "tcp", addr)
		if err == nil {
			return conn, nil
		}
		if err := deadline.Sleep(ctx, dialPause); err != nil {
			return nil, err
		}
	}
}

// onRequest serves a request from another node, on the goroutine that reads the link.
func (n *Node) onRequest(from *link, f frame) error {
	switch f.kind {
	case kindGet:
		value, err := n.store.get(f.key)
		from.send(frame{id: f.id, value: value})
		return err
	case kindPut, kindPutSync:
		buf := slices.Concat(f.key, f.value)
		n.store.put(update{
			key: buf[:len(f.key)], value: buf[len(f.key):], sync: f.kind == kindPutSync,
			done: func() { from.send(frame{id: f.id}) },
		})
		return nil
	case kindReply:
	}
	return fmt.Errorf("%w: expected a request", errFrame)
}

// Bucket is the only bucket that this minimal store serves.
const Bucket = "bench"

const (
	prefix          = "/v1/kv/" + Bucket + "/"
	stampSize       = 8 // size of the big-endian timestamp before each value
	shutdownTimeout = time.Second
)

// serveClients serves HTTP until the listener is closed, which happens when ctx is done.
func (n *Node) serveClients(ctx context.Context) error {
	server := fasthttp.Server{
		Handler:            func(c *fasthttp.RequestCtx) { n.handleRequest(ctx, c) },
		MaxRequestBodySize: maxValue, DisableHeaderNamesNormalizing: true,
		NoDefaultServerHeader: true, NoDefaultDate: true, NoDefaultContentType: true,
	}
	err := server.Serve(n.cfg.Client)
	closing, cancel := context.WithTimeout(context.WithoutCancel(ctx), shutdownTimeout)
	defer cancel()
	_ = server.ShutdownWithContext(closing) // always returns an error here, because the listener is already closed
	return err
}

// handleRequest serves one HTTP request. A write may have the query sync=true.
func (n *Node) handleRequest(ctx context.Context, c *fasthttp.RequestCtx) {
	target, query, _ := bytes.Cut(c.Request.Header.RequestURI(), []byte("?"))
	key, ok := bytes.CutPrefix(target, []byte(prefix))
	switch {
	case !ok:
		c.SetStatusCode(fasthttp.StatusNotFound)
	case c.Request.Header.IsPut():
		c.SetStatusCode(n.put(ctx, key, c.Request.Body(), bytes.Contains(query, []byte("sync=true"))))
	default:
		status, value := n.get(ctx, key)
		c.SetStatusCode(status)
		c.Response.SetBodyRaw(value)
	}
}

// put writes to all replicas and waits for two of them.
func (n *Node) put(ctx context.Context, key, value []byte, sync bool) (status int) {
	var stamp [stampSize]byte
	binary.BigEndian.PutUint64(stamp[:], uint64(time.Now().UnixNano()))
	buf := slices.Concat(key, stamp[:], value) // copy the data, because the write to the third replica may outlast the HTTP request
	request := frame{kind: kindPut, key: buf[:len(key)], value: buf[len(key):]}
	if sync {
		request.kind = kindPutSync
	}
	var acks atomic.Int32
	enough := make(chan struct{})
	ack := func() {
		if acks.Add(1) == writeQuorum {
			close(enough)
		}
	}
	for _, p := range n.peers {
		p.call(request, func([]byte) { ack() })
	}
	n.store.put(update{key: request.key, value: request.value, sync: sync, done: ack})
	select {
	case <-enough:
		return fasthttp.StatusNoContent
	case <-ctx.Done():
		return fasthttp.StatusServiceUnavailable
	}
}

// get reads from this replica and one other, chosen round-robin, and returns the value with the later
// timestamp.
func (n *Node) get(ctx context.Context, key []byte) (status int, value []byte) {
	reply := make(chan []byte, readQuorum-1)
	other := n.peers[n.nextPeer.Add(1)%uint32(len(n.peers))]
	other.call(frame{kind: kindGet, key: key}, func(value []byte) { reply <- bytes.Clone(value) })
	value, err := n.store.get(key)
	if err != nil {
		return fasthttp.StatusInternalServerError, nil
	}
	select {
	case theirs := <-reply:
		if bytes.Compare(theirs, value) > 0 {
			value = theirs
		}
	case <-ctx.Done():
		return fasthttp.StatusServiceUnavailable, nil
	}
	if len(value) < stampSize {
		return fasthttp.StatusNotFound, nil
	}
	return fasthttp.StatusOK, value[stampSize:]
}
