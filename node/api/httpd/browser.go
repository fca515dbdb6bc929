package httpd

import (
	"bytes"
	"fmt"
	"net"
	"net/netip"
	"net/url"
	"strings"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/node/console"
)

// Web says what browsers may do for web pages.
type Web struct {
	// AllowedHosts are names under which browsers may reach the node on loopback,
	// beside localhost and IP addresses; "*" allows all.
	AllowedHosts []string
	// Origins are those of pages that may use the port for clients as programs do, such
	// as https://shop.example.com; "*" allows all.
	Origins []string
}

// Validate says what is wrong with w, if anything is.
func (w Web) Validate() error {
	for _, name := range w.AllowedHosts {
		if name == "" || strings.ContainsAny(name, ":/ ") {
			return fmt.Errorf("--allowed-hosts %q: give the name alone, without scheme and port, such as db.example.com", name)
		}
	}
	for _, origin := range w.Origins {
		u, err := url.Parse(origin)
		if origin != "*" && (err != nil || u.Host == "" || origin != u.Scheme+"://"+u.Host) {
			return fmt.Errorf("--cors-origins %q: give scheme, host and port as browsers do, such as https://shop.example.com", origin)
		}
	}
	return nil
}

// Fields that browsers set and pages cannot.
const (
	headerFetchSite = "Sec-Fetch-Site"
	headerFetchMode = "Sec-Fetch-Mode"
)

// checkBrowserRequest refuses what a web page from elsewhere has the browser of a person send,
// who may reach this node where the author of the page cannot. Programs send none of
// the fields that it goes by; it is called if there is one of them.
func (s *Server) checkBrowserRequest(x *Exchange) error {
	h := &x.Header
	if !x.isSafe() && !isSameOrigin(h) && !s.allowsOrigin(x) {
		remedy := "send the request from a program"
		if x.conn.port == DataPort {
			remedy += ", or allow the origin by --cors-origins"
		}
		return foreignPageError("a page of another origin may not change anything here: " + remedy)
	}
	if host := hostName(h.Host()); isFromBrowser(h) && isLoopback(x.conn) && !s.web.allowsHost(host) {
		return foreignPageError(fmt.Sprintf("a browser asks for the host %.100q, which may be the name of a page from elsewhere: "+
			"use localhost or an IP address, or allow the name by --allowed-hosts", host))
	}
	return nil
}

func foreignPageError(message string) error {
	return &Error{Status: fasthttp.StatusForbidden, Code: codeForeignPage, Message: message}
}

// isSameOrigin reports whether no page had the request sent, or one that this address
// served. Browsers that do not send Sec-Fetch-Site, or not to this address, send
// Origin with all that may change something.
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

// isFromBrowser tells browsers from programs. A page that has its own name lead here
// (DNS rebinding) uses no TLS, and to names without TLS browsers send no Sec-Fetch-Site.
// They always send Accept-Language. So does Node.js, but with Sec-Fetch-Mode, which
// browsers never send alone.
func isFromBrowser(h *fasthttp.RequestHeader) bool {
	return len(h.Peek(headerFetchSite)) > 0 ||
		h.Peek(fasthttp.HeaderAcceptLanguage) != nil && len(h.Peek(headerFetchMode)) == 0
}

func isLoopback(c net.Conn) bool {
	addr, ok := c.LocalAddr().(*net.TCPAddr)
	return ok && addr.IP.IsLoopback()
}

// hostName returns a Host without its port, in lower case.
func hostName(host []byte) string {
	name := string(bytes.ToLower(host))
	if i := strings.LastIndexByte(name, ':'); i > strings.LastIndexByte(name, ']') {
		name = name[:i]
	}
	return strings.TrimSuffix(name, ".")
}

// allowsHost reports whether a name can only lead to this node because a person
// wants it to: no name server is asked for it, or the operator has allowed it.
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

// preflightSeconds is for how long a browser need not ask again.
const preflightSeconds = "600"

// allowsOrigin reports whether the request is of a page that may use this port. What
// operators do is for no page.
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

// addCORSHeaders has the browser show the answer, whatever it is, to a page that may see it.
func (s *Server) addCORSHeaders(x *Exchange) {
	if !s.allowsOrigin(x) {
		return
	}
	x.AddHeaderBytes(fasthttp.HeaderAccessControlAllowOrigin, x.Header.Peek(fasthttp.HeaderOrigin))
	x.AddHeader(fasthttp.HeaderAccessControlExposeHeaders, "*")
	x.AddHeader(fasthttp.HeaderVary, fasthttp.HeaderOrigin)
}

// isPreflight reports whether a browser asks what a page may send.
func (s *Server) isPreflight(x *Exchange) bool {
	return x.Header.IsOptions() && len(x.Header.Peek(fasthttp.HeaderAccessControlRequestMethod)) > 0 && s.allowsOrigin(x)
}

// respondPreflight answers that all is allowed that the route knows.
func (r *Route) respondPreflight(x *Exchange) {
	x.SetStatus(fasthttp.StatusNoContent)
	x.AddHeader(fasthttp.HeaderAccessControlAllowMethods, r.allowedMethods())
	if names := x.Header.Peek(fasthttp.HeaderAccessControlRequestHeaders); len(names) > 0 {
		x.AddHeaderBytes(fasthttp.HeaderAccessControlAllowHeaders, names)
	}
	x.AddHeader(fasthttp.HeaderAccessControlMaxAge, preflightSeconds)
}

// addSandboxHeaders has a browser run nothing of an answer of the operators' port that is not the page: a
// value that a client has stored as HTML could read the token of an operator who opens it.
func (x *Exchange) addSandboxHeaders(route string) {
	if x.conn.port == AdminPort && route != "/" && route != console.Path {
		x.AddHeader(fasthttp.HeaderContentSecurityPolicy, "sandbox")
		x.AddHeader(fasthttp.HeaderXContentTypeOptions, "nosniff")
	}
}
