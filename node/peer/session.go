package peer

import (
	"context"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/session"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// These methods carry the rounds of package session.
const (
	methodSessionMark   transport.Method = 97
	methodSessionReport transport.Method = 98
)

// RequestMark implements [session.Peers].
func (c *Client) RequestMark(ctx context.Context, from kv.NodeID, req session.MarkRequest) (session.Mark, error) {
	return callDecoded(ctx, c, from, methodSessionMark, req, session.DecodeMark)
}

// SendReport implements [session.Peers].
func (c *Client) SendReport(ctx context.Context, to kv.NodeID, r session.Report) (bool, error) {
	accepted, err := callDecoded(ctx, c, to, methodSessionReport, r, decodeBoolReply)
	return bool(accepted), err
}

func (s *Server) addSessionHandlers(m map[transport.Method]handler) {
	if s.Sessions == nil {
		return
	}
	serveReport := func(_ context.Context, from kv.NodeID, r session.Report) (boolReply, error) {
		return boolReply(s.Sessions.ServeReport(from, r)), nil
	}
	m[methodSessionMark] = newHandler(s, nil, session.DecodeMarkRequest, s.Sessions.ServeMark)
	m[methodSessionReport] = newHandler(s, nil, session.DecodeReport, serveReport)
}

// forwardReply is the reply to a forwarded request. It begins with the new token if the request belongs to a session.
type forwardReply[M encodable] struct {
	session *message.Session
	result  M
}

// Append appends the encoding of r.
func (r forwardReply[M]) Append(dst []byte) []byte {
	return r.result.Append(r.session.AppendToken(dst))
}

// chooseForwardDecoder returns the function that decodes a [forwardReply] and raises s, which may be nil.
func chooseForwardDecoder(s *message.Session) func([]byte) (message.PutResult, error) {
	if s == nil {
		return message.DecodePutResult
	}
	return func(b []byte) (message.PutResult, error) {
		b, err := s.CutToken(b)
		if err != nil {
			return message.PutResult{}, err
		}
		return message.DecodePutResult(b)
	}
}
