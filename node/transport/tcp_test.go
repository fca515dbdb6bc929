package transport_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"strings"
	"sync"
	"testing"
	"time"

	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"github.com/starling-kv/starling/node/transport"
)

// countingHandler echoes requests and counts how often it has seen each body.
type countingHandler struct {
	mu   sync.Mutex
	seen map[string]int
}

func (c *countingHandler) Handle(_ context.Context, req *transport.Request) {
	c.mu.Lock()
	if c.seen == nil {
		c.seen = make(map[string]int)
	}
	c.seen[string(req.Body)]++
	c.mu.Unlock()
	req.Reply(req.Body)
}

func (c *countingHandler) total() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	n := 0
	for _, seen := range c.seen {
		n += seen
	}
	return n
}

// dialAuthenticated returns a raw socket that has completed the handshake with b as node 1.
func dialAuthenticated(t *testing.T, c *cluster, b *transport.TCP, link uint64, lane uint8) net.Conn {
	t.Helper()
	nc := dialRaw(t, b)
	if err := transport.RawDial(nc, c.hello(1), clusterSecret, 2, link, lane); err != nil {
		t.Fatal(err)
	}
	return nc
}

func requestFrame(body string) []byte {
	return transport.RawFrame{Kind: transport.RawRequest, Method: 1, ID: 1, Budget: 1e6, Body: []byte(body)}.Encode()
}

// A corrupt frame is never delivered to the handler, and it ends its connection.
func TestDamagedFramesDeliverNothing(t *testing.T) {
	c := newCluster(t)
	var handler countingHandler
	b := c.start(2, &handler, "127.0.0.1:0", nil)
	whole := requestFrame("damaged")
	streams := make([][]byte, 0, 2*len(whole))
	for i := range whole {
		flipped := bytes.Clone(whole)
		flipped[i] ^= 1 << (i % 8)
		streams = append(streams, flipped)
	}
	streams = append(streams,
		[]byte("arbitrary garbage that is long enough to look like a frame"),
		[]byte("\xff\xff\xff\xff"),
		transport.RawFrame{Kind: 99}.Encode(),
		transport.RawFrame{Kind: transport.RawReply, ID: 1}.Encode(),
	)
	for i, stream := range streams {
		nc := dialAuthenticated(t, c, b, uint64(i), 0)
		write(t, nc, stream)
		// If the flipped bit increased the length, the reader waits for more bytes, so end the stream.
		if half, ok := nc.(*net.TCPConn); !ok || half.CloseWrite() != nil {
			t.Fatal("cannot end the stream")
		}
		awaitClosed(t, nc)
	}
	if n := handler.total(); n != 0 {
		t.Errorf("%d requests were delivered", n)
	}
	eventually(t, func() bool { return b.Stats().CorruptFrames >= uint64(len(streams)-8) })
}

func TestTruncatedFramesDeliverNothing(t *testing.T) {
	c := newCluster(t)
	var handler countingHandler
	b := c.start(2, &handler, "127.0.0.1:0", nil)
	whole := requestFrame("truncated")
	for cut := range whole {
		nc := dialAuthenticated(t, c, b, uint64(cut), 0)
		write(t, nc, whole[:cut])
		nc.Close()
	}
	eventually(t, func() bool { return b.Stats().Connections == 0 })
	if n := handler.total(); n != 0 || b.Stats().CorruptFrames != 0 {
		t.Errorf("%d requests delivered, %d corrupt frames", n, b.Stats().CorruptFrames)
	}
}

func TestARequestIDUsedTwiceEndsTheConnection(t *testing.T) {
	c := newCluster(t)
	b := c.start(2, transport.HandlerFunc(func(context.Context, *transport.Request) {}), "127.0.0.1:0", nil)
	nc := dialAuthenticated(t, c, b, 1, 0)
	write(t, nc, append(requestFrame("once"), requestFrame("twice")...))
	awaitClosed(t, nc)
}

