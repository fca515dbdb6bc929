package api

import (
	"bufio"
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"runtime"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
)

const shortTimeout = 50 * time.Millisecond

// shortTimeouts sets limits that a stalled client reaches quickly.
var shortTimeouts = withLimits(httpd.Limits{IdleTimeout: shortTimeout, HeadTimeout: shortTimeout, Grace: shortTimeout, MinRate: 100 << 20})

func TestSlowHead(t *testing.T) {
	n := startServer(t, new(fakeKV), shortTimeouts)
	for _, sent := range []string{"G", "GET /v1/kv/b/k HTTP/1.1\r\nHo", "GET / HTTP/1.1\r\nX: " + strings.Repeat("x", 3*headBuffer)} {
		w := n.dial()
		w.send(sent)
		if a := w.readResponse("GET"); a.status != 408 || a.decodeError(t).Code != "too_slow" {
			t.Errorf("%d %s", a.status, a.body)
		}
		w.expectClosed()
	}
}

func TestSlowBody(t *testing.T) {
	store := new(fakeKV)
	n := startServer(t, store, shortTimeouts)
	for name, sent := range map[string]string{
		"no bytes":      formatRequest("PUT", "/kv/b/k", "Content-Length: 100"),
		"one byte":      formatRequest("PUT", "/kv/b/k", "Content-Length: 100") + "x",
		"much":          formatRequest("PUT", "/kv/b/k", "Content-Length: 1000000") + strings.Repeat("x", 999_999),
		"in chunks":     formatRequest("PUT", "/kv/b/k", "Transfer-Encoding: chunked") + "5\r\nhel",
		"no last chunk": formatRequest("PUT", "/kv/b/k", "Transfer-Encoding: chunked") + "5\r\nhello\r\n",
		"no final line": formatRequest("PUT", "/kv/b/k", "Transfer-Encoding: chunked") + "5\r\nhello\r\n0\r\n",
	} {
		w := n.dial()
		w.send(sent)
		if a := w.readResponse("PUT"); a.status != 408 || a.decodeError(t).Outcome != kv.NotApplied {
			t.Errorf("%s: %d %s", name, a.status, a.body)
		}
		w.expectClosed()
	}
	if len(store.puts) > 0 {
		t.Error("half a body was stored")
	}
}

func TestIdle(t *testing.T) {
	n := startServer(t, new(fakeKV), shortTimeouts)
	n.dial().expectClosed()
	w := n.dial()
	w.send(formatRequest("GET", "/livez"))
	w.readResponse("GET")
	w.expectClosed()
}

// A client that does not read its response is disconnected, and the memory of the response is released.
func TestSlowReader(t *testing.T) {
	big := readResult(newValue(1, strings.Repeat("x", 8<<20)))
	n := startServer(t, fixedReadKV(big), withLimits(httpd.Limits{Grace: shortTimeout, MinRate: 1 << 30}))
	w := n.dial()
	w.send(formatRequest("GET", "/kv/b/k"))
	n.waitFor("the response to begin", func() bool { return n.server.Usage().HeldBytes > 0 })
	n.waitFor("the server to disconnect the client", func() bool { return n.server.Usage().HeldBytes == 0 })
	if _, err := io.Copy(io.Discard, w.in); err == nil {
		if a, _ := w.tryReadResponse("GET"); len(a.body) == 8<<20 {
			t.Error("everything was sent")
		}
	}
}

// heapInUse returns the memory of live objects and stacks, in bytes.
func heapInUse() int64 {
	runtime.GC()
	runtime.GC()
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return int64(m.HeapAlloc + m.StackInuse)
}

// openConnections opens many connections and sends the same bytes on each. The returned function closes them.
func (n *testServer) openConnections(count int, sent string) (leave func()) {
	n.t.Helper()
	conns := make([]net.Conn, count)
	for i := range conns {
		c, err := net.Dial("tcp", n.data)
		if err != nil {
			n.t.Fatal(err)
		}
		conns[i] = c
		if _, err := io.WriteString(c, sent); err != nil {
			n.t.Fatal(err)
		}
	}
	return func() {
		for _, c := range conns {
			_ = c.Close()
		}
	}
}

