// Package bearer adds an access token to HTTP requests, and never sends it where an eavesdropper could read it, unless the user has
// allowed that.
package bearer

import (
	"bytes"
	"encoding/json"
	"io"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"slices"
	"strings"
	"sync/atomic"
	"time"
)

// The HTTP header that carries a token, and the prefix of its value.
const (
	headerName = "Authorization"
	scheme     = "Bearer "
)

// Token adds an access token to requests. A request over plain HTTP to another machine is sent without the token, which is enough for
// a cluster that needs none.
//
// The zero Token and a nil *Token send no token. A Token is safe for concurrent use.
type Token struct {
	// PlainHosts names the hosts, without ports, that get the token even over plain HTTP. It must not change after the first request.
	PlainHosts []string

	value atomic.Pointer[string] // value of the Authorization header
	own   atomic.Pointer[ownAddresses]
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

// FindHeader returns the value of the Authorization header for a request to u, or "" if the request gets none. isWithheld says that
// there is a token, but [Token.MaySendTo] forbids it.
func (t *Token) FindHeader(u *url.URL) (value string, isWithheld bool) {
	if t == nil {
		return "", false
	}
	found := t.value.Load()
	if found == nil || !t.MaySendTo(u) {
		return "", found != nil
	}
	return *found, false
}

// Do sends r by calling send, and adds the token if [Token.MaySendTo] allows it. If the server asks for a token that was withheld, the
// body of its 401 response is replaced with an error that names the remedies.
func (t *Token) Do(send func(*http.Request) (*http.Response, error), r *http.Request) (*http.Response, error) {
	value, isWithheld := t.FindHeader(r.URL)
	if value != "" {
		r.Header.Set(headerName, value)
	}
	resp, err := send(r)
	if !isWithheld || err != nil || resp.StatusCode != http.StatusUnauthorized {
		return resp, err
	}
	_ = resp.Body.Close()
	body, err := json.Marshal(map[string]string{
		"code": "no_access",
		"message": "the token was not sent, because plain HTTP to " + r.URL.Host + " would expose it: use HTTPS, " +
			"or accept the risk with --allow-token-over-http (in Go, Config.AllowTokenOverHTTP)",
	})
	resp.Header = http.Header{"Content-Type": {"application/json"}}
	resp.Body, resp.ContentLength = io.NopCloser(bytes.NewReader(body)), int64(len(body))
	return resp, err
}

// MaySendTo reports whether requests to u use TLS, stay on this machine, or go to one of the PlainHosts.
func (t *Token) MaySendTo(u *url.URL) bool {
	if u.Scheme == "https" {
		return true
	}
	host := strings.ToLower(u.Hostname())
	ip, _ := netip.ParseAddr(host) // invalid for a name
	switch ip = ip.Unmap(); {
	case host == "localhost", ip.IsLoopback(), slices.ContainsFunc(t.PlainHosts, func(h string) bool { return strings.EqualFold(h, host) }):
		return true
	case strings.HasSuffix(host, ".localhost"), ip.IsValid() && t.isOwnAddress(ip):
		proxy, err := http.ProxyFromEnvironment(&http.Request{URL: u}) // HTTP_PROXY applies to these hosts
		return proxy == nil && err == nil
	}
	return false
}

// ownAddressesLifetime is short, because an address can move to another machine.
const ownAddressesLifetime = time.Second

// ownAddresses caches the addresses of this machine's interfaces.
type ownAddresses struct {
	all    []net.Addr
	listed time.Time
}

func (t *Token) isOwnAddress(ip netip.Addr) bool {
	own := t.own.Load()
	if own == nil || time.Since(own.listed) > ownAddressesLifetime {
		own = &ownAddresses{listed: time.Now()}
		own.all, _ = net.InterfaceAddrs() // after a failure, every address counts as another machine's
		t.own.Store(own)
	}
	return slices.ContainsFunc(own.all, func(a net.Addr) bool {
		prefix, ok := a.(*net.IPNet)
		return ok && prefix.IP.Equal(ip.AsSlice())
	})
}
