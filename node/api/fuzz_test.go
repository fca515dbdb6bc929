package api

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
)

// replayConn is an in-memory connection whose client has sent all its bytes and closed its side.
type replayConn struct {
	net.Conn

	sent   io.Reader
	got    bytes.Buffer
	closed chan struct{}
}

// replayRequests sends the bytes to a port of the server, and returns the responses once the server has
// closed the connection.
func replayRequests(s *Server, p httpd.Port, sent []byte) []byte {
	wire := &replayConn{sent: bytes.NewReader(sent), closed: make(chan struct{})}
	s.server.ServeConn(wire, p, false)
	<-wire.closed
	return wire.got.Bytes()
}

func (t *replayConn) Read(b []byte) (int, error) { return t.sent.Read(b) }

func (t *replayConn) Write(b []byte) (int, error) { return t.got.Write(b) }

func (t *replayConn) Close() error { close(t.closed); return nil }

func (t *replayConn) SetDeadline(time.Time) error { return nil }

func (t *replayConn) SetReadDeadline(time.Time) error { return nil }

func (t *replayConn) SetWriteDeadline(time.Time) error { return nil }

func (t *replayConn) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.IPv6loopback} }

func (t *replayConn) LocalAddr() net.Addr { return &net.TCPAddr{} }

// validatingKV is a KV that fails the test if it receives a request that the API should have refused.
type validatingKV struct {
	memoryItems

	t *testing.T
}

func (v *validatingKV) checkRequest(key kv.Key, o coordinator.Options) {
	if err := key.Validate(); err != nil {
		v.t.Errorf("the invalid key %q reached the store: %v", key, err)
	}
	if o.N < 0 || o.N > kv.MaxN || o.Timeout < 0 || o.Timeout > coordinator.MaxTimeout {
		v.t.Errorf("the invalid options %+v reached the store", o)
	}
}

func (v *validatingKV) Get(_ context.Context, g coordinator.Get) (coordinator.GetResult, error) {
	v.checkRequest(g.Key, g.Options)
	return readResult(newValue(1, "milk"), newValue(2, "bread")), nil
}

func (v *validatingKV) List(_ context.Context, l coordinator.List) (coordinator.ListResult, error) {
	if l.Limit < 0 || l.Limit > coordinator.MaxList {
		v.t.Errorf("the invalid limit %d reached the store", l.Limit)
	}
	return coordinator.ListResult{}, nil
}

func (v *validatingKV) Put(_ context.Context, p coordinator.Put) (coordinator.PutResult, error) {
	v.checkRequest(p.Key, p.Options)
	if len(p.Value) > 4<<20 {
		v.t.Errorf("a value of %d bytes reached the store", len(p.Value))
	}
	return coordinator.PutResult{Token: newToken(1, 1), Siblings: 1}, nil
}

// FuzzConnection sends arbitrary bytes to the server. All responses must be valid HTTP, none may be an
// internal error, and no invalid request may reach the store.
func FuzzConnection(f *testing.F) {
	for _, c := range smugglingCases {
		if len(c.sent) < 1000 {
			f.Add([]byte(c.sent))
		}
	}
	f.Add([]byte(formatRequest("PUT", "/kv/b/%00?n=3&w=2&timeout=1s", "Content-Length: 2", "X-Starling-Meta-A: b", `If-Match: "x"`) + "hi" +
		formatRequest("GET", "/kv/b/k", "Accept: application/json") + formatRequest("HEAD", "/cluster")))
	f.Add([]byte(formatRequest("HEAD", "/kv/b/k") + "0\r\n\r\n"))
	store := new(validatingKV)
	s := newServer(f, store)
	f.Fuzz(func(t *testing.T, sent []byte) {
		store.t = t
		answers := replayRequests(s, httpd.DataPort, sent)
		if s.server.Usage().HeldBytes != 0 || s.server.Usage().Requests != 0 {
			t.Error("memory or a request slot was not released")
		}
		checkResponses(t, answers)
	})
}

// checkResponses checks that b is a sequence of HTTP responses without server errors. It does not know the
// requests, so it stops at a response that may belong to a HEAD.
func checkResponses(t *testing.T, b []byte) {
	t.Helper()
	r := bufio.NewReader(bytes.NewReader(b))
	for {
		if _, err := r.Peek(1); err != nil {
			return
		}
		resp, err := http.ReadResponse(r, &http.Request{Method: http.MethodGet})
		if err != nil {
			t.Fatalf("%v in %q", err, b)
		}
		if resp.StatusCode >= http.StatusInternalServerError && resp.StatusCode != http.StatusHTTPVersionNotSupported {
			t.Fatalf("got status %d: %q", resp.StatusCode, b)
		}
		if next, _ := r.Peek(len("HTTP/")); resp.ContentLength < 0 && string(next) == "HTTP/" {
			continue // a chunked response to a HEAD has no chunks
		}
		body, err := io.ReadAll(resp.Body)
		_ = resp.Body.Close()
		if errors.Is(err, io.ErrUnexpectedEOF) || strings.HasPrefix(string(body), "HTTP/1.1 ") || bytes.Contains(body, []byte("\nHTTP/1.1 ")) {
			return
		}
		if err != nil {
			t.Fatalf("%v in %q", err, b)
		}
	}
}

// FuzzRoutes sends arbitrary queries and bodies to the routes. No response may be an internal error.
func FuzzRoutes(f *testing.F) {
	type entrance struct{ method, path string }
	var all []entrance
	store := new(validatingKV)
	s := newServer(f, store)
	// Skip the routes that block, contact other nodes, or turn authentication on.
	waiting := []string{"/watch/", "/debug/pprof/", "/node/", "/dev", "/dev/", "/access"}
	for _, r := range s.routes {
		for _, v := range r.Methods {
			if v.Name == "HEAD" || slices.Contains(waiting, r.Path) {
				continue
			}
			path, query, _ := strings.Cut(validTarget(r.Path, v.Name), "?")
			f.Add(uint8(len(all)), query, validBody(r.Path, v.Name))
			if v.Name == "GET" || r.Path == "/buckets/" {
				f.Add(uint8(len(all)), "limit=2&from=1&to=5&after=a&prefix=a&by=score&reverse=true", "")
				f.Add(uint8(len(all)), "", `{"n": 3, "w": "quorum", "conflicts": "last_write_wins", "ttl": "1h", "home": true}`)
			}
			all = append(all, entrance{v.Name, path})
		}
	}
	f.Fuzz(func(t *testing.T, route uint8, query, body string) {
		if strings.ContainsAny(query, " \r\n") {
			return // Skip the input, because these bytes would break the request line. FuzzConnection tests malformed requests.
		}
		store.t, store.items, store.requests = t, nil, nil
		e := all[int(route)%len(all)]
		head := formatRequest(e.method, e.path+"?"+query, adminHeader, fmt.Sprintf("Content-Length: %d", len(body)))
		checkResponses(t, replayRequests(s, httpd.AdminPort, []byte(head+body)))
	})
}
