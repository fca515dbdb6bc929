package peer

import (
	"context"
	"encoding/binary"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// Forward implements [message.Forwarder].
func (c *Client) Forward(ctx context.Context, to kv.NodeID, req message.ForwardRequest, done func(message.PutResult, error)) {
	if len(req.Fence.Full) > 0 {
		c.forwardWithView(ctx, to, req, done)
		return
	}
	sendAsync(ctx, c, to, methodForward, withSequence(c, req), forwardCallback(ctx, c, chooseForwardDecoder(req.Put.Session), done))
}

// forwardWithView forwards a write that carries the sender's full ring layouts, not only their digest. It is
// a separate function so that ordinary requests do not escape to the heap.
func (c *Client) forwardWithView(ctx context.Context, to kv.NodeID, req message.ForwardRequest, done func(message.PutResult, error)) {
	sendViewOnce(c, to, req.Fence, func(f message.Fence, done func(message.PutResult, error)) {
		req.Fence = f
		sendAsync(ctx, c, to, methodForward, withSequence(c, req), forwardCallback(ctx, c, chooseForwardDecoder(req.Put.Session), done))
	}, done)
}

// Run implements [message.Forwarder].
func (c *Client) Run(ctx context.Context, to kv.NodeID, req message.RunRequest, done func([]byte, error)) {
	sendViewOnce(c, to, req.Fence, func(f message.Fence, done func([]byte, error)) {
		decode := func(b []byte) ([]byte, error) { return b, nil }
		if s := req.Procedure.Session; s != nil {
			decode = s.CutToken
		}
		req.Fence = f
		sendAsync(ctx, c, to, methodRun, withSequence(c, req), forwardCallback(ctx, c, decode, done))
	}, done)
}

// Deposit implements [message.Forwarder].
func (c *Client) Deposit(ctx context.Context, to kv.NodeID, req message.DepositRequest) (reference []byte, err error) {
	return c.call(ctx, to, methodDeposit, req)
}

func (s *Server) handleDeposit(req *transport.Request) {
	var reference []byte
	m, err := message.DecodeDepositRequest(req.Body)
	if err == nil {
		reference, err = s.Coordinator.ServeDeposit(m)
	}
	s.replyBytes(req, reference, err)
}

// Exact implements [message.Forwarder].
func (c *Client) Exact(ctx context.Context, to kv.NodeID, req message.ExactRequest, done func(message.FetchReply, error)) {
	sendViewOnce(c, to, req.Fence, func(f message.Fence, done func(message.FetchReply, error)) {
		req.Fence = f
		sendAsync(ctx, c, to, methodExact, req, forwardCallback(ctx, c, message.DecodeFetchReply, done))
	}, done)
}

// Progress implements [message.Forwarder].
func (c *Client) Progress(ctx context.Context, to kv.NodeID, done func(uint64, error)) {
	receive := decodeCallback(c, decodeProgress, done)
	sendAsync(ctx, c, to, methodProgress, emptyRequest{}, receive)
}

func decodeProgress(b []byte) (uint64, error) {
	rd := wire.NewReader(b)
	n := rd.Uvarint()
	return n, rd.Finish("progress reply")
}

// decodeCallback returns a transport callback that unwraps and decodes a reply, and passes the result to
// done.
func decodeCallback[R any](c *Client, decode func([]byte) (R, error), done func(R, error)) func([]byte, error) {
	return func(b []byte, err error) { deliverReply(c, b, err, decode, done) }
}

func deliverReply[R any](c *Client, b []byte, err error, decode func([]byte) (R, error), done func(R, error)) {
	if b, err = unwrapReply(b, err); err != nil {
		c.exchange.resolveError(err, func(err error) {
			var none R
			done(none, err)
		})
		return
	}
	done(decode(b))
}

// sequencedMessage is a message with a sequence number, which lets the receiver detect duplicate deliveries.
type sequencedMessage[M encodable] struct {
	body   M
	number uint64
}

func withSequence[M encodable](c *Client, m M) sequencedMessage[M] {
	return sequencedMessage[M]{m, c.lastSequence.Add(1)}
}

// Append appends the sequence number and the encoded message.
func (n sequencedMessage[M]) Append(dst []byte) []byte {
	return n.body.Append(binary.AppendUvarint(dst, n.number))
}

func (s *Server) handleForward(ctx context.Context, req *transport.Request, body []byte) {
	m, err := message.DecodeForwardRequest(body)
	answer := func(done message.PutResult, err error) { replyMessage(s, req, done, err) }
	if !canServeInline(m.Fence, err) || !s.Coordinator.TryServeForward(ctx, m, answer) {
		s.forwardOnWorker(ctx, req, m, err)
	}
}

func (s *Server) forwardOnWorker(ctx context.Context, req *transport.Request, m message.ForwardRequest, err error) {
	s.dispatch(req, m.Fence, err, true, func() {
		done, err := s.Coordinator.ServeForward(ctx, m)
		replyMessage(s, req, forwardReply[message.PutResult]{m.Put.Session, done}, err)
	})
}

// errNoLeases is the reply to a node of release 0.8 that asks for the lease on a key, to run a script in a bucket without homes.
// Such a node needs the lease from a majority of the replicas, so a replica that never grants one cannot let two scripts overlap.
var errNoLeases = &kv.Error{
	Code: kv.CodeNotReady, Outcome: kv.NotApplied,
	Message: "release 0.9 runs this command only in a bucket with homes: run starling bucket set BUCKET --home",
}

func (s *Server) handleRun(ctx context.Context, req *transport.Request, body []byte) {
	m, err := message.DecodeRunRequest(body)
	if err != nil {
		s.replyBytes(req, nil, errNotApplied(err))
		return
	}
	s.runLimited(s.procedureSlots, req, func() {
		if len(m.Fence.Full) > 0 {
			if err := s.learnView(req.From.ID, m.Fence); err != nil {
				s.replyBytes(req, nil, errNotApplied(err))
				return
			}
		}
		answer, err := s.Coordinator.ServeRun(ctx, m)
		replyMessage(s, req, forwardReply[rawMessage]{m.Procedure.Session, answer}, err)
	})
}
