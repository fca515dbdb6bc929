package transport_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// withShortTimeouts makes a transport detect dead links quickly.
func withShortTimeouts(o *transport.Options) {
	o.PingEvery, o.DeadAfter = 10*time.Millisecond, 50*time.Millisecond
}

// A call fails if its peer vanishes without closing the connection, as in a network partition or power
// failure.
func TestADeadLinkIsNoticed(t *testing.T) {
	c := newCluster(t)
	lanes := startRawNode(t, c)
	a := c.start(1, echoHandler, "127.0.0.1:0", withShortTimeouts)
	_, err := a.Call(timeoutContext(t, testTimeout), 2, 1, []byte("anybody?"))
	if !errors.Is(err, transport.ErrLost) || transport.NotRun(err) || !strings.Contains(err.Error(), "nothing received") {
		t.Errorf("call: %v", err)
	}
	(<-lanes).Close()
	(<-lanes).Close()
}

// Asynchronous calls fail fast instead of piling up while a node does not respond to handshakes. They succeed
// again once it responds.
func TestCallsToASilentNodeFailFast(t *testing.T) {
	c := newCluster(t)
	stopped, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	c.setAddr(2, stopped.Addr().String())
	a := c.start(1, echoHandler, "127.0.0.1:0", func(o *transport.Options) {
		o.HandshakeTimeout, o.RedialMin, o.RedialMax = 100*time.Millisecond, time.Millisecond, time.Millisecond
	})
	call := func() error {
		done := make(chan error, 1)
		a.Go(timeoutContext(t, testTimeout), 2, 1, nil, func(_ []byte, err error) { done <- err })
		return <-done
	}
	if err := call(); !transport.NotRun(err) || !errors.Is(err, transport.ErrHandshake) {
		t.Fatalf("the first call: %v", err)
	}
	const calls = 1000 // enough calls to exceed the time limit below if each one waited for a handshake
	begun := time.Now()
	for range calls {
		if err := call(); !transport.NotRun(err) || !errors.Is(err, transport.ErrHandshake) {
			t.Fatalf("a later call: %v", err)
		}
	}
	if took := time.Since(begun); took > calls*10*time.Millisecond {
		t.Errorf("%d calls took %v", calls, took)
	}
	if err := stopped.Close(); err != nil {
		t.Fatal(err)
	}
	c.start(2, echoHandler, stopped.Addr().String(), nil)
	eventually(t, func() bool { return call() == nil })
}

// A link ends if the peer is alive but has stopped reading. Requests that the kernel accepted may have run,
// and the others are reported as not run.
func TestAStalledPeerIsGivenUp(t *testing.T) {
	c := newCluster(t)
	lanes := startRawNode(t, c)
	a := c.start(1, echoHandler, "127.0.0.1:0", func(o *transport.Options) {
		o.PingEvery, o.DeadAfter = 100*time.Millisecond, time.Second
		o.MaxQueued = 256 << 20
	})
	const calls, size = 40, 1 << 20 // more data than the kernel's socket buffers hold
	errs := make(chan error, calls)
	for range calls {
		go func() {
			_, err := a.Call(timeoutContext(t, testTimeout), 2, 1, make([]byte, size))
			errs <- err
		}()
	}
	stop := make(chan struct{})
	var pinging sync.WaitGroup
	for range 2 {
		nc := <-lanes
		defer nc.Close()
		pinging.Go(func() { pingUntil(stop, nc) })
	}
	notRun := 0
	for range calls {
		err := <-errs
		if !errors.Is(err, transport.ErrLost) || !strings.Contains(err.Error(), "stopped reading") {
			t.Errorf("call: %v", err)
		}
		if transport.NotRun(err) {
			notRun++
		}
	}
	if notRun == 0 || notRun == calls {
		t.Errorf("%d of %d calls are known not to have run", notRun, calls)
	}
	close(stop)
	pinging.Wait()
}

func pingUntil(stop <-chan struct{}, nc net.Conn) {
	tick := time.NewTicker(5 * time.Millisecond)
	defer tick.Stop()
	for {
		select {
		case <-stop:
			return
		case <-tick.C:
			_, _ = nc.Write(transport.RawFrame{Kind: transport.RawPing}.Encode())
		}
	}
}

// Pings keep an idle link between two healthy nodes open.
func TestPingsKeepAnIdleLink(t *testing.T) {
	c := newCluster(t)
	a := c.start(1, echoHandler, "127.0.0.1:0", func(o *transport.Options) {
		o.PingEvery, o.DeadAfter = 10*time.Millisecond, 300*time.Millisecond
	})
	b := c.start(2, echoHandler, "127.0.0.1:0", func(o *transport.Options) {
		o.PingEvery, o.DeadAfter = 10*time.Millisecond, 300*time.Millisecond
	})
	if err := a.Reachable(timeoutContext(t, testTimeout), 2); err != nil {
		t.Fatal(err)
	}
	const pings = 100 // pings per direction and connection, which is one second's worth
	eventually(t, func() bool { return b.Stats().BytesIn > 2*pings*transport.FrameOverhead })
	if dials := a.Stats().Dials; dials != 2 || a.Stats().Connections != 2 {
		t.Errorf("%d dials, %d connections", dials, a.Stats().Connections)
	}
}