// A large reply must use the separate connection for large bodies (the bulk lane), so that it does not delay
// small replies. If there is no such connection, it must use the connection of the request.
func TestLargeRepliesTakeTheBulkLane(t *testing.T) {
	c := newCluster(t)
	b := c.start(2, transport.HandlerFunc(func(_ context.Context, req *transport.Request) {
		req.Reply(make([]byte, 100_000))
	}), "127.0.0.1:0", nil)
	alone := dialAuthenticated(t, c, b, 1, 0)
	write(t, alone, requestFrame(""))
	if f, err := transport.RawFrames(alone)(); err != nil || len(f.Body) != 100_000 {
		t.Fatalf("one lane: %d bytes, error %v", len(f.Body), err)
	}
	small, bulk := dialAuthenticated(t, c, b, 2, 0), dialAuthenticated(t, c, b, 2, 1)
	eventually(t, func() bool { return b.Stats().Connections == 3 })
	write(t, small, requestFrame(""))
	if f, err := transport.RawFrames(bulk)(); err != nil || len(f.Body) != 100_000 || f.ID != 1 {
		t.Fatalf("two lanes: %d bytes, error %v", len(f.Body), err)
	}
}

// startRawNode simulates node 2 on raw sockets. It completes the handshake of each connection and then passes
// the connection to the test.
func startRawNode(t *testing.T, c *cluster) <-chan net.Conn {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	c.setAddr(2, listener.Addr().String())
	lanes := make(chan net.Conn, 16)
	var serving sync.WaitGroup
	serving.Go(func() {
		for {
			nc, err := listener.Accept()
			if err != nil {
				return
			}
			if _, err := transport.RawAccept(nc, c.hello(2), clusterSecret); err != nil {
				nc.Close() // this listener has no TLS; closing makes the dialer retry without it
				continue
			}
			lanes <- nc
		}
	})
	t.Cleanup(func() {
		listener.Close()
		serving.Wait()
		close(lanes)
		for nc := range lanes {
			nc.Close()
		}
	})
	return lanes
}

func TestLargeRequestsTakeTheBulkLane(t *testing.T) {
	c := newCluster(t)
	lanes := startRawNode(t, c)
	a := c.start(1, echoHandler, "127.0.0.1:0", nil)
	ctx, cancel := context.WithTimeout(context.Background(), testTimeout)
	var calls sync.WaitGroup
	defer calls.Wait()
	defer cancel()
	for _, size := range []int{64 << 10, 64<<10 + 1} {
		calls.Go(func() { _, _ = a.Call(ctx, 2, 1, make([]byte, size)) })
	}
	for _, size := range []int{64 << 10, 64<<10 + 1} {
		nc := <-lanes // connections arrive in the order in which they were dialed
		defer nc.Close()
		if f, err := transport.RawFrames(nc)(); err != nil || len(f.Body) != size {
			t.Errorf("got %d bytes, want %d, error %v", len(f.Body), size, err)
		}
	}
}

// A node that restarts at the same address is reached within a second, even by callers that kept calling
// while it was down.
func TestARestartedPeerIsFoundAgain(t *testing.T) {
	c := newCluster(t)
	a := c.start(1, echoHandler, "127.0.0.1:0", nil)
	b := c.start(2, echoHandler, "127.0.0.1:0", nil)
	addr := b.Addr().String()
	ctx := timeoutContext(t, testTimeout)
	if _, err := a.Call(ctx, 2, 1, nil); err != nil {
		t.Fatal(err)
	}
	if err := b.Close(); err != nil {
		t.Fatal(err)
	}
	for started := time.Now(); time.Since(started) < time.Second; {
		if _, err := a.Call(ctx, 2, 1, nil); err == nil {
			t.Fatal("a closed node answered")
		}
	}
	c.start(2, echoHandler, addr, nil)
	back := time.Now()
	eventually(t, func() bool {
		_, err := a.Call(ctx, 2, 1, nil)
		return err == nil
	})
	if took := time.Since(back); took > time.Second {
		t.Errorf("found again after %v", took)
	}
	if dials := a.Stats().Dials; dials > 20 {
		t.Errorf("%d dials", dials)
	}
}

// The first call to a node behind a network partition waits for a timeout. Later calls fail immediately,
// without dialing.
func TestAnUnreachablePeer(t *testing.T) {
	c := newCluster(t)
	c.setAddr(2, "192.0.2.1:1")
	a := c.start(1, echoHandler, "127.0.0.1:0", func(o *transport.Options) {
		o.DialTimeout, o.RedialMin, o.RedialMax = 100*time.Millisecond, time.Hour, time.Hour
		o.Dial = func(ctx context.Context, _, _ string) (net.Conn, error) {
			<-ctx.Done()
			return nil, ctx.Err()
		}
	})
	_, err := a.Call(timeoutContext(t, 10*time.Millisecond), 2, 1, nil)
	if !errors.Is(err, context.DeadlineExceeded) || !transport.NotRun(err) {
		t.Errorf("call with a short deadline: %v", err)
	}
	for range 2 {
		if _, err := a.Call(timeoutContext(t, testTimeout), 2, 1, nil); !errors.Is(err, transport.ErrUnreachable) || !transport.NotRun(err) {
			t.Errorf("call: %v", err)
		}
	}
	if dials := a.Stats().Dials; dials != 1 {
		t.Errorf("%d dials", dials)
	}
	if err := a.Reachable(timeoutContext(t, testTimeout), 2); !errors.Is(err, transport.ErrUnreachable) || a.Stats().Dials != 2 {
		t.Errorf("reachable: %v, %d dials", err, a.Stats().Dials)
	}
}

