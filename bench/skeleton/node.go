package skeleton

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/internal/deadline"
)

const (
	// replicas, writeQuorum and readQuorum are n, w and r.
	replicas    = 3
	writeQuorum = 2
	readQuorum  = 2

	dialPause = 50 * time.Millisecond
	dialTime  = time.Second
)

// Config configures one of the three nodes.
type Config struct {
	Client net.Listener
	Peer   net.Listener
	Others []string // peer addresses of the other two nodes
	Dir    string   // data directory; existing data is kept
}

// Node is one of the skeleton's three nodes.
type Node struct {
	cfg   Config
	store *store
	peers []*peer
	turn  atomic.Uint32 // round-robin counter that selects the peer for a read
	ready atomic.Bool
}

// New opens a node's store. The caller must call Run, which also closes the store.
func New(cfg Config) (*Node, error) {
	if len(cfg.Others) != replicas-1 {
		return nil, fmt.Errorf("the skeleton has %d nodes, so %d others, not %d", replicas, replicas-1, len(cfg.Others))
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
	running.Go(func() error { return n.accept(during, running) })
	running.Go(func() error {
		if err := n.connect(during, running); err != nil {
			return err
		}
		n.ready.Store(true)
		return n.serve(during)
	})
	err := running.Wait()
	if ctx.Err() != nil {
		err = nil // errors during shutdown are expected
	}
	return errors.Join(err, n.store.db.Close())
}

func (n *Node) accept(ctx context.Context, running *errgroup.Group) error {
	for {
		conn, err := n.cfg.Peer.Accept()
		if err != nil {
			return err
		}
		newLink(ctx, running, conn, n.onRequest)
	}
}

func (n *Node) connect(ctx context.Context, running *errgroup.Group) error {
	for _, addr := range n.cfg.Others {
		conn, err := dial(ctx, addr)
		if err != nil {
			return err
		}
		n.peers = append(n.peers, newPeer(ctx, running, conn))
	}
	return nil
}

// dialPeer retries until the other node is up.
func dial(ctx context.Context, addr string) (net.Conn, error) {
	dialer := net.Dialer{Timeout: dialTime}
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
		kept := slices.Concat(f.key, f.value)
		n.store.put(update{
			key: kept[:len(f.key)], value: kept[len(f.key):], sync: f.kind == kindPutSync,
			done: func() { from.send(frame{id: f.id}) },
		})
		return nil
	case kindAnswer:
	}
	return fmt.Errorf("%w: no request", errFrame)
}
