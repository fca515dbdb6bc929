package peer

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// A call of a traced request travels in an envelope: methodTraced, with the real method before the body. The receiver puts its
// part of the trace, as JSON, before the reply. If it is still working, as on the last replica of a forwarded write, the caller
// then fetches the finished part.
const (
	methodTraced     transport.Method = 120
	methodFetchPart  transport.Method = 121
	methodFetchTrace transport.Method = 122
)

const (
	// maxTracePolls limits the requests that wait for a trace or a part to complete.
	maxTracePolls = 256
	// partGrace is how long after its request's deadline a part may still record failures and hints.
	partGrace = time.Second
)

// tracedMethods has the event for each method that appears in traces. The name of the called node completes the text.
var tracedMethods = map[transport.Method]trace.Event{
	methodFetch:        readEvent,
	methodFetchUnless:  readEvent,
	methodFetchByHome:  readEvent,
	methodFetchAll:     {Kind: trace.KindRead, Text: "read several keys from "},
	methodValue:        {Kind: trace.KindRead, Text: "fetch a large value from "},
	methodNames:        listEvent,
	methodNamesReverse: listEvent,
	methodQuery:        listEvent,
	methodStore:        writeEvent,
	methodStoreByHome:  writeEvent,
	methodForward:      {Kind: trace.KindForward, Text: "forward the write to "},
	methodForwardAll:   {Kind: trace.KindForward, Text: "forward several writes to "},
	methodRun:          {Kind: trace.KindForward, Text: "run the procedure on "},
	methodExact:        {Kind: trace.KindForward, Text: "forward the read to "},
	methodDeposit:      {Kind: trace.KindCall, Text: "send a long reply to "},
}

var (
	readEvent  = trace.Event{Kind: trace.KindRead, Text: "read from "}
	listEvent  = trace.Event{Kind: trace.KindRead, Text: "list keys on "}
	writeEvent = trace.Event{Kind: trace.KindWrite, Text: "write to "}
)

// beginCall adds the event for a call, which may go to this node.
func (c *Client) beginCall(rec *trace.Recorder, to kv.NodeID, m transport.Method) trace.Span {
	if !rec.IsTracing() {
		return trace.Span{}
	}
	e := tracedMethods[m]
	e.Peer = rec.NameOf(to)
	if e.Text += e.Peer; to == c.self {
		e.Text += " (local)"
	} else {
		e.RoundTripMicroseconds = c.RoundTrip(to).Microseconds()
	}
	return rec.Begin(e)
}

// traceLocalRead returns the callback for a read of the local replica.
func traceLocalRead[R any](ctx context.Context, c *Client, m transport.Method, done func(R, error)) func(R, error) {
	rec := trace.From(ctx)
	if !rec.IsTracing() {
		return done
	}
	span := c.beginCall(rec, c.self, m)
	return func(got R, err error) {
		span.End(err)
		done(got, err)
	}
}

// storeTraced is [Replica.Store], and records the queue and the commit if rec is tracing.
func storeTraced(r Replica, rec *trace.Recorder, req *message.StoreRequest, done func(error)) {
	if !rec.IsTracing() {
		r.Store(*req, done)
		return
	}
	apply, end := rec.BeginCommit()
	req.OnApply = apply
	r.Store(*req, func(err error) {
		end(ignoreSibling(err))
		done(err)
	})
}

// ignoreSibling returns nil for the error by which a replica acknowledges a write, and reports a concurrent one.
func ignoreSibling(err error) error {
	if _, ok := errors.AsType[*message.SiblingError](err); ok {
		return nil
	}
	return err
}

// sendRaw is [transport.Transport.Go], and records the call if its request is traced.
func (c *Client) sendRaw(ctx context.Context, to kv.NodeID, m transport.Method, body []byte, done func([]byte, error)) {
	call := c.traceCall(ctx, to, m)
	if call == nil {
		c.transport.Go(ctx, to, m, body, done)
		return
	}
	m, body = call.wrapRequest(body)
	c.transport.Go(ctx, to, m, body, func(reply []byte, err error) { done(call.finish(reply, err)) }) //nolint:contextcheck // see fetchRest
}

// callRaw is the blocking form of sendRaw.
func (c *Client) callRaw(ctx context.Context, to kv.NodeID, m transport.Method, body []byte) ([]byte, error) {
	call := c.traceCall(ctx, to, m)
	if call == nil {
		return c.transport.Call(ctx, to, m, body)
	}
	m, body = call.wrapRequest(body)
	return call.finish(c.transport.Call(ctx, to, m, body)) //nolint:contextcheck // see fetchRest
}

// tracedCall is a call to another node for a traced request.
type tracedCall struct {
	client   *Client
	recorder *trace.Recorder
	span     trace.Span
	to       kv.NodeID
	method   transport.Method
	deadline time.Time
}

