package redis

import (
	"bufio"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"math/big"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/auth/audit"
	"github.com/starling-kv/starling/internal/netio/tlsport"
	"github.com/starling-kv/starling/internal/redis/command"
)

// remoteConn is a connection that appears to come from another machine.
type remoteConn struct{ net.Conn }

func (remoteConn) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.IPv4(192, 0, 2, 1), Port: 7} }

// localConn is a connection that appears to come from the loopback address.
type localConn struct{ net.Conn }

func (localConn) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 7} }

// fakeAccess holds the access tokens and permissions of a test server.
type fakeAccess struct {
	mu      sync.Mutex
	table   access.Table
	hearing access.SyncState
	// syncAfter, if positive, is the number of reads of the table after which it is synchronized.
	syncAfter int
}

func (c *fakeAccess) snapshot() (access.Table, access.SyncState) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.syncAfter--; c.syncAfter == 0 {
		c.hearing = access.Synced
	}
	return c.table, c.hearing
}

func (c *fakeAccess) setAuthentication(closed bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.table, c.hearing = c.table.Set(closed, 1, time.Now()), access.Synced
}

// addToken creates a token with the given grant, unless it exists.
func (c *fakeAccess) addToken(t *testing.T, text string, g access.Grant) {
	t.Helper()
	c.mu.Lock()
	defer c.mu.Unlock()
	hash := access.HashOf([]byte(text))
	if _, exists := c.table.Get(hash); exists {
		return
	}
	next, err := c.table.Create(hash, access.NameOf(text), g, time.Now())
	if err != nil {
		t.Fatal(err)
	}
	c.table = next
}

func newTestServer(t *testing.T, auth *fakeAccess) *Server {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	template := &x509.Certificate{SerialNumber: big.NewInt(1)}
	signed, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		t.Fatal(err)
	}
	settings, err := (Settings{Listen: "127.0.0.1:0"}).WithDefaults(coordinator.Defaults{N: 1})
	if err != nil {
		t.Fatal(err)
	}
	s := New(Options{
		Settings: settings, MaxValue: 1 << 20, Hub: NewHub(), Properties: fixedBuckets{}, Log: zap.NewNop(), Audit: audit.New(zap.NewNop()),
		Gate: access.NewGate(access.Config{Table: auth.snapshot, Admin: func(token string) bool { return token == "sa_x" }, Now: time.Now}),
		TLS:  tlsport.New(&tls.Config{Certificates: []tls.Certificate{{Certificate: [][]byte{signed}, PrivateKey: key}}}),
	})
	t.Cleanup(func() {
		if err := s.Close(t.Context()); err != nil {
			t.Log(err)
		}
	})
	return s
}

// roundTrip sends one line and returns the first line of the reply, or "closed" if the connection fails.
func roundTrip(t *testing.T, c net.Conn, line string) string {
	t.Helper()
	if _, err := io.WriteString(c, line+"\r\n"); err != nil {
		return "closed"
	}
	got, err := bufio.NewReader(c).ReadString('\n')
	if err != nil {
		return "closed"
	}
	return strings.TrimSpace(got)
}

// largeCommand exceeds the size limit for unauthenticated clients.
var largeCommand = fmt.Sprintf("*2\r\n$4\r\nECHO\r\n$%d\r\n%s",
	unauthenticatedMaxArgBytes+1, strings.Repeat("x", unauthenticatedMaxArgBytes+1))