// Three hundred clients that stall, some after announcing a large body, use little memory and do not block
// other clients.
func TestManySlowClients(t *testing.T) {
	const count = 300
	store := &fakeKV{get: func(context.Context, coordinator.Get) (coordinator.GetResult, error) {
		return readResult(newValue(1, "milk")), nil
	}}
	for _, c := range []struct {
		name, sent string
		most       int64 // memory limit in bytes per connection, for client and server together
		there      func(n *testServer) bool
	}{
		{"nothing", "", 24 << 10, nil},
		{"heads", "GET /v1/kv/b/k HTTP/1.1\r\nX: ", 24 << 10, nil},
		{"bodies", formatRequest("PUT", "/kv/b/k", "Content-Length: 4000000") + "x", 36 << 10, nil},
		{"chunks", formatRequest("PUT", "/kv/b/k", "Transfer-Encoding: chunked") + "400000\r\nx", 36 << 10, nil},
	} {
		t.Run(c.name, func(t *testing.T) {
			n := startServer(t, store)
			n.do("GET", "/kv/b/k", "")
			before := heapInUse()
			leave := n.openConnections(count, c.sent)
			defer leave()
			n.waitFor("all connections to open", func() bool { return n.server.Usage().Connections >= count })
			for range 20 {
				if a := n.do("PUT", "/kv/b/k", "bread"); a.status != 204 {
					t.Fatalf("another client: %d %s", a.status, a.body)
				}
			}
			grown := (heapInUse() - before) / count
			t.Logf("%d bytes per connection", grown)
			if grown > c.most {
				t.Errorf("%d bytes per connection, want at most %d", grown, c.most)
			}
		})
	}
}

// useStack grows the stack of its goroutine by about kib KiB.
func useStack(kib int) byte {
	var frame [1 << 10]byte
	if kib > 0 {
		frame[kib] = useStack(kib - 1)
	}
	return frame[kib/2]
}

// When a client stalls after its first request or after a refusal, the server must release the large
// goroutine stack that the request needed.
func TestStalledClientsKeepSmallStacks(t *testing.T) {
	const count = 100
	stacks := func() int64 {
		var m runtime.MemStats
		runtime.ReadMemStats(&m)
		return int64(m.StackInuse)
	}
	n := startServer(t, &fakeKV{get: func(_ context.Context, g coordinator.Get) (coordinator.GetResult, error) {
		useStack(200)
		if g.Key.Name == "refused" {
			return coordinator.GetResult{}, httpd.Overloaded("busy")
		}
		return readResult(newValue(1, "milk")), nil
	}})
	defer debug.SetGCPercent(debug.SetGCPercent(-1)) // a garbage collection would shrink the stacks
	for _, keys := range [][]string{{"k"}, {"k", "k", "refused"}} {
		before := stacks()
		for range count {
			w := n.dial()
			for _, key := range keys {
				w.send(formatRequest("GET", "/kv/b/"+key))
				w.readResponse("GET")
			}
		}
		if each := (stacks() - before) / count; each > 128<<10 {
			t.Errorf("after GET of %v, each connection keeps a stack of %d KiB", keys, each>>10)
		}
	}
}

// While uploads fill the memory budget, large requests are refused immediately and small ones succeed. Large
// ones succeed again once memory is released.
func TestHeldBytesAreBounded(t *testing.T) {
	const size = 4 << 20
	large := strings.Repeat("x", size)
	store := new(fakeKV)
	n := startServer(t, store, withLimits(httpd.Limits{ValueBytes: size, HeldBytes: 4 * size}))
	slow := []*rawClient{n.dial(), n.dial(), n.dial(), n.dial()}
	for _, w := range slow {
		w.send(formatRequest("PUT", "/kv/b/k", "Content-Length: "+strconv.Itoa(size)) + large[1:])
	}
	n.waitFor("full budget", func() bool { return n.server.Usage().HeldBytes == 4*(size-uncountedBytes) })

	a := n.do("PUT", "/kv/b/k", large)
	if e := a.decodeError(t); a.status != 503 || e.Code != kv.CodeOverloaded || e.Outcome != kv.NotApplied {
		t.Errorf("large PUT: %d %s", a.status, a.body)
	}
	if a := n.do("PUT", "/kv/b/k", "small"); a.status != 204 {
		t.Errorf("small PUT: %d %s", a.status, a.body)
	}
	store.get = fixedReadKV(readResult(newValue(1, large))).get
	if a := n.do("GET", "/kv/b/k", ""); a.status != 503 {
		t.Errorf("large GET: %d %s", a.status, a.body)
	}
	if a := n.do("GET", "/"+strings.Repeat("x", 40<<10), ""); a.status != 503 {
		t.Errorf("large head: %d %s", a.status, a.body)
	}

	slow[0].send("y")
	if a := slow[0].readResponse("PUT"); a.status != 204 {
		t.Errorf("%d %s", a.status, a.body)
	}
	n.waitFor("memory to be released", func() bool { return n.server.Usage().HeldBytes == 3*(size-uncountedBytes) })
	if a := n.do("GET", "/kv/b/k", ""); len(a.body) != size {
		t.Errorf("large GET after memory was released: %d", a.status)
	}
}

