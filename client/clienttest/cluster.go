package clienttest

import (
	"io"
	"log"
	"net/http"
	"net/http/httputil"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/kv"
)

// Cluster is an in-memory cluster of one node. It is safe for concurrent use.
type Cluster struct {
	URL    string         // the node's address, for programs that create their own client
	Client *client.Client // a client for the cluster

	node  *node
	ahead atomic.Int64 // how far the cluster's clock is ahead of the system clock, in nanoseconds

	mu     sync.Mutex
	refuse func(method string, key kv.Key) *kv.Error
}

// New starts an empty cluster that is closed when the test ends.
func New(tb testing.TB) *Cluster {
	tb.Helper()
	c := Start()
	tb.Cleanup(c.Close)
	return c
}

// Start starts an empty cluster where no [testing.TB] is available. The caller must close it.
func Start() *Cluster {
	c := &Cluster{}
	var err error
	if c.node, err = startNode(c.now, c.injectedError); err != nil {
		panic(err) // opening an empty in-memory store cannot fail
	}
	c.URL = "http://" + c.node.listener.Addr().String()
	if c.Client, err = client.New([]string{c.URL}, client.Config{}); err != nil {
		panic(err) // the listener's URL is always a valid endpoint
	}
	return c
}

// Close stops the cluster and discards its data.
func (c *Cluster) Close() {
	c.Client.Close()
	c.node.close()
}

// ServeHTTP forwards a request to the cluster, so that a test can wrap the cluster in its own handlers.
func (c *Cluster) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	to := &http.Transport{DisableKeepAlives: true, DisableCompression: true}
	silent := log.New(io.Discard, "", 0) // do not log clients that disconnect
	proxy := httputil.ReverseProxy{Transport: to, ErrorLog: silent, Rewrite: func(p *httputil.ProxyRequest) {
		p.Out.URL.Scheme, p.Out.URL.Host = "http", c.node.listener.Addr().String()
	}}
	proxy.ServeHTTP(w, r)
}

// Refuse injects errors. The cluster calls f with the HTTP method and the key of each request for a key. If f
// returns an error, the cluster responds with it and does not execute the request. Refuse(nil) removes the
// function.
//
// A refused write has the outcome [kv.NotApplied], unless the error sets another. Clients retry errors that
// may be temporary, such as [kv.CodeQuorumUnreached].
func (c *Cluster) Refuse(f func(method string, key kv.Key) *kv.Error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.refuse = f
}

// injectedError returns the error that the test wants a request to fail with (see Refuse), or nil.
func (c *Cluster) injectedError(method string, key kv.Key) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.refuse == nil {
		return nil
	}
	failed := c.refuse(method, key)
	if failed == nil {
		return nil
	}
	e := *failed
	if e.Outcome == "" && method != http.MethodGet && method != http.MethodHead {
		e.Outcome = kv.NotApplied
	}
	if e.RetryAfter == 0 {
		e.RetryAfter = -1 // -1 means no delay; 0 would select the default and make tests wait for a second
	}
	return &e
}

// Advance moves the cluster's clock forward by d, so that a test can expire values without waiting.
func (c *Cluster) Advance(d time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	to := time.Duration(c.ahead.Load()) + d
	// Tell the node that real time is behind its advanced clock. Write IDs carry the client's real time, and
	// the node must not reject them as too old.
	c.node.clock.Agree(-to, nil)
	c.ahead.Store(int64(to))
}

// now returns the cluster's time, against which values expire.
func (c *Cluster) now() time.Time { return time.Now().Add(time.Duration(c.ahead.Load())) }
