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

// codeInsecure says that the request came over HTTP, where anybody on the way reads along.
const codeInsecure kv.Code = "https_required"

// admit lets a request through to what needs a role, or says why not.
func (s *Server) admit(x *Exchange, needs access.Role, of Scope) error {
	err := s.judge(x, needs, of)
	if err != nil && !access.Passes(err) {
		s.audit.Refused(x.conn.visitor.Name(), x.conn.RemoteAddr(), x.asked(), err)
	}
	if err == nil && needs != access.None && !x.conn.belongs {
		x.conn.belongs = true
		x.conn.guest.Belongs()
	}
	return AccessError(err)
}

func (s *Server) judge(x *Exchange, needs access.Role, of Scope) (err error) {
	if needs == access.None || of != ScopeAuthenticated && s.gate.LetsAll(needs) {
		return nil
	}
	if (of == ScopeAuthenticated || s.gate.Closed()) && !x.conn.secure() {
		return insecure(x)
	}
	bucket := ""
	if of == ScopeBucket {
		name, _, _ := bytes.Cut(x.Path, []byte("/"))
		if bucket, err = parse.Unescape(string(name)); err != nil {
			return err
		}
	}
	x.identify()
	switch of {
	case ScopeAuthenticated:
		return x.conn.visitor.Proves(needs, bucket)
	case ScopeDeferred:
		return x.conn.visitor.Known()
	case ScopeCluster, ScopeBucket:
	}
	return x.conn.visitor.May(needs, bucket)
}

func insecure(x *Exchange) error {
	return &Error{Status: fasthttp.StatusForbidden, Code: codeInsecure, Message: fmt.Sprintf(
		"from other machines this needs HTTPS: https://%s%s", x.Header.Host(), x.Target())}
}

// identify has the visitor show what the request does.
func (x *Exchange) identify() {
	x.conn.visitor.Show(bearer(x.Header.Peek(fasthttp.HeaderAuthorization)))
}

// asked says what the request is for, without its parameters, which may hold anything.
func (x *Exchange) asked() string {
	path, _, _ := bytes.Cut(x.Target(), []byte("?"))
	return string(x.Method()) + " " + string(path)
}

// note logs what an operator did.
func (s *Server) note(x *Exchange, err error) {
	x.identify()
	what := x.asked()
	if err == nil { // so its parameters are those that are known
		what = string(x.Method()) + " " + string(x.Target()) + x.AuditDetail
	}
	s.audit.Done(x.conn.visitor.Name(), x.conn.RemoteAddr(), what, err)
}

// bearer returns the token of an Authorization field, nothing if there is none.
func bearer(field []byte) []byte {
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

// secure reports whether nobody can read along who is not on this machine, or a node.
func (c *conn) secure() bool {
	if _, encrypted := c.Conn.(interface{ ConnectionState() tls.ConnectionState }); encrypted || c.passed {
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
	return x.server.judge(x, role, ScopeCluster) == nil
}
