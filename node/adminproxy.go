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
	"github.com/starling-kv/starling/node/membership"
)

// adminBacklog bounds the connections for operators that have come in from
// other nodes and are not served yet.
const adminBacklog = 16

// streamListener is the listener for operators who ask another node about this
// one: their connections come in over the peer port.
type streamListener struct {
	backlog chan net.Conn
	closed  chan struct{}
	once    sync.Once
	addr    net.Addr
}

func newStreamListener(addr net.Addr) *streamListener {
	return &streamListener{backlog: make(chan net.Conn, adminBacklog), closed: make(chan struct{}), addr: addr}
}

// enqueue hands a connection to whoever accepts, if there is room.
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
			_ = c.Close() // nobody has asked anything on it
		default:
			return nil
		}
	}
}

// Addr implements [net.Listener].
func (s *streamListener) Addr() net.Addr { return s.addr }

// dialAdminByName opens a connection on which a node, given by its name or its id, answers
// operators.
func (n *Node) dialAdminByName(ctx context.Context, name string) (net.Conn, error) {
	id, known := n.findNode(name)
	if !known {
		return nil, errors.New("no node of that name is known")
	}
	return n.dialAdmin(ctx, id)
}

// dialAdmin is dialAdminByName by the id; this node answers at its own port.
func (n *Node) dialAdmin(ctx context.Context, id kv.NodeID) (net.Conn, error) {
	if id == n.ID() {
		return new(net.Dialer).DialContext(ctx, "tcp", n.listeners.admin.Addr().String())
	}
	return n.tcp.DialStream(ctx, id)
}

// findNode returns the node of a name, or of an id. Of two nodes of one name, a member and
// the one that is to take its place, it is one that is alive.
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

// callAdminAPI asks a node what an operator would. The answer is decoded into answer,
// unless that is nil.
func (n *Node) callAdminAPI(ctx context.Context, id kv.NodeID, method, target string, result any) error {
	req, err := http.NewRequestWithContext(ctx, method, "http://"+id.String()+target, http.NoBody)
	if err != nil {
		return err
	}
	req.Host = "localhost"
	req.Header.Set("Authorization", "Bearer "+secret.AdminToken(n.currentSecrets()[0]))
	transport := n.adminTransport
	if method != http.MethodGet { // on a connection that was just closed there it would not be tried again
		transport = n.newAdminTransport()
		transport.DisableKeepAlives = true
	}
	response, err := transport.RoundTrip(req)
	if err != nil {
		return err
	}
	defer func() {
		_, _ = io.Copy(io.Discard, io.LimitReader(response.Body, 4<<10)) // else the connection does not serve again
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

// newAdminTransport returns what keeps the connections to other nodes' operators open: the page asks every few
// seconds, and a new connection costs more than the question. Hosts are ids of nodes.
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
