package client

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net"
	"net/http/httptrace"
	"slices"
	"sync"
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
	token *bearer.Token

	mu    sync.Mutex
	names map[string]lookup
}

// lookup is the cached DNS state of one host name.
type lookup struct {
	addresses []net.IPAddr // result of the last successful lookup
	failed    time.Time    // time of the last failed lookup since then, or zero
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
	cfg.ServerName, _, _ = net.SplitHostPort(address) // the address is valid, because the connection succeeded
	secured := tls.Client(conn, cfg)
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	if err := secured.HandshakeContext(ctx); err != nil {
		_ = conn.Close()
		return nil, &net.OpError{Op: opDial, Net: network, Addr: conn.RemoteAddr(), Err: secret.Untrusted(err)}
	}
	return secured, nil
}

// dialAndVerify connects with dial and, if ctx names an expected node, verifies the identity of the server.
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

// resolvesTo reports whether the last lookup of from, a host:port, included the address to.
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