func TestManyCallersShareOneLink(t *testing.T) {
	c := newCluster(t)
	a, b := c.start(1, echoHandler, "127.0.0.1:0", nil), c.start(2, echoHandler, "127.0.0.1:0", nil)
	ctx := timeoutContext(t, testTimeout)
	var all sync.WaitGroup
	for range 50 {
		all.Go(func() {
			if _, err := a.Call(ctx, 2, 1, []byte("body")); err != nil {
				t.Error(err)
			}
		})
	}
	all.Wait()
	if s := a.Stats(); s.Dials != 2 || s.Connections != 2 || s.Calls != 50 {
		t.Errorf("stats: %+v", s)
	}
	// Bytes are counted after the write returns, which can be later than the arrival of the reply.
	const sent = 50 * (transport.FrameOverhead + 4)
	eventually(t, func() bool {
		out := a.Stats().BytesOut // includes the pings that measure the round trip, which have no body
		return out > sent && (out-sent)%transport.FrameOverhead == 0 && b.Stats().BytesIn == out
	})
}

// Replies that were queued before Close still arrive.
func TestCloseFlushesReplies(t *testing.T) {
	c := newCluster(t)
	replied := make(chan struct{})
	b := c.start(2, transport.HandlerFunc(func(_ context.Context, req *transport.Request) {
		req.Reply(bytes.Repeat([]byte("x"), 1<<20))
		close(replied)
	}), "127.0.0.1:0", nil)
	a := c.start(1, echoHandler, "127.0.0.1:0", nil)
	done := make(chan error, 1)
	go func() {
		got, err := a.Call(timeoutContext(t, testTimeout), 2, 1, nil)
		if err == nil && len(got) != 1<<20 {
			err = fmt.Errorf("%d bytes", len(got))
		}
		done <- err
	}()
	<-replied
	if err := b.Close(); err != nil {
		t.Fatal(err)
	}
	if err := <-done; err != nil {
		t.Errorf("call: %v", err)
	}
}

// failingListener is a listener whose first Accept calls fail, as if the process had no file descriptors
// left.
type failingListener struct {
	net.Listener

	left int
}

func (l *failingListener) Accept() (net.Conn, error) {
	if l.left > 0 {
		l.left--
		return nil, errors.New("too many open files")
	}
	return l.Listener.Accept()
}

func TestAcceptSurvivesErrors(t *testing.T) {
	c := newCluster(t)
	core, logs := observer.New(zap.WarnLevel)
	c.start(2, echoHandler, "127.0.0.1:0", func(o *transport.Options) { o.Listener, o.Log = &failingListener{o.Listener, 3}, zap.New(core) })
	a := c.start(1, echoHandler, "127.0.0.1:0", nil)
	if err := a.Reachable(timeoutContext(t, testTimeout), 2); err != nil {
		t.Error(err)
	}
	if n := logs.FilterMessage("cannot accept connections").Len(); n != 1 {
		t.Errorf("three failures in a row were logged %d times, want once", n)
	}
}

func TestOptionsAreChecked(t *testing.T) {
	c := newCluster(t)
	for name, breakIt := range map[string]func(*transport.Options){
		"Handler": func(o *transport.Options) { o.Handler = nil },
		"secret":  func(o *transport.Options) { o.Secrets = secretsOf() },
		"name":    withHello(func(h *transport.Hello) { h.Name = strings.Repeat("n", 256) }),
	} {
		opts := c.opts
		opts.Listener, opts.Handler = &failingListener{}, echoHandler
		opts.Local = func() transport.Hello { return transport.Hello{} }
		breakIt(&opts)
		if tr, err := transport.NewTCP(opts); err == nil || !strings.Contains(err.Error(), name) {
			t.Errorf("%s: %v, %v", name, tr, err)
		}
	}
}

