package client

import (
	"bytes"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/iotest"
	"time"
)

// greetingCounter is a listener that counts the greetings on its connections.
type greetingCounter struct {
	net.Listener

	connections, greetings atomic.Int32
}

type watchedConn struct {
	net.Conn

	greetings *atomic.Int32
	tail      []byte // the end of the earlier reads, because net/http may read the first byte of a request separately
}

func (l *greetingCounter) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	l.connections.Add(1)
	return &watchedConn{Conn: conn, greetings: &l.greetings}, nil
}

func (c *watchedConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	c.tail = append(c.tail, b[:n]...)
	c.greetings.Add(int32(bytes.Count(c.tail, []byte(greeting))))
	c.tail = c.tail[max(0, len(c.tail)-len(greeting)+1):]
	return n, err
}

// startHTTPServer starts a server that knows only HTTP, like a proxy.
func startHTTPServer(t *testing.T, handler http.HandlerFunc) (url string, counts *greetingCounter) {
	t.Helper()
	server := httptest.NewUnstartedServer(handler)
	counts = &greetingCounter{Listener: server.Listener}
	server.Listener = counts
	server.Start()
	t.Cleanup(server.Close)
	return server.URL, counts
}

func TestWhenTheClientSendsAGreeting(t *testing.T) {
	for name, tt := range map[string]struct {
		cfg       Config
		path      string
		calls     int
		greetings int32
	}{
		"a refusal is remembered": {calls: 20, greetings: 1},
		"a single call":           {calls: 1},
		"a path":                  {calls: 20, path: "/db"},
		"a custom transport":      {calls: 20, cfg: Config{Transport: new(http.Transport)}},
	} {
		t.Run(name, func(t *testing.T) {
			url, counts := startHTTPServer(t, func(w http.ResponseWriter, _ *http.Request) { writeValue(w, "v") })
			c := newTestClient(t, tt.cfg, url+tt.path)
			s := &c.pool.given[0].sharing
			for range tt.calls {
				timeCall(t, t.Context(), c, getKey)
			}
			notBefore := awaitOpening(s)
			if got := counts.greetings.Load(); got != tt.greetings || got > 0 && time.Until(notBefore) < refusalPause/2 {
				t.Errorf("%d greetings, and the next one may follow in %v", got, time.Until(notBefore))
			}
		})
	}
}

// awaitOpening waits until no connection is being opened, and returns when the next one may be.
func awaitOpening(s *sharing) time.Time {
	for tick := time.Tick(time.Millisecond); ; <-tick {
		s.mu.Lock()
		isOpening, notBefore := s.isOpening, s.notBefore
		s.mu.Unlock()
		if !isOpening {
			return notBefore
		}
	}
}

func TestOnlyTheExpectedNodeGetsAGreeting(t *testing.T) {
	for name, want := range map[string]int32{"n": 1, "other": 0} {
		url, counts := startHTTPServer(t, func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Content-Type", typeJSON)
			_, _ = fmt.Fprintf(w, `{"cluster_id":"c","node":%q}`, name)
		})
		c := newTestClient(t, Config{Discovery: DiscoveryOff}, url)
		runSharedConn(t.Context(), c.dialer, discoveredEndpoint(strings.TrimPrefix(url, "http://")))
		if got := counts.greetings.Load(); got != want {
			t.Errorf("node %s has received %d greetings, want %d", name, got, want)
		}
	}
}

func TestManyCallersReuseOrdinaryConnections(t *testing.T) {
	const callers = 500
	var arrived sync.WaitGroup
	url, counts := startHTTPServer(t, func(w http.ResponseWriter, _ *http.Request) {
		arrived.Done()
		arrived.Wait()
		writeValue(w, "v")
	})
	c := newTestClient(t, Config{Discovery: DiscoveryOff}, url+"/db")
	for range 3 {
		var running sync.WaitGroup
		arrived.Add(callers)
		for range callers {
			running.Go(func() {
				if _, err := c.Get(t.Context(), key, Read{Timeout: time.Minute}); err != nil {
					t.Error(err)
				}
			})
		}
		running.Wait()
	}
	// net/http may dial a few more, because it returns a connection to its pool only after the caller has continued.
	if got := counts.connections.Load(); got > callers*3/2 {
		t.Errorf("%d callers have opened %d connections", callers, got)
	}
}

func TestReadBodyIgnoresAWrongLength(t *testing.T) {
	for _, expected := range []int64{-1, 0, 4, 5, 6} {
		if body, err := readBody(iotest.OneByteReader(strings.NewReader("value")), expected); err != nil || string(body) != "value" {
			t.Errorf("with the length %d: %q, %v", expected, body, err)
		}
	}
	if _, err := readBody(iotest.ErrReader(io.ErrUnexpectedEOF), 5); err == nil {
		t.Error("a truncated body was accepted")
	}
}
