package api

import (
	"bufio"
	"bytes"
	"context"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/schema"
)

// constantKV is a KV that returns fixed results at almost no cost.
type constantKV struct {
	memoryItems

	got coordinator.GetResult
}

func (r *constantKV) Get(context.Context, coordinator.Get) (coordinator.GetResult, error) {
	return r.got, nil
}

func (r *constantKV) Put(context.Context, coordinator.Put) (coordinator.PutResult, error) {
	return coordinator.PutResult{Token: newToken(7, 9), Siblings: 1, Acked: []string{"n1", "n2"}}, nil
}

// BenchmarkServer measures requests over loopback on many concurrent connections. The client allocates
// nothing, so all reported allocations are the server's.
func BenchmarkServer(b *testing.B) {
	sealed := testKeyring().Seal(newToken(7, 9), "b", "key:0123456789")
	for _, c := range []struct{ name, request string }{
		{"get", formatRequest("GET", "/kv/b/key:0123456789")},
		{"get with options", formatRequest("GET", "/kv/b/key:0123456789?n=3&r=2&timeout=500ms", schema.HeaderContext+": "+sealed)},
		{"put 100 B", formatRequest("PUT", "/kv/b/key:0123456789", "Content-Length: 100") + strings.Repeat("x", 100)},
		{"put 1 MiB", formatRequest("PUT", "/kv/b/key:0123456789", "Content-Length: 1048576") + strings.Repeat("x", 1<<20)},
		{"livez", formatRequest("GET", "/livez")},
	} {
		b.Run(c.name, func(b *testing.B) {
			addr := startBenchServer(b)
			b.SetParallelism(8)
			b.ReportAllocs()
			b.RunParallel(func(pb *testing.PB) {
				conn, err := net.Dial("tcp", addr)
				if err != nil {
					b.Error(err)
					return
				}
				defer conn.Close()
				in := bufio.NewReader(conn)
				sent := []byte(c.request)
				for pb.Next() {
					if err := roundTrip(conn, in, sent); err != nil {
						b.Error(err)
						return
					}
				}
			})
		})
	}
}

// BenchmarkExchange measures the server's own cost of one request, without sockets or concurrent requests.
func BenchmarkExchange(b *testing.B) {
	sealed := testKeyring().Seal(newToken(7, 9), "b", "key:0123456789")
	usual := []string{"User-Agent: Go-http-client/1.1", "Accept-Encoding: gzip"}
	for _, c := range []struct{ name, request string }{
		{"get", formatRequest("GET", "/kv/b/key:0123456789", usual...)},
		{"get with a token", formatRequest("GET", "/kv/b/key:0123456789", append(usual, "Authorization: Bearer "+tokenText(0))...)},
		{"get with options", formatRequest("GET", "/kv/b/key:0123456789?n=3&r=2&timeout=500ms",
			append(usual, schema.HeaderContext+": "+sealed)...)},
		{"put 100 B", formatRequest("PUT", "/kv/b/key:0123456789", append(usual, "Content-Length: 100")...) + strings.Repeat("x", 100)},
	} {
		b.Run(c.name, func(b *testing.B) {
			table := new(fakeAccess)
			s := newServer(b, &constantKV{got: readResult(newValue(1, strings.Repeat("v", 100)))}, withAccess(table))
			if strings.Contains(c.request, tokenText(0)) {
				table.requireTokens()
			}
			client := &repeatingConn{request: []byte(c.request), left: b.N, closed: make(chan struct{})}
			b.ReportAllocs()
			b.ResetTimer()
			s.server.ServeConn(client, httpd.DataPort, false)
			<-client.closed
			if client.responses != b.N {
				b.Errorf("%d responses to %d requests", client.responses, b.N)
			}
		})
	}
}

// repeatingConn is an in-memory connection whose client sends the same request a given number of times.
type repeatingConn struct {
	net.Conn // nil; only the overridden methods are called

	request         []byte
	left, responses int
	closed          chan struct{}
}

func (r *repeatingConn) Read(b []byte) (int, error) {
	if r.left == 0 {
		return 0, io.EOF
	}
	r.left--
	return copy(b, r.request), nil
}

func (r *repeatingConn) Write(b []byte) (int, error) {
	r.responses++
	return len(b), nil
}

func (r *repeatingConn) Close() error { close(r.closed); return nil }

func (*repeatingConn) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)} }

func (r *repeatingConn) LocalAddr() net.Addr { return r.RemoteAddr() }

func (*repeatingConn) SetDeadline(time.Time) error { return nil }

func (*repeatingConn) SetReadDeadline(time.Time) error { return nil }

func (*repeatingConn) SetWriteDeadline(time.Time) error { return nil }

func startBenchServer(b *testing.B) string {
	b.Helper()
	s := newServer(b, &constantKV{got: readResult(newValue(1, strings.Repeat("v", 100)))})
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		b.Fatal(err)
	}
	served := make(chan error)
	go func() { served <- s.Serve(ln) }()
	b.Cleanup(func() {
		if err := s.Close(context.Background()); err != nil {
			b.Error(err)
		}
		if err := <-served; err != nil {
			b.Error(err)
		}
	})
	return ln.Addr().String()
}

// roundTrip sends a request and discards its response.
func roundTrip(conn net.Conn, in *bufio.Reader, sent []byte) error {
	if _, err := conn.Write(sent); err != nil {
		return err
	}
	length := 0
	for {
		line, err := in.ReadSlice('\n')
		if err != nil {
			return err
		}
		if digits, ok := bytes.CutPrefix(line, []byte("Content-Length: ")); ok {
			for _, d := range bytes.TrimSpace(digits) {
				length = 10*length + int(d-'0')
			}
		}
		if len(line) == len("\r\n") {
			_, err := in.Discard(length)
			return err
		}
	}
}
