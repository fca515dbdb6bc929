package api

import (
	"context"
	"fmt"
	"strings"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/internal/devcluster"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/console"
)

// Fields that tell a browser what an answer may do.
const (
	headerPolicy   = "Content-Security-Policy"
	headerSniffing = "X-Content-Type-Options"
)

// console answers with a file of the page for operators.
func (*Server) console(x *exchange) error {
	path, _, _ := splitTarget(x.target()) // it was split before
	file, found := console.Find(string(path))
	if !found {
		return &httpError{status: fasthttp.StatusNotFound, code: schema.CodeNoRoute, message: "the page has no such file: it is at /"}
	}
	x.addHeader(headerPolicy, console.Policy)
	x.addHeader(headerSniffing, "nosniff")
	x.addHeader("Referrer-Policy", "no-referrer")
	x.addHeader("Cross-Origin-Opener-Policy", "same-origin")
	x.addHeader(fasthttp.HeaderETag, `"`+file.ETag+`"`)
	if string(x.request.Peek(fasthttp.HeaderIfNoneMatch)) == `"`+file.ETag+`"` {
		x.setStatus(fasthttp.StatusNotModified)
		return nil
	}
	x.answerBytes(fasthttp.StatusOK, file.Type, file.Body)
	return nil
}

// confine has a browser run nothing of an answer of the operators' port that is not the page: a
// value that a client has stored as HTML could read the token of an operator who opens it.
func (x *exchange) confine(route string) {
	if x.conn.port == adminPort && route != "/" && route != console.Path {
		x.addHeader(headerPolicy, "sandbox")
		x.addHeader(headerSniffing, "nosniff")
	}
}

// errNoDev says that there is nothing that could start and end nodes.
var errNoDev = &httpError{
	status: fasthttp.StatusNotFound, code: schema.CodeNoRoute, message: "starling dev did not start this node: its own tools start and end it",
}

// devStatus answers with the processes of the dev cluster.
func (s *Server) devStatus(x *exchange) error { return s.askDev(x, devcluster.OpStatus, "") }

// devOrder kills, pauses or restarts a node of the dev cluster: /dev/kill/n2.
func (s *Server) devOrder(x *exchange) error {
	op, name, _ := strings.Cut(string(x.path), "/")
	switch o := devcluster.Op(op); o {
	case devcluster.OpKill, devcluster.OpPause, devcluster.OpResume, devcluster.OpRestart:
		return s.askDev(x, o, name)
	default: // the others are for who started the cluster
		return badRequest(fmt.Sprintf("%q: write it as /dev/kill/{name}, with kill, pause, resume or restart", x.path))
	}
}

func (s *Server) askDev(x *exchange, op devcluster.Op, name string) error {
	if s.devSocket == "" {
		return errNoDev
	}
	ctx, cancel := x.context(devcluster.OrderTimeout)
	defer cancel()
	list, err := devcluster.Ask(ctx, s.devSocket, op, name)
	if err != nil && ctx.Err() == nil {
		return &httpError{status: fasthttp.StatusConflict, code: codeRefused, message: err.Error()}
	}
	if err != nil {
		return context.Cause(ctx)
	}
	x.answerJSON(fasthttp.StatusOK, list)
	return nil
}
