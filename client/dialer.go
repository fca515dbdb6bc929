package client

import (
	"bufio"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/internal/auth/bearer"
	"github.com/starling-kv/starling/internal/auth/secret"
)

// lookupPause is how long the dialer skips DNS for a name after a failed lookup, as long as the name's last
// known addresses still work.
const lookupPause = 10 * time.Second

// dialer connects to hosts by name. It resolves the name for every connection, because hosts can change their
// addresses. While DNS fails, it uses the last known addresses.
type dialer struct {
	net.Dialer

	tls   *tls.Config
	roots atomic.Pointer[x509.CertPool] // if set, replaces the roots in tls
	token *bearer.Token

	mu    sync.Mutex
	names map[string]lookup
}

// lookup is the cached DNS state of one host name.
type lookup struct {
	addresses []net.IPAddr // result of the last successful lookup
	failed    time.Time    // time of the last failed lookup; zero if one has succeeded since
}

func newDialer(roots *x509.CertPool, token *bearer.Token) *dialer {
	return &dialer{
		Dialer: net.Dialer{Timeout: dialTimeout}, token: token, names: map[string]lookup{},
		tls: &tls.Config{RootCAs: roots, NextProtos: []string{"http/1.1"}, ClientSessionCache: tls.NewLRUClientSessionCache(0)},
	}
}

// DialContext connects to address, which has the form host:port. If ctx names an expected node, it verifies
// that the connection leads to that node.
func (d *dialer) DialContext(ctx context.Context, network, address string) (net.Conn, error) {
	return d.dialAndVerify(ctx, network, address, d.connectTCP)
}

// DialTLSContext is like DialContext, but also performs the TLS handshake.
func (d *dialer) DialTLSContext(ctx context.Context, network, address string) (net.Conn, error) {
	return d.dialAndVerify(ctx, network, address, d.connectTLS)
}

// connectTLS connects to address and verifies that the server's certificate is valid for its host.
func (d *dialer) connectTLS(ctx context.Context, network, address string) (net.Conn, error) {
	conn, err := d.connectTCP(ctx, network, address)
	if err != nil {
		return nil, err
	}
	cfg := d.tls.Clone()
	cfg.RootCAs = cmp.Or(d.roots.Load(), cfg.RootCAs)
	cfg.ServerName, _, _ = net.SplitHostPort(address) // cannot fail: the address is valid, because the connection succeeded
	secured := tls.Client(conn, cfg)
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	if err := secured.HandshakeContext(ctx); err != nil {
		_ = conn.Close()
		return nil, &net.OpError{Op: opDial, Net: network, Addr: conn.RemoteAddr(), Err: secret.ExplainTLSError(err)}
	}
	return secured, nil
}

// dialAndVerify connects with the given dial function. If ctx names the node that is expected at the address,
// it verifies the identity of the server.
func (d *dialer) dialAndVerify(
	ctx context.Context, network, address string, dial func(ctx context.Context, network, address string) (net.Conn, error),
) (net.Conn, error) {
	conn, err := dial(ctx, network, address)
	if n, expected := expectedNode(ctx); expected && err == nil {
		if err := n.verifyIdentity(ctx, conn, d.token); err != nil {
			_ = conn.Close()
			return nil, &net.OpError{Op: opDial, Net: network, Addr: conn.RemoteAddr(), Err: err}
		}
	}
	return conn, err
}

func (d *dialer) connectTCP(ctx context.Context, network, address string) (net.Conn, error) {
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		return nil, err
	}
	last := d.lastLookup(host)
	if !last.failed.IsZero() && time.Since(last.failed) < lookupPause {
		if conn, err := d.dialLast(ctx, network, last, port); err == nil {
			return conn, nil
		}
	}
	trace := &httptrace.ClientTrace{DNSDone: func(i httptrace.DNSDoneInfo) { d.recordLookup(host, i) }}
	conn, err := d.Dialer.DialContext(httptrace.WithClientTrace(ctx, trace), network, address)
	if _, unresolved := errors.AsType[*net.DNSError](err); unresolved && len(last.addresses) > 0 {
		return d.dialLast(ctx, network, last, port)
	}
	return conn, err
}

// dialLast connects to the first of the last known addresses that accepts the connection.
func (d *dialer) dialLast(ctx context.Context, network string, last lookup, port string) (net.Conn, error) {
	var failed error
	for _, a := range last.addresses {
		conn, err := d.Dialer.DialContext(ctx, network, net.JoinHostPort(a.String(), port))
		if err == nil {
			return conn, nil
		}
		failed = err
	}
	return nil, failed
}

