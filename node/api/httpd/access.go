package httpd

import (
	"bytes"
	"crypto/tls"
	"errors"
	"fmt"
	"net"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/parse"
)

// codeHTTPSRequired says that the request came over HTTP, where anybody on the way reads along.
const codeHTTPSRequired kv.Code = "https_required"

// authorizeRequest lets a request through to what needs a role, or says why not.
func (s *Server) authorizeRequest(x *Exchange, role access.Role, scope Scope) error {
	err := s.checkAccess(x, role, scope)
	if err != nil && !access.Passes(err) {
		s.audit.Refused(x.conn.visitor.Name(), x.conn.RemoteAddr(), x.methodAndPath(), err)
	}
	if err == nil && role != access.None && !x.conn.authorized {
		x.conn.authorized = true
		x.conn.preauth.Belongs()
	}
	return AccessError(err)
}

func (s *Server) checkAccess(x *Exchange, role access.Role, scope Scope) (err error) {
	if role == access.None || scope != ScopeAuthenticated && s.gate.LetsAll(role) {
		return nil
	}
	if (scope == ScopeAuthenticated || s.gate.Closed()) && !x.conn.isSecure() {
		return httpsRequiredError(x)
	}
	bucket := ""
	if scope == ScopeBucket {
		name, _, _ := bytes.Cut(x.Path, []byte("/"))
		if bucket, err = parse.Unescape(string(name)); err != nil {
			return err
		}
	}
	x.identifyClient()
	switch scope {
	case ScopeAuthenticated:
		return x.conn.visitor.Proves(role, bucket)
	case ScopeDeferred:
		return x.conn.visitor.Known()
	case ScopeCluster, ScopeBucket:
	}
	return x.conn.visitor.May(role, bucket)
}

func httpsRequiredError(x *Exchange) error {
	return &Error{Status: fasthttp.StatusForbidden, Code: codeHTTPSRequired, Message: fmt.Sprintf(
		"from other machines this needs HTTPS: https://%s%s", x.Header.Host(), x.Target())}
}

// identifyClient has the visitor show what the request does.
func (x *Exchange) identifyClient() {
	x.conn.visitor.Show(bearerToken(x.Header.Peek(fasthttp.HeaderAuthorization)))
}

// methodAndPath says what the request is for, without its parameters, which may hold anything.
func (x *Exchange) methodAndPath() string {
	path, _, _ := bytes.Cut(x.Target(), []byte("?"))
	return string(x.Method()) + " " + string(path)
}

// auditChange logs what an operator did.
func (s *Server) auditChange(x *Exchange, err error) {
	x.identifyClient()
	what := x.methodAndPath()
	if err == nil { // so its parameters are those that are known
		what = string(x.Method()) + " " + string(x.Target()) + x.AuditDetail
	}
	s.audit.Done(x.conn.visitor.Name(), x.conn.RemoteAddr(), what, err)
}

// bearerToken returns the token of an Authorization field, nothing if there is none.
func bearerToken(field []byte) []byte {
	scheme, token, _ := bytes.Cut(field, []byte(" "))
	if !bytes.EqualFold(scheme, []byte("Bearer")) {
		return nil
	}
	return bytes.TrimSpace(token)
}

// AccessError says in HTTP why the gate let somebody not through.
func AccessError(err error) error {
	r, ok := errors.AsType[*access.RefusedError](err)
	if !ok {
		return err
	}
	e := &kv.Error{Code: kv.CodeNoAccess, Message: r.Error(), RetryAfter: r.After}
	switch r.Why {
	case access.ShowsNone:
		e.Message += "; programs send it as Authorization: Bearer TOKEN, commands by --token-file, and admins may have --secret-file in its place"
	case access.Unknown, access.Expired:
	case access.Lacks:
		e.Code = kv.CodeLacksRole
	case access.TooMany:
		e.Code = kv.CodeOverRate
	case access.NotHeard:
		e.Code = kv.CodeNotReady
	}
	return e
}

// isSecure reports whether nobody can read along who is not on this machine, or a node.
func (c *conn) isSecure() bool {
	if _, encrypted := c.Conn.(interface{ ConnectionState() tls.ConnectionState }); encrypted || c.forwarded {
		return true
	}
	from, ok := c.RemoteAddr().(*net.TCPAddr)
	if !ok || from.IP.IsLoopback() {
		return ok
	}
	to, ok := c.LocalAddr().(*net.TCPAddr) // a machine calls its own addresses from the same one
	return ok && to.IP.Equal(from.IP)
}

// Visitor returns the client's identity, for handlers that check access to individual buckets.
func (x *Exchange) Visitor() *access.Visitor { return &x.conn.visitor }

// RemoteAddr returns the address of the client.
func (x *Exchange) RemoteAddr() net.Addr { return x.conn.RemoteAddr() }

// IsAuthorized reports whether the client has a role for the whole cluster. Routes that need no token use it to decide
// how much detail to show.
func (x *Exchange) IsAuthorized(role access.Role) bool {
	return x.server.checkAccess(x, role, ScopeCluster) == nil
}
