package peer

import (
	"context"

	"github.com/starling-kv/starling/kv"
)

// SuspendHomeZones asks a node to ignore, for a while, the zones that the partitions prefer for their homes.
func (c *Client) SuspendHomeZones(ctx context.Context, at kv.NodeID, partitions []uint16) error {
	query := make(partitionNumbers, len(partitions))
	for i, p := range partitions {
		query[i].Partition = p
	}
	_, err := callDecoded(ctx, c, at, methodSuspendZones, query, decodeNumbers)
	return err
}

func (s *Server) serveSuspendZones(_ context.Context, _ kv.NodeID, query []PartitionNumber) (partitionNumbers, error) {
	for _, n := range query {
		s.SuspendHomeZone(n.Partition)
	}
	return partitionNumbers{}, nil
}