// distantConn is a connection whose writes are delayed.
type distantConn struct {
	net.Conn

	delay *atomic.Int64
}

func (c distantConn) Write(b []byte) (int, error) {
	<-time.After(time.Duration(c.delay.Load()))
	return c.Conn.Write(b)
}

func TestRoundTripFollowsTheLink(t *testing.T) {
	const far = 100 * time.Millisecond
	c, delay := newCluster(t), new(atomic.Int64)
	a := c.start(1, echoHandler, "127.0.0.1:0", func(o *transport.Options) {
		o.PingEvery = 10 * time.Millisecond
		o.Dial = func(ctx context.Context, network, addr string) (net.Conn, error) {
			conn, err := new(net.Dialer).DialContext(ctx, network, addr)
			return distantConn{conn, delay}, err
		}
	})
	c.start(2, echoHandler, "127.0.0.1:0", nil)
	if err := a.Reachable(timeoutContext(t, testTimeout), 2); err != nil {
		t.Fatal(err)
	}
	isNear := func() bool { return a.RoundTrip(2) > 0 && a.RoundTrip(2) < far }
	eventually(t, isNear)
	delay.Store(int64(far))
	eventually(t, func() bool { return a.RoundTrip(2) >= far })
	delay.Store(0)
	eventually(t, isNear)
}

// Neither node has ever reached the other, and one round trip takes longer than a nearby node's whole handshake may.
func TestHandshakeFollowsTheDistance(t *testing.T) {
	t.Parallel()
	const far = 100 * time.Millisecond
	c, delay := newCluster(t), new(atomic.Int64)
	delay.Store(int64(far))
	moveAway := func(o *transport.Options) {
		o.HandshakeTimeout = far / 2
		o.Dial = func(ctx context.Context, network, addr string) (net.Conn, error) {
			<-time.After(2 * far)
			conn, err := new(net.Dialer).DialContext(ctx, network, addr)
			return distantConn{conn, delay}, err
		}
	}
	a, b := c.start(1, echoHandler, "127.0.0.1:0", moveAway), c.start(2, echoHandler, "127.0.0.1:0", moveAway)
	eventually(t, func() bool {
		ctx := timeoutContext(t, testTimeout)
		return errors.Join(a.Reachable(ctx, 2), b.Reachable(ctx, 1)) == nil
	})
}

func TestReconnectsOverASlowerPath(t *testing.T) {
	t.Parallel()
	const far = 200 * time.Millisecond
	c, delay := newCluster(t), new(atomic.Int64)
	fastPath, breakFastPath := context.WithCancel(t.Context())
	defer breakFastPath()
	usePath := func(o *transport.Options) {
		o.HandshakeTimeout, o.PingEvery = far/2, 10*time.Millisecond
		o.Dial = func(ctx context.Context, network, addr string) (net.Conn, error) {
			<-time.After(time.Duration(delay.Load()))
			conn, err := new(net.Dialer).DialContext(ctx, network, addr)
			if err == nil && delay.Load() == 0 {
				context.AfterFunc(fastPath, func() { conn.Close() })
			}
			return distantConn{conn, delay}, err
		}
	}
	a, b := c.start(1, echoHandler, "127.0.0.1:0", usePath), c.start(2, echoHandler, "127.0.0.1:0", usePath)
	connect := func() bool {
		ctx := timeoutContext(t, testTimeout)
		return errors.Join(a.Reachable(ctx, 2), b.Reachable(ctx, 1)) == nil
	}
	eventually(t, func() bool { return connect() && a.RoundTrip(2) > 0 && b.RoundTrip(1) > 0 })
	breakFastPath()
	eventually(t, func() bool { return !a.Connected(2) && !b.Connected(1) })
	delay.Store(int64(far))
	eventually(t, connect)
}

// A port that accepts connections without answering belongs to a stalled process. A closed port belongs to none.
func TestStalledPeerMayBeRunning(t *testing.T) {
	port, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer port.Close()
	a := newCluster(t).start(1, echoHandler, "127.0.0.1:0", func(o *transport.Options) {
		o.HandshakeTimeout = 20 * time.Millisecond
		o.Resolve = func(kv.NodeID) (string, bool) { return port.Addr().String(), true }
	})
	eventually(t, func() bool { return a.Reachable(timeoutContext(t, testTimeout), 2) != nil && a.MayBeRunning(2) })
	port.Close()
	eventually(t, func() bool { return a.Reachable(timeoutContext(t, testTimeout), 2) != nil && !a.MayBeRunning(2) })
}

