package write

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// announcementPoll is how often a write checks whether all nodes have learned of its smaller n.
const announcementPoll = 3 * time.Millisecond

// coordinateSmallN coordinates a write with a smaller n than that of its bucket b. The write may keep to its own replicas only if
// all nodes know that the bucket has such keys. Otherwise:
//
//  1. This node stores the only copy of a key, and acknowledges it.
//  2. Another node, which does not know of that, reads a quorum of the other replicas.
//  3. It reports the key as missing, or deletes it without effect.
//
// Until all nodes know, the write therefore goes to all the bucket's replicas, and needs their quorum too. A sloppy write does not,
// because no read is guaranteed to see it anyway.
func (wr *Writer) coordinateSmallN(
	ctx context.Context, pl quorum.Plan, req message.ForwardRequest, b *bucket.Entry,
) (message.PutResult, error) {
	name, n := req.Put.Key.Bucket, b.NOrDefault(wr.pool.Defaults.N)
	age, isReported := wr.pool.SmallN.BeginWrite(name, pl.N)
	if isReported {
		defer wr.pool.SmallN.EndWrite(name)
	}
	if req.Put.Sloppy || (isReported && wr.awaitAnnouncement(ctx, name, age)) {
		return wr.coordinateOn(ctx, pl, req, b)
	}
	pl, req.Put.W = pl.WidenWrite(n, req.Put.W)
	done, err := wr.coordinateOn(ctx, pl, req, b)
	if e, ok := errors.AsType[*kv.Error](err); ok && len(e.Failed) > 0 {
		explained := *e
		explained.Message += fmt.Sprintf("; until all nodes know that the bucket has keys with n=%d, "+
			"such a write also needs the quorum for n=%d, unless it has sloppy=true", pl.N, n)
		err = &explained
	}
	return done, err
}

// awaitAnnouncement reports whether all nodes know of this node's writes with a smaller n to a bucket. age is how long this node has
// been trying to inform them. Only the first writes wait, and they stop before a node that has forwarded them would try another.
func (wr *Writer) awaitAnnouncement(ctx context.Context, name string, age time.Duration) bool {
	end := time.Now().Add(fanout.RescueDelay(ctx, wr.pool.RoundTripAcross())/2 - max(age, 0))
	for !wr.pool.SmallN.IsAnnounced(name) {
		if !time.Now().Before(end) || wr.pool.Sleep(ctx, announcementPoll) != nil {
			return false
		}
	}
	return true
}
