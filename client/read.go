package client

import (
	"context"
	"net/http"

	"github.com/starling-kv/starling/kv"
)

// Get returns the value of key, or all its siblings if there are several. If the key has no value, the error
// satisfies [IsNotFound].
func (c *Client) Get(ctx context.Context, key kv.Key, r Read) (Object, error) {
	res, err := c.do(ctx, newReadRequest("get", http.MethodGet, key, r))
	if err != nil {
		return Object{}, err
	}
	o, err := res.parseObject()
	if err != nil {
		return Object{}, &Error{Op: "get", Key: key, Attempts: 1, Err: err}
	}
	return o, nil
}

// Head returns the metadata and context of key, without the data. If the key has no value, the error
// satisfies [IsNotFound].
func (c *Client) Head(ctx context.Context, key kv.Key, r Read) (Summary, error) {
	res, err := c.do(ctx, newReadRequest("head", http.MethodHead, key, r))
	if err != nil {
		return Summary{}, err
	}
	return res.parseSummary(), nil
}

func newReadRequest(op, method string, key kv.Key, r Read) request {
	header := http.Header{}
	setHeader(header, "Accept", typeJSON) // applies only to a list of siblings; a single value is returned as stored
	setHeader(header, headerContext, r.Context)
	return request{op: op, method: method, key: key, query: r.queryParams(), header: header, timeout: attemptTimeout(r.Timeout)}
}
