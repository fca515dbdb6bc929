package peer

import (
	"context"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

const methodLinkSetup transport.Method = 165

// CallLinkSetup asks a node for its part in adding a link, or for the status of its links.
func (c *Client) CallLinkSetup(ctx context.Context, to kv.NodeID, request []byte) ([]byte, error) {
	return c.call(ctx, to, methodLinkSetup, rawMessage(request))
}

func (s *Server) handleLinkSetup(ctx context.Context, req *transport.Request) {
	s.runOnWorker(req, func() {
		reply, err := s.LinkSetup(ctx, req.Body)
		s.replyBytes(req, reply, err)
	})
}
