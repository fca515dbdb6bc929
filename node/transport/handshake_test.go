package transport_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

const testTimeout = 20 * time.Second

// Each kind of mismatch fails the handshake with its own reason, and both sides count that reason.
func TestHandshakeRefusals(t *testing.T) {
	no := func(transport.Hello) error { return errors.New("not in the layout") }
	gone := func(transport.Hello) error { return fmt.Errorf("it left: %w", transport.ErrGone) }
	for _, test := range []struct {
		name   string
		want   transport.Reason
		remote bool // the acceptor is the side that rejects the handshake
		dial   func(*transport.Options)
		accept func(*transport.Options)
	}{
		{"other cluster", transport.ReasonCluster, true, withHello(func(h *transport.Hello) { h.Cluster[0] = 9 }), nil},
		{"dialer without a cluster", transport.ReasonNoCluster, true, withHello(func(h *transport.Hello) { h.Cluster = [16]byte{} }), nil},
		{"acceptor without a cluster", transport.ReasonNoCluster, true, nil, withHello(func(h *transport.Hello) { h.Cluster = [16]byte{} })},
		{"another node answers", transport.ReasonWrongNode, true, nil, withHello(func(h *transport.Hello) { h.Node = 9 })},
		{"the same id", transport.ReasonOwnID, true, withHello(func(h *transport.Hello) { h.Node = 2 }), nil},
		{"wrong secret", transport.ReasonSecret, false, func(o *transport.Options) { o.Secrets = secretsOf([]byte("some other secret")) }, nil},
		{"dialer not admitted", transport.ReasonNotAdmitted, true, nil, func(o *transport.Options) { o.Admit = no }},
		{"acceptor not admitted", transport.ReasonNotAdmitted, false, func(o *transport.Options) { o.Admit = no }, nil},
		{"dialer retired", transport.ReasonGone, true, nil, func(o *transport.Options) { o.Admit = gone }},
		{"acceptor retired", transport.ReasonGone, false, func(o *transport.Options) { o.Admit = gone }, nil},
	} {
		t.Run(test.name, func(t *testing.T) {
			c := newCluster(t)
			b := c.start(2, echoHandler, "127.0.0.1:0", test.accept)
			a := c.start(1, echoHandler, "127.0.0.1:0", test.dial)
			_, err := a.Call(timeoutContext(t, testTimeout), 2, 1, nil)
			var refused *transport.HandshakeError
			if !errors.As(err, &refused) || !errors.Is(err, transport.ErrHandshake) || !transport.NotRun(err) {
				t.Fatalf("call: %v", err)
			}
			if refused.Reason != test.want || refused.Remote != test.remote {
				t.Errorf("call: %v, want reason %v", err, test.want)
			}
			eventually(t, func() bool { return b.Stats().HandshakesRefused[test.want] > 0 })
			if proven := test.remote && (test.want == transport.ReasonNotAdmitted || test.want == transport.ReasonGone); refused.Proven != proven {
				t.Errorf("unexpected Proven = %t", refused.Proven)
			}
			if a.Stats().HandshakesRefused[test.want] == 0 {
				t.Errorf("the dialer counted %v", a.Stats().HandshakesRefused)
			}
		})
	}
}

// RecheckPeers closes the connections of a node that Admit has begun to reject, and keeps all others.
func TestRecheckPeersEndsConnections(t *testing.T) {
	c := newCluster(t)
	var gone atomic.Bool
	b := c.start(2, echoHandler, "127.0.0.1:0", func(o *transport.Options) {
		o.Admit = func(h transport.Hello) error {
			if gone.Load() && h.Node == 1 {
				return transport.ErrGone
			}
			return nil
		}
	})
	a, other := c.start(1, echoHandler, "127.0.0.1:0", nil), c.start(3, echoHandler, "127.0.0.1:0", nil)
	ctx := timeoutContext(t, testTimeout)
	for _, node := range []*transport.TCP{a, other} {
		if _, err := node.Call(ctx, 2, 1, nil); err != nil {
			t.Fatal(err)
		}
	}
	b.RecheckPeers()
	if !a.Connected(2) {
		t.Error("RecheckPeers closed the connection of an admitted node")
	}
	gone.Store(true)
	b.RecheckPeers()
	eventually(t, func() bool { return !a.Connected(2) })
	refused, ok := errors.AsType[*transport.HandshakeError](a.Reachable(ctx, 2))
	if !ok || refused.Reason != transport.ReasonGone {
		t.Errorf("got %v, want ReasonGone", refused)
	}
	if !other.Connected(2) {
		t.Error("another node lost its connection")
	}
}

