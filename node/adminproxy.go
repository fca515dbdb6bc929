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

// waitingOperators bounds the connections for operators that have come in from
// other nodes and are not served yet.
const waitingOperators = 16

// operatorStreams is the listener for operators who ask another node about this
// one: their connections come in over the peer port.
type operatorStreams struct {
	arrived chan net.Conn
	closed  chan struct{}
	once    sync.Once
	addr    net.Addr
}

func newOperatorStreams(addr net.Addr) *operatorStreams {
	return &operatorStreams{arrived: make(chan net.Conn, waitingOperators), closed: make(chan struct{}), addr: addr}
}

// take hands a connection to whoever accepts, if there is room.
func (s *operatorStreams) take(c net.Conn) bool {
	select {
	case <-s.closed:
		return false
	default:
	}
	select {
	case s.arrived <- c:
		return true
	default:
		return false
	}
}

// Accept implements [net.Listener].
func (s *operatorStreams) Accept() (net.Conn, error) {
	select {
	case c := <-s.arrived:
		return c, nil
	case <-s.closed:
		return nil, net.ErrClosed
	}
}

// Close implements [net.Listener].
func (s *operatorStreams) Close() error {
	s.once.Do(func() { close(s.closed) })
	for {
		select {
		case c := <-s.arrived:
			_ = c.Close() // nobody has asked anything on it
		default:
			return nil
		}
	}
}

// Addr implements [net.Listener].
func (s *operatorStreams) Addr() net.Addr { return s.addr }

// reachOperators opens a connection on which a node, given by its name or its id, answers
// operators.
func (n *Node) reachOperators(ctx context.Context, name string) (net.Conn, error) {
	id, known := n.called(name)
	if !known {
		return nil, errors.New("no node of that name is known")
	}
	return n.dialOperators(ctx, id)
}

// dialOperators is reachOperators by the id; this node answers at its own port.
func (n *Node) dialOperators(ctx context.Context, id kv.NodeID) (net.Conn, error) {
	if id == n.ID() {
		return new(net.Dialer).DialContext(ctx, "tcp", n.listeners.admin.Addr().String())
	}
	return n.tcp.DialStream(ctx, id)
}

// called returns the node of a name, or of an id. Of two nodes of one name, a member and
// the one that is to take its place, it is one that is alive.
func (n *Node) called(name string) (id kv.NodeID, known bool) {
	if name == n.cfg.Name || name == n.ID().String() {
		return n.ID(), true
	}
	alive := false
	for _, p := range n.gossip.Peers() {
		switch lives := p.State == membership.Alive; {
		case p.ID.String() == name:
			return p.ID, true
		case p.Name == name && (!known || lives && !alive):
			id, known, alive = p.ID, true, lives
		}
	}
	if m, ok := n.Views().Current().MemberByName(name); ok && !known {
		return m.ID, true
	}
	return id, known
}

// askOperators asks a node what an operator would. The answer is decoded into answer,
// unless that is nil.
func (n *Node) askOperators(ctx context.Context, id kv.NodeID, method, target string, answer any) error {
	req, err := http.NewRequestWithContext(ctx, method, "http://"+id.String()+target, http.NoBody)
	if err != nil {
		return err
	}
	req.Host = "localhost"
	req.Header.Set("Authorization", "Bearer "+secret.AdminToken(n.secrets()[0]))
	lines := n.asking
	if method != http.MethodGet { // on a connection that was just closed there it would not be tried again
		lines = n.lines()
		lines.DisableKeepAlives = true
	}
	got, err := lines.RoundTrip(req)
	if err != nil {
		return err
	}
	defer func() {
		_, _ = io.Copy(io.Discard, io.LimitReader(got.Body, 4<<10)) // else the connection does not serve again
		_ = got.Body.Close()
	}()
	if got.StatusCode == http.StatusOK {
		if answer == nil {
			return nil
		}
		return json.NewDecoder(got.Body).Decode(answer)
	}
	var told kv.Error
	why, err := io.ReadAll(io.LimitReader(got.Body, 4<<10))
	if err == nil && json.Unmarshal(why, &told) == nil && told.Message != "" {
		return errors.New(told.Message)
	}
	return errors.New(got.Status)
}

var _ net.Listener = (*operatorStreams)(nil)

// lines returns what keeps the connections to other nodes' operators open: the page asks every few
// seconds, and a new connection costs more than the question. Hosts are ids of nodes.
func (n *Node) lines() *http.Transport {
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
			return n.dialOperators(ctx, id)
		},
		MaxIdleConnsPerHost: 1, IdleConnTimeout: lineIdle,
	}
}