// fragileConn is a connection that closes abruptly after a set number of bytes in either direction.
type fragileConn struct {
	net.Conn

	reads, writes atomic.Int64 // bytes remaining until the connection breaks
}

var errBroken = errors.New("broken on purpose")

func (c *fragileConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if c.reads.Add(-int64(n)) < 0 {
		c.Conn.Close()
		return 0, errBroken
	}
	return n, err
}

func (c *fragileConn) Write(b []byte) (int, error) {
	left := c.writes.Add(-int64(len(b)))
	if left >= 0 {
		return c.Conn.Write(b)
	}
	n, _ := c.Conn.Write(b[:max(0, left+int64(len(b)))])
	c.Conn.Close()
	return n, errBroken
}

// testSeed returns the seed for a randomized test. Set TRANSPORT_TEST_SEED to replay a run.
func testSeed(t *testing.T) uint64 {
	t.Helper()
	s, err := strconv.ParseUint(os.Getenv("TRANSPORT_TEST_SEED"), 10, 64)
	if err != nil {
		s = uint64(time.Now().UnixNano())
	}
	t.Logf("replay with TRANSPORT_TEST_SEED=%d", s)
	return s
}

// This test breaks connections at random and checks the guarantees that a coordinator relies on. A successful
// call ran once and got its own reply. A call reported as not run never runs, even later. No call runs twice.
func TestErrorsTellTheTruthWhileConnectionsBreak(t *testing.T) {
	const callers, calls = 16, 200
	random := rand.New(rand.NewPCG(testSeed(t), 1))
	var mu sync.Mutex
	draw := func(n int64) int64 {
		mu.Lock()
		defer mu.Unlock()
		return random.Int64N(n)
	}
	c := newCluster(t)
	var handler countingHandler
	b := c.start(2, &handler, "127.0.0.1:0", nil)
	a := c.start(1, echoHandler, "127.0.0.1:0", func(o *transport.Options) {
		o.RedialMin, o.RedialMax = time.Millisecond, time.Millisecond
		o.Dial = func(ctx context.Context, network, addr string) (net.Conn, error) {
			nc, err := new(net.Dialer).DialContext(ctx, network, addr)
			if err != nil {
				return nil, err
			}
			broken := &fragileConn{Conn: nc}
			broken.reads.Store(draw(500_000))
			broken.writes.Store(draw(500_000))
			return broken, nil
		}
	})
	outcomes := make([][]error, callers)
	var all sync.WaitGroup
	for i := range callers {
		outcomes[i] = make([]error, calls)
		all.Go(func() {
			for n := range calls {
				outcomes[i][n] = tracedCall(t, a, i, n)
			}
		})
	}
	all.Wait()
	a.Close()
	b.Close() // no handler runs after this point
	counts := make(map[string]int)
	for i, errs := range outcomes {
		for n, err := range errs {
			ran := handler.seen[tracedBody(i, n)]
			counts[classifyOutcome(err)]++
			switch {
			case ran > 1:
				t.Errorf("call %d/%d ran %d times, error %v", i, n, ran, err)
			case err == nil && ran != 1:
				t.Errorf("call %d/%d succeeded and ran %d times", i, n, ran)
			case err != nil && transport.NotRun(err) && ran != 0:
				t.Errorf("call %d/%d ran, but its error says that it did not: %v", i, n, err)
			}
		}
	}
	t.Logf("%d links, outcomes %v", a.Stats().Dials/2, counts)
	if counts["reply"] == 0 || counts["may have run"] == 0 || counts["not run"] == 0 {
		t.Errorf("the test did not produce all three outcomes: %v", counts)
	}
}

func classifyOutcome(err error) string {
	switch {
	case err == nil:
		return "reply"
	case transport.NotRun(err):
		return "not run"
	default:
		return "may have run"
	}
}

// tracedBody returns a request body that identifies its call. Every twentieth body is large.
func tracedBody(caller, n int) string {
	size := 100
	if n%20 == 0 {
		size = 100_000
	}
	return fmt.Sprintf("%d/%d/%s", caller, n, strings.Repeat("x", size))
}

func tracedCall(t *testing.T, a transport.Transport, caller, n int) error {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), testTimeout)
	defer cancel()
	body := tracedBody(caller, n)
	reply, err := a.Call(ctx, 2, 1, []byte(body))
	if err == nil && string(reply) != body {
		t.Errorf("call %d/%d got a reply of %d bytes that is not its own", caller, n, len(reply))
	}
	if ctx.Err() != nil {
		t.Errorf("call %d/%d hung until its deadline: %v", caller, n, err)
	}
	return err
}
