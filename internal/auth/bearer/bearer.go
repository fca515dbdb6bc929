// Package bearer adds an access token to HTTP requests, and avoids sending it where an eavesdropper could
// read it.
package bearer

import (
	"context"
	"io"
	"net/http"
	"net/netip"
	"net/url"
	"strings"
	"sync"
	"sync/atomic"
)

// The HTTP header that carries a token, and the prefix of its value.
const (
	headerName = "Authorization"
	scheme     = "Bearer "
)

// Token adds an access token to requests.
//
// Plain HTTP could leak the token. So Token first contacts a remote plain-HTTP host without the token, and
// sends the token only after the host has asked for it with status 401.
//
// A Starling node never asks for a token over remote plain HTTP: it either needs no token, or accepts none on
// such a connection. A 401 therefore means that the request went through a proxy, such as one on the node's
// machine. In that case Token relies on the proxy to protect the token.
//
// The zero Token and a nil *Token send no token. A Token is safe for concurrent use.
type Token struct {
	value      atomic.Pointer[string] // value of the Authorization header
	challenged sync.Map               // set of URL hosts that have replied with 401
}

// Set sets the token for later requests. An empty token clears it.
func (t *Token) Set(token string) {
	if token == "" {
		t.value.Store(nil)
		return
	}
	value := scheme + token
	t.value.Store(&value)
}

// AddHeader adds the token to h. The caller must know that the connection is safe for it.
func (t *Token) AddHeader(h http.Header) {
	if value := t.value.Load(); value != nil {
		h.Set(headerName, *value)
	}
}

// Do sends r by calling send, and adds the token. To avoid leaking the token, Do first tries a remote
// plain-HTTP host without it, provided that r can be sent twice. If the host replies with 401, Do sends r
// again with the token.
func (t *Token) Do(send func(*http.Request) (*http.Response, error), r *http.Request) (*http.Response, error) {
	if t == nil {
		return send(r)
	}
	_, challenged := t.challenged.Load(r.URL.Host)
	if t.value.Load() == nil || challenged || isSafeForToken(r.URL) || r.Body != nil && r.Body != http.NoBody && r.GetBody == nil {
		t.AddHeader(r.Header)
		return send(r)
	}
	resp, err := send(r)
	if err != nil || resp.StatusCode != http.StatusUnauthorized {
		return resp, err
	}
	_, _ = io.Copy(io.Discard, io.LimitReader(resp.Body, 64<<10)) // drain the body, so that the connection can be reused
	_ = resp.Body.Close()
	if r.GetBody != nil {
		if r.Body, err = r.GetBody(); err != nil {
			return nil, err
		}
	}
	t.challenged.Store(r.URL.Host, struct{}{})
	if notify, ok := r.Context().Value(exposedKey{}).(func(host string)); ok {
		notify(r.URL.Host)
	}
	t.AddHeader(r.Header)
	return send(r)
}

type exposedKey struct{}

// OnExposure returns a context that reports unencrypted use of the token. The first time that a request with
// this context sends the token to a host unencrypted, notify is called with that host.
func OnExposure(ctx context.Context, notify func(host string)) context.Context {
	return context.WithValue(ctx, exposedKey{}, notify)
}

// isSafeForToken reports whether requests to u use TLS or stay on this machine.
func isSafeForToken(u *url.URL) bool {
	host := strings.ToLower(u.Hostname())
	if u.Scheme == "https" || host == "localhost" || strings.HasSuffix(host, ".localhost") {
		return true
	}
	ip, err := netip.ParseAddr(host)
	return err == nil && ip.Unmap().IsLoopback()
}
