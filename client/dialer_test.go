package client

import (
	"bufio"
	"bytes"
	"context"
	"crypto/x509"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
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
	net.Conn // left nil, because only the methods defined below are called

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
			t.Skip(err) // skip the test on a system that has only one loopback address
		}
		s := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { writeValue(w, says) }))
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

// If another server takes over a discovered address, the client sends it no data.
func TestReusedAddress(t *testing.T) {
	const meant = `{"cluster_id":"c","node":"n1"}`
	tests := []struct {
		name   string
		result string // the server's response when the client asks which node it is
		once   bool   // whether the server closes the connection after that response
		served bool
	}{
		{"the node", meant, false, true},
		{"the node, with a longer response", `{"cluster_id":"c","node":"n1","layout":{"partitions":[["n1"]]}}`, false, true},
		{"another node of the cluster", `{"cluster_id":"c","node":"n2"}`, false, false},
		{"same name in another cluster", `{"cluster_id":"d","node":"n1"}`, false, false},
		{"a node that is in no cluster", `{"cluster_id":"","node":"n1"}`, false, false},
		{"another server", "<html>", false, false},
		{"server closes the connection", meant, true, false},
	}
	for i := range 2 * len(tests) {
		tt, scheme := tests[i/2], []string{schemePlain, schemeSecure}[i%2]
		t.Run(tt.name+" by "+scheme, func(t *testing.T) {
			var requests atomic.Int32
			s := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				w.Header().Set("Content-Type", typeJSON)
				if r.URL.Path != rosterPath {
					requests.Add(1)
					writeValue(w, "")
					return
				}
				if tt.once {
					w.Header().Set("Connection", "close")
				}
				_, _ = fmt.Fprint(w, tt.result)
			}))
			defer s.Close()
			cfg, given := Config{Discovery: DiscoveryOff}, closedPortURL(t)
			if scheme == schemePlain {
				s.Start()
			} else {
				s.StartTLS()
				cfg.Roots = x509.NewCertPool()
				cfg.Roots.AddCert(s.Certificate())
				given = strings.Replace(given, schemePlain, schemeSecure, 1)
			}
			c := newTestClient(t, cfg, given)
			e := node{cluster: "c", name: "n1", host: s.Listener.Addr().String()}.toEndpoint(scheme)
			req := request{method: http.MethodPut, timeout: 10 * time.Second}
			_, err := c.sendWithTimeout(t.Context(), e, &req)
			if served := requests.Load() == 1; served != tt.served || served != (err == nil) || !served && !isDialError(err) {
				t.Errorf("%d requests arrived, %v", requests.Load(), err)
			}
		})
	}
}

// Ordinary requests, and those that verify a discovered node's identity, must both carry the client's current
// access token.
func TestToken(t *testing.T) {
	var mu sync.Mutex
	shown := map[string]string{}
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		mu.Lock()
		defer mu.Unlock()
		shown[r.URL.Path] = r.Header.Get("Authorization")
		w.WriteHeader(http.StatusUnauthorized)
	}))
	defer s.Close()
	c := newTestClient(t, Config{Token: "st_1", Discovery: DiscoveryOff, Attempts: 1}, s.URL)
	for _, want := range []string{"Bearer st_1", "Bearer st_2", ""} {
		if _, err := c.Get(t.Context(), key, Read{}); err == nil {
			t.Fatal("Get succeeded, want status 401")
		}
		c.http.CloseIdleConnections() // force a new connection, which triggers an identity check
		learnt := node{cluster: "c", name: "n", host: s.Listener.Addr().String()}.toEndpoint(schemePlain)
		if _, err := c.sendWithTimeout(t.Context(), learnt, &request{method: http.MethodGet, timeout: time.Minute}); err == nil {
			t.Fatal("an unidentified server was accepted as a node")
		}
		mu.Lock()
		for path, got := range shown {
			if got != want {
				t.Errorf("the request for %s has Authorization %q, want %q", path, got, want)
			}
		}
		if len(shown) != 2 {
			t.Errorf("requests were %v, want two paths", shown)
		}
		mu.Unlock()
		c.SetToken(map[string]string{"Bearer st_1": "st_2"}[want])
	}
}

// remoteConn is a connection that appears to lead to another machine.
type remoteConn struct{ net.Conn }

func (remoteConn) LocalAddr() net.Addr { return &net.TCPAddr{IP: net.IPv4(192, 0, 2, 1)} }

func (remoteConn) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.IPv4(192, 0, 2, 2)} }

// When the client verifies a node's identity, it must not send its access token over plain HTTP to another
// machine, which may have taken over the node's address.
func TestNoTokenBeforeIdentityCheck(t *testing.T) {
	here, there := net.Pipe()
	defer here.Close()
	shown := make(chan string, 1)
	go func() {
		defer there.Close()
		defer close(shown)
		if r, err := http.ReadRequest(bufio.NewReader(there)); err == nil {
			shown <- r.Header.Get("Authorization")
		}
	}()
	token := new(bearer.Token)
	token.Set("st_1")
	if err := (node{cluster: "c", name: "n", host: "192.0.2.2:80"}).verifyIdentity(t.Context(), remoteConn{here}, token); err == nil {
		t.Error("an unidentified server was accepted as a node")
	}
	if got, asked := <-shown; got != "" || !asked {
		t.Errorf("the server received Authorization %q, want a request without it", got)
	}
}