// traceCall begins the event for a call. It returns nil if the call is not traced.
func (c *Client) traceCall(ctx context.Context, to kv.NodeID, m transport.Method) *tracedCall {
	rec := trace.From(ctx)
	if !rec.IsTracing() || tracedMethods[m].Kind == "" {
		return nil
	}
	end, _ := ctx.Deadline()
	return &tracedCall{client: c, recorder: rec, span: c.beginCall(rec, to, m), to: to, method: m, deadline: end}
}

func (t *tracedCall) wrapRequest(body []byte) (transport.Method, []byte) {
	return methodTraced, append([]byte{byte(t.method)}, body...)
}

// finish ends the call's event, and returns the result that the call would have had without a trace.
func (t *tracedCall) finish(reply []byte, err error) ([]byte, error) {
	if err == nil {
		rd := wire.NewReader(reply)
		if part, err := decodeTimeline(rd.Bytes(rd.Len())); err == nil {
			if t.span.Attach(part); !part.Complete {
				t.fetchRest(part.ID)
			}
		}
		reply = rd.Rest()
	}
	outcome := err
	if failed, ok := errors.AsType[*transport.CallError](err); ok {
		outcome = explainCallError(failed)
	} else if t.method != methodForwardAll { // each write of a batch has its own outcome
		_, outcome = unwrapReply(cutWait(nil, reply), err)
	}
	t.span.End(ignoreSibling(outcome))
	return reply, err
}

var errNotConnected = errors.New("not sent: no connection to the node")

// explainCallError returns the error for an event, which already names the node. A dial that has timed out, perhaps long before
// the call, must not look like a missing reply.
func explainCallError(failed *transport.CallError) error {
	if !failed.MayHaveRun && errors.Is(failed.Err, context.DeadlineExceeded) {
		return errNotConnected
	}
	return failed.Err
}

// fetchRest replaces an unfinished part once it is complete. That call outlives the request, and ends with the transport.
func (t *tracedCall) fetchRest(id string) {
	t.recorder.Hold()
	wait := max(time.Until(t.deadline), 0) + partGrace
	ctx := &deadline.Context{Parent: context.Background(), At: time.Now().Add(wait + partGrace)}
	receive := decodeCallback(t.client, decodeTimeline, func(part *trace.Timeline, err error) {
		if ctx.Cancel(); err == nil {
			t.span.Attach(part)
		}
		t.recorder.Release()
	})
	sendAsync(ctx, t.client, t.to, methodFetchPart, traceRequest{id, wait}, receive)
}

// FetchTrace calls [trace.Tracer.Find] on another node.
func (c *Client) FetchTrace(ctx context.Context, from kv.NodeID, id string, wait time.Duration) (*trace.Timeline, error) {
	return callDecoded(ctx, c, from, methodFetchTrace, traceRequest{id, wait}, decodeTimeline)
}

// traceRequest asks for a trace or a part. The reply is its JSON, or empty if the node does not have it.
type traceRequest struct {
	id   string
	wait time.Duration
}

// Append appends the wire encoding of r.
func (r traceRequest) Append(dst []byte) []byte {
	return append(binary.AppendUvarint(dst, uint64(r.wait)), r.id...)
}

func encodeTimeline(t *trace.Timeline) []byte {
	b, err := json.Marshal(t)
	if err != nil || t == nil {
		return nil
	}
	return b
}

func decodeTimeline(b []byte) (*trace.Timeline, error) {
	if len(b) == 0 {
		return nil, trace.ErrNotFound
	}
	t := new(trace.Timeline)
	return t, json.Unmarshal(b, t)
}

func (s *Server) addTraceHandlers(methods map[transport.Method]handler) {
	if s.Tracer == nil {
		return
	}
	methods[methodTraced] = s.handleTraced
	methods[methodFetchPart] = s.newTraceHandler(s.Tracer.FindPart)
	methods[methodFetchTrace] = s.newTraceHandler(s.Tracer.Find)
}

// handleTraced serves the call in an envelope.
func (s *Server) handleTraced(ctx context.Context, req *transport.Request) {
	if len(req.Body) == 0 || tracedMethods[transport.Method(req.Body[0])].Kind == "" {
		req.Refuse("the traced method " + unknownMethod)
		return
	}
	rec := s.Tracer.StartPart()
	req.Method, req.Body = transport.Method(req.Body[0]), req.Body[1:]
	req.SetRecorder(rec)
	req.PrefixReply(func() []byte {
		rec.Finish(0, "")
		part := rec.Timeline()
		if !part.Complete {
			s.Tracer.KeepPart(rec)
		}
		return wire.AppendBytes(nil, encodeTimeline(part))
	})
	s.Handle(ctx, req)
}

func (s *Server) newTraceHandler(find func(context.Context, string, time.Duration) (*trace.Timeline, error)) handler {
	slots := make(chan struct{}, maxTracePolls)
	return func(ctx context.Context, req *transport.Request) {
		rd := wire.NewReader(req.Body)
		m := traceRequest{wait: time.Duration(rd.Uvarint()), id: string(rd.Rest())}
		s.runLimited(slots, req, func() {
			found, _ := find(ctx, m.id, m.wait) // a node's own traces can only be missing
			s.replyBytes(req, encodeTimeline(found), nil)
		})
	}
}
