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

func newBlobs(in *Request) []kv.Blob {
	if in.Tombstone || len(in.Value) <= kv.InlineLimit || len(in.Ops) > 0 {
		return nil
	}
	return []kv.Blob{{Data: in.Value}} // the blob's dot (version) stays zero until the write is assigned one
}

// fetchBlobs appends the large values with the given dots to pre.blobs. It plans another read if one of them was replaced meanwhile,
// or if the write can do without its holders.
func (pre *preReader) fetchBlobs(ctx context.Context, dots []vclock.Dot) error {
	for _, d := range dots {
		var b kv.Blob
		err := pre.copyOrPlanRead(ctx, d, func(ctx context.Context) (err error) {
			b, err = pre.reader.FetchBlob(ctx, pre.Key, pre.PreRead, d)
			return err
		})
		if errors.Is(err, read.ErrValueReplaced) && pre.hasRead {
			pre.isDue = true
		} else if err != nil {
			return message.NotStarted(err)
		}
		if pre.isDue {
			break
		}
		pre.blobs = append(pre.blobs, b)
	}
	return nil
}

// findRarestLargeValue returns the large value in PreRead that has the fewest holders and is not on this node, or the zero dot.
func (pre *preReader) findRarestLargeValue() (rarest vclock.Dot) {
	fewest := 0
	for _, v := range pre.PreRead.Merged.Live {
		if !v.Value.External {
			continue
		}
		holders := pre.PreRead.ListHolders(pre.Key, v.Dot)
		if !slices.Contains(holders, pre.pool.Self) && (rarest.IsZero() || len(holders) < fewest) {
			rarest, fewest = v.Dot, len(holders)
		}
	}
	return rarest
}

// mayExcludeHolders reports whether a write can succeed if its read leaves out replicas. It cannot if it needs all of them, or must
// learn from them whether it was applied before or whether its key has expired.
func (pre *preReader) mayExcludeHolders() bool {
	needsAll := pre.W.Overlaps(quorum.One, pre.N) && !pre.W.ByZone() && !pre.Sloppy
	confirmsExpiry := len(pre.Ops) > 0 && pre.renewalQuorums != nil
	return pre.hasRead && !pre.isAtHome && !needsAll && pre.refusal == nil && !confirmsExpiry && !pre.isMinorityRetry()
}

// copyOrPlanRead runs transfer, which copies the large value d unless d is zero. If that fails and the value's holders are disconnected
// or too slow, it plans a read without them and returns nil. An error with another cause then recurs after that read.
func (pre *preReader) copyOrPlanRead(ctx context.Context, d vclock.Dot, transfer func(context.Context) error) error {
	if d.IsZero() || !pre.mayExcludeHolders() {
		return transfer(ctx)
	}
	holders := slices.DeleteFunc(pre.PreRead.ListHolders(pre.Key, d), func(id kv.NodeID) bool { return id == pre.pool.Self })
	without := pre.query
	without.Excluded = slices.Concat(without.Excluded, holders)
	isCanceled, err := pre.hedgeTransfer(ctx, without, d, transfer)
	if !isCanceled {
		holders = slices.DeleteFunc(holders, pre.pool.Replicas.Connected)
	}
	if err == nil || ctx.Err() != nil || len(holders) == 0 {
		return err
	}
	pre.query.Excluded, pre.isDue = slices.Concat(pre.query.Excluded, holders), true
	return nil
}

// hedgeTransfer runs transfer, and after half of the remaining time also tries the read q. A slow link looks like a lost node, so the
// transfer is canceled only if that read shows that the write can do without the value d.
func (pre *preReader) hedgeTransfer(
	ctx context.Context, q read.Request, d vclock.Dot, transfer func(context.Context) error,
) (isCanceled bool, err error) {
	if q.ItemQuery != nil {
		items := *q.ItemQuery // each read sets its clock, and the transfer may read too
		q.ItemQuery = &items
	}
	q.CountSelf = 0 // the key's expiry may be in the local record alone
	hedger := *pre  // the transfer may change pre

	var hedge sync.WaitGroup
	defer hedge.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	hedge.Go(func() {
		if deadline, ok := ctx.Deadline(); !ok || hedger.pool.Sleep(ctx, time.Until(deadline)/2) != nil {
			return
		}
		if found, err := hedger.collectReplies(ctx, q); err == nil && hedger.canDoWithout(d, &found, hedger.pool.Clock.Now()) {
			cancel()
		}
	})
	err = transfer(ctx)
	return ctx.Err() != nil, err
}

// canDoWithout reports whether a write can build on found, a read that has left out the holders of the large value d. It cannot if
// another replica has that value too. Nor can a mutation of a key that seems to have expired, because the holders may have renewed it.
func (pre *preReader) canDoWithout(d vclock.Dot, found *read.Result, now kv.HLC) bool {
	mustConfirmExpiry := len(pre.Ops) > 0 && found.Merged.HasUnrecordedExpiry(now)
	return len(found.ListHolders(pre.Key, d)) == 0 && !mustConfirmExpiry
}

// neededBlobs returns the large values that must be stored along with the new record: those that a.record
// refers to and old does not. It takes their bytes from fetched. The value being written has no dot in
// fetched yet, and gets a.dot.
func (a Assignment) neededBlobs(old kv.Record, fetched []kv.Blob) ([]kv.Blob, error) {
	var out []kv.Blob
	var missing []vclock.Dot
	for _, v := range a.record.Live {
		if !v.Value.External || old.Holds(v.Dot) {
			continue
		}
		i := slices.IndexFunc(fetched, func(b kv.Blob) bool { return b.Dot == v.Dot || b.Dot.IsZero() && v.Dot == a.dot })
		if i < 0 {
			missing = append(missing, v.Dot)
			continue
		}
		out = append(out, kv.Blob{Dot: v.Dot, Data: fetched[i].Data})
	}
	if len(missing) > 0 {
		return nil, &message.MissingBlobsError{Dots: missing}
	}
	return out, nil
}

// findExternal returns the bytes of v, a large value in the given record, if one of the write's operations carries
// them. The checksum alone would not do, because a client can choose two values that have the same.
func (in *Request) findExternal(record kv.Key, v kv.Version) ([]byte, bool) {
	if in.externals == nil { // index all values once, since a write may bring thousands
		in.externals = make(map[kv.Key]*message.Op)
		changes := in.GroupChanges
		if changes == nil {
			changes = []Change{{Key: in.Key, Ops: in.Ops}}
		}
		for _, change := range changes {
			for i := range change.Ops {
				if op := &change.Ops[i]; max(len(op.Value), len(op.NameTail)) > kv.InlineLimit {
					in.externals[op.Item.Of(change.Key)] = op
				}
			}
		}
	}
	op := in.externals[record]
	if op == nil {
		return nil, false
	}
	value := op.Value
	if kv.IsNameTail(v) {
		value = []byte(op.NameTail)
	}
	return value, uint64(len(value)) == v.Value.Length && kv.Checksum(value) == v.Value.Checksum
}
