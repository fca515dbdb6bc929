package httpd

import (
	"bytes"
	"cmp"
	"crypto/tls"
	"errors"
	"fmt"
	"net"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/parse"
)

// codeHTTPSRequired is the error code for a request that needs encryption but arrived over plain HTTP.
const codeHTTPSRequired kv.Code = "https_required"

// authorizeRequest returns an error unless the client has the role in the given scope, and logs denials to
// the audit log. A connection's first authorized request removes it from the pool of unauthenticated
// connections, which may be evicted to make room for new ones.
func (s *Server) authorizeRequest(x *Exchange, role access.Role, scope Scope) error {
	if err := s.checkAccess(x, role, scope); err != nil {
		return x.AuditRefusal(err)
	}
	if role == access.None {
		return nil
	}
	return x.admitConnection()
}

// AuditRefusal writes a refused request to the audit log, and returns the error that the client receives.
func (x *Exchange) AuditRefusal(err error) error {
	if !access.IsTransient(err) {
		x.server.audit.Refused(x.conn.visitor.Name(), x.conn.RemoteAddr(), x.methodAndPath(), err)
	}
	if r, ok := errors.AsType[*access.RefusedError](err); ok && r.Reason == access.NoToken && x.isRefusedAsRemote() {
		return &kv.Error{Code: kv.CodeNoAccess, Message: "an access token is required: send the header Authorization: Bearer TOKEN, " +
			"or give the command --token-file or --secret-file; " + access.LocalOnlyAdvice}
	}
	return AccessError(err)
}

// isRefusedAsRemote reports whether the client would need no token if it were on the node's machine.
func (x *Exchange) isRefusedAsRemote() bool {
	return !x.conn.visitor.IsLocal() && x.server.gate.Policy() == access.LocalOnly
}

// checkAccess returns an error unless the client has the role in the given scope. A request that needs an
// access token must also arrive over a secure connection.
func (s *Server) checkAccess(x *Exchange, role access.Role, scope Scope) error {
	if role == access.None || scope != ScopeAuthenticated && x.conn.visitor.AllowsAll(role) {
		return nil
	}
	if (scope == ScopeAuthenticated || x.conn.visitor.NeedsToken()) && !x.conn.isSecure() {
		return httpsRequiredError(x)
	}
	x.identifyClient()
	if x.conn.visitor.HasDerivedToken() && (scope == ScopeKeys || scope == ScopeDeferredKeys) {
		if err := x.checkDerivedToken(role, scope); err != nil {
			return err
		}
		return x.applyTokenLimits()
	}
	return x.checkToken(role, scope)
}

// checkToken checks the client's token without regard to keys, and therefore refuses a derived token.
func (x *Exchange) checkToken(role access.Role, scope Scope) (err error) {
	bucket := ""
	switch scope {
	case ScopeAuthenticated:
		return x.conn.visitor.RequireToken(role, bucket)
	case ScopeDeferred, ScopeDeferredKeys:
		return x.conn.visitor.Authenticate()
	case ScopeBucket, ScopeKeys:
		name, _, _ := bytes.Cut(x.Path, []byte("/"))
		if bucket, err = parse.Unescape(string(name)); err != nil {
			return err
		}
	case ScopeCluster:
	}
	return x.conn.visitor.Authorize(role, bucket)
}

// checkDerivedToken checks a derived token against the keys that the request names.
func (x *Exchange) checkDerivedToken(role access.Role, scope Scope) error {
	_, hasN, err := parse.FindParam(x.Query, "n")
	switch {
	case err != nil:
		return err
	case hasN: // an end user must not decide how many copies the cluster stores
		return x.checkToken(role, scope)
	case scope == ScopeDeferredKeys:
		return x.conn.visitor.AuthenticateForKeys()
	case bytes.IndexByte(x.Path, '/') >= 0:
		key, err := parse.Key(x.Path)
		if err != nil {
			return err
		}
		return x.conn.visitor.AuthorizeKey(role, key)
	}
	bucket, badBucket := parse.Unescape(string(x.Path))
	prefix, _, err := parse.FindParam(x.Query, "prefix")
	if err = cmp.Or(badBucket, err); err != nil {
		return err
	}
	// The handler of a query applies the same default prefix.
	if _, isQuery, _ := parse.FindParam(x.Query, "index"); isQuery && prefix == "" && role == access.Read && x.Route == "/kv/" {
		prefix = x.conn.visitor.FindKeyPrefix()
	}
	return x.conn.visitor.AuthorizeKeys(role, bucket, prefix)
}

