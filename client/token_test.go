package client

import (
	"bufio"
	"net"
	"net/http"
	"net/http/httptest"
	"sync"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/auth/bearer"
)

// Both ordinary requests and identity checks carry the client's current token.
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
		if _, err := c.sendWithTimeout(t.Context(), learnt, request{method: http.MethodGet, timeout: time.Minute}); err == nil {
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

func (remoteConn) LocalAddr() net.Addr  { return &net.TCPAddr{IP: net.IPv4(192, 0, 2, 1)} }
func (remoteConn) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.IPv4(192, 0, 2, 2)} }

// The identity check sends no token over plain HTTP to another machine, which may have taken over a node's
// address.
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
