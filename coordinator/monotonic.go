package coordinator

import (
	"context"
	"errors"
	"fmt"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// requiredCount is how many owners must answer, and for a monotonic read hold what it
// returns: so many that every later read with the same r meets one of them.
// Of quorums, and of all owners, this is true as it is; later reads of a local
// quorum may be of any zone.
func (g Get) requiredCount() Count {
	switch {
	case g.Monotonic && g.R.IsNumber():
		return Exactly(max(g.R.Number(), g.N-g.R.Number()+1))
	case g.Monotonic && g.R.IsLocal():
		return EachQuorum
	}
	return g.R
}

// toAllOwners returns q as a read that asks all owners, and is content after a while with whoever
// answered: whether they are enough is judged by what they hold.
func (q ReadRequest) toAllOwners() ReadRequest {
	q.Need, q.Hedge, q.AwaitAll, q.Timeout = All, HedgeAll, true, RescueDelay
	return q
}

// writeBack sends what a read is about to return to the owners that answered with
// less, until need owners in good standing hold it in every active layout.
func (c *Reader) writeBack(ctx context.Context, key kv.Key, found ReadResult, need Count) error {
	held, lacking := found.countHolders(need)
	calls := NewCalls[kv.NodeID, struct{}](c.Pool, len(lacking))
	for _, id := range lacking {
		calls.Go(id, func() (struct{}, error) { return struct{}{}, c.sendMerged(ctx, key, found, id) })
	}
	if err := AwaitTally(ctx, found.Plan, calls, held, lacking); err != nil || held.Progress() == Reached {
		return err
	}
	err := errors.Join(ErrReadAgain, unheldError(found, held))
	for _, v := range held.Votes {
		if _, outdated := errors.AsType[*StaleReapError](v.Reason); outdated {
			err = errors.Join(err, v.Reason)
		}
	}
	return err
}

// countHolders counts the owners that hold all that was found, and lists those that
// would count if they did.
func (f *ReadResult) countHolders(need Count) (held *Tally, lacking []kv.NodeID) {
	held = f.Plan.NewTally(need)
	for _, v := range f.Tally.Votes {
		if !v.Yes {
			held.No(v.Owner, v.Reason)
		}
	}
	for _, r := range f.Replies {
		switch {
		case r.Err != nil || r.From != r.Owner || !r.Standing:
		case r.Record.Covers(f.Merged):
			held.Yes(r.From)
		default:
			lacking = append(lacking, r.From)
		}
	}
	return held, lacking
}

// checkEnoughKeepers is the error of a read that needs more owners to hold what it found
// than the key has: no more than it was ever written with.
func checkEnoughKeepers(found ReadResult, c Count) error {
	kept, keepers := int(found.Merged.NMax), found.Plan.NewTally(c)
	for _, id := range found.Plan.Owners(kept) {
		keepers.Yes(id)
	}
	if found.Merged.Absent() || keepers.Progress() == Reached {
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
func (c *Reader) sendMerged(ctx context.Context, key kv.Key, found ReadResult, to kv.NodeID) error {
	req := StoreRequest{Key: key, Reap: found.ReapNumber(), Record: kv.AppendRecord(nil, found.Merged)}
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
func unheldError(found ReadResult, held *Tally) error {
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
