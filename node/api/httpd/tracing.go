package httpd

import (
	"bytes"
	"context"
	"slices"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/internal/diagnostics/slowlog"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/node/api/schema"
)

// The headers of W3C Trace Context, in their normalized spelling.
const (
	HeaderTraceparent = "Traceparent"
	HeaderTracestate  = "Tracestate"
)

const paramTrace = "trace"

// TraceParam returns the parameter "trace" for a route on keys. It only validates the value, on which the server has already acted.
func TraceParam[T any]() parse.Param[T] {
	return parse.Param[T]{Name: paramTrace, Set: func(_ *T, v string) error {
		_, err := parse.Bool(v)
		return err
	}}
}

// recording is the recorder of a request, with the context that carries it.
type recording struct {
	recorder    *trace.Recorder
	ctx         context.Context //nolint:containedctx // lives as long as the connection or, with a trace, the request
	isRequested bool            // the client has asked for the trace
	errorCode   kv.Code         // of the response
}

func (s *Server) newRecording(rec *trace.Recorder) recording {
	return recording{recorder: rec, ctx: trace.With(s.base, rec)}
}

// Context returns the context in which the request runs. It is [Server.BaseContext] with the request's recorder.
func (x *Exchange) Context() context.Context { return x.recording.ctx }

var errEndUserTrace = &kv.Error{
	Code: kv.CodeLacksRole, Message: "a derived token cannot request a trace: omit trace=true, or use the token that it was derived from",
}

// startTrace begins the trace of an authorized request on keys, if the client or the exporter wants one.
func (s *Server) startTrace(x *Exchange) error {
	isRequested := asksForTrace(x.Query)
	if (!isRequested && s.tracer.Exporter == nil) || !slices.Contains(keyRoutes, x.Route) {
		return nil
	}
	parent, state := x.Header.Peek(HeaderTraceparent), x.readTracestate()
	if x.conn.visitor.HasDerivedToken() && !x.conn.visitor.AllowsAll(access.Any) {
		if isRequested {
			return x.AuditRefusal(errEndUserTrace)
		}
		parent, state = nil, nil // the header's flag would let an end user force a trace
	}
	export := s.tracer.Sample(parent, state)
	if export == nil && !isRequested {
		return nil
	}
	req := x.describeRequest()
	if req.Scheme, req.Path = "http", x.redactPath(req.Bucket); x.conn.usesTLS() {
		req.Scheme = "https"
	}
	x.recording = s.newRecording(s.tracer.Start(req, x.Began, export))
	if x.recording.isRequested = isRequested; isRequested {
		s.tracer.Keep(x.recording.recorder)
	}
	return nil
}

// redactPath returns the request's path without its key. Operators who have their collector delete the key's own attribute
// would otherwise still store the key.
func (x *Exchange) redactPath(bucket string) string {
	path := parse.V1 + x.Route + bucket
	if string(x.Path) != bucket {
		path += "/REDACTED"
	}
	return path
}

// readTracestate joins the request's tracestate headers, which a proxy may have split. It allocates only if there are several.
func (x *Exchange) readTracestate() []byte {
	all := x.Header.PeekAll(HeaderTracestate)
	if len(all) == 1 {
		return all[0]
	}
	return bytes.Join(all, []byte(","))
}

// asksForTrace reports whether a query has trace=true. It decodes the query, which allocates, only if that is likely.
func asksForTrace(query []byte) bool {
	for len(query) > 0 {
		piece, rest, _ := bytes.Cut(query, []byte("&"))
		if name, _, _ := bytes.Cut(piece, []byte("=")); string(name) == paramTrace || bytes.IndexByte(name, '%') >= 0 {
			value, _, _ := parse.FindParam(query, paramTrace) // the handler reports an invalid query
			return value == "true"
		}
		query = rest
	}
	return false
}

// finishTrace records the response, and adds the ID of a requested trace to it.
func (x *Exchange) finishTrace() {
	r := &x.recording
	if r.recorder.Finish(x.status(), string(r.errorCode)); r.isRequested {
		x.AddHeader(schema.HeaderTrace, r.recorder.ID())
	}
}

// describeRequest describes a request on keys, for its trace or the slow log.
func (x *Exchange) describeRequest() trace.Request {
	req := trace.Request{
		Protocol: slowlog.HTTP, Command: methodLabel(x.Method()) + " " + x.Route,
		Traceparent: trace.CleanTraceparent(x.Header.Peek(HeaderTraceparent)),
	}
	if key, err := parse.Key(x.Path); err == nil {
		req.Bucket, req.Key = key.Bucket, jsontext.Text(key.Name)
	} else if key, err := parse.Key(slices.Concat(x.Path, []byte("/-"))); err == nil { // a list names only its bucket
		req.Bucket = key.Bucket
	}
	return req
}
