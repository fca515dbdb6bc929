package api

import (
	"context"
	"errors"
	"net"
	"os"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/auth/audit"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
)

func TestOptionsRefused(t *testing.T) {
	good := Options{
		KV: new(fakeKV), Watch: fixedEvents(nil), Clock: kv.NewClock(time.Now), Inspector: &fakeInspector{}, Repairs: &fakeRepairs{},
		Rebalancer: &fakeRebalancer{},
		Backups:    &fakeBackups{}, Buckets: &fakeBuckets{}, Keyring: noKeyring, Registry: prometheus.NewRegistry(), Log: zap.NewNop(),
		Timeout: time.Minute, Audit: audit.New(zap.NewNop()), Overview: &fakeOverview{},
	}
	withAccess(new(fakeAccess))(&good)
	for message, change := range map[string]func(*Options){
		"KV is not set":         func(o *Options) { o.KV = nil },
		"Watch is not set":      func(o *Options) { o.Watch = nil },
		"Clock is not set":      func(o *Options) { o.Clock = nil },
		"Inspector is not set":  func(o *Options) { o.Inspector = nil },
		"Repairs is not set":    func(o *Options) { o.Repairs = nil },
		"Backups is not set":    func(o *Options) { o.Backups = nil },
		"Buckets is not set":    func(o *Options) { o.Buckets = nil },
		"Overview is not set":   func(o *Options) { o.Overview = nil },
		"Access, Gate or":       func(o *Options) { o.Gate = nil },
		"Keyring is not set":    func(o *Options) { o.Keyring = nil },
		"Registry is not set":   func(o *Options) { o.Registry = nil },
		"Log is not set":        func(o *Options) { o.Log = nil },
		"Timeout is not set":    func(o *Options) { o.Timeout = 0 },
		"limit is negative":     func(o *Options) { o.Limits.MinRate = -1 },
		"set it to 67108864":    func(o *Options) { o.Limits = httpd.Limits{ValueBytes: 32 << 20, HeldBytes: 48 << 20} },
		"only the scheme, host": func(o *Options) { o.Web.Origins = []string{"https://shop.example.com/"} },
		"without scheme":        func(o *Options) { o.Web.AllowedHosts = []string{"http://db"} },
		"set it to 16777216":    func(o *Options) { o.Limits = httpd.Limits{ValueBytes: 1, HeldBytes: 2} },
	} {
		o := good
		change(&o)
		if _, err := New(o); err == nil || !strings.Contains(err.Error(), message) {
			t.Errorf("%v, want %q", err, message)
		}
	}
	if _, err := New(good); err != nil {
		t.Error(err)
	}
	if _, err := New(good); err == nil {
		t.Error("the same metrics were registered twice")
	}
}

// blockingKV is a KV whose requests block until release is closed, or until their context or timeout ends.
type blockingKV struct {
	memoryItems

	entered chan struct{}
	release chan struct{}
}

func newBlocking() *blockingKV {
	return &blockingKV{entered: make(chan struct{}, 100), release: make(chan struct{})}
}