// A panic in a handler ends the process, so that the node cannot continue with corrupt state.
func TestAPanicEndsTheProcess(t *testing.T) {
	if os.Getenv("TRANSPORT_TEST_PANIC") != "" {
		c := newCluster(t)
		c.start(2, transport.HandlerFunc(func(context.Context, *transport.Request) { panic("handler broke") }), "127.0.0.1:0", nil)
		_, err := c.start(1, echoHandler, "127.0.0.1:0", nil).Call(timeoutContext(t, testTimeout), 2, 1, nil)
		t.Logf("survived, call: %v", err)
		return
	}
	cmd := exec.Command(os.Args[0], "-test.run=^TestAPanicEndsTheProcess$")
	cmd.Env = append(os.Environ(), "TRANSPORT_TEST_PANIC=1")
	if out, err := cmd.CombinedOutput(); err == nil || !bytes.Contains(out, []byte("handler broke")) {
		t.Errorf("error %v, output %s", err, out)
	}
}

// When a node that was down connects to this one, calls to it must skip the redial backoff, because the
// cluster may rely on that node as soon as it is ready.
func TestANodeThatConnectedIsCalledAtOnce(t *testing.T) {
	c := newCluster(t)
	a := c.start(1, echoHandler, "127.0.0.1:0", func(o *transport.Options) {
		o.RedialMin, o.RedialMax = time.Hour, time.Hour
		o.Rand = func() float64 { return 1 }
	})
	b := c.start(2, echoHandler, "127.0.0.1:0", nil)
	addr := b.Addr().String()
	if err := b.Close(); err != nil {
		t.Fatal(err)
	}
	if _, err := a.Call(timeoutContext(t, testTimeout), 2, 1, nil); !errors.Is(err, transport.ErrRefused) {
		t.Fatalf("call to a closed node: got %v, want ErrRefused", err)
	}
	b = c.start(2, echoHandler, addr, nil)
	if _, err := b.Call(timeoutContext(t, testTimeout), 1, 1, nil); err != nil {
		t.Fatal(err)
	}
	if _, err := a.Call(timeoutContext(t, testTimeout), 2, 1, nil); err != nil {
		t.Errorf("the first call after it connected: %v", err)
	}
}

// A stream carries arbitrary bytes. A node without a stream handler closes the connection.
func TestStream(t *testing.T) {
	c := newCluster(t)
	caller := c.start(1, echoHandler, "127.0.0.1:0", nil)
	taken := make(chan net.Conn, 1)
	c.start(2, echoHandler, "127.0.0.1:0", func(o *transport.Options) {
		o.Stream = func(nc net.Conn) bool {
			taken <- nc
			return true
		}
	})
	c.start(3, echoHandler, "127.0.0.1:0", nil)

	dialed, err := caller.DialStream(timeoutContext(t, 5*time.Second), 2)
	if err != nil {
		t.Fatal(err)
	}
	accepted := <-taken
	if _, err := io.WriteString(dialed, "anything"); err != nil {
		t.Fatal(err)
	}
	_ = dialed.Close()
	if got, err := io.ReadAll(accepted); err != nil || string(got) != "anything" {
		t.Errorf("%q, %v", got, err)
	}
	_ = accepted.Close()

	if dialed, err = caller.DialStream(timeoutContext(t, 5*time.Second), 3); err == nil {
		_ = dialed.SetReadDeadline(time.Now().Add(5 * time.Second))
		if _, err := dialed.Read(make([]byte, 1)); !errors.Is(err, io.EOF) {
			t.Errorf("node without a stream handler: got %v, want EOF", err)
		}
		_ = dialed.Close()
	}
	if _, err := caller.DialStream(timeoutContext(t, 5*time.Second), 4); !errors.Is(err, transport.ErrUnknownPeer) {
		t.Errorf("unknown node: got %v, want ErrUnknownPeer", err)
	}
}