func httpsRequiredError(x *Exchange) error {
	message := fmt.Sprintf("HTTPS is required for requests from other machines: use https://%s%s", x.Header.Host(), x.Target())
	if x.isRefusedAsRemote() {
		message += " with an access token; " + access.LocalOnlyAdvice
	}
	return &Error{Status: fasthttp.StatusForbidden, Code: codeHTTPSRequired, Message: message}
}

// identifyClient passes the request's bearer token to the connection's [access.Session], which decides what
// the client may do.
func (x *Exchange) identifyClient() {
	x.conn.visitor.SetToken(bearerToken(x.Header.Peek(fasthttp.HeaderAuthorization)))
}

// methodAndPath describes the request for the audit log. It omits the query, which may contain anything, even
// a secret.
func (x *Exchange) methodAndPath() string {
	path, _, _ := bytes.Cut(x.Target(), []byte("?"))
	return string(x.Method()) + " " + string(path)
}

// auditChange writes an admin's change request and its result to the audit log.
func (s *Server) auditChange(x *Exchange, err error) {
	x.identifyClient()
	what := x.methodAndPath()
	// A request that succeeded has only known parameters, so its query is safe to log.
	if err == nil {
		what = string(x.Method()) + " " + string(x.Target()) + x.AuditDetail
	}
	s.audit.Done(x.conn.visitor.Name(), x.conn.RemoteAddr(), what, err)
}

// bearerToken returns the token in an Authorization header, or nil if the header has no bearer token.
func bearerToken(field []byte) []byte {
	scheme, token, _ := bytes.Cut(field, []byte(" "))
	if !bytes.EqualFold(scheme, []byte("Bearer")) {
		return nil
	}
	return bytes.TrimSpace(token)
}

// AccessError converts an [access.RefusedError] to the error that the client receives. It returns other
// errors, and nil, unchanged.
func AccessError(err error) error {
	r, ok := errors.AsType[*access.RefusedError](err)
	if !ok {
		return err
	}
	e := &kv.Error{Code: kv.CodeNoAccess, Message: r.Error(), RetryAfter: r.RetryAfter}
	switch r.Reason {
	case access.NoToken:
		e.Message += "; send the header Authorization: Bearer TOKEN, or give the command --token-file (admins can use --secret-file)"
	case access.UnknownToken, access.Expired:
	case access.Forbidden:
		e.Code = kv.CodeLacksRole
	case access.RateLimited, access.ByteRateLimited:
		e.Code = kv.CodeOverRate
	case access.NotSynced:
		e.Code = kv.CodeNotReady
	}
	return e
}

// isSecure reports whether the connection is safe from eavesdropping: it uses TLS, was forwarded by another
// node, or stays on this machine.
func (c *conn) isSecure() bool {
	if c.usesTLS() || c.forwarded {
		return true
	}
	from, ok := c.RemoteAddr().(*net.TCPAddr)
	if !ok || from.IP.IsLoopback() {
		return ok
	}
	// If the source and destination IP addresses are equal, the client is on this machine.
	to, ok := c.LocalAddr().(*net.TCPAddr)
	return ok && to.IP.Equal(from.IP)
}

func (c *conn) usesTLS() bool {
	if c.mux != nil {
		return c.mux.conn.usesTLS()
	}
	_, encrypted := c.Conn.(interface{ ConnectionState() tls.ConnectionState })
	return encrypted
}

// Visitor returns the client's identity, for handlers that check access to individual buckets.
func (x *Exchange) Visitor() *access.Session { return &x.conn.visitor }

// RemoteAddr returns the address of the client.
func (x *Exchange) RemoteAddr() net.Addr { return x.conn.RemoteAddr() }

// IsAuthorized reports whether the client has the given role for the whole cluster. Routes that need no token
// use it to decide how much detail to show.
func (x *Exchange) IsAuthorized(role access.Role) bool {
	return x.server.checkAccess(x, role, ScopeCluster) == nil
}
