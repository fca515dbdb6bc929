package api

import (
	"strings"

	"github.com/valyala/fasthttp"
)

// preflightSeconds is for how long a browser need not ask again.
const preflightSeconds = "600"

// welcomes reports whether the request is of a page that may use this port. What
// operators do is for no page.
func (s *HTTPServer) welcomes(x *Exchange) bool {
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

// share has the browser show the answer, whatever it is, to a page that may see it.
func (s *HTTPServer) share(x *Exchange) {
	if !s.welcomes(x) {
		return
	}
	x.AddHeaderBytes(fasthttp.HeaderAccessControlAllowOrigin, x.Header.Peek(fasthttp.HeaderOrigin))
	x.AddHeader(fasthttp.HeaderAccessControlExposeHeaders, "*")
	x.AddHeader(fasthttp.HeaderVary, fasthttp.HeaderOrigin)
}

// isPreflight reports whether a browser asks what a page may send.
func (s *HTTPServer) isPreflight(x *Exchange) bool {
	return x.Header.IsOptions() && len(x.Header.Peek(fasthttp.HeaderAccessControlRequestMethod)) > 0 && s.welcomes(x)
}

// preflight answers that all is allowed that the route knows.
func (r *Route) preflight(x *Exchange) {
	x.SetStatus(fasthttp.StatusNoContent)
	x.AddHeader(fasthttp.HeaderAccessControlAllowMethods, r.allowedMethods())
	if names := x.Header.Peek(fasthttp.HeaderAccessControlRequestHeaders); len(names) > 0 {
		x.AddHeaderBytes(fasthttp.HeaderAccessControlAllowHeaders, names)
	}
	x.AddHeader(fasthttp.HeaderAccessControlMaxAge, preflightSeconds)
}