func TestCallsInFlightAreBounded(t *testing.T) {
	c := newCluster(t)
	requests := make(chan *transport.Request, 10)
	c.start(2, transport.HandlerFunc(func(_ context.Context, req *transport.Request) { requests <- req }), "127.0.0.1:0", nil)
	a := c.start(1, echoHandler, "127.0.0.1:0", func(o *transport.Options) { o.MaxCalls = 2 })
	ctx := timeoutContext(t, testTimeout)
	done := make(chan error, 2)
	for range 2 {
		go func() {
			_, err := a.Call(ctx, 2, 1, nil)
			done <- err
		}()
	}
	first, second := <-requests, <-requests
	if _, err := a.Call(ctx, 2, 1, nil); !errors.Is(err, transport.ErrQueueFull) || !transport.NotRun(err) {
		t.Errorf("one call too many: %v", err)
	}
	first.Reply(nil)
	second.Reply(nil)
	for range 2 {
		if err := <-done; err != nil {
			t.Errorf("call: %v", err)
		}
	}
	if a.Stats().Refused != 1 {
		t.Errorf("%d refused", a.Stats().Refused)
	}
}

func TestQueuedBytesAreBounded(t *testing.T) {
	c := newCluster(t)
	lanes := startRawNode(t, c)
	a := c.start(1, echoHandler, "127.0.0.1:0", func(o *transport.Options) { o.MaxBody, o.MaxQueued = 1<<20, 2<<20 })
	ctx, cancel := context.WithTimeout(context.Background(), testTimeout)
	var calls sync.WaitGroup
	defer calls.Wait()
	defer cancel()
	full := make(chan struct{}, 1000)
	for range 100 {
		calls.Go(func() {
			_, err := a.Call(ctx, 2, 1, make([]byte, 1<<20))
			if errors.Is(err, transport.ErrQueueFull) && transport.NotRun(err) {
				full <- struct{}{}
			}
		})
	}
	for range 2 {
		defer (<-lanes).Close()
	}
	<-full
}

func TestServingIsBounded(t *testing.T) {
	for name, bound := range map[string]func(*transport.Options){
		"by number": func(o *transport.Options) { o.MaxServing = 2 },
		"by bytes":  func(o *transport.Options) { o.MaxBody, o.MaxQueued = 1000, 2000 },
	} {
		c := newCluster(t)
		requests := make(chan *transport.Request, 10)
		handler := transport.HandlerFunc(func(_ context.Context, req *transport.Request) { requests <- req })
		b := c.start(2, handler, "127.0.0.1:0", bound)
		a := c.start(1, echoHandler, "127.0.0.1:0", nil)
		ctx := timeoutContext(t, testTimeout)
		done := make(chan error, 3)
		for range 2 {
			go func() {
				_, err := a.Call(ctx, 2, 1, make([]byte, 900))
				done <- err
			}()
		}
		held := []*transport.Request{<-requests, <-requests}
		if _, err := a.Call(ctx, 2, 1, make([]byte, 900)); !errors.Is(err, transport.ErrBusy) || !transport.NotRun(err) {
			t.Errorf("%s: one request too many: %v", name, err)
		}
		for _, req := range held {
			req.Reply(nil)
			if err := <-done; err != nil {
				t.Errorf("%s: call: %v", name, err)
			}
		}
		go func() {
			_, err := a.Call(ctx, 2, 1, nil)
			done <- err
		}()
		(<-requests).Reply(nil)
		if err := <-done; err != nil || b.Stats().Busy != 1 {
			t.Errorf("%s: call after the others: %v, %d busy", name, err, b.Stats().Busy)
		}
	}
}

// If a caller does not read its replies, the server drops them and sends refusals instead.
func TestRepliesThatFindTheQueueFullAreDropped(t *testing.T) {
	c := newCluster(t)
	const size, calls = 60_000, 1000
	b := c.start(2, transport.HandlerFunc(func(_ context.Context, req *transport.Request) {
		req.Reply(make([]byte, size))
	}), "127.0.0.1:0", func(o *transport.Options) { o.MaxBody, o.MaxQueued = size, 1<<20 })
	nc := dialAuthenticated(t, c, b, 1, 0)
	for id := range calls {
		write(t, nc, transport.RawFrame{Kind: transport.RawRequest, ID: uint64(id), Budget: 1e9}.Encode())
	}
	eventually(t, func() bool { return b.Stats().Refused > 0 })
	next := transport.RawFrames(nc)
	replied, dropped := 0, 0
	for range calls {
		f, err := next()
		switch {
		case err != nil:
			t.Fatalf("after %d replies, %d dropped: %v", replied, dropped, err)
		case f.Kind == transport.RawReply:
			replied++
		case f.Kind == transport.RawRefuse:
			dropped++
		}
	}
	if replied == 0 || uint64(dropped) != b.Stats().Refused {
		t.Errorf("%d replies, %d dropped, %d counted", replied, dropped, b.Stats().Refused)
	}
}
