package httpd

import (
	"bytes"
	"errors"
	"fmt"
	"net/netip"
	"net/url"
	"strings"
	"unicode"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/node/console"
)

// Web configures what browsers may do on behalf of web pages.
type Web struct {
	// AllowedHosts lists the host names under which browsers may reach the node without a token, in
	// addition to localhost and IP addresses. "*" allows all names.
	AllowedHosts []string
	// Origins lists the origins of web pages that may use the data port (CORS), such as
	// https://shop.example.com. "*" allows all origins.
	Origins []string
}

// Validate returns an error if a host name or an origin is malformed, or can never match.
func (w Web) Validate() error {
	for _, name := range w.AllowedHosts {
		if name == "" || strings.ContainsAny(name, ":/ ") {
			return fmt.Errorf("--allowed-hosts %q: give only the host name, without scheme or port, such as db.example.com", name)
		}
		// The node's certificate also lists these names, and there a whole first label may be a wildcard.
		if name != "*" && strings.Contains(strings.TrimPrefix(name, "*."), "*") {
			return fmt.Errorf("--allowed-hosts %q: this pattern matches nothing: list each name", name)
		}
	}
	for _, origin := range w.Origins {
		if err := checkOrigin(origin); err != nil {
			return fmt.Errorf("--cors-origins %q: %w", origin, err)
		}
	}
	return nil
}

// checkOrigin returns an error unless origin is "*", or has the form in which browsers send the Origin header.
func checkOrigin(origin string) error {
	switch u, err := url.Parse(origin); {
	case origin == "*":
	case strings.Contains(origin, "*"):
		return errors.New("a pattern matches nothing: list each origin, or give only * to allow all")
	case err != nil || u.Hostname() == "" || origin != u.Scheme+"://"+strings.TrimSuffix(u.Host, ":"):
		return errors.New("give only the scheme, host and optional port, such as https://shop.example.com")
	case u.Scheme == "http" && u.Port() == "80", u.Scheme == "https" && u.Port() == "443":
		return fmt.Errorf("browsers omit the default port: remove :%s", u.Port())
	case strings.ContainsFunc(u.Host, func(r rune) bool { return r > unicode.MaxASCII }):
		return errors.New("browsers send the host in Punycode: give the form that begins with xn--")
	}
	return nil
}

// Headers that browsers set and that web pages cannot override.
const (
	headerFetchSite = "Sec-Fetch-Site"
	headerFetchMode = "Sec-Fetch-Mode"
)

// checkBrowserRequest refuses cross-site writes and DNS rebinding. In both attacks, a web page uses its
// visitor's browser to reach a node that the page's author cannot reach. It is called only if the request has
// a header that is typical of browsers.
func (s *Server) checkBrowserRequest(x *Exchange) error {
	h := &x.Header
	if !x.isSafe() && !isSameOrigin(h) && !s.allowsOrigin(x) {
		remedy := "send the request from a program"
		if x.conn.port == DataPort {
			remedy += ", or allow the origin with --cors-origins"
		}
		return foreignPageError("a web page of another origin may not make changes: " + remedy)
	}
	// DNS rebinding gives a page no token, so it gains nothing where one is needed.
	if host := hostName(h.Host()); isFromBrowser(h) && !x.conn.visitor.NeedsToken() && !s.web.allowsHost(host) {
		return foreignPageError(fmt.Sprintf("a browser requested the host %.100q, which could be a DNS rebinding attack: "+
			"use localhost or an IP address, or allow the name with --allowed-hosts", host))
	}
	return nil
}

func foreignPageError(message string) error {
	return &Error{Status: fasthttp.StatusForbidden, Code: codeForeignPage, Message: message}
}

// isSameOrigin reports whether the request comes from a web page of this server's own origin, or from no web
// page at all. It falls back to the Origin header if Sec-Fetch-Site is missing, because browsers send Origin
// with every request that may change something.
func isSameOrigin(h *fasthttp.RequestHeader) bool {
	switch string(h.Peek(headerFetchSite)) {
	case "":
		origin := h.Peek(fasthttp.HeaderOrigin)
		_, authority, _ := bytes.Cut(origin, []byte("://"))
		return len(origin) == 0 || len(authority) > 0 && bytes.EqualFold(authority, h.Host())
	case "same-origin", "none":
		return true
	}
	return false
}

