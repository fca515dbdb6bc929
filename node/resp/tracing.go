package resp

import (
	"bytes"

	"github.com/starling-kv/starling/internal/diagnostics/slowlog"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/node/resp/monitor"
	"github.com/starling-kv/starling/node/resp/proto"
)

// Redis clients cannot request a trace, but the exporter may sample their commands. Commands that run concurrently share their
// calls to other nodes, so they also share one trace.

// sampleCommand begins the trace of an authorized command on keys, if the exporter wants one.
func (c *call) sampleCommand() {
	if c.queued || c.kind == monitor.Other {
		return
	}
	export := c.server.Tracer.Sample(nil, nil)
	if export == nil {
		return
	}
	e := monitor.NewSlowEntry(c.server.table, c.Args, nil)
	req := trace.Request{Protocol: slowlog.Redis, Command: e.Command, Bucket: c.client.bucket}
	if len(e.Keys) > 0 {
		req.Key = e.Keys[0]
	}
	c.Ctx = trace.With(c.server.base, c.server.Tracer.Start(req, c.client.began, export))
}

// samplePipeline is like sampleCommand for commands that run concurrently.
func (c *client) samplePipeline(calls []call) {
	export := c.server.Tracer.Sample(nil, nil)
	if export == nil {
		return
	}
	req := trace.Request{Protocol: slowlog.Redis, Command: "PIPELINE", Bucket: c.bucket}
	ctx := trace.With(c.server.base, c.server.Tracer.Start(req, c.began, export))
	for i := range calls {
		calls[i].Ctx = ctx //nolint:fatcontext // all calls get the same context
	}
}

// finishTrace ends the command's trace, if it has one. It keeps only an error's prefix, such as TIMEOUT.
func (c *call) finishTrace(err error) {
	if c.Ctx == c.client.ctx {
		return
	}
	var code []byte
	if err != nil {
		var reply proto.Reply
		reply.WriteError(err)
		code, _, _ = bytes.Cut(bytes.TrimSpace(reply.Buf[1:]), []byte(" "))
	}
	trace.From(c.Ctx).Finish(0, string(code))
}
