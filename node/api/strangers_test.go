package api

import (
	"bufio"
	"context"
	"net"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/node/api/httpd"
)

// addressedConn is a connection with the given source and destination IP addresses.
type addressedConn struct {
	net.Conn

	from, to string
}

func (c addressedConn) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.ParseIP(c.from), Port: 7} }

func (c addressedConn) LocalAddr() net.Addr { return &net.TCPAddr{IP: net.ParseIP(c.to), Port: 8701} }

func connectFrom(t *testing.T, s *Server, port httpd.Port, from, to string) *rawClient {
	t.Helper()
	here, there := net.Pipe()
	s.server.ServeConn(addressedConn{there, from, to}, port, false)
	t.Cleanup(func() { _ = here.Close() })
	return &rawClient{Conn: here, t: t, in: bufio.NewReader(here)}
}

func (w *rawClient) get(target string, fields ...string) response {
	w.send(formatRequest("GET", target, fields...))
	return w.readResponse("GET")
}

func TestOnlyOwnMachineNeedsNoToken(t *testing.T) {
	table := new(fakeAccess)
	s := newServer(t, new(fakeKV), withAccess(table))
	defer s.Close(t.Context())
	for _, isOpen := range []bool{false, true} {
		for _, c := range []struct {
			from, to, field string
			status          int
		}{
			{"127.0.0.1", "127.0.0.1", "X-Nothing: 1", 200},
			{"::1", "::1", "X-Nothing: 1", 200},
			{"192.0.2.1", "192.0.2.1", "X-Nothing: 1", 200},
			{"192.0.2.9", "192.0.2.1", "X-Nothing: 1", 403},
			{"192.0.2.9", "192.0.2.1", "X-Forwarded-For: 127.0.0.1", 403},
			{"10.0.2.100", "10.0.2.100", "X-Nothing: 1", 401}, // the port forwarder of a rootless container
			{"127.0.0.1", "127.0.0.1", "Forwarded: for=127.0.0.1", 401},
			{"127.0.0.1", "127.0.0.1", "x-forwarded-for:", 401},
			{"127.0.0.1", "127.0.0.1", "X-Forwarded-Proto: https", 401},
			{"127.0.0.1", "127.0.0.1", "X-Real-IP: 192.0.2.9", 401},
			{"127.0.0.1", "127.0.0.1", "Via: 1.1 proxy", 401},
		} {
			if isOpen {
				c.status = 200
			}
			for port, target := range map[httpd.Port]string{httpd.DataPort: "/kv/b/k", httpd.AdminPort: "/metrics"} {
				w := connectFrom(t, s, port, c.from, c.to)
				if a := w.get(target, c.field); a.status != c.status || a.status != 200 && !strings.Contains(a.body, "starling access open") {
					t.Errorf("open %t, %s, %+v: got %d %.200s", isOpen, target, c, a.status, a.body)
				}
				if a := w.get("/livez", c.field); a.status != 200 {
					t.Errorf("open %t, %+v: the probe got %d", isOpen, c, a.status)
				}
			}
		}
		if _, err := table.Set(t.Context(), false); err != nil {
			t.Fatal(err)
		}
	}
}

// By default, a remote client's token grants only its role. Each request on a connection counts as local or remote by itself.
func TestProxiedRequestsAreAuthorized(t *testing.T) {
	const proxied = "Forwarded: proto=https"
	n := startServer(t, new(fakeKV), withAccess(new(fakeAccess)))
	reader, w := "Authorization: Bearer "+tokenText(0), n.dial()
	for i, c := range []struct {
		fields []string
		status int
	}{{nil, 200}, {[]string{proxied}, 401}, {[]string{proxied, reader}, 200}, {[]string{proxied}, 401}, {nil, 200}} {
		if a := w.get("/kv/b/k", c.fields...); a.status != c.status {
			t.Errorf("request %d: got %d, want %d", i, a.status, c.status)
		}
	}
	if a := n.do("POST", "/batch", `{"requests": [{"put": "b/k", "value": ""}]}`, proxied, reader); !strings.Contains(a.body, "lacks_role") {
		t.Errorf("a write with a read token: %d %s", a.status, a.body)
	}
	w.send("GET /v1/kv/b/k HTTP/1.0\r\nHost: 127.0.0.1:8701\r\nConnection: close\r\n\r\n")
	if a := w.readResponse("GET"); a.status != 401 {
		t.Errorf("a request as an unconfigured nginx sends it: got %d, want 401", a.status)
	}
}

// skipEmptyWrites makes a [net.Pipe] behave like a socket, on which an empty write does not wait for the reader.
type skipEmptyWrites struct{ net.Conn }

func (c skipEmptyWrites) Write(b []byte) (int, error) {
	if len(b) == 0 {
		return 0, nil
	}
	return c.Conn.Write(b)
}

// A remote client must not become a local one by having its request forwarded to another node.
func TestForwardingKeepsClientRemote(t *testing.T) {
	var s *Server
	s = newServer(t, new(fakeKV), withAccess(new(fakeAccess)), func(o *Options) {
		o.Reach = func(context.Context, string) (net.Conn, error) {
			here, there := net.Pipe()
			s.server.ServeConn(there, httpd.AdminPort, true)
			return skipEmptyWrites{here}, nil
		}
	})
	defer s.Close(t.Context())
	w := connectFrom(t, s, httpd.AdminPort, "127.0.0.1", "127.0.0.1")
	if a := w.get("/node/n2/metrics"); a.status != 200 {
		t.Errorf("a local client: got %d %s", a.status, a.body)
	}
	if a := w.get("/node/n2/metrics", "Via: 1.1 proxy", "Authorization: Bearer "+tokenText(0)); a.status != 403 {
		t.Errorf("a remote client without the role %v: got %d", access.Metrics, a.status)
	}
}

// A new node may be joining an open cluster, so its refusal must be one that clients retry.
func TestUnsyncedNodeDefersRemoteClients(t *testing.T) {
	s := newServer(t, new(fakeKV), withAccess(&fakeAccess{unsynced: true}))
	defer s.Close(t.Context())
	if a := connectFrom(t, s, httpd.DataPort, "192.0.2.9", "192.0.2.1").get("/kv/b/k"); a.status != 503 {
		t.Errorf("got %d %s, want 503", a.status, a.body)
	}
}