func (b *blockingKV) wait(ctx context.Context, timeout time.Duration) error {
	if timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, timeout)
		defer cancel()
	}
	b.entered <- struct{}{}
	select {
	case <-b.release:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (b *blockingKV) Get(ctx context.Context, g coordinator.Get) (coordinator.GetResult, error) {
	return readResult(newValue(1, "milk")), b.wait(ctx, g.Timeout)
}

func (b *blockingKV) Put(ctx context.Context, p coordinator.Put) (coordinator.PutResult, error) {
	return coordinator.PutResult{Siblings: 1}, b.wait(ctx, p.Timeout)
}

func TestCloseDrains(t *testing.T) {
	store := newBlocking()
	n := startServer(t, store)
	idle, used, active := n.dial(), n.dial(), n.dial()
	used.send(formatRequest("GET", "/livez"))
	used.readResponse("GET")
	active.send(formatRequest("GET", "/kv/b/k"))
	<-store.entered

	closed := make(chan error)
	go func() { closed <- n.Close(context.Background()) }()
	idle.expectClosed()
	used.expectClosed()
	if _, err := net.Dial("tcp", n.data); !errors.Is(err, syscall.ECONNREFUSED) {
		t.Error("still listening: ", err)
	}
	select {
	case err := <-closed:
		t.Error("Close did not wait for the request in flight: ", err)
	default:
	}
	close(store.release)
	if a := active.readResponse("GET"); a.status != 200 || !a.Close || a.body != "milk" {
		t.Errorf("%d close=%v %q", a.status, a.Close, a.body)
	}
	active.expectClosed()
	if err := <-closed; err != nil {
		t.Error(err)
	}
	if err := n.Close(context.Background()); err != nil {
		t.Error("second Close: ", err)
	}
}

func TestCloseIsBounded(t *testing.T) {
	store := newBlocking()
	n := startServer(t, store)
	w := n.dial()
	w.send(formatRequest("PUT", "/kv/b/k", "Content-Length: 0"))
	<-store.entered
	ctx, cancel := context.WithCancelCause(context.Background())
	late := errors.New("no more time")
	cancel(late)
	var closers sync.WaitGroup
	for range 3 {
		closers.Go(func() {
			if err := n.Close(ctx); !errors.Is(err, late) && err != nil {
				t.Error(err)
			}
		})
	}
	closers.Wait()
	if _, err := w.in.ReadByte(); err == nil {
		t.Error("got a response after Close had given up")
	}
}

func TestServeAfterClose(t *testing.T) {
	n := startServer(t, new(fakeKV))
	if err := n.Close(context.Background()); err != nil {
		t.Fatal(err)
	}
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	if err := n.Serve(ln); err != nil {
		t.Error(err)
	}
	if _, err := ln.Accept(); !errors.Is(err, net.ErrClosed) {
		t.Error("the listener was left open")
	}
}

// failingListener is a listener whose Accept returns the errors that are queued in errs.
type failingListener struct {
	net.Listener

	errs chan error
}

func (l *failingListener) Accept() (net.Conn, error) {
	select {
	case err := <-l.errs:
		return nil, err
	default:
		return l.Listener.Accept()
	}
}

func TestAcceptErrors(t *testing.T) {
	n := startServer(t, new(fakeKV))
	inner, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	ln := &failingListener{inner, make(chan error, 3)}
	ln.errs <- syscall.EMFILE
	ln.errs <- syscall.EMFILE
	served := make(chan error)
	go func() { served <- n.Serve(ln) }()
	if a := do(t, inner.Addr().String(), "GET", "/livez", ""); a.status != 200 {
		t.Errorf("after running out of files: %d", a.status)
	}
	ln.errs <- errBroken
	dial(t, inner.Addr().String()) // unblocks the pending Accept
	if err := <-served; !errors.Is(err, errBroken) {
		t.Error(err)
	}
}

func TestTimeoutReachesTheCoordinator(t *testing.T) {
	n := startServer(t, newBlocking())
	a := n.do("PUT", "/kv/b/k?timeout=20ms", "x")
	if e := a.decodeError(t); a.status != 504 || e.Code != kv.CodeTimeout || e.Outcome != kv.Unknown {
		t.Errorf("%d %+v", a.status, e)
	}
}

// The error for a small timeout without a unit points out that the number means milliseconds.
func TestTimeoutWithoutUnit(t *testing.T) {
	n := startServer(t, newBlocking())
	for timeout, hint := range map[string]string{"5": "the timeout was 5 ms: write timeout=5s for seconds", "5ms": "", "61": ""} {
		for _, method := range []string{"GET", "PUT"} {
			e := n.do(method, "/kv/b/k?timeout="+timeout, "").decodeError(t)
			if _, suffix, _ := strings.Cut(e.Message, "; "); e.Code != kv.CodeTimeout || suffix != hint {
				t.Errorf("%s %s: %s: %s", method, timeout, e.Code, e.Message)
			}
		}
	}
}

// A timeout without a unit, such as timeout=3, means milliseconds. If it makes a request miss its quorum, the
// error message must suggest timeout=3s.
func TestTimeoutWithoutUnitOnQuorumFailure(t *testing.T) {
	unreached := &kv.Error{Code: kv.CodeQuorumUnreached, Message: "1 of 2", Outcome: kv.NotApplied}
	n := startServer(t, &fakeKV{
		put: func(context.Context, coordinator.Put) (coordinator.PutResult, error) {
			return coordinator.PutResult{}, unreached
		},
		list: func(context.Context, coordinator.List) (coordinator.ListResult, error) {
			return coordinator.ListResult{}, unreached
		},
	})
	const hint = "1 of 2; the timeout was 3 ms: write timeout=3s for seconds"
	for _, request := range []struct{ method, target, want string }{
		{"PUT", "/kv/b/k?ttl=1m&timeout=3", hint},
		{"GET", "/kv/b?timeout=3", hint},
		{"PUT", "/kv/b/k?timeout=3s", "1 of 2"},
		{"PUT", "/kv/b/k", "1 of 2"},
	} {
		if e := n.do(request.method, request.target, "").decodeError(t); e.Message != request.want {
			t.Errorf("%s %s: %s", request.method, request.target, e.Message)
		}
	}
}

// A request that waits too long because of the concurrency limit is refused before its body is read, and the
// connection stays usable.
func TestRequestsAreBounded(t *testing.T) {
	store := newBlocking()
	n := startServer(t, store, withLimits(httpd.Limits{Requests: 2}))
	busy := []*rawClient{n.dial(), n.dial()}
	for _, w := range busy {
		w.send(formatRequest("GET", "/kv/b/k"))
		<-store.entered
	}
	w := n.dial()
	for method, text := range map[string]string{
		"GET":    formatRequest("GET", "/kv/b/k"),
		"PUT":    formatRequest("PUT", "/kv/b/k?timeout=10ms", "Content-Length: 4") + "milk",
		"DELETE": formatRequest("DELETE", "/kv/b/k?overwrite=true&timeout=10ms"),
	} {
		w.send(text)
		a := w.readResponse(method)
		if e := a.decodeError(t); a.status != 503 || e.Code != kv.CodeOverloaded || a.Header.Get("Retry-After") != "1" || a.Close {
			t.Errorf("%s: %d %+v close=%v", method, a.status, e, a.Close)
		}
	}
	w.send(formatRequest("PUT", "/kv/b/k?timeout=10ms", "Content-Length: 1000", "Expect: 100-continue"))
	if a := w.readResponse("PUT"); a.status != 503 {
		t.Errorf("got %d, want 503 instead of a request for the body", a.status)
	}
	if a := n.do("GET", "/livez", ""); a.status != 200 {
		t.Errorf("livez: %d", a.status)
	}
	close(store.release)
	for _, w := range busy {
		if a := w.readResponse("GET"); a.status != 200 {
			t.Errorf("%d %s", a.status, a.body)
		}
	}
	if a := n.do("GET", "/kv/b/k", ""); a.status != 200 {
		t.Errorf("afterwards: %d", a.status)
	}
}

// With a concurrency limit of one and a short timeout, each of many requests either succeeds or is refused.
// The cleanup of startServer checks that no request still counts against the limit.
func TestConcurrencyLimitOfOne(t *testing.T) {
	store := &lastWriteKV{values: map[kv.Key]string{}}
	n := startServer(t, store, withLimits(httpd.Limits{Requests: 1}))
	var done, refused atomic.Int64
	var clients sync.WaitGroup
	for i := range 20 {
		w := n.dial()
		clients.Go(func() {
			for range 50 {
				w.send(formatRequest("PUT", "/kv/b/"+strconv.Itoa(i)+"?timeout=1ms", "Content-Length: 4") + "milk")
				switch a := w.readResponse("PUT"); a.status {
				case 204:
					done.Add(1)
				case 503:
					refused.Add(1)
				default:
					t.Errorf("%d %q", a.status, a.body)
				}
			}
		})
	}
	clients.Wait()
	t.Logf("%d succeeded, %d refused", done.Load(), refused.Load())
	if done.Load() == 0 {
		t.Error("no request succeeded")
	}
}

func TestConnectionsAreBounded(t *testing.T) {
	n := startServer(t, new(fakeKV), withLimits(httpd.Limits{Connections: 2}))
	first, second := n.dial(), n.dial()
	for _, w := range []*rawClient{first, second} {
		// Send a request first, because the server may evict a connection that has not sent an authorized
		// one.
		w.send(formatRequest("GET", "/kv/b/k"))
		w.readResponse("GET")
	}
	third := n.dial()
	third.send(formatRequest("GET", "/kv/b/k"))
	a := third.readResponse("GET")
	if e := a.decodeError(t); a.status != 503 || e.Code != kv.CodeOverloaded || a.Header.Get("Retry-After") != "1" {
		t.Errorf("%d %+v", a.status, e)
	}
	third.expectClosed()
	operator := dial(t, n.admin)
	operator.send(formatRequest("GET", "/livez"))
	if a := operator.readResponse("GET"); a.status != 200 {
		t.Errorf("the admin port is affected by the data port's limit: %d", a.status)
	}
	first.send(formatRequest("GET", "/livez", "Connection: close"))
	first.readResponse("GET")
	first.expectClosed()
	n.waitFor("a free connection slot", func() bool {
		w := n.dial()
		defer w.Close()
		_, err := w.Write([]byte(formatRequest("GET", "/kv/b/k")))
		a, errRead := w.tryReadResponse("GET")
		return err == nil && errRead == nil && a.status == 200
	})
}

// Clients are refused when file descriptors run short, but the admin port still accepts connections.
func TestClientsLeaveFiles(t *testing.T) {
	probe, err := os.Open(os.DevNull)
	if err != nil {
		t.Fatal(err)
	}
	most := int(probe.Fd())
	_ = probe.Close()
	n := startServer(t, new(fakeKV), withLimits(httpd.Limits{Files: most}))
	a := n.dial().readResponse("GET")
	if e := a.decodeError(t); a.status != 503 || e.Code != kv.CodeOverloaded {
		t.Errorf("%d %+v", a.status, e)
	}
	operator := dial(t, n.admin)
	operator.send(formatRequest("GET", "/livez"))
	if a := operator.readResponse("GET"); a.status != 200 {
		t.Errorf("admin port: %d", a.status)
	}
}

// waitFor polls a condition until it is true, and fails the test after 20 seconds.
func (n *testServer) waitFor(what string, holds func() bool) {
	n.t.Helper()
	for deadline := time.Now().Add(20 * time.Second); !holds(); runtime.Gosched() {
		if time.Now().After(deadline) {
			n.t.Fatal("timed out waiting for ", what)
		}
	}
}

func TestExpectContinue(t *testing.T) {
	store := new(fakeKV)
	n := startServer(t, store)
	w := n.dial()
	for range 2 {
		w.send(formatRequest("PUT", "/kv/b/k", "Content-Length: 4", "Expect: 100-continue"))
		if line, _ := w.in.ReadString('\n'); line != "HTTP/1.1 100 Continue\r\n" {
			t.Fatalf("%q", line)
		}
		if line, _ := w.in.ReadString('\n'); line != "\r\n" {
			t.Fatalf("%q", line)
		}
		w.send("milk")
		if a := w.readResponse("PUT"); a.status != 204 {
			t.Errorf("%d %s", a.status, a.body)
		}
	}
	// A client that sends the body without waiting gets no "100 Continue".
	w.send(formatRequest("PUT", "/kv/b/k", "Content-Length: 4", "Expect: 100-continue") + "milk")
	if a := w.readResponse("PUT"); a.status != 204 {
		t.Errorf("%d %s", a.status, a.body)
	}
	if len(store.puts) != 3 {
		t.Errorf("%d puts", len(store.puts))
	}
	// A request that is refused because of its headers gets no "100 Continue".
	w.send(formatRequest("PUT", "/kv/b/k", "Content-Length: 99999999", "Expect: 100-continue"))
	if a := w.readResponse("PUT"); a.status != 413 || !a.Close {
		t.Errorf("%d close=%v", a.status, a.Close)
	}
	w.expectClosed()
}

// A client that is refused while it is still sending a large body can read the error response.
func TestResponseArrivesBeforeReset(t *testing.T) {
	n := startServer(t, new(fakeKV), withLimits(httpd.Limits{ValueBytes: 1000}))
	for range 20 {
		w := n.dial()
		w.send(formatRequest("PUT", "/kv/b/k", "Transfer-Encoding: chunked") + "40000\r\n" + strings.Repeat("x", 0x40000))
		if a := w.readResponse("PUT"); a.status != 413 {
			t.Fatalf("%d", a.status)
		}
	}
	// Many clients send the whole request before they read anything.
	w, body := n.dial(), strings.Repeat("x", 20<<20)
	w.send(formatRequest("PUT", "/kv/b/k", "Content-Length: "+strconv.Itoa(len(body))) + body)
	if a := w.readResponse("PUT"); a.status != 413 {
		t.Errorf("%d", a.status)
	}
}

// Pipelined requests get their responses in order.
func TestPipelinedRequests(t *testing.T) {
	n := startServer(t, &lastWriteKV{values: map[kv.Key]string{}})
	w := n.dial()
	go func() {
		for i := range 200 {
			body := strings.Repeat("x", i*50)
			put := formatRequest("PUT", "/kv/b/k", "Content-Length: "+strconv.Itoa(len(body))) + body
			_, _ = w.Write([]byte(put + formatRequest("GET", "/kv/b/k")))
		}
	}()
	for i := range 200 {
		if a := w.readResponse("PUT"); a.status != 204 {
			t.Fatalf("%d: %d %s", i, a.status, a.body)
		}
		if a := w.readResponse("GET"); len(a.body) != i*50 {
			t.Fatalf("%d: %d bytes", i, len(a.body))
		}
	}
}

// TestLoad runs many concurrent clients, to expose data races and leaks.
func TestLoad(t *testing.T) {
	n := startServer(t, &lastWriteKV{values: map[kv.Key]string{}})
	var clients sync.WaitGroup
	for i := range 20 {
		w := n.dial()
		key := "/kv/b/" + strconv.Itoa(i)
		clients.Go(func() {
			for j := range 50 {
				body := strings.Repeat(strconv.Itoa(j%10), j*200)
				w.send(formatRequest("PUT", key, "Content-Length: "+strconv.Itoa(len(body))) + body)
				w.readResponse("PUT")
				w.send(formatRequest("GET", key))
				if a := w.readResponse("GET"); a.body != body {
					t.Errorf("client %d: got %d bytes, want %d", i, len(a.body), len(body))
				}
			}
		})
	}
	clients.Wait()
}