// isFromBrowser guesses whether a browser sent the request, to defend against DNS rebinding. It uses two
// signs:
//
//   - Only browsers send Sec-Fetch-Site. But they omit all Sec-Fetch headers over plain HTTP, which the
//     attack uses.
//   - Browsers always send Accept-Language. Node.js does too, but it adds Sec-Fetch-Mode without
//     Sec-Fetch-Site, which a browser never does.
func isFromBrowser(h *fasthttp.RequestHeader) bool {
	return len(h.Peek(headerFetchSite)) > 0 ||
		h.Peek(fasthttp.HeaderAcceptLanguage) != nil && len(h.Peek(headerFetchMode)) == 0
}

// MaybeBrowser reports whether the request has a header that is typical of browsers, and of fetch in Node.js.
func (x *Exchange) MaybeBrowser() bool { return x.requestHead.maybeBrowser }

// hostName returns the value of a Host header in lower case, without its port or a trailing dot.
func hostName(host []byte) string {
	name := string(bytes.ToLower(host))
	if i := strings.LastIndexByte(name, ':'); i > strings.LastIndexByte(name, ']') {
		name = name[:i]
	}
	return strings.TrimSuffix(name, ".")
}

// allowsHost reports whether a host name is safe from DNS rebinding: browsers resolve it without DNS, or the
// operator has allowed it.
func (w Web) allowsHost(name string) bool {
	if name == "localhost" || strings.HasSuffix(name, ".localhost") {
		return true
	}
	if _, err := netip.ParseAddr(strings.Trim(name, "[]")); err == nil {
		return true
	}
	for _, allowed := range w.AllowedHosts {
		if allowed == "*" || strings.EqualFold(allowed, name) {
			return true
		}
	}
	return false
}

// preflightSeconds is how long a browser may cache the response to a CORS preflight request.
const preflightSeconds = "600"

// allowsOrigin reports whether the request comes from a web page whose origin is listed in [Web.Origins]. No
// origin is allowed on the admin port.
func (s *Server) allowsOrigin(x *Exchange) bool {
	if len(s.web.Origins) == 0 || x.conn.port != DataPort {
		return false
	}
	origin := string(x.Header.Peek(fasthttp.HeaderOrigin))
	for _, allowed := range s.web.Origins {
		if origin != "" && (allowed == "*" || strings.EqualFold(allowed, origin)) {
			return true
		}
	}
	return false
}

// addCORSHeaders lets a web page of an allowed origin read the response, even an error response.
func (s *Server) addCORSHeaders(x *Exchange) {
	if !s.allowsOrigin(x) {
		return
	}
	x.AddHeaderBytes(fasthttp.HeaderAccessControlAllowOrigin, x.Header.Peek(fasthttp.HeaderOrigin))
	x.AddHeader(fasthttp.HeaderAccessControlExposeHeaders, "*")
	x.AddHeader(fasthttp.HeaderVary, fasthttp.HeaderOrigin)
}

// isPreflight reports whether the request is a CORS preflight request from an allowed origin.
func (s *Server) isPreflight(x *Exchange) bool {
	return x.Header.IsOptions() && len(x.Header.Peek(fasthttp.HeaderAccessControlRequestMethod)) > 0 && s.allowsOrigin(x)
}

// respondPreflight responds to a CORS preflight request. It allows all methods of the route and all requested
// headers.
func (r *Route) respondPreflight(x *Exchange) {
	x.SetStatus(fasthttp.StatusNoContent)
	x.AddHeader(fasthttp.HeaderAccessControlAllowMethods, r.allowedMethods())
	if names := x.Header.Peek(fasthttp.HeaderAccessControlRequestHeaders); len(names) > 0 {
		x.AddHeaderBytes(fasthttp.HeaderAccessControlAllowHeaders, names)
	}
	x.AddHeader(fasthttp.HeaderAccessControlMaxAge, preflightSeconds)
}

// addSandboxHeaders forbids browsers to run scripts in any response on the admin port other than the console.
// Otherwise HTML that a client has stored as a value could steal the token of an operator who opens it.
func (x *Exchange) addSandboxHeaders(route string) {
	if x.conn.port == AdminPort && route != "/" && route != console.Path {
		x.AddHeader(fasthttp.HeaderContentSecurityPolicy, "sandbox")
		x.AddHeader(fasthttp.HeaderXContentTypeOptions, "nosniff")
	}
}
