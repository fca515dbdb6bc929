package read

import (
	"context"
	"errors"
	"fmt"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// requiredCount is how many owners must answer, and for a monotonic read hold what it
// returns: so many that every later read with the same r meets one of them.
// Of quorums, and of all owners, this is true as it is; later reads of a local
// quorum may be of any zone.
func (g Get) requiredCount() quorum.Count {
	switch {
	case g.Monotonic && g.R.IsNumber():
		return quorum.Exactly(max(g.R.Number(), g.N-g.R.Number()+1))
	case g.Monotonic && g.R.IsLocal():
		return quorum.EachQuorum
	}
	return g.R
}

// writeBack sends what a read is about to return to the owners that answered with
// less, until need owners in good standing hold it in every active layout.
func (c *Reader) writeBack(ctx context.Context, key kv.Key, found Result, need quorum.Count) error {
	held, lacking := found.countHolders(need)
	calls := fanout.NewCalls[kv.NodeID, struct{}](c.Pool, len(lacking))
	for _, id := range lacking {
		calls.Go(id, func() (struct{}, error) { return struct{}{}, c.sendMerged(ctx, key, found, id) })
	}
	if err := fanout.AwaitTally(ctx, found.Plan, calls, held, lacking); err != nil || held.Progress() == quorum.Reached {
		return err
	}
	err := errors.Join(message.ErrReadAgain, unheldError(found, held))
	for _, v := range held.Votes {
		if _, outdated := errors.AsType[*message.StaleReapError](v.Reason); outdated {
			err = errors.Join(err, v.Reason)
		}
	}
	return err
}

// checkEnoughKeepers is the error of a read that needs more owners to hold what it found
// than the key has: no more than it was ever written with.
func checkEnoughKeepers(found Result, c quorum.Count) error {
	kept, keepers := int(found.Merged.NMax), found.Plan.NewTally(c)
	for _, id := range found.Plan.Owners(kept) {
		keepers.Yes(id)
	}
	if found.Merged.Absent() || keepers.Progress() == quorum.Reached {
		return nil
	}
	return &kv.Error{
		Code: kv.CodeStale, N: found.Plan.N, R: keepers.Need(),
		Message: fmt.Sprintf("the key is kept by %d nodes, and monotonic=true with this n and r needs %d that hold it: ask with n=%d",
			kept, keepers.Need(), kept),
	}
}

// sendMerged sends the merge to an owner. The owner is better off with it whatever
// becomes of the read, so that only the read's deadline ends it.
func (c *Reader) sendMerged(ctx context.Context, key kv.Key, found Result, to kv.NodeID) error {
	req := message.StoreRequest{Key: key, Reap: found.ReapNumber(), Record: kv.AppendRecord(nil, found.Merged)}
	deadline, _ := ctx.Deadline()
	ctx, cancel := context.WithDeadline(c.Lifetime, deadline) //nolint:contextcheck // what the answer no longer needs, the owner still does
	defer cancel()
	return c.StoreRecord(ctx, found.Plan, to, req, func(d vclock.Dot) ([]byte, error) {
		b, err := c.FetchBlob(ctx, key, &found, d)
		return b.Data, err
	})
}

// unheldError is the error of a read that came to nothing because too few hold what
// it found.
func unheldError(found Result, held *quorum.Tally) error {
	e := found.Plan.ShortfallError(kv.CodeStale, held)
	e.R = held.Need()
	e.Message = fmt.Sprintf("too few owners hold what was found: %s%s", found.Plan.DescribeTally(held), monotonicRemedy)
	return e
}

const monotonicRemedy = "; monotonic=true needs the fewest owners with r=quorum: use that, wait until more can be reached, " +
	"or ask without it"

// explainError says in the error of a monotonic read why it asked so many.
func (g Get) explainError(err error) error {
	e, ok := errors.AsType[*kv.Error](err)
	if !ok || !g.Monotonic || e.Code != kv.CodeQuorumUnreached && e.Code != kv.CodeTimeout {
		return err
	}
	more := *e
	more.Message += monotonicRemedy
	return &more
}
