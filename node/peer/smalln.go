package peer

import (
	"context"

	"github.com/starling-kv/starling/internal/bucket/smalln"
	"github.com/starling-kv/starling/internal/tablesync"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

const methodSmallN transport.Method = 110

var decodeSmallN = tablesync.Decoder(smalln.DecodeTable)

// SyncSmallN exchanges the table of the buckets that hold keys with a smaller n.
func (c *Client) SyncSmallN(ctx context.Context, to kv.NodeID, m tablesync.Message[smalln.Table]) (tablesync.Message[smalln.Table], error) {
	return callDecoded(ctx, c, to, methodSmallN, m, decodeSmallN)
}
