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
func (s *Server) admit(x *exchange, needs access.Role, of scope) error {
	err := s.judge(x, needs, of)
	if err != nil && !access.Passes(err) {
		s.audit.Refused(x.conn.visitor.Name(), x.conn.RemoteAddr(), x.asked(), err)
	}
	if err == nil && needs != access.None && !x.conn.belongs {
		x.conn.belongs = true
		x.conn.guest.Belongs()
	}
	return refused(err)
}

func (s *Server) judge(x *exchange, needs access.Role, of scope) (err error) {
	if needs == access.None || of != proven && s.gate.LetsAll(needs) {
		return nil
	}
	if (of == proven || s.gate.Closed()) && !x.conn.secure() {
		return insecure(x)
	}
	bucket := ""
	if of == oneBucket {
		name, _, _ := bytes.Cut(x.path, []byte("/"))
		if bucket, err = unescape(string(name)); err != nil {
			return err
		}
	}
	x.identify()
	switch of {
	case proven:
		return x.conn.visitor.Proves(needs, bucket)
	case later:
		return x.conn.visitor.Known()
	case everything, oneBucket:
	}
	return x.conn.visitor.May(needs, bucket)
}

func insecure(x *exchange) error {
	return &httpError{status: fasthttp.StatusForbidden, code: codeInsecure, message: fmt.Sprintf(
		"from other machines this needs HTTPS: https://%s%s", x.request.Host(), x.target())}
}

// identify has the visitor show what the request does.
func (x *exchange) identify() {
	x.conn.visitor.Show(bearer(x.request.Peek(fasthttp.HeaderAuthorization)))
}

// asked says what the request is for, without its parameters, which may hold anything.
func (x *exchange) asked() string {
	path, _, _ := bytes.Cut(x.target(), []byte("?"))
	return string(x.method()) + " " + string(path)
}

// note logs what an operator did.
func (s *Server) note(x *exchange, err error) {
	x.identify()
	what := x.asked()
	if err == nil { // so its parameters are those that are known
		what = string(x.method()) + " " + string(x.target()) + x.noted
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

// refused says in HTTP why the gate let somebody not through.
func refused(err error) error {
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

// setAccess opens or closes the cluster.
func (s *Server) setAccess(x *exchange) error {
	var in schema.AccessState
	if err := x.readObject(&in, accessExample); err != nil {
		return err
	}
	if in.Closed == nil {
		return badRequest("say whether the cluster is to be closed: " + accessExample)
	}
	ctx, cancel := x.context(accessTime)
	defer cancel()
	h, err := s.access.Set(ctx, *in.Closed)
	if err != nil {
		return x.refusedAccess(err)
	}
	x.noted = fmt.Sprintf(" closed=%t", *in.Closed)
	x.answerJSON(fasthttp.StatusOK, schema.AccessState{Hearing: h, Closed: in.Closed})
	return nil
}

// refusedAccess says in HTTP why who has access was not changed.
func (x *exchange) refusedAccess(err error) error {
	switch {
	case errors.Is(err, access.ErrUnknown):
		return &kv.Error{Code: kv.CodeNotFound, Message: err.Error()}
	case errors.Is(err, access.ErrRefused):
		return &httpError{status: fasthttp.StatusConflict, code: codeRefused, message: err.Error()}
	}
	x.attempted = true // it may be stored, and others may hear of it
	return err
}

// readObject reads a short body. example shows what it may be.
func (x *exchange) readObject(into any, example string) error {
	if _, err := parseQuery[struct{}](x.query, nil); err != nil {
		return err
	}
	if x.requestHead.length > maxGrant {
		return tooLarge(fmt.Sprintf("the body has at most %d bytes", maxGrant))
	}
	body, err := x.readBody(maxGrant)
	if err != nil {
		return err
	}
	if err := decodeJSON(body, into); err != nil {
		return badRequest(fmt.Sprintf("the body is not as it should be: %s; send JSON such as %s", wrongJSON(err), example))
	}
	return nil
}
