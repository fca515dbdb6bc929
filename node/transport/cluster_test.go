package transport_test

import (
	"context"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// clusterSecret is the secret that all test nodes share. Real clusters use a random one.
var clusterSecret = []byte("a secret of the cluster, random elsewhere")

func secretsOf(secrets ...[]byte) func() secret.Set {
	return func() secret.Set { return secrets }
}

// cluster starts TCP transports on loopback and lets them resolve each other's addresses.
type cluster struct {
	tb   testing.TB
	opts transport.Options // base options for every node

	mu     sync.Mutex
	addrs  map[kv.NodeID]string
	starts map[kv.NodeID]uint64
}

func newCluster(tb testing.TB) *cluster {
	tb.Helper()
	c := &cluster{tb: tb, addrs: make(map[kv.NodeID]string), starts: make(map[kv.NodeID]uint64)}
	c.opts.Secrets = secretsOf(clusterSecret)
	c.opts.Resolve = c.resolve
	c.opts.Rand = func() float64 { return 0.5 }
	return c
}

func (c *cluster) resolve(id kv.NodeID) (string, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	addr, ok := c.addrs[id]
	return addr, ok
}

func (c *cluster) setAddr(id kv.NodeID, addr string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.addrs[id] = addr
	c.starts[id]++
}

func (c *cluster) join(id kv.NodeID, h transport.Handler) transport.Transport {
	return c.start(id, h, "127.0.0.1:0", nil)
}

// start starts a node that listens on addr. If change is not nil, it can modify the node's options.
func (c *cluster) start(id kv.NodeID, h transport.Handler, addr string, change func(*transport.Options)) *transport.TCP {
	c.tb.Helper()
	listener, err := net.Listen("tcp", addr)
	if err != nil {
		c.tb.Fatal(err)
	}
	c.setAddr(id, listener.Addr().String())
	opts := c.opts
	opts.Listener, opts.Handler = listener, h
	hello := c.hello(id)
	opts.Local = func() transport.Hello { return hello }
	if change != nil {
		change(&opts)
	}
	tr, err := transport.NewTCP(opts)
	if err != nil {
		c.tb.Fatal(err)
	}
	return closeOnCleanup(c.tb, tr)
}

func (c *cluster) hello(id kv.NodeID) transport.Hello {
	c.mu.Lock()
	defer c.mu.Unlock()
	return transport.Hello{Cluster: [16]byte{1, 2, 3}, Node: id, Name: "node-" + id.String(), Start: c.starts[id]}
}

var echoHandler = transport.HandlerFunc(func(_ context.Context, req *transport.Request) { req.Reply(req.Body) })

// timeoutContext returns a context that ends after d, or when the test ends.
func timeoutContext(tb testing.TB, d time.Duration) context.Context {
	tb.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), d)
	tb.Cleanup(cancel)
	return ctx
}
