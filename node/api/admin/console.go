package admin

import (
	"context"
	"fmt"
	"net/url"
	"strings"
	"time"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/internal/base/duration"
	"github.com/starling-kv/starling/internal/dev/devcontrol"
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
	if _, err := parse.Query[struct{}](x.Query, nil); err != nil {
		return err
	}
	return s.callDevCluster(x, devcontrol.OpStatus, "", 0)
}

// controlDevNode causes or ends a fault in the development cluster, as in /dev/kill/n2 or /dev/partition/n1,n2.
func (s *Service) controlDevNode(x *httpd.Exchange) error {
	if _, err := parse.Query[struct{}](x.Query, nil); err != nil {
		return err
	}
	op, name, _ := strings.Cut(string(x.Path), "/")
	switch o := devcontrol.Op(op); o {
	case devcontrol.OpKill, devcontrol.OpPause, devcontrol.OpResume, devcontrol.OpRestart, devcontrol.OpWipe, devcontrol.OpPartition:
		return s.callDevCluster(x, o, name, 0)
	// The development cluster's control socket has more operations, but they are not offered over HTTP,
	// because only the user who started the cluster may use them.
	default:
		return httpd.BadRequest(fmt.Sprintf("unknown operation in %q: use /v1/dev/heal, or /v1/dev/{operation}/{name} with "+
			"partition, slow, wipe, kill, pause, resume or restart", x.Path))
	}
}

// healDevNetwork ends all network partitions and delays in the development cluster.
func (s *Service) healDevNetwork(x *httpd.Exchange) error {
	if _, err := parse.Query[struct{}](x.Query, nil); err != nil {
		return err
	}
	return s.callDevCluster(x, devcontrol.OpHeal, "", 0)
}

var knownDelayParams = []parse.Param[string]{{Name: "delay", Set: func(p *string, v string) error { *p = v; return nil }}}

// slowDevNodes delays the connections of some nodes of the development cluster, as in /dev/slow/n3?delay=200ms.
func (s *Service) slowDevNodes(x *httpd.Exchange) error {
	text, err := parse.Query(x.Query, knownDelayParams)
	if err != nil {
		return err
	}
	delay, err := duration.Parse(text)
	if err != nil {
		return httpd.BadRequest(fmt.Sprintf("invalid delay %.40q: use a duration such as 200ms, or 0 to end the delay", text))
	}
	return s.callDevCluster(x, devcontrol.OpSlow, string(x.Path), delay)
}

// callDevCluster sends an operation to "starling dev". Only [devcontrol.OpSlow] uses the delay.
func (s *Service) callDevCluster(x *httpd.Exchange, op devcontrol.Op, name string, delay time.Duration) error {
	if s.DevSocket == "" {
		return errNoDev
	}
	if decoded, err := url.PathUnescape(name); err == nil { // many clients encode the commas in a list of names
		name = decoded
	}
	ctx, cancel := x.WithTimeout(devcontrol.OpTimeout)
	defer cancel()
	var list []devcontrol.Status
	var err error
	if op == devcontrol.OpSlow {
		list, err = devcontrol.SendDelay(ctx, s.DevSocket, name, delay)
	} else {
		list, err = devcontrol.Send(ctx, s.DevSocket, op, name)
	}
	if err != nil && ctx.Err() == nil {
		return refusedError(err.Error())
	}
	if err != nil {
		return context.Cause(ctx)
	}
	x.RespondJSON(fasthttp.StatusOK, list)
	return nil
}
