package peer

import (
	"context"

	"github.com/starling-kv/starling/internal/recovery"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// RelayCheckpoint calls [recovery.Relay.Forward] on another node.
func (c *Client) RelayCheckpoint(ctx context.Context, via kv.NodeID, own recovery.Checkpoint) (recovery.NodeIDs, error) {
	return callDecoded(ctx, c, via, methodRelayCheckpoint, recovery.Checkpoints{own}, recovery.DecodeNodeIDs)
}

// StoreCheckpoints calls [recovery.Tracker.StoreCheckpoints] on another node.
func (c *Client) StoreCheckpoints(ctx context.Context, at kv.NodeID, all recovery.Checkpoints) (recovery.NodeIDs, error) {
	return callDecoded(ctx, c, at, methodStoreCheckpoints, all, recovery.DecodeNodeIDs)
}

func (s *Server) addCheckpointHandlers(m map[transport.Method]handler) {
	if s.Relay != nil {
		m[methodRelayCheckpoint] = newHandler(s, nil, recovery.DecodeCheckpoints, s.serveRelay)
		m[methodStoreCheckpoints] = newHandler(s, nil, recovery.DecodeCheckpoints, withRequestOnly(s.Relay.Tracker.StoreCheckpoints))
	}
}

func (s *Server) serveRelay(ctx context.Context, from kv.NodeID, own recovery.Checkpoints) (recovery.NodeIDs, error) {
	if len(own) != 1 || own[0].Node != from {
		return nil, errNotApplied(errWrongAnnouncer)
	}
	return s.Relay.Forward(ctx, own[0])
}
