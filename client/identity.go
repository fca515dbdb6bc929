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

// nodeKey is the key of the node that the requests of a context are for.
type nodeKey struct{}

// context returns ctx for requests to e. An address that the cluster told of may
// have gone to somebody else since: connections are then to its node or fail.
func (e *endpoint) context(ctx context.Context) context.Context {
	if e.node == nil {
		return ctx
	}
	return context.WithValue(ctx, nodeKey{}, *e.node)
}

// meant returns the node that the requests of ctx are for, if only one will do.
func meant(ctx context.Context) (node, bool) {
	n, only := ctx.Value(nodeKey{}).(node)
	return n, only
}

// proxy returns the proxy for r. The addresses of nodes are used directly or not
// at all: nobody can tell where a proxy connects to.
func proxy(r *http.Request) (*url.URL, error) {
	if _, only := meant(r.Context()); only {
		return nil, nil //nolint:nilnil // as net/http has it
	}
	return http.ProxyFromEnvironment(r)
}

// identify asks who is at the other end of conn, and fails if it is not n.
func (n node) identify(ctx context.Context, conn net.Conn, token *bearer.Token) error {
	giveUp := func() { _ = conn.SetDeadline(time.Unix(1, 0)) }
	if err := conn.SetDeadline(time.Now().Add(rosterTime)); err != nil {
		return err
	}
	stop := context.AfterFunc(ctx, giveUp)
	defer stop()
	found, err := tells(ctx, conn, n.host, token)
	switch {
	case err != nil:
		return err
	case !found.isFrom(n):
		return fmt.Errorf("node %s is not there any more", n.name)
	case !stop():
		return ctx.Err()
	}
	return conn.SetDeadline(time.Time{})
}

// hides reports whether a token may be shown before it is known who is there. Elsewhere no
// node takes one: by HTTP from another machine, a closed cluster refuses everybody.
func hides(conn net.Conn) bool {
	if _, encrypted := conn.(*tls.Conn); encrypted {
		return true
	}
	from, _ := conn.LocalAddr().(*net.TCPAddr)
	to, ok := conn.RemoteAddr().(*net.TCPAddr)
	return ok && from != nil && (to.IP.IsLoopback() || to.IP.Equal(from.IP))
}

// tells returns the roster that host tells over conn, ready for another request.
func tells(ctx context.Context, conn net.Conn, host string, token *bearer.Token) (roster, error) {
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+host+rosterPath, http.NoBody)
	if err != nil {
		return roster{}, err
	}
	r.Header = rosterHeader()
	if hides(conn) {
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
	defer resp.Body.Close() //nolint:errcheck // read to its end, or given up
	body, err := io.ReadAll(io.LimitReader(resp.Body, maxAnswer))
	if err == nil && (resp.Close || in.Buffered() > 0) {
		err = errors.New("it closes the connection after one answer")
	}
	return rosterOf(answer{header: resp.Header, body: body}), err
}