// Turning authentication on or off affects existing connections in the same way as new ones.
func TestAuthenticationChangesApplyToOpenConnections(t *testing.T) {
	auth := new(fakeAccess)
	auth.setAuthentication(true)
	s := newTestServer(t, auth)
	join := func(from func(net.Conn) net.Conn) net.Conn {
		clientEnd, serverEnd := net.Pipe()
		s.acceptClient(from(serverEnd))
		return clientEnd
	}
	local := join(func(c net.Conn) net.Conn { return localConn{c} })
	remote := tls.Client(join(func(c net.Conn) net.Conn { return remoteConn{c} }), &tls.Config{InsecureSkipVerify: true})
	for _, step := range []struct {
		auth       net.Conn
		line, want string
	}{
		{local, "PING", "-NOAUTH "},
		{remote, "PING", "-NOAUTH "},
		{remote, "AUTH wrong", "-WRONGPASS "},
		{remote, "AUTH sa_x", "+OK"},
		{remote, "PING", "+PONG"},
	} {
		if got := roundTrip(t, step.auth, step.line); !strings.HasPrefix(got, step.want) {
			t.Errorf("with authentication on, %s = %s, want %s", step.line, got, step.want)
		}
	}
	auth.setAuthentication(false)
	if got := roundTrip(t, local, "PING"); got != "+PONG" {
		t.Errorf("with authentication off, local PING = %s, want PONG", got)
	}
	plain := join(func(c net.Conn) net.Conn { return remoteConn{c} })
	if got := roundTrip(t, plain, "PING"); got != "+PONG" {
		t.Errorf("in an open cluster, remote PING = %s, want PONG", got)
	}
	auth.setAuthentication(true)
	if got := roundTrip(t, plain, "PING"); !strings.HasPrefix(got, "-DENIED ") {
		t.Errorf("with authentication on again, remote PING without TLS = %s, want DENIED", got)
	}
	if got := roundTrip(t, plain, "PING"); got != "closed" {
		t.Errorf("after DENIED, PING = %s, want a closed connection", got)
	}
	if got := roundTrip(t, local, "PING"); !strings.HasPrefix(got, "-NOAUTH ") {
		t.Errorf("with authentication on again, PING = %s, want NOAUTH", got)
	}
	if got := roundTrip(t, local, largeCommand); !strings.Contains(got, "at most") {
		t.Errorf("large command without authentication = %s, want a size error", got)
	}
}

func TestOtherMachinesNeedTokenByDefault(t *testing.T) {
	auth := &fakeAccess{hearing: access.Synced}
	auth.addToken(t, "st_reader", access.Grant{Role: access.Read})
	s := newTestServer(t, auth)
	join := func() net.Conn {
		clientEnd, serverEnd := net.Pipe()
		s.acceptClient(remoteConn{serverEnd})
		return clientEnd
	}
	if got := roundTrip(t, join(), "PING"); !strings.HasPrefix(got, "-DENIED ") || !strings.Contains(got, "starling access open") {
		t.Errorf("PING without TLS = %s, want DENIED with a remedy", got)
	}
	remote := tls.Client(join(), &tls.Config{InsecureSkipVerify: true})
	for _, step := range [][2]string{
		{"PING", "-NOAUTH "},
		{"AUTH wrong", "-WRONGPASS "},
		{"AUTH st_reader", "+OK"},
		{"PING", "+PONG"},
		{"FLUSHALL", "-NOPERM "},
		{"RESET", "+RESET"},
		{"PING", "-NOAUTH "},
	} {
		if got := roundTrip(t, remote, step[0]); !strings.HasPrefix(got, step[1]) {
			t.Errorf("%s = %s, want %s", step[0], got, step[1])
		}
	}
}

// Until a starting node has loaded the access tokens, it replies with LOADING, so that clients retry.
func TestLoadingUntilAccessTableIsKnown(t *testing.T) {
	auth := new(fakeAccess)
	s := newTestServer(t, auth)
	clientEnd, serverEnd := net.Pipe()
	s.acceptClient(localConn{serverEnd})
	for _, line := range []string{"PING", "HELLO", "HELLO 3", "AUTH sa_y", largeCommand} {
		if got := roundTrip(t, clientEnd, line); !strings.HasPrefix(got, "-LOADING ") {
			t.Errorf("%.10s = %s, want LOADING", line, got)
		}
	}
	// Commands such as SELECT and MULTI must succeed while the node is loading, because a pipelining client
	// relies on their effect on its later commands.
	for _, c := range []struct{ line, want string }{
		{"SELECT 0", "+OK"}, {"MULTI", "+OK"}, {"DISCARD", "+OK"}, {"MULTI", "+OK"}, {"SET a 1", "-LOADING "}, {"EXEC", "-EXECABORT "},
	} {
		if got := roundTrip(t, clientEnd, c.line); !strings.HasPrefix(got, c.want) {
			t.Errorf("%s = %s, want %s", c.line, got, c.want)
		}
	}
	auth.setAuthentication(false)
	if got := roundTrip(t, clientEnd, "PING"); got != "+PONG" {
		t.Errorf("after the access table is loaded, PING = %s, want PONG", got)
	}
}

