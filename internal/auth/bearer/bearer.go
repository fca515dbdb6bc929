// Package bearer has requests show an access token, and hides it from who reads along.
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

// field is the header field of a token, and scheme what stands before it there.
const (
	field  = "Authorization"
	scheme = "Bearer "
)

// Token is an access token as requests show it. Where it would travel in clear to another
// machine, it is shown only to who has asked for one: a node of a closed cluster takes no
// token there, and one of an open cluster needs none. Who asks stands behind something that
// hides the rest of the way, as a proxy on the node's machine does. The zero value and nil are
// no token. It is safe for concurrent use.
type Token struct {
	value atomic.Pointer[string] // of the field
	asked sync.Map               // hosts, as URLs name them
}

// Set has requests show another token from now on, or none.
func (t *Token) Set(token string) {
	if token == "" {
		t.value.Store(nil)
		return
	}
	value := scheme + token
	t.value.Store(&value)
}

// Show adds the token to the fields of a request that hides it.
func (t *Token) Show(h http.Header) {
	if value := t.value.Load(); value != nil {
		h.Set(field, *value)
	}
}

// Do sends a request by send, again with the token if it is asked for.
func (t *Token) Do(send func(*http.Request) (*http.Response, error), r *http.Request) (*http.Response, error) {
	if t == nil {
		return send(r)
	}
	_, asked := t.asked.Load(r.URL.Host)
	if t.value.Load() == nil || asked || hides(r.URL) || r.Body != nil && r.Body != http.NoBody && r.GetBody == nil {
		t.Show(r.Header)
		return send(r)
	}
	answer, err := send(r)
	if err != nil || answer.StatusCode != http.StatusUnauthorized {
		return answer, err
	}
	_, _ = io.Copy(io.Discard, io.LimitReader(answer.Body, 64<<10)) // so that the connection serves again
	_ = answer.Body.Close()
	if r.GetBody != nil {
		if r.Body, err = r.GetBody(); err != nil {
			return nil, err
		}
	}
	t.asked.Store(r.URL.Host, struct{}{})
	if told, ok := r.Context().Value(exposedKey{}).(func(host string)); ok {
		told(r.URL.Host)
	}
	t.Show(r.Header)
	return send(r)
}

type exposedKey struct{}

// OnExposure returns a context whose requests have tell called with the host, once, that is
// the first to be shown a token in clear.
func OnExposure(ctx context.Context, tell func(host string)) context.Context {
	return context.WithValue(ctx, exposedKey{}, tell)
}

// hides reports whether nobody on another machine can read what is sent to a URL.
func hides(u *url.URL) bool {
	host := strings.ToLower(u.Hostname())
	if u.Scheme == "https" || host == "localhost" || strings.HasSuffix(host, ".localhost") {
		return true
	}
	ip, err := netip.ParseAddr(host)
	return err == nil && ip.Unmap().IsLoopback()
}
