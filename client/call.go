package client

import (
	"context"
	"net/http"
	"net/url"
	"time"
)

// Call is a request to a route of the HTTP API for which the client has no method, such as a page of an export.
// It has no write ID, so it must be safe to repeat.
type Call struct {
	Method string
	Path   string // without the prefix /v1, and not percent-encoded
	Query  url.Values
	// Timeout is the node's time limit for the request. An attempt waits slightly longer. The default is that of a read.
	Timeout time.Duration
	// Body, if set, returns the body of each attempt.
	Body func() []byte
	// OnFailure, if set, is called after each failed attempt, and delays the next one until it returns. isLost means that the
	// request was sent, but no node has responded, so one may still be working on it.
	OnFailure func(err error, isLost bool)
}

// Call sends a request, with the retries and the failover of the other methods, and returns the body of the response.
// Its attempts never overlap. If discovery is on, the first successful call also waits for the list of nodes, so that
// the next one can use another node.
func (c *Client) Call(ctx context.Context, call Call) ([]byte, error) {
	res, err := c.do(ctx, request{
		op: call.Method + " " + call.Path, method: call.Method, path: call.Path, query: call.Query, timeout: attemptTimeout(call.Timeout),
		call: &call,
	})
	if err == nil {
		c.discovery.afterFirstCall.Do(c.runDiscoveryRound)
	}
	return res.body, err
}

// attemptCall makes one attempt at the request of a [Call].
func (c *Client) attemptCall(ctx context.Context, e *endpoint, req request) (r result) {
	if req.call.Body != nil {
		req.body = req.call.Body()
	}
	if r.res, r.err = c.tryEndpoint(ctx, e, &req); r.err != nil && req.call.OnFailure != nil {
		isFromProxy := r.res.status >= http.StatusInternalServerError && (!r.res.isJSON() || !hasErrorCode(r.res.body))
		req.call.OnFailure(r.err, isFromProxy || (kvError(r.err) == nil && !isDialError(r.err)))
	}
	return r
}