// A node may finish loading at any point of a command. Without authentication, the command must then succeed or get
// LOADING, because clients do not retry other errors. SELECT must succeed, or later writes would go to the wrong database.
func TestLoadingEndsDuringCommand(t *testing.T) {
	for _, line := range []string{"PING", "HELLO", "SELECT 0", "MULTI", largeCommand} {
		for reads := 1; reads <= 30; reads++ {
			clientEnd, serverEnd := net.Pipe()
			newTestServer(t, &fakeAccess{syncAfter: reads}).acceptClient(localConn{serverEnd})
			got := roundTrip(t, clientEnd, line)
			_ = clientEnd.Close()
			mayRetry := strings.HasPrefix(got, "-LOADING ") && line != "SELECT 0" && line != "MULTI"
			if got == "closed" || strings.HasPrefix(got, "-") && !mayRetry {
				t.Errorf("loaded at read %d of the access table: %.10q = %.60s", reads, line, got)
			}
		}
	}
}

// forAnyToken lists the commands that any valid token may run. They reveal nothing about keys and change
// nothing for other clients. The list deliberately repeats the command table, so that each new command needs
// a conscious decision.
var forAnyToken = []string{
	"client|caching", "client|getredir", "client|tracking", "client|trackinginfo", // each invalidation checks the token
	"acl|cat", "acl|whoami", "acl|help", "client|getname", "client|id", "client|help", "client|info", "client|no-evict", "client|no-touch",
	"client|reply", "client|setinfo", "client|setname", "command", "command|count", "command|docs", "command|getkeys", "command|info",
	"command|list", "command|help", "config|get", "config|resetstat", "config|set", "config|help", "discard", "echo", "exec",
	"function|flush", "function|list", "function|help", "info", "memory|help", "module|list", "module|help", "multi", "object|help",
	"ping", "role", "script|kill", "select", "slowlog|get", "slowlog|len", "slowlog|help",
	"time", "unwatch", "wait", "xgroup|help", "xinfo|help", "client|no-cluster", "asking", "readonly", "readwrite",
	"cluster|info", "cluster|keyslot", "cluster|myid", "cluster|nodes", "cluster|shards", "cluster|slots", "cluster|help",
	"sentinel|get-master-addr-by-name", "sentinel|master", "sentinel|masters", "sentinel|myid", "sentinel|replicas",
	"sentinel|sentinels", "sentinel|slaves", "sentinel|ckquorum", "sentinel|help",
}

// Each command requires the role that matches its flags, in the bucket of the connection.
func TestCommandPermissions(t *testing.T) {
	auth := new(fakeAccess)
	auth.setAuthentication(true)
	s := newTestServer(t, auth)
	grants := []access.Grant{
		{Role: access.Read},
		{Role: access.Write},
		{Role: access.Admin},
		{Role: access.Metrics},
		{Role: access.Write, Buckets: []string{s.Buckets[0]}},
		{Role: access.Admin, Buckets: []string{"elsewhere"}},
	}
	each := func(name string, cmd *command.Spec) {
		need, bucket := access.Read, s.Buckets[0]
		switch {
		case cmd.Flags&command.NoAuth != 0:
			need = access.None
		case cmd.Flags&command.Admin != 0:
			need, bucket = access.Admin, ""
		case cmd.Flags&command.NeedsWriteAll != 0:
			need, bucket = access.Write, ""
		case cmd.Flags&(command.Writes|command.NeedsWrite) != 0:
			need = access.Write
		case cmd.Flags&(command.Reads|command.PubSub|command.NeedsRead) != 0:
		case slices.Contains(forAnyToken, name):
			need = access.Any
		default:
			t.Errorf("%s: give the command a flag that implies a role, or add it to forAnyToken", name)
		}
		if cmd.Keys != (command.KeySpec{}) && need != access.Read && need != access.Write {
			t.Errorf("%s has keys, but requires neither read nor write access", name)
		}
		for i, g := range grants {
			text := access.NewText([access.RandomBytes]byte{byte(i)})
			auth.addToken(t, text, g)
			c := &client{server: s, raw: localConn{}, bucket: s.Buckets[0], visitor: s.Gate.NewSession()}
			c.visitor.SetToken([]byte(text))
			if err := newTestCall(c, []byte(name)).authorizeCommand(cmd, c.bucket); (err == nil) != g.Allows(need, bucket) {
				t.Errorf("%s with grant %v: unexpected authorization result %v", name, g, err)
			}
		}
	}
	for _, f := range listAllFamilies() {
		for _, cmd := range f.Commands {
			if cmd.Run != nil {
				each(cmd.Name, &cmd)
			}
			for _, sub := range cmd.Subcommands {
				each(cmd.Name+"|"+sub.Name, &sub)
			}
		}
	}
}
