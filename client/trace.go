package client

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"time"

	"github.com/starling-kv/starling/internal/diagnostics/trace"
)

const headerTrace = "X-Starling-Trace"

// Trace is the timeline of one request in the cluster. Its Events list the steps, and WaitedFor names the replica or
// stage that took longest. It holds no values.
type Trace = trace.Timeline

// TraceEvent is one step of a [Trace].
type TraceEvent = trace.Event

// ErrNoTrace is the error of [Client.FetchTrace] for an attempt that has no TraceID.
var ErrNoTrace = errors.New("the node returned no trace")

// TracedAttempt describes one HTTP request that the client has sent under [WithTrace].
type TracedAttempt struct {
	Method   string        // the HTTP method
	Endpoint string        // the URL of the node
	Took     time.Duration // as measured by the client
	Err      error         // nil if the attempt succeeded
	// TraceID is empty if the node did not respond, or refused the request before running it.
	TraceID string

	node *endpoint
}

type traceKey struct{}

// WithTrace returns a context under which the cluster traces requests on single keys, and batches. The client calls report
// after each attempt, on the goroutine that made it. One method may make several: [Client.Put] reads the key first, and any
// request may be retried. Pass an attempt to [Client.FetchTrace] to get its timeline.
//
// The cluster refuses a traced request that has a token from [Client.DeriveToken].
func WithTrace(ctx context.Context, report func(TracedAttempt)) context.Context {
	return context.WithValue(ctx, traceKey{}, report)
}

// FetchTrace returns the trace of an attempt. A node keeps its last 256 traces.
//
// Late replies, hints and read repair follow the response. FetchTrace waits for them, but not for longer than wait. If
// that is too short, the trace's field Complete is false.
func (c *Client) FetchTrace(ctx context.Context, a TracedAttempt, wait time.Duration) (*Trace, error) {
	if a.TraceID == "" || a.node == nil {
		return nil, ErrNoTrace
	}
	// Only this node has the trace, so a retry at another one would not help.
	res, err := c.sendWithTimeout(ctx, a.node, &request{
		method: http.MethodGet, path: "/traces/" + a.TraceID, query: url.Values{"wait": {wait.String()}}, timeout: wait + grace,
	})
	t := new(Trace)
	if err = findFailure(res, err); err == nil {
		err = res.decodeJSON(t)
	}
	if err != nil {
		return nil, fmt.Errorf("fetch trace %s from %s: %w", a.TraceID, a.node.base.Host, err)
	}
	return t, nil
}

// sendWithTrace is sendWithTimeout, and also requests a trace if ctx comes from [WithTrace].
func (c *Client) sendWithTrace(ctx context.Context, e *endpoint, req *request) (response, error) {
	report, _ := ctx.Value(traceKey{}).(func(TracedAttempt))
	if report == nil || (req.path != "" && req.path != batchPath) {
		return c.sendWithTimeout(ctx, e, req)
	}
	traced, began := *req, c.cfg.Now()
	traced.query = url.Values{}
	traced.query.Set("trace", "true")
	maps.Copy(traced.query, req.query)
	res, err := c.sendWithTimeout(ctx, e, &traced)
	report(TracedAttempt{
		Method: req.method, Endpoint: e.base.String(), Took: c.cfg.Now().Sub(began), Err: findFailure(res, err),
		TraceID: res.header.get(headerTrace), node: e,
	})
	return res, err
}

// findFailure returns the error of sending a request, or else the error that its response reports, or nil.
func findFailure(res response, sendErr error) error {
	if sendErr != nil {
		return sendErr
	}
	if failure := res.toError(); failure != nil {
		return failure
	}
	return nil
}