// A connected process must give way to a second one whose handshake makes the peer reject the first.
func TestReplacedProcessGivesWay(t *testing.T) {
	var newest atomic.Uint64
	c := newCluster(t)
	c.start(2, echoHandler, "127.0.0.1:0", func(o *transport.Options) {
		o.Admit = func(h transport.Hello) error {
			if h.Generation < newest.Load() {
				return errors.New("replaced")
			}
			newest.Store(h.Generation)
			return nil
		}
	})
	processes := make([]*transport.TCP, 2)
	for n := range uint64(2) {
		processes[n] = c.start(1, echoHandler, "127.0.0.1:0", withHello(func(h *transport.Hello) { h.Process, h.Generation = 10+n, n }))
		if _, err := processes[n].Call(timeoutContext(t, testTimeout), 2, 1, nil); err != nil {
			t.Fatalf("call from generation %d: %v", n, err)
		}
	}
	eventually(t, func() bool { return !processes[0].Connected(2) })
}

// If two processes use the same node id, a peer must talk to only one of them at a time, whichever side
// dialed. The second process, at any address, can connect once the first has exited.
func TestOneProcessOfANode(t *testing.T) {
	process := func(n uint64) func(*transport.Options) {
		return withHello(func(h *transport.Hello) { h.Process = n })
	}
	c := newCluster(t)
	b := c.start(2, echoHandler, "127.0.0.1:0", process(20))
	first := c.start(1, echoHandler, "127.0.0.1:0", process(11))
	if _, err := first.Call(timeoutContext(t, testTimeout), 2, 1, nil); err != nil {
		t.Fatal(err)
	}
	second := c.start(1, echoHandler, "127.0.0.1:0", process(12)) // from here on, peers that dial node 1 reach this second process
	turnedAway := func(err error, remote bool) {
		t.Helper()
		refused, ok := errors.AsType[*transport.HandshakeError](err)
		if !ok || refused.Reason != transport.ReasonOtherProcess || refused.Remote != remote || !strings.Contains(err.Error(), "127.0.0.1") {
			t.Errorf("with another process connected: %v", err)
		}
	}
	_, err := second.Call(timeoutContext(t, testTimeout), 2, 1, nil)
	turnedAway(err, true)
	_, err = b.Call(timeoutContext(t, testTimeout), 1, 1, nil)
	turnedAway(err, false)
	if _, err := first.Call(timeoutContext(t, testTimeout), 2, 1, nil); err != nil {
		t.Errorf("call from the first process: %v", err)
	}
	if err := first.Close(); err != nil {
		t.Fatal(err)
	}
	eventually(t, func() bool {
		_, err := second.Call(timeoutContext(t, testTimeout), 2, 1, nil)
		return err == nil
	})
	if _, err := b.Call(timeoutContext(t, testTimeout), 1, 1, nil); err != nil {
		t.Errorf("call to the remaining process: %v", err)
	}
}

// withHello returns an option that modifies the node's hello.
func withHello(change func(*transport.Hello)) func(*transport.Options) {
	return func(o *transport.Options) {
		h := o.Local()
		change(&h)
		o.Local = func() transport.Hello { return h }
	}
}

// eventually polls done until it returns true, and fails the test on timeout.
func eventually(t *testing.T, done func() bool) {
	t.Helper()
	ctx := timeoutContext(t, testTimeout)
	tick := time.NewTicker(time.Millisecond)
	defer tick.Stop()
	for !done() {
		select {
		case <-tick.C:
		case <-ctx.Done():
			t.Fatal("timed out waiting for the condition")
		}
	}
}

