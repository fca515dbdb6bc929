package peer

import (
	"context"
	"encoding/binary"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// Forward implements [message.Owners].
func (c *Client) Forward(ctx context.Context, to kv.NodeID, req message.ForwardRequest, done func(message.PutDone, error)) {
	c.noteAsked()
	if len(req.Fence.Full) > 0 {
		c.forwardBringing(ctx, to, req, done)
		return
	}
	send(ctx, c, to, methodForward, number(c, req), decoding(c, message.DecodePutDone, done))
}

// forwardWithView forwards a write whose fence carries a full view. It is a separate function so that
// ordinary requests do not escape to the heap.
func (c *Client) forwardBringing(ctx context.Context, to kv.NodeID, req message.ForwardRequest, done func(message.PutDone, error)) {
	bringing(c, to, req.Fence, func(f message.Fence, done func(message.PutDone, error)) {
		req.Fence = f
		send(ctx, c, to, methodForward, number(c, req), decoding(c, message.DecodePutDone, done))
	}, done)
}

// Run implements [message.Owners].
func (c *Client) Run(ctx context.Context, to kv.NodeID, req message.RunRequest, done func([]byte, error)) {
	c.noteAsked()
	bringing(c, to, req.Fence, func(f message.Fence, done func([]byte, error)) {
		req.Fence = f
		send(ctx, c, to, methodRun, number(c, req), decoding(c, func(b []byte) ([]byte, error) { return b, nil }, done))
	}, func(answer []byte, err error) { done(answer, outdated(err)) })
}

// Exact implements [message.Owners].
func (c *Client) Exact(ctx context.Context, to kv.NodeID, req message.ExactRequest, done func(message.FetchReply, error)) {
	bringing(c, to, req.Fence, func(f message.Fence, done func(message.FetchReply, error)) {
		req.Fence = f
		send(ctx, c, to, methodExact, req, decoding(c, message.DecodeFetchReply, done))
	}, done)
}

// Progress implements [message.Owners].
func (c *Client) Progress(ctx context.Context, to kv.NodeID, done func(uint64, error)) {
	send(ctx, c, to, methodProgress, nothing{}, decoding(c, decodeProgress, func(n uint64, err error) { done(n, outdated(err)) }))
}

func decodeProgress(b []byte) (uint64, error) {
	rd := wire.NewReader(b)
	n := rd.Uvarint()
	return n, closeMessage(rd, "progress of a home")
}

// decodeCallback returns a transport callback that unwraps and decodes a reply, and passes the result to
// done.
func decoding[R any](c *Client, decode func([]byte) (R, error), done func(R, error)) func([]byte, error) {
	return func(b []byte, err error) {
		if b, err = opened(b, err); err != nil {
			c.exchanged.refused(err, func(err error) {
				var none R
				done(none, err)
			})
			return
		}
		done(decode(b))
	}
}

// sequencedMessage is a message with a sequence number, which lets the receiver detect duplicate deliveries.
type numbered[M encodable] struct {
	body   M
	number uint64
}

func number[M encodable](c *Client, m M) numbered[M] { return numbered[M]{m, c.forwards.Add(1)} }

// Append appends the number and the message.
func (n numbered[M]) Append(dst []byte) []byte {
	return n.body.Append(binary.AppendUvarint(dst, n.number))
}

func (s *Server) forward(ctx context.Context, req *transport.Request, body []byte) {
	m, err := message.DecodeForwardRequest(body)
	answer := func(done message.PutDone, err error) { reply(s, req, done, err) }
	if !atOnce(m.Fence, err) || !s.Coordinator.ForwardedNow(ctx, m, answer) {
		s.forwardAside(ctx, req, m, err)
	}
}

func (s *Server) forwardAside(ctx context.Context, req *transport.Request, m message.ForwardRequest, err error) {
	s.serve(req, m.Fence, err, true, func() {
		done, err := s.Coordinator.Forwarded(ctx, m)
		reply(s, req, done, err)
	})
}
