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

// hasSmallN reports whether the replicas in pl are fewer than those of the bucket b.
func (wr *Writer) hasSmallN(pl quorum.Plan, b *bucket.Entry) bool {
	return max(pl.N, pl.MaxN) < b.NOrDefault(wr.pool.Defaults.N) && wr.pool.SmallN != nil
}

// smallNWrite is a write in progress with a smaller n than that of its bucket.
type smallNWrite struct {
	pool       *fanout.Pool
	bucket     string
	n, bucketN int
	isReported bool // the other nodes are being told of such writes
	isWidened  bool // the write goes to all the bucket's replicas
}

// beginSmallN prepares a write with a smaller n than that of its bucket b. The write may keep to its own replicas only if
// all nodes know that the bucket has such keys. Otherwise:
//
//  1. This node stores the only copy of a key, and acknowledges it.
//  2. Another node, which does not know of that, reads a quorum of the other replicas.
//  3. It reports the key as missing, or deletes it without effect.
//
// Until all nodes know, the write therefore goes to all the bucket's replicas, and needs their quorum too: beginSmallN changes
// pl and p. A sloppy write stays as it is, because no read is guaranteed to see it anyway. The caller must call [smallNWrite.end].
func (wr *Writer) beginSmallN(ctx context.Context, pl *quorum.Plan, p *message.Put, b *bucket.Entry) smallNWrite {
	s := smallNWrite{pool: wr.pool, bucket: p.Key.Bucket, bucketN: b.NOrDefault(wr.pool.Defaults.N)}
	var age time.Duration
	age, s.isReported = wr.pool.SmallN.BeginWrite(s.bucket, pl.N)
	if p.Sloppy || (s.isReported && wr.awaitAnnouncement(ctx, s.bucket, age)) {
		return s
	}
	*pl, p.W = pl.WidenWrite(s.bucketN, p.W)
	s.n, s.isWidened = pl.N, true
	return s
}

// end records that the write has ended with err, and returns the error for the client.
func (s smallNWrite) end(err error) error {
	if s.isReported {
		s.pool.SmallN.EndWrite(s.bucket)
	}
	e, ok := errors.AsType[*kv.Error](err)
	if !s.isWidened || !ok || len(e.Failed) == 0 {
		return err
	}
	explained := *e
	explained.Message += fmt.Sprintf("; until all nodes know that the bucket has keys with n=%d, "+
		"such a write also needs the quorum for n=%d, unless it has sloppy=true", s.n, s.bucketN)
	return &explained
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
