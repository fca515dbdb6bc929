package node

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"net"
	"net/http"
	"sync"

	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/node/membership"
)

// adminBacklog limits how many admin API connections from other nodes may be waiting to be accepted.
const adminBacklog = 16

// streamListener is a [net.Listener] for admin API connections that other nodes tunnel through the peer port.
// They let an operator query any node through any other.
type streamListener struct {
	backlog chan net.Conn
	closed  chan struct{}
	once    sync.Once
	addr    net.Addr
}

func newStreamListener(addr net.Addr) *streamListener {
	return &streamListener{backlog: make(chan net.Conn, adminBacklog), closed: make(chan struct{}), addr: addr}
}

// enqueue queues a connection for Accept. It returns false if the backlog is full or the listener is closed.
func (s *streamListener) enqueue(c net.Conn) bool {
	select {
	case <-s.closed:
		return false
	default:
	}
	select {
	case s.backlog <- c:
		return true
	default:
		return false
	}
}

// Accept implements [net.Listener].
func (s *streamListener) Accept() (net.Conn, error) {
	select {
	case c := <-s.backlog:
		return c, nil
	case <-s.closed:
		return nil, net.ErrClosed
	}
}

// Close implements [net.Listener].
func (s *streamListener) Close() error {
	s.once.Do(func() { close(s.closed) })
	for {
		select {
		case c := <-s.backlog:
			_ = c.Close() // the error does not matter: no request has been read from the connection
		default:
			return nil
		}
	}
}

// Addr implements [net.Listener].
func (s *streamListener) Addr() net.Addr { return s.addr }

// dialAdminByName opens a connection to the admin API of a node, given the node's name or id.
func (n *Node) dialAdminByName(ctx context.Context, name string) (net.Conn, error) {
	id, known := n.findNode(name)
	if !known {
		return nil, errors.New("no node of that name is known")
	}
	return n.dialAdmin(ctx, id)
}

// dialAdmin opens a connection to the admin API of a node. It uses the peer port for other nodes, and the
// admin port for this node.
func (n *Node) dialAdmin(ctx context.Context, id kv.NodeID) (net.Conn, error) {
	if id == n.ID() {
		return new(net.Dialer).DialContext(ctx, "tcp", n.listeners.admin.Addr().String())
	}
	return n.tcp.DialStream(ctx, id)
}

// findNode returns the id of the node with the given name or id. If a member and its replacement share the
// name, it prefers one that is alive.
func (n *Node) findNode(name string) (id kv.NodeID, known bool) {
	if name == n.cfg.Name || name == n.ID().String() {
		return n.ID(), true
	}
	alive := false
	for _, p := range n.gossip.Peers() {
		switch peerAlive := p.State == membership.Alive; {
		case p.ID.String() == name:
			return p.ID, true
		case p.Name == name && (!known || peerAlive && !alive):
			id, known, alive = p.ID, true, peerAlive
		}
	}
	if m, ok := n.Views().Current().MemberByName(name); ok && !known {
		return m.ID, true
	}
	return id, known
}

// callAdminAPI sends a request to the admin API of a node, with an admin token. It decodes the JSON response
// into result, unless result is nil.
func (n *Node) callAdminAPI(ctx context.Context, id kv.NodeID, method, target string, result any) error {
	req, err := http.NewRequestWithContext(ctx, method, "http://"+id.String()+parse.V1+target, http.NoBody)
	if err != nil {
		return err
	}
	req.Host = "localhost"
	req.Header.Set("Authorization", "Bearer "+secret.AdminToken(n.currentSecrets()[0]))
	transport := n.adminTransport
	// Use a new connection for methods other than GET. A reused connection may just have been closed by the
	// other node, and net/http retries that failure only for a GET.
	if method != http.MethodGet {
		transport = n.newAdminTransport()
		transport.DisableKeepAlives = true
	}
	response, err := transport.RoundTrip(req)
	if err != nil {
		return err
	}
	defer func() {
		_, _ = io.Copy(io.Discard, io.LimitReader(response.Body, 4<<10)) // drain the body so that the connection can be reused
		_ = response.Body.Close()
	}()
	if response.StatusCode == http.StatusOK {
		if result == nil {
			return nil
		}
		return json.NewDecoder(response.Body).Decode(result)
	}
	var apiErr kv.Error
	body, err := io.ReadAll(io.LimitReader(response.Body, 4<<10))
	if err == nil && json.Unmarshal(body, &apiErr) == nil && apiErr.Message != "" {
		return errors.New(apiErr.Message)
	}
	return errors.New(response.Status)
}

var _ net.Listener = (*streamListener)(nil)

// newAdminTransport returns an HTTP transport for the admin APIs of other nodes. The host in a URL must be a
// node id. It keeps connections open, because the console polls every few seconds and a new connection costs
// more than the request.
func (n *Node) newAdminTransport() *http.Transport {
	return &http.Transport{
		DialContext: func(ctx context.Context, _, address string) (net.Conn, error) {
			host, _, err := net.SplitHostPort(address)
			if err != nil {
				return nil, err
			}
			id, err := kv.ParseNodeID(host)
			if err != nil {
				return nil, err
			}
			return n.dialAdmin(ctx, id)
		},
		MaxIdleConnsPerHost: 1, IdleConnTimeout: adminIdleTimeout,
	}
}
