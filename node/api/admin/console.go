package admin

import (
	"context"
	"fmt"
	"strings"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/internal/devcluster"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/console"
)

// serveConsole responds with a static file of the web console.
func (*Service) serveConsole(x *httpd.Exchange) error {
	file, found := console.Find(x.Route + string(x.Path))
	if !found {
		return &httpd.Error{Status: fasthttp.StatusNotFound, Code: schema.CodeNoRoute, Message: "no such file: the console is at /"}
	}
	x.AddHeader(fasthttp.HeaderContentSecurityPolicy, console.Policy)
	x.AddHeader(fasthttp.HeaderXContentTypeOptions, "nosniff")
	x.AddHeader("Referrer-Policy", "no-referrer")
	x.AddHeader("Cross-Origin-Opener-Policy", "same-origin")
	x.AddHeader(fasthttp.HeaderETag, `"`+file.ETag+`"`)
	if string(x.Header.Peek(fasthttp.HeaderIfNoneMatch)) == `"`+file.ETag+`"` {
		x.SetStatus(fasthttp.StatusNotModified)
		return nil
	}
	x.RespondBytes(fasthttp.StatusOK, file.Type, file.Body)
	return nil
}

// errNoDev is the error for the routes under /dev on a node that "starling dev" did not start.
var errNoDev = &httpd.Error{
	Status: fasthttp.StatusNotFound, Code: schema.CodeNoRoute,
	Message: "this node was not started by starling dev: use the tool that started it to stop or restart it",
}

// getDevStatus responds with the node processes of the development cluster.
func (s *Service) getDevStatus(x *httpd.Exchange) error {
	if _, err := parse.Query[struct{}](x.Query, nil); err != nil && x.IsV1 {
		return err
	}
	return s.callDevCluster(x, devcluster.OpStatus, "")
}

// controlDevNode kills, pauses, resumes or restarts a node of the development cluster, as in /dev/kill/n2.
func (s *Service) controlDevNode(x *httpd.Exchange) error {
	if _, err := parse.Query[struct{}](x.Query, nil); err != nil && x.IsV1 {
		return err
	}
	op, name, _ := strings.Cut(string(x.Path), "/")
	switch o := devcluster.Op(op); o {
	case devcluster.OpKill, devcluster.OpPause, devcluster.OpResume, devcluster.OpRestart:
		return s.callDevCluster(x, o, name)
	// The development cluster's control socket has more operations, but they are not offered over HTTP,
	// because only the user who started the cluster may use them.
	default:
		return httpd.BadRequest(fmt.Sprintf("unknown operation in %q: use /dev/{operation}/{name} with kill, pause, resume or restart", x.Path))
	}
}

func (s *Service) callDevCluster(x *httpd.Exchange, op devcluster.Op, name string) error {
	if s.DevSocket == "" {
		return errNoDev
	}
	ctx, cancel := x.WithTimeout(devcluster.OpTimeout)
	defer cancel()
	list, err := devcluster.Send(ctx, s.DevSocket, op, name)
	if err != nil && ctx.Err() == nil {
		return refusedError(err.Error())
	}
	if err != nil {
		return context.Cause(ctx)
	}
	x.RespondJSON(fasthttp.StatusOK, list)
	return nil
}
