package write

import (
	"context"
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

// fetchBlobs appends the large values with the given dots to blobs, or plans another read.
func (wr *Writer) fetchBlobs(
	ctx context.Context, pl quorum.Plan, in *Request, plan *readPlan, blobs []kv.Blob, dots []vclock.Dot,
) ([]kv.Blob, error) {
	err := wr.copyOrPlanRead(ctx, pl, in, plan, dots, func(ctx context.Context) error {
		for _, d := range dots {
			b, err := wr.reader.FetchBlob(ctx, in.Key, in.PreRead, d)
			if err != nil {
				return message.NotStarted(err)
			}
			blobs = append(blobs, b)
		}
		return nil
	})
	return blobs, err
}

// listLargeValues returns the dots of the values that are stored outside the record.
func listLargeValues(r kv.Record) (dots []vclock.Dot) {
	for _, v := range r.Live {
		if v.Value.External {
			dots = append(dots, v.Dot)
		}
	}
	return dots
}

// copyOrPlanRead runs transfer, which copies the large values with the given dots. If their holders are lost or too slow, it plans a read
// without those nodes instead, and returns nil.
func (wr *Writer) copyOrPlanRead(
	ctx context.Context, pl quorum.Plan, in *Request, plan *readPlan, dots []vclock.Dot, transfer func(context.Context) error,
) error {
	if len(dots) == 0 || !plan.hasRead || in.order != (leaderless{}) {
		return transfer(ctx)
	}
	holders := in.PreRead.ListRemoteHolders(in.Key, dots, wr.pool.Self)
	if len(holders) == 0 {
		return transfer(ctx)
	}
	without := plan.query
	without.Excluded = slices.Concat(without.Excluded, holders)
	isAbandoned, err := wr.hedgeTransfer(ctx, pl, *in, without, transfer)
	if !isAbandoned {
		holders = slices.DeleteFunc(holders, wr.pool.Replicas.Connected)
	}
	if err == nil || ctx.Err() != nil || len(holders) == 0 {
		return err
	}
	plan.query.Excluded, plan.isDue = slices.Concat(plan.query.Excluded, holders), true
	return nil
}

// hedgeTransfer runs transfer, and after half of the remaining time also tries the read q, which does without the transfer's sources. A
// slow link looks like a lost node, so only the success of that read cancels the transfer.
func (wr *Writer) hedgeTransfer(
	ctx context.Context, pl quorum.Plan, in Request, q read.Request, transfer func(context.Context) error,
) (isAbandoned bool, err error) {
	var hedge sync.WaitGroup
	defer hedge.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	hedge.Go(func() {
		if deadline, ok := ctx.Deadline(); !ok || wr.pool.Sleep(ctx, time.Until(deadline)/2) != nil {
			return
		}
		if _, err := wr.readBeforeWrite(ctx, pl, &in, q); err == nil {
			cancel()
		}
	})
	err = transfer(ctx)
	return ctx.Err() != nil, err
}
