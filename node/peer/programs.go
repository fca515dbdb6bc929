package peer

import (
	"context"
	"errors"
	"strings"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// Lease implements [message.Replicas].
func (c *Client) Lease(ctx context.Context, to kv.NodeID, req message.LeaseRequest) error {
	if to == c.self {
		return c.local.Lease(req)
	}
	granted, err := sendViewOnceSync(c, to, req.Fence, func(f message.Fence) (boolReply, error) {
		req.Fence = f
		return callDecoded(ctx, c, to, methodLease, req, decodeBoolReply)
	})
	if err == nil && !bool(granted) {
		return message.ErrLeased
	}
	return markOutdated(err)
}

// markOutdated replaces err with [message.ErrOutdated] if the peer's release does not have the method. It
// returns other errors unchanged.
func markOutdated(err error) error {
	if isUnknownMethod(err) {
		return message.MarkNotRun(message.ErrOutdated)
	}
	return err
}

// isUnknownMethod reports whether a call failed because the peer's release does not have the method.
func isUnknownMethod(err error) bool {
	return err != nil && strings.Contains(err.Error(), unknownMethod)
}

func (s *Server) handleLease(req *transport.Request) {
	m, err := message.DecodeLeaseRequest(req.Body)
	s.dispatch(req, m.Fence, err, false, func() {
		err := s.Replica.Lease(m)
		taken := errors.Is(err, message.ErrLeased)
		if taken {
			err = nil
		}
		replyMessage(s, req, boolReply(!taken), err)
	})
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
		answer, err := s.Coordinator.Ran(ctx, m)
		s.replyBytes(req, answer, err)
	})
}