func TestOtherVersionsAreToldWhoMustUpgrade(t *testing.T) {
	c := newCluster(t)
	b := c.start(2, echoHandler, "127.0.0.1:0", nil)
	for versions, remedy := range map[[2]uint16]string{
		{1, 1}: "upgrade the peer, which runs release 0.1, to 0.2 first",
		{4, 7}: "upgrade " + kv.NodeID(2).String(),
	} {
		nc := dialRaw(t, b)
		write(t, nc, transport.RawHello(c.hello(1), 2, versions[0], versions[1]))
		var refused *transport.HandshakeError
		err := transport.RawRefusal(nc)
		if !errors.As(err, &refused) || refused.Reason != transport.ReasonVersion || !strings.Contains(refused.Text, remedy) {
			t.Errorf("versions %v: %v, want %q", versions, err, remedy)
		}
	}
}

// Each handshake must use the node's current identity, which can change while the node runs, for example when
// it joins a cluster.
func TestLocalIsAskedForEachHandshake(t *testing.T) {
	c := newCluster(t)
	var mu sync.Mutex
	self := transport.Hello{Node: 1}
	a := c.start(1, echoHandler, "127.0.0.1:0", func(o *transport.Options) {
		o.Local = func() transport.Hello {
			mu.Lock()
			defer mu.Unlock()
			return self
		}
	})
	var views []uint64
	c.start(2, echoHandler, "127.0.0.1:0", func(o *transport.Options) {
		o.Admit = func(h transport.Hello) error {
			mu.Lock()
			defer mu.Unlock()
			views = append(views, h.View)
			return nil
		}
	})
	if err := a.Reachable(timeoutContext(t, testTimeout), 2); !errors.Is(err, transport.ErrHandshake) {
		t.Errorf("before it joined: %v", err)
	}
	mu.Lock()
	self = c.hello(1)
	self.View = 77
	mu.Unlock()
	if err := a.Reachable(timeoutContext(t, testTimeout), 2); err != nil {
		t.Errorf("after it joined: %v", err)
	}
	mu.Lock()
	defer mu.Unlock()
	if len(views) == 0 || views[0] != 77 {
		t.Errorf("views seen: %v", views)
	}
}

func dialRaw(t *testing.T, to *transport.TCP) net.Conn {
	t.Helper()
	nc, err := net.Dial("tcp", to.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { nc.Close() })
	if err := nc.SetDeadline(time.Now().Add(testTimeout)); err != nil {
		t.Fatal(err)
	}
	return nc
}

func write(t *testing.T, nc net.Conn, b []byte) {
	t.Helper()
	if _, err := nc.Write(b); err != nil {
		t.Fatal(err)
	}
}

// awaitClosed waits until the peer has closed the connection.
func awaitClosed(t *testing.T, nc net.Conn) {
	t.Helper()
	var timeout net.Error
	if _, err := io.Copy(io.Discard, nc); errors.As(err, &timeout) && timeout.Timeout() {
		t.Error("the connection was left open")
	}
}

// recordingConn records the bytes written to a connection.
type recordingConn struct {
	net.Conn

	written []byte
}

func (c *recordingConn) Write(b []byte) (int, error) {
	c.written = append(c.written, b...)
	return c.Conn.Write(b)
}

func TestAReplayedHandshakeIsRefused(t *testing.T) {
	c := newCluster(t)
	c.setAddr(1, "nowhere")
	b := c.start(2, echoHandler, "127.0.0.1:0", nil)
	genuine := &recordingConn{Conn: dialRaw(t, b)}
	if err := transport.RawDial(genuine, c.hello(1), clusterSecret, 2, 1, 0); err != nil {
		t.Fatal(err)
	}
	replayed := dialRaw(t, b)
	write(t, replayed, genuine.written)
	awaitClosed(t, replayed)
	if n := b.Stats().HandshakesRefused[transport.ReasonSecret]; n != 1 {
		t.Errorf("%d handshakes refused with ReasonSecret, want 1", n)
	}
}