// Connections that send no request are evicted in favor of real clients, however many there are.
func TestSilentConnectionsAreEvicted(t *testing.T) {
	n := startServer(t, new(fakeKV), withLimits(httpd.Limits{Connections: 3}))
	client := n.dial()
	client.send(formatRequest("GET", "/kv/b/k"))
	if a := client.readResponse("GET"); a.status != 200 {
		t.Fatal(a.status, a.body)
	}
	crowd := make([]*rawClient, 0, 10)
	for range cap(crowd) {
		crowd = append(crowd, n.dial())
	}
	for range 2 {
		if a := n.do("GET", "/kv/b/k", "", "Connection: close"); a.status != 200 {
			t.Errorf("a new client: %d %s", a.status, a.body)
		}
	}
	crowd[0].expectClosed()
	client.send(formatRequest("GET", "/kv/b/k"))
	if a := client.readResponse("GET"); a.status != 200 {
		t.Errorf("an established client: %d %s", a.status, a.body)
	}
}

// connectToFullServer returns a server that has reached its concurrency limit, and a client of it. They are
// connected in memory, so they work in virtual time. An admitted request blocks until its timeout.
func connectToFullServer(t *testing.T) (*Server, *rawClient) {
	t.Helper()
	s := newServer(t, newBlocking(), withLimits(httpd.Limits{Requests: 1}))
	if err := s.Enter(1); err != nil {
		t.Fatal(err)
	}
	near, far := net.Pipe()
	s.server.ServeConn(addressedConn{far, "127.0.0.1", "127.0.0.1"}, httpd.DataPort, false)
	t.Cleanup(func() {
		if err := errors.Join(near.Close(), s.Close(context.WithoutCancel(t.Context()))); err != nil {
			t.Error(err)
		}
	})
	return s, &rawClient{Conn: near, t: t, in: bufio.NewReader(near)}
}

// timeGet reads a key with the given query, checks the status, and returns how long the response took.
func (w *rawClient) timeGet(query string, status int) time.Duration {
	w.t.Helper()
	began := time.Now()
	w.send(formatRequest("GET", "/kv/b/k"+query))
	if a := w.readResponse("GET"); a.status != status {
		w.t.Fatalf("got %d %s, want %d", a.status, a.body, status)
	}
	return time.Since(began)
}

// The time that a request waits at the concurrency limit is subtracted from its timeout, even if that is the
// default timeout.
func TestAdmissionWaitCountsAgainstTimeout(t *testing.T) {
	for query, timeout := range map[string]time.Duration{"": time.Minute, "?timeout=500ms": 500 * time.Millisecond} {
		synctest.Test(t, func(t *testing.T) {
			s, w := connectToFullServer(t)
			time.AfterFunc(300*time.Millisecond, func() { s.Leave(1) })
			if took := w.timeGet(query, http.StatusGatewayTimeout); took != timeout {
				t.Errorf("the request timed out after %v, want %v", took, timeout)
			}
		})
	}
}

// An overloaded server spends CPU time on every 503 response. To slow down a client that ignores Retry-After,
// the server must delay that client's 503 responses longer than usual.
func TestImpatientClientIsRefusedLessOften(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, w := connectToFullServer(t)
		expectPrompt := func(pause time.Duration, query string) {
			t.Helper()
			time.Sleep(pause)
			if took := w.timeGet(query, http.StatusServiceUnavailable); took != time.Second {
				t.Errorf("GET%s after a pause of %v was refused after %v, want a second", query, pause, took)
			}
		}
		for range 3 {
			expectPrompt(time.Second, "")
		}
		const retries = 200
		waits := make([]time.Duration, 0, retries)
		began := time.Now()
		for range retries {
			waits = append(waits, w.timeGet("", http.StatusServiceUnavailable))
		}
		if mean := time.Since(began) / retries; mean < 1600*time.Millisecond || slices.Max(waits) > 3*time.Second {
			t.Errorf("immediate retries waited %v on average and %v at most, want about 2 s and at most 3 s", mean, slices.Max(waits))
		}
		if spread := slices.Max(waits) - slices.Min(waits); spread < 900*time.Millisecond { // they are drawn from a range of one second
			t.Errorf("the waits differ by only %v, so refused clients would return together", spread)
		}
		// The server delays the 503 by at most half of the client's timeout, so that the client has time to
		// try another node.
		expectPrompt(0, "?timeout=2s")
		expectPrompt(time.Minute, "")
	})
}
