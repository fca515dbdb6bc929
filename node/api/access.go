package api

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"time"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// Access is who may do what, as all nodes know it. Its changes return once all nodes that
// are alive have stored them. Their errors may match [access.ErrRefused].
type Access interface {
	// Table returns what this node knows, at once.
	Table() access.Table
	// Create makes a token. Nobody can find out its text again.
	Create(ctx context.Context, g access.Grant) (text string, token access.Token, h schema.Hearing, err error)
	// Revoke takes the token of a name out of force. The error may match [access.ErrUnknown].
	Revoke(ctx context.Context, name string) (schema.Hearing, error)
	// Set opens or closes the cluster.
	Set(ctx context.Context, closed bool) (schema.Hearing, error)
}

// codeInsecure says that the request came over HTTP, where anybody on the way reads along.
const codeInsecure kv.Code = "https_required"

// admit lets a request through to what needs a role, or says why not.
func (s *HTTPServer) admit(x *Exchange, needs access.Role, of Scope) error {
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

func (s *HTTPServer) judge(x *Exchange, needs access.Role, of Scope) (err error) {
	if needs == access.None || of != ScopeAuthenticated && s.gate.LetsAll(needs) {
		return nil
	}
	if (of == ScopeAuthenticated || s.gate.Closed()) && !x.conn.secure() {
		return insecure(x)
	}
	bucket := ""
	if of == ScopeBucket {
		name, _, _ := bytes.Cut(x.Path, []byte("/"))
		if bucket, err = Unescape(string(name)); err != nil {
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
func (s *HTTPServer) note(x *Exchange, err error) {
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

// accessTime bounds a change of who has access: all nodes are asked, some again and again.
const accessTime = 15 * time.Second

const (
	// maxGrant is the longest form of what a token allows, in bytes.
	maxGrant      = 64 << 10
	accessExample = `{"closed": true}`
	tokenExample  = `{"role": "write", "buckets": ["carts"], "ttl": "720h", "rate": 100}` //nolint:gosec // no credential
)

// Visitor returns the client's identity, for handlers that check access to individual buckets.
func (x *Exchange) Visitor() *access.Visitor { return &x.conn.visitor }

// RemoteAddr returns the address of the client.
func (x *Exchange) RemoteAddr() net.Addr { return x.conn.RemoteAddr() }

// IsAuthorized reports whether the client has a role for the whole cluster. Routes that need no token use it to decide
// how much detail to show.
func (x *Exchange) IsAuthorized(role access.Role) bool {
	return x.server.judge(x, role, ScopeCluster) == nil
}
