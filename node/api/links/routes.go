// Package links serves the routes that the nodes of a linked cluster call.
package links

import (
	"context"
	"fmt"
	"strings"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/link"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
)

// A Receiver serves a peer's call. id is the link of the caller's token.
type Receiver func(ctx context.Context, id bucket.LinkID, name string, method link.Method, body []byte) ([]byte, error)

// Routes returns the route /link/{bucket}/{method}.
func (r Receiver) Routes() []*httpd.Route {
	return []*httpd.Route{httpd.NewRoute("/link/", httpd.AllPorts, httpd.ScopeBucket).Post(access.Link, r.serveCall)}
}

func (r Receiver) serveCall(x *httpd.Exchange) error {
	escaped, method, _ := strings.Cut(string(x.Path), "/")
	name, err := parse.Unescape(escaped)
	if err == nil {
		_, err = parse.Query(x.Query, []parse.Param[struct{}]{})
	}
	switch {
	case err != nil:
		return err
	case r == nil:
		return httpd.NotReady("this server does not support links")
	case x.ContentLength() > link.MaxRequestBytes:
		return httpd.TooLarge(fmt.Sprintf("the body is larger than %d MiB: send several requests", link.MaxRequestBytes>>20))
	}
	body, err := x.ReadSlowBody(link.MaxRequestBytes)
	if err != nil {
		return err
	}
	ctx, cancel := x.WithTimeout(link.ServeTimeout)
	defer cancel()
	reply, err := r(ctx, bucket.LinkID(x.Visitor().LinkID()), name, link.Method(method), body)
	if err == nil {
		x.RespondBytes(fasthttp.StatusOK, "application/octet-stream", reply)
	}
	return err
}
