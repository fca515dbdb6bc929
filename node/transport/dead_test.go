package transport_test

import (
	"errors"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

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
	if !errors.Is(err, transport.ErrLost) || transport.NotRun(err) || !strings.Contains(err.Error(), "nothing heard") {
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
	const calls = 1000 // these finish quickly unless they wait for a handshake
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
		if !errors.Is(err, transport.ErrLost) || !strings.Contains(err.Error(), "no more bytes") {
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
	const pings = 100 // per direction and lane, which takes one second
	eventually(t, func() bool { return b.Stats().BytesIn > 2*pings*transport.FrameOverhead })
	if dials := a.Stats().Dials; dials != 2 || a.Stats().Connections != 2 {
		t.Errorf("%d dials, %d connections", dials, a.Stats().Connections)
	}
}
