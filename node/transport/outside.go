package transport

import (
	"bytes"
	"context"
	"fmt"
	"time"
)

// NewRequest creates a request for a [Transport] implemented in another package, such as the simulation's.
// Pass the request to a [Handler] with [Request.Serve]. Its context ends with parent, at the deadline, or
// when the request is answered.
//
// The first Reply or Refuse calls answer on the same goroutine, either with a body that answer may keep, or
// with [ErrBusy] or [ErrTooLarge]. answer is called at most once.
func NewRequest(parent context.Context, deadline time.Time, from Peer, m Method, body []byte, answer func([]byte, error)) *Request {
	req := newRequest(parent, deadline, from, m, body)
	req.responder = responderFunc(answer)
	return req
}

// Serve passes the request to h.
func (r *Request) Serve(h Handler) { h.Handle(&r.ctx, r) }

// responderFunc is a responder that calls a function instead of writing a frame.
type responderFunc func([]byte, error)

func (f responderFunc) reply(_ *Request, body []byte) {
	if len(body) > DefaultMaxBody {
		f(nil, fmt.Errorf("reply: %w", ErrTooLarge))
		return
	}
	f(bytes.Clone(body), nil)
}

func (f responderFunc) refuse(_ *Request, _ refusalCode, text string) {
	f(nil, fmt.Errorf("%w: %q", ErrBusy, text))
}
