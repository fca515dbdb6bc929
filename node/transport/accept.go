package transport

import (
	"context"
	"errors"
	"fmt"
	"net"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/internal/netio/preauth"
	"github.com/starling-kv/starling/internal/netio/rawconn"
	"github.com/starling-kv/starling/kv"
)

// maxHandshakes bounds the accepted connections that have proven nothing yet. Beyond them
// those of strangers end.
const maxHandshakes = 256

// acceptPause goes before an accept is tried again that failed, for want of a file descriptor say.
const acceptPause = 50 * time.Millisecond

// linkKey names a link on its accepter's side.
type linkKey struct {
	node  kv.NodeID
	start uint64
	link  uint64
}

// accept takes connections until the listener is closed.
func (t *TCP) accept() {
	for {
		raw, err := t.opts.Listener.Accept()
		switch {
		case t.ctx.Err() != nil:
			return
		case err != nil:
			t.log.Warn("cannot accept connections", zap.Error(err))
			_ = deadline.Sleep(t.ctx, acceptPause)
		default:
			t.admit(rawconn.Conn(raw))
		}
	}
}

// admit starts the handshake of an accepted connection.
func (t *TCP) admit(raw net.Conn) {
	guest := t.lobby.Enter(raw)
	t.running.Go(func() {
		defer guest.Leave()
		t.welcome(raw, guest)
	})
}

// welcome shakes hands with a dialler and gives the lane to its link.
func (t *TCP) welcome(raw net.Conn, guest *preauth.Guest) {
	var s socket
	var remote Hello
	var id laneID
	err := t.inTime(raw, func() error {
		opened, binding, err := t.greet(raw)
		if s = opened; err == nil {
			remote, id, err = t.hands.accept(s, binding)
		}
		return err
	})
	if err != nil {
		level := levelOf(err)
		refused, _ := errors.AsType[*HandshakeError](err)
		toldThere := refused != nil && refused.Reason == ReasonWrongNode // by the dialler, whose address is out of date
		if gaveWay := errors.Is(err, net.ErrClosed); gaveWay || toldThere || level > zap.DebugLevel && !t.complaints.Allow() {
			level = zap.DebugLevel
		}
		t.log.Log(level, "connection not accepted", zap.Stringer("from", raw.RemoteAddr()), zap.Error(err))
		return
	}
	guest.Belongs()
	if t.stream(id, s) {
		return
	}
	if p, ok := t.peers.Load(remote.Node); ok {
		p.(*peer).seen() //nolint:errcheck,forcetypeassert // nothing else is stored
	}
	if id.lane >= laneCount || !t.enter(remote, id, s) {
		s.abort()
	}
}

// admits refuses a node that has proven the secret, on either end of a connection.
func (t *TCP) admits(other Hello) error {
	if t.opts.Admit != nil {
		if err := t.opts.Admit(other); err != nil {
			e := Refusal(err)
			e.Text = fmt.Sprintf("node %v (%q): %s", other.Node, other.Name, e.Text)
			return e
		}
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.sole(other.Peer())
}

// sole refuses a process while another one of the same node is connected: a
// node is one process to all that others count. A process that ended took its
// connections with it; of a host that vanished they end after DeadAfter. The caller
// holds mu.
func (t *TCP) sole(p Peer) error {
	for k := range t.links {
		if q := k.remote; q.ID == p.ID && q.Process != p.Process && k.ctx.Err() == nil {
			return refuse(ReasonOtherProcess, "it is connected from %s", k.host())
		}
	}
	return nil
}

// enter gives an accepted lane to its link, which its first lane makes.
func (t *TCP) enter(remote Hello, id laneID, s socket) bool {
	key := linkKey{node: remote.Node, start: remote.Start, link: id.link}
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.closed || t.sole(remote.Peer()) != nil {
		return false
	}
	k := t.accepted[key]
	if k == nil {
		k = newLink(remote.Peer(), &t.opts, &t.count, t.onRequest)
		t.links[k] = struct{}{}
		t.accepted[key] = k
		t.running.Go(func() { t.serveLink(key, k) })
	}
	return k.attach(int(id.lane), s)
}

// serveLink stays with an accepted link to its end.
func (t *TCP) serveLink(key linkKey, k *link) {
	cause := k.own()
	t.mu.Lock()
	delete(t.accepted, key)
	t.mu.Unlock()
	t.ended(k, cause)
}

// inTime runs a handshake within its time, and ends it if the transport closes.
// If it fails, the connection is closed and the refusal counted.
func (t *TCP) inTime(raw net.Conn, handshake func() error) error {
	abort := func() { _ = raw.Close() }
	release := context.AfterFunc(t.ctx, abort)
	defer release()
	err := raw.SetDeadline(time.Now().Add(t.opts.HandshakeTimeout))
	if err == nil {
		err = handshake()
	}
	if err == nil {
		err = raw.SetDeadline(time.Time{})
	}
	if err == nil {
		return nil
	}
	if refused, ok := errors.AsType[*HandshakeError](err); ok {
		t.count.refusedHandshake(refused.Reason)
	}
	abort()
	return err
}
