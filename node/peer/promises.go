package peer

import (
	"context"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/internal/pubsub"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// RevokePromises makes a node forget what this node has promised about its subscribers. It reports whether that node
// knows this one, and will therefore send it pub/sub messages.
func (c *Client) RevokePromises(ctx context.Context, at kv.NodeID) (known bool, err error) {
	b, err := c.call(ctx, at, methodRevokePromises, emptyRequest{})
	if err != nil {
		return false, err
	}
	rd := wire.NewReader(b)
	return rd.Bool(), rd.Finish("revocation reply")
}

func (s *Server) handleRevokePromises(_ context.Context, req *transport.Request) {
	s.replyBytes(req, wire.AppendBool(nil, s.RevokePromises != nil && s.RevokePromises(req.From.ID)), nil)
}

// replyToPublisher sends the reply to pub/sub messages, followed by a promise if the request asks for one.
func (s *Server) replyToPublisher(req *transport.Request, reply []byte, err error) {
	if req.Method == methodPublishRenewing || req.Method == methodBatchesRenewing {
		var wanted pubsub.Filter
		if s.Hub != nil {
			wanted = s.Hub.Promise(req.From.ID)
		}
		reply = wanted.Append(reply)
	}
	s.replyBytes(req, reply, err)
}

// finishPublishReply reads the promise that ends a reply, if the request has asked for one, and passes it to accept.
func finishPublishReply(rd *wire.Reader, accept func(pubsub.Filter)) error {
	if accept != nil {
		if wanted := pubsub.ReadFilter(rd); rd.Err() == nil {
			accept(wanted)
		}
	}
	return rd.Finish("publish reply")
}
