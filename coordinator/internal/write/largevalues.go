package write

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// A record only refers to its large values. A write that stores a record from another replica must therefore fetch them, and their
// holders may fail after they have replied to the read. The write then goes on as if they had failed a moment earlier: it reads again
// without them. That read still needs its quorum, if it has one.

// fetchBlobs appends the large values with the given dots to blobs. It plans another read if one of them was replaced meanwhile,
// or if the write can do without its holders.
func (wr *Writer) fetchBlobs(
	ctx context.Context, pl quorum.Plan, in *Request, plan *readPlan, blobs []kv.Blob, dots []vclock.Dot,
) ([]kv.Blob, error) {
	for _, d := range dots {
		var b kv.Blob
		err := wr.copyOrPlanRead(ctx, pl, in, plan, d, func(ctx context.Context) (err error) {
			b, err = wr.reader.FetchBlob(ctx, in.Key, in.PreRead, d)
			return err
		})
		if errors.Is(err, read.ErrValueReplaced) && plan.hasRead {
			plan.isDue = true
		} else if err != nil {
			return nil, message.NotStarted(err)
		}
		if plan.isDue {
			break
		}
		blobs = append(blobs, b)
	}
	return blobs, nil
}

// findRarestLargeValue returns the large value in PreRead that has the fewest holders and is not on the node self, or the zero dot.
func (in *Request) findRarestLargeValue(self kv.NodeID) (rarest vclock.Dot) {
	fewest := 0
	for _, v := range in.PreRead.Merged.Live {
		if !v.Value.External {
			continue
		}
		if holders := in.PreRead.ListHolders(in.Key, v.Dot); !slices.Contains(holders, self) && (rarest.IsZero() || len(holders) < fewest) {
			rarest, fewest = v.Dot, len(holders)
		}
	}
	return rarest
}

// mayExcludeHolders reports whether a write can succeed if its read leaves out replicas. It cannot if it needs all of them, or must
// learn from them whether it was applied before or whether its key has expired.
func (in *Request) mayExcludeHolders(plan *readPlan) bool {
	needsAll := in.W.Overlaps(quorum.One, in.N) && !in.W.ByZone() && !in.Sloppy
	confirmsExpiry := len(in.Ops) > 0 && in.renewalQuorums != nil
	return plan.hasRead && in.order == (leaderless{}) && !needsAll && plan.refusal == nil && !confirmsExpiry && !in.isMinorityRetry()
}

// copyOrPlanRead runs transfer, which copies the large value d unless d is zero. If that fails and the value's holders are disconnected
// or too slow, it plans a read without them and returns nil. An error with another cause then recurs after that read.
func (wr *Writer) copyOrPlanRead(
	ctx context.Context, pl quorum.Plan, in *Request, plan *readPlan, d vclock.Dot, transfer func(context.Context) error,
) error {
	if d.IsZero() || !in.mayExcludeHolders(plan) {
		return transfer(ctx)
	}
	holders := slices.DeleteFunc(in.PreRead.ListHolders(in.Key, d), func(id kv.NodeID) bool { return id == wr.pool.Self })
	without := plan.query
	without.Excluded = slices.Concat(without.Excluded, holders)
	isCanceled, err := wr.hedgeTransfer(ctx, pl, *in, without, d, transfer)
	if !isCanceled {
		holders = slices.DeleteFunc(holders, wr.pool.Replicas.Connected)
	}
	if err == nil || ctx.Err() != nil || len(holders) == 0 {
		return err
	}
	plan.query.Excluded, plan.isDue = slices.Concat(plan.query.Excluded, holders), true
	return nil
}

// hedgeTransfer runs transfer, and after half of the remaining time also tries the read q. A slow link looks like a lost node, so the
// transfer is canceled only if that read shows that the write can do without the value d.
func (wr *Writer) hedgeTransfer(
	ctx context.Context, pl quorum.Plan, in Request, q read.Request, d vclock.Dot, transfer func(context.Context) error,
) (isCanceled bool, err error) {
	if q.ItemQuery != nil {
		items := *q.ItemQuery // each read sets its clock, and the transfer may read too
		q.ItemQuery = &items
	}
	q.CountSelf = 0 // the key's expiry may be in the local record alone
	var hedge sync.WaitGroup
	defer hedge.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	hedge.Go(func() {
		if deadline, ok := ctx.Deadline(); !ok || wr.pool.Sleep(ctx, time.Until(deadline)/2) != nil {
			return
		}
		if found, err := wr.readBeforeWrite(ctx, pl, &in, q); err == nil && in.canDoWithout(d, &found, wr.pool.Clock.Now()) {
			cancel()
		}
	})
	err = transfer(ctx)
	return ctx.Err() != nil, err
}

// canDoWithout reports whether a write can build on found, a read that has left out the holders of the large value d. It cannot if
// another replica has that value too. Nor can a mutation of a key that seems to have expired, because the holders may have renewed it.
func (in *Request) canDoWithout(d vclock.Dot, found *read.Result, now kv.HLC) bool {
	mustConfirmExpiry := len(in.Ops) > 0 && found.Merged.HasUnrecordedExpiry(now)
	return len(found.ListHolders(in.Key, d)) == 0 && !mustConfirmExpiry
}
