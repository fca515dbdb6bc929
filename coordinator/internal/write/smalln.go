package write

import (
	"context"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
)

// announceSmallN informs the other nodes before a write with a smaller n than its bucket's is acknowledged. Otherwise:
//
//  1. This node stores the only copy of a key, acknowledges it, and crashes.
//  2. An export reads a quorum of the other nodes, none of which knows that the bucket has such keys.
//  3. The export succeeds without the key.
//
// The write does not depend on the outcome. The wait ends before a node that has forwarded the write would try another.
func (wr *Writer) announceSmallN(ctx context.Context, bucket string) {
	if wr.pool.SmallN == nil || !wr.pool.SmallN.NeedsAnnouncement(bucket) {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, fanout.RescueDelay(ctx, wr.pool.RoundTripAcross())/2)
	defer cancel()
	wr.pool.SmallN.Announce(ctx, bucket)
}
