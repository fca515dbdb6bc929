package client

import (
	"bufio"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"time"

	"github.com/starling-kv/starling/internal/auth/bearer"
)

// nodeKey is the context key for the node that a request expects to reach.
type nodeKey struct{}

// withExpectedNode returns the context for requests to e. A discovered address may since have been reused by
// another server, so the context tells the dialer which node to insist on.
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
	giveUp := func() { _ = conn.SetDeadline(time.Unix(1, 0)) }
	if err := conn.SetDeadline(time.Now().Add(rosterTimeout)); err != nil {
		return err
	}
	stop := context.AfterFunc(ctx, giveUp)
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

// safeForToken reports whether conn uses TLS or stays on this machine. Only then may the client send its
// token before it has identified the node. On other connections a token is useless anyway, because a node
// with authentication on rejects all requests there.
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
	r.Header = rosterHeader()
	if safeForToken(conn) {
		token.Show(r.Header)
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
	return parseRoster(response{header: resp.Header, body: body}), err
}
