package peer

import (
	"context"

	"github.com/starling-kv/starling/internal/watch"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// ChangeSource reports the changes to this node's records, for clients that watch a bucket.
type ChangeSource interface {
	Changes(ctx context.Context, req watch.ChangesRequest) (watch.ChangesReply, error)
	Scan(ctx context.Context, req watch.ScanRequest) (watch.ScanReply, error)
}

// maxChangePolls limits the number of long-polling requests for changes that may wait at this node.
const maxChangePolls = 4096

// News asks a node which keys of a watched bucket have changed there.
func (c *Client) News(ctx context.Context, to kv.NodeID, req watch.ChangesRequest) (watch.ChangesReply, error) {
	b, err := c.call(ctx, to, methodChanges, req)
	if err != nil {
		return watch.ChangesReply{}, err
	}
	return watch.DecodeChangesReply(b)
}

// Scan asks a node to scan its records for changes after a given sequence number.
func (c *Client) Scan(ctx context.Context, to kv.NodeID, req watch.ScanRequest) (watch.ScanReply, error) {
	b, err := c.call(ctx, to, methodScan, req)
	if err != nil {
		return watch.ScanReply{}, err
	}
	return watch.DecodeScanReply(b)
}

func (s *Server) handleChanges(ctx context.Context, req *transport.Request) {
	m, err := watch.DecodeChangesRequest(req.Body)
	if err != nil || s.Changes == nil {
		s.replyBytes(req, nil, err)
		return
	}
	s.runLimited(s.pollSlots, req, func() {
		r, err := s.Changes.Changes(ctx, m)
		replyMessage(s, req, r, err)
	})
}

func (s *Server) handleScan(ctx context.Context, req *transport.Request) {
	m, err := watch.DecodeScanRequest(req.Body)
	if err != nil || s.Changes == nil {
		s.replyBytes(req, nil, err)
		return
	}
	s.runOnWorker(req, func() {
		r, err := s.Changes.Scan(ctx, m)
		replyMessage(s, req, r, err)
	})
}
