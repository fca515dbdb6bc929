package client

import (
	"bytes"
	"context"
	"crypto/x509"
	"encoding/binary"
	"errors"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/internal/auth/bearer"
)

// fakeDNS is a DNS server that resolves every name to one address. It is unreachable while that address is
// nil.
type fakeDNS struct {
	address atomic.Pointer[net.IP]
	queries atomic.Int32
}

func (n *fakeDNS) dial(context.Context, string, string) (net.Conn, error) {
	n.queries.Add(1)
	ip := n.address.Load()
	if ip == nil {
		return nil, errors.New("the DNS server is unreachable")
	}
	return &lookupConn{ip: *ip}, nil
}

// lookupConn is a fake connection that responds to DNS queries in the TCP format.
type lookupConn struct {
	net.Conn // nil; only the methods defined below are called

	ip     net.IP
	answer bytes.Buffer
}

func (*lookupConn) SetDeadline(time.Time) error { return nil }

func (*lookupConn) Close() error { return nil }

func (c *lookupConn) Read(p []byte) (int, error) { return c.answer.Read(p) }

func (c *lookupConn) Write(p []byte) (int, error) {
	query := p[2:] // skip the length prefix
	end := 12
	for query[end] != 0 {
		end += int(query[end]) + 1
	}
	end += 5 // skip the final empty label, the type and the class
	reply := append([]byte{query[0], query[1], 0x81, 0x80, 0, 1, 0, 0, 0, 0, 0, 0}, query[12:end]...)
	if query[end-3] == 1 { // a query for an IPv4 address
		reply[7] = 1
		reply = append(append(reply, 0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4), c.ip.To4()...)
	}
	c.answer.Write(append(binary.BigEndian.AppendUint16(nil, uint16(len(reply))), reply...))
	return len(p), nil
}

// The client keeps working when a node moves to another address, as containers do, and when DNS then fails.
func TestAddressChangeAndDNSFailure(t *testing.T) {
	serve := func(address, says string) *httptest.Server {
		l, err := net.Listen("tcp", address)
		if err != nil {
			t.Skip(err) // this system has only one loopback address
		}
		s := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { _, _ = w.Write([]byte(says)) }))
		_ = s.Listener.Close()
		s.Listener = l
		s.Start()
		t.Cleanup(s.Close)
		return s
	}
	old := serve("127.0.0.1:0", "old")
	_, port, err := net.SplitHostPort(old.Listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	moved := serve("127.0.0.2:"+port, "moved")

	server, dialer := &fakeDNS{}, newDialer(nil, new(bearer.Token))
	transport := newTransport(dialer)
	dialer.Resolver = &net.Resolver{PreferGo: true, Dial: server.dial}
	c := newTestClient(t, Config{Transport: transport}, "node.test.:"+port)
	reads := func(want string) {
		t.Helper()
		o, err := c.Get(t.Context(), key, Read{})
		if err != nil || string(o.Siblings[0].Data) != want {
			t.Fatalf("read %+v, %v; want %s", o.Siblings, err, want)
		}
	}
	at := func(s *httptest.Server) *net.IP {
		host, _, _ := net.SplitHostPort(s.Listener.Addr().String())
		ip := net.ParseIP(host)
		return &ip
	}
	server.address.Store(at(old))
	reads("old")
	server.address.Store(at(moved))
	old.Close()
	reads("moved")

	server.address.Store(nil)
	c.Close()
	reads("moved")
	asked := server.queries.Load()
	c.Close()
	reads("moved")
	if server.queries.Load() != asked {
		t.Error("the name was resolved again right after a DNS failure, although its last address works")
	}
	moved.Close()
	once := newTestClient(t, Config{Transport: transport, Attempts: 1}, "node.test.:"+port)
	if _, err := once.Get(t.Context(), key, Read{}); !isDialError(err) {
		t.Errorf("without a server: got %v, want a dial error", err)
	}
}

// A timeout closes the idle connections, because they may lead to the same dead machine and would make other
// requests hang.
func TestTimeoutClosesIdleConnections(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, tr := newScriptedClient(t, step{status: 503}, step{err: errRefused}, step{hang: true}, step{status: 200})
		if _, err := c.Get(t.Context(), key, Read{}); err != nil || tr.closed != 1 {
			t.Errorf("%v; idle connections were closed %d times, want once", err, tr.closed)
		}
	})
}

// The client sends no request to a server with an untrusted certificate.
func TestUntrustedNode(t *testing.T) {
	s := httptest.NewTLSServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { t.Error("the server received a request") }))
	defer s.Close()
	s.Config.ErrorLog = log.New(io.Discard, "", 0)
	for name, roots := range map[string]*x509.CertPool{"system roots": nil, "another cluster's CA": x509.NewCertPool()} {
		t.Run(name, func(t *testing.T) {
			_, err := newTestClient(t, Config{Roots: roots, Attempts: 1}, s.URL).Get(t.Context(), key, Read{})
			if !isDialError(err) || !strings.Contains(err.Error(), "starling ca") {
				t.Errorf("error %v", err)
			}
		})
	}
}
