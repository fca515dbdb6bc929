package peer

import (
	"context"

	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/kv"
)

// FetchReleases asks a node what it knows about the releases of the other nodes.
func (c *Client) FetchReleases(ctx context.Context, from kv.NodeID) (release.Table, error) {
	return callDecoded(ctx, c, from, methodReleases, emptyRequest{}, release.DecodeTable)
}