// A server that echoes the dialer's messages cannot complete the handshake.
func TestAReflectedHandshakeIsRefused(t *testing.T) {
	c := newCluster(t)
	a := c.start(1, echoHandler, "127.0.0.1:0", nil)
	mirror, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer mirror.Close()
	c.setAddr(2, mirror.Addr().String())
	done := make(chan struct{})
	go func() {
		defer close(done)
		nc, err := mirror.Accept()
		if err == nil {
			_, _ = io.Copy(nc, nc)
			nc.Close()
		}
	}()
	if err := a.Reachable(timeoutContext(t, testTimeout), 2); !errors.Is(err, transport.ErrHandshake) {
		t.Errorf("reachable: %v", err)
	}
	<-done
}

func TestASlowHandshakeIsClosed(t *testing.T) {
	c := newCluster(t)
	b := c.start(2, echoHandler, "127.0.0.1:0", func(o *transport.Options) { o.HandshakeTimeout = 50 * time.Millisecond })
	hello := transport.RawHello(c.hello(1), 2, 2, 2)
	for _, sent := range [][]byte{nil, hello[:2], hello[:len(hello)-1], hello} {
		nc := dialRaw(t, b)
		write(t, nc, sent)
		awaitClosed(t, nc)
	}
	if n := b.Stats().HandshakesRefused[transport.ReasonTimeout]; n != 4 {
		t.Errorf("%d handshakes timed out, want 4", n)
	}
}

// Connections that never finish their handshake do not lock out real nodes.
func TestUnfinishedHandshakesAreBounded(t *testing.T) {
	c := newCluster(t)
	b := c.start(2, echoHandler, "127.0.0.1:0", func(o *transport.Options) { o.HandshakeTimeout = time.Hour })
	for range 300 {
		dialRaw(t, b)
	}
	a := c.start(1, echoHandler, "127.0.0.1:0", nil)
	if err := a.Reachable(timeoutContext(t, testTimeout), 2); err != nil {
		t.Error(err)
	}
}

func TestGarbageInPlaceOfAHandshake(t *testing.T) {
	c := newCluster(t)
	b := c.start(2, echoHandler, "127.0.0.1:0", nil)
	for _, garbage := range []string{
		"GET / HTTP/1.1\r\nHost: node\r\n\r\n",
		"\x01\xff\xff",
		"\x01\x00\x04STRX",
		"\x01\x00\x00",
		"\x03\x00\x00",
		strings.Repeat("\x00", 4096),
	} {
		nc := dialRaw(t, b)
		write(t, nc, []byte(garbage))
		awaitClosed(t, nc)
	}
	eventually(t, func() bool { return b.Stats().HandshakesRefused[transport.ReasonMalformed] == 6 })
	if n := b.Stats().Connections; n != 0 {
		t.Errorf("%d connections are open, want 0", n)
	}
}

// A caller stops waiting when its context is canceled, but the connection attempt continues for other
// callers.
func TestAnAttemptOutlivesItsCaller(t *testing.T) {
	c := newCluster(t)
	dialling, dial := make(chan struct{}, 2), make(chan struct{})
	a := c.start(1, echoHandler, "127.0.0.1:0", func(o *transport.Options) {
		o.Dial = func(ctx context.Context, network, addr string) (net.Conn, error) {
			dialling <- struct{}{}
			<-dial
			return new(net.Dialer).DialContext(ctx, network, addr)
		}
	})
	c.start(2, echoHandler, "127.0.0.1:0", nil)
	ctx, cancel := context.WithTimeout(context.Background(), testTimeout)
	gone := make(chan error, 1)
	go func() {
		_, err := a.Call(ctx, 2, 1, nil)
		gone <- err
	}()
	<-dialling
	cancel()
	if err := <-gone; !errors.Is(err, context.Canceled) || !transport.NotRun(err) {
		t.Errorf("the canceled call: %v", err)
	}
	close(dial)
	if _, err := a.Call(timeoutContext(t, testTimeout), 2, 1, nil); err != nil {
		t.Errorf("the second call: %v", err)
	}
	if n := a.Stats().Dials; n != 2 {
		t.Errorf("%d dials for the two lanes of one link", n)
	}
}