func (d *dialer) lastLookup(host string) lookup {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.names[host]
}

// resolvesTo reports whether the first argument's host name resolved to the second argument's address in the
// last DNS lookup. Both arguments have the form host:port.
func (d *dialer) resolvesTo(from, to string) bool {
	host, port, err := net.SplitHostPort(from)
	return err == nil && slices.ContainsFunc(d.lastLookup(host).addresses, func(a net.IPAddr) bool {
		return net.JoinHostPort(a.String(), port) == to
	})
}

// recordLookup caches the result of a DNS lookup.
func (d *dialer) recordLookup(host string, i httptrace.DNSDoneInfo) {
	d.mu.Lock()
	defer d.mu.Unlock()
	switch known := d.names[host]; {
	case i.Err == nil:
		d.names[host] = lookup{addresses: i.Addrs}
	case len(known.addresses) > 0:
		d.names[host] = lookup{addresses: known.addresses, failed: time.Now()}
	}
}

// nodeKey is the context key for the node that a request expects to reach.
type nodeKey struct{}

// withExpectedNode returns the context for requests to e. A discovered address may since have been reused by
// another server, so the context tells the dialer which node must be at that address.
func (e *endpoint) withExpectedNode(ctx context.Context) context.Context {
	if e.node == nil {
		return ctx
	}
	return context.WithValue(ctx, nodeKey{}, *e.node)
}

// expectedNode returns the node that requests with ctx must reach, if there is one.
func expectedNode(ctx context.Context) (node, bool) {
	n, expected := ctx.Value(nodeKey{}).(node)
	return n, expected
}

// proxyFor returns the HTTP proxy for r. Discovered addresses are never reached through a proxy, because the
// client could not verify where the proxy connects.
func proxyFor(r *http.Request) (*url.URL, error) {
	if _, expected := expectedNode(r.Context()); expected {
		return nil, nil //nolint:nilnil // net/http takes a nil URL to mean no proxy
	}
	return http.ProxyFromEnvironment(r)
}

// verifyIdentity asks the server at the other end of conn for its identity, and returns an error unless it is
// n.
func (n node) verifyIdentity(ctx context.Context, conn net.Conn, token *bearer.Token) error {
	if err := conn.SetDeadline(time.Now().Add(rosterTimeout)); err != nil {
		return err
	}
	stop := context.AfterFunc(ctx, func() { interruptConn(conn) })
	defer stop()
	found, err := requestRoster(ctx, conn, n.host, token)
	switch {
	case err != nil:
		return err
	case !found.isFrom(n):
		return fmt.Errorf("the address does not lead to node %s", n.name)
	case !stop():
		return ctx.Err()
	}
	return conn.SetDeadline(time.Time{})
}

// safeForToken reports whether conn uses TLS or stays on this machine. On any other connection, the client
// must not reveal its token until it has verified which node it is talking to. Withholding the token costs
// nothing: if authentication is on, nodes reject such connections with or without a token.
func safeForToken(conn net.Conn) bool {
	if _, encrypted := conn.(*tls.Conn); encrypted {
		return true
	}
	from, _ := conn.LocalAddr().(*net.TCPAddr)
	to, ok := conn.RemoteAddr().(*net.TCPAddr)
	return ok && from != nil && (to.IP.IsLoopback() || to.IP.Equal(from.IP))
}

// requestRoster requests the member list over conn, and leaves conn ready for another request.
func requestRoster(ctx context.Context, conn net.Conn, host string, token *bearer.Token) (roster, error) {
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+host+rosterPath, http.NoBody)
	if err != nil {
		return roster{}, err
	}
	r.Header = rosterHeader().toHTTP()
	if safeForToken(conn) {
		token.AddHeader(r.Header)
	}
	if err := r.Write(conn); err != nil {
		return roster{}, err
	}
	in := bufio.NewReader(conn)
	resp, err := http.ReadResponse(in, r)
	if err != nil {
		return roster{}, err
	}
	defer resp.Body.Close() //nolint:errcheck // the body is fully read or abandoned
	body, err := io.ReadAll(io.LimitReader(resp.Body, maxResponseBytes))
	if err == nil && (resp.Close || in.Buffered() > 0) {
		err = errors.New("the server does not keep the connection usable after one response")
	}
	return parseRoster(response{header: newHeader(resp.Header), body: body}), err
}
