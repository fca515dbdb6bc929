package client

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"time"
)

// This file sends one request, over a shared connection or through net/http.

// maxResponseBytes limits the size of a response body. It is far above the encoded size of the largest object.
const maxResponseBytes = 64 << 20

var errLongResponse = fmt.Errorf("the response is longer than %d bytes", maxResponseBytes)

func newTimeoutError(limit time.Duration) error {
	return fmt.Errorf("no response within %s: %w", limit, context.DeadlineExceeded)
}

// sendWithTimeout sends req to e and reads the whole response. It fails if there is no progress within the time limit.
func (c *Client) sendWithTimeout(ctx context.Context, e *endpoint, req *request) (response, error) {
	session := findSession(ctx)
	req = session.addToken(req)
	began := time.Now()
	res, err := c.sendShared(ctx, e, req, began)
	if errors.Is(err, errNotShared) {
		res, err = c.sendOrdinary(req.backup.arm(ctx), e, *req)
	}
	session.advanceToken(res)
	if err == nil {
		c.clock.Observe(e.base.Host, res.header.get("Date"), time.Since(began))
	} else if ctx.Err() == nil && errors.Is(err, context.DeadlineExceeded) {
		c.dropConnections(e)
	}
	if len(res.body) > largeResponse {
		c.noteLargeResponse(req)
	}
	return res, err
}

// dropConnections keeps later requests from reusing a connection to e, whose machine may be dead.
func (c *Client) dropConnections(e *endpoint) {
	c.http.CloseIdleConnections()
	e.sharing.retire()
}

// sendOrdinary is [Client.sendWithTimeout] on a connection that carries no other request meanwhile.
func (c *Client) sendOrdinary(ctx context.Context, e *endpoint, req request) (response, error) {
	limited, cancel := context.WithCancelCause(e.withExpectedNode(ctx))
	defer cancel(nil)
	limit := req.timeout
	req.timer = time.AfterFunc(limit, func() { cancel(newTimeoutError(limit)) })
	defer req.timer.Stop()
	res, err := c.roundTrip(limited, req.targetURL(e.base), &req)
	if wrapped, ok := errors.AsType[*url.Error](err); ok { // unwrap the url.Error, because its text repeats the method and the URL
		err = wrapped.Err
	}
	if err != nil && limited.Err() != nil {
		err = context.Cause(limited)
	}
	return res, err
}

func (c *Client) roundTrip(ctx context.Context, u *url.URL, req *request) (response, error) {
	hr, err := http.NewRequestWithContext(ctx, req.method, u.Scheme+"://"+u.Host, bytes.NewReader(req.body))
	if err != nil {
		return response{}, err
	}
	hr.URL, hr.Header, hr.Body = u, req.header.toHTTP(), req.trackProgress(hr.Body, hr.ContentLength, nil)
	resp, err := c.token.Do(c.http.Do, hr)
	if err != nil {
		return response{}, err
	}
	defer resp.Body.Close() //nolint:errcheck // the body is fully read or abandoned
	res := response{status: resp.StatusCode, header: newHeader(resp.Header), length: resp.ContentLength}
	expected := resp.ContentLength
	if req.method == http.MethodHead {
		expected = 0
	}
	res.body, err = readBody(req.trackProgress(resp.Body, resp.ContentLength, req.flight), expected)
	return res, err
}

// readBody reads r until EOF. If r has the expected length, it allocates once and copies nothing. A custom transport may declare a wrong
// length, and -1 stands for an unknown one.
func readBody(r io.Reader, expected int64) ([]byte, error) {
	if expected > maxResponseBytes {
		return nil, errLongResponse
	}
	body := make([]byte, max(0, expected)+1) // the extra byte shows whether more follows
	for n := 0; n < len(body); {
		more, err := r.Read(body[n:])
		if n += more; errors.Is(err, io.EOF) {
			return body[:n], nil
		} else if err != nil {
			return nil, err
		}
	}
	body, err := io.ReadAll(io.LimitReader(io.MultiReader(bytes.NewReader(body), r), maxResponseBytes+1))
	if err == nil && len(body) > maxResponseBytes {
		return nil, errLongResponse
	}
	return body, err
}
