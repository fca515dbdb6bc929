package read

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// requiredCount returns how many replicas must reply, normally r.
//
// A monotonic read may need more, because every later read with the same r must find its result. With n=3 and
// r=1, a later read may ask any replica, so all three are needed. With local_quorum, a later read may come
// from any zone, so every zone needs a quorum.
func (g Get) requiredCount() quorum.Count {
	switch {
	case g.Monotonic && g.R.IsNumber():
		return quorum.Exactly(max(g.R.Number(), g.N-g.R.Number()+1))
	case g.Monotonic && g.R.IsLocal():
		return quorum.EachQuorum
	}
	return g.R
}

// chooseExpiryTime returns the time that decides whether the values in found have expired.
//
// A monotonic read uses the time at which it began, unless it has found a later write. Otherwise a replica could reply, a
// quorum could extend the TTL, and the old expiry could pass before the reply arrives. The read would then miss a key that
// the next read finds.
func (g Get) chooseExpiryTime(found *Result, clock *kv.Clock) kv.HLC {
	now := found.readTime(clock)
	if g.begun == 0 || g.atomic || found.FromHome {
		return now
	}
	return min(now, max(g.begun, found.Merged.LatestStamp()))
}

// writeBack sends the merged record to the replicas that returned stale ones. It waits until enough in-sync
// replicas hold the record to satisfy g, in every active ring layout.
//
// A replica with a stalled disk still replies to reads, but stores nothing. So writeBack also turns to the replicas that the
// read has left out. It does so immediately, because they usually have the record, and a read is cheaper than the store.
func (rd *Reader) writeBack(ctx context.Context, g Get, found Result) error {
	key, session := g.Key, g.Session
	held, lacking := found.countHolders(g.requiredCount())
	unread := listUnread(held, lacking)
	calls := fanout.NewCalls[kv.NodeID, struct{}](rd.pool, len(lacking)+len(unread))
	for _, id := range lacking {
		calls.Go(id, func() (struct{}, error) { return struct{}{}, rd.sendMerged(ctx, key, found, id, session) })
	}
	begun := time.Now()
	defer func() { rd.pool.EndWait(ctx, fanout.FindLastAwaited(held), begun) }()
	if g.Hedge == message.HedgeOff { // like any read, it then calls further replicas only after an error or a long silence
		patient, cancel := context.WithTimeout(ctx, fanout.ReplicaDelay(ctx, rd.pool.LongestRoundTrip(found.Plan)))
		defer cancel()
		if err := fanout.AwaitTally(patient, found.Plan, calls, held, nil); err != nil {
			return err
		}
		unread = listUnread(held, lacking)
	}
	for _, id := range unread {
		calls.Go(id, func() (struct{}, error) { return struct{}{}, rd.ensureHolder(ctx, g, found, id) })
	}
	if err := fanout.AwaitTally(ctx, found.Plan, calls, held, slices.Concat(lacking, unread)); err != nil {
		return err
	}
	if held.Progress() == quorum.Reached {
		return rd.confirmHolders(ctx, g, &found, held)
	}
	return errors.Join(message.ErrReadAgain, tooFewHoldersError(found, held, chooseRemedy(session)), fanout.FindStaleReap(held))
}

// listUnread returns the replicas that have not replied to a read, and could help to complete held.
func listUnread(held *quorum.Tally, lacking []kv.NodeID) (unread []kv.NodeID) {
	for _, id := range held.Owners() {
		if held.Wants(id) && !held.HasReplied(id) && !slices.Contains(lacking, id) {
			unread = append(unread, id)
		}
	}
	return unread
}

// ensureHolder reads a replica that is not part of found, and sends it the merged record if it lacks that. It returns nil if the
// replica is in sync and holds the record. Newer writes in its reply are ignored, because they would need a write-back too.
func (rd *Reader) ensureHolder(ctx context.Context, g Get, found Result, id kv.NodeID) error {
	reply, err := rd.fetchFrom(ctx, found.Plan, id, message.FetchRequest{Key: g.Key, Session: g.chooseQuorumFetch()})
	switch {
	case err != nil:
		return err
	case !reply.InSync:
		return quorum.ErrNotInSync
	case !reply.Record.Covers(found.Merged):
		return rd.sendMerged(ctx, g.Key, found, id, g.Session)
	case reply.Proof != nil: // a majority may have held the record only since this reply
		g.Session.Raise(reply.Proof.Clock)
	}
	return nil
}

// WriteBack is a record that a write must store on a majority before it goes on.
type WriteBack struct {
	Record kv.Record
	Source *Result // the read that has found the record's large values
	Latest []Reply // the replicas whose replies cover the record are skipped
	Drains bool    // the write is a delete, which a full disk must not hold up
}

// StoreOnMajority waits until a majority of p's replicas hold a record. Unlike [Reader.writeBack], it uses every replica that
// accepts writes, so it is as available as a write. After a [message.StaleReapError], the caller must read the record again.
func (rd *Reader) StoreOnMajority(ctx context.Context, p quorum.Plan, key kv.Key, back WriteBack) error {
	held := p.NewTally(quorum.Quorum)
	for _, r := range back.Latest {
		if r.Err == nil && r.From == r.Owner && r.Record.Covers(back.Record) {
			held.Yes(r.From)
		}
	}
	if held.Progress() == quorum.Reached {
		return nil
	}
	back.Record.NMax = max(back.Record.NMax, uint8(max(p.N, p.MaxN))) // a node refuses a record of which it is not a replica
	req := message.StoreRequest{Key: key, Record: kv.AppendRecord(nil, back.Record), Drains: back.Drains}
	lacking := slices.DeleteFunc(slices.Clone(held.Owners()), func(id kv.NodeID) bool { return held.HasReplied(id) || p.IsMarkedDown(id) })
	calls := fanout.NewCalls[kv.NodeID, struct{}](rd.pool, len(lacking))
	for _, id := range lacking {
		calls.Go(id, func() (struct{}, error) { return struct{}{}, rd.sendFound(ctx, *back.Source, id, req) })
	}
	if err := fanout.AwaitTally(ctx, p, calls, held, lacking); err != nil || held.Progress() == quorum.Reached {
		return err
	}
	if stale := fanout.FindStaleReap(held); stale != nil {
		return stale
	}
	e := p.ShortfallError(message.ShortfallCode(ctx), held)
	e.Acked, e.Message = nil, "too few replicas accept writes: "+p.DescribeTally(held)+"; try again"
	return e
}

// confirmHolders checks after a slow read that the replicas counted in held still have the record: see [Votes].
func (rd *Reader) confirmHolders(ctx context.Context, g Get, found *Result, held *quorum.Tally) error {
	if g.Sloppy || held.Need() == 1 || found.Merged.Absent() || found.isConfirmed || !found.isSlow() {
		return nil
	}
	held, err := rd.recountHolders(ctx, found.describeVotes(g.requiredCount(), held), found, held)
	if err != nil || held.Progress() == quorum.Reached {
		return err
	}
	return errors.Join(message.ErrReadAgain, tooFewHoldersError(*found, held, chooseRemedy(g.Session)))
}

// checkEnoughReplicas returns an error if a monotonic read needs more copies than the key has replicas, given
// the largest n that the key was written with.
func checkEnoughReplicas(found Result, c quorum.Count) error {
	kept, keepers := int(found.Merged.NMax), found.Plan.NewTally(c)
	for _, id := range found.Plan.Owners(kept) {
		keepers.Yes(id)
	}
	if found.Merged.Absent() || keepers.Progress() == quorum.Reached {
		return nil
	}
	return &FewReplicasError{N: kept, cause: &kv.Error{
		Code: kv.CodeStale, N: found.Plan.N, R: keepers.Need(),
		Message: fmt.Sprintf("the key has only %d replicas, but monotonic=true with this n and r needs %d: read with n=%d",
			kept, keepers.Need(), kept),
	}}
}

// FewReplicasError means that a monotonic read must be repeated with the key's own replication factor N.
type FewReplicasError struct {
	N     int
	cause *kv.Error
}

// Error describes the cause.
func (e *FewReplicasError) Error() string { return e.cause.Error() }

// Unwrap returns the error for the client.
func (e *FewReplicasError) Unwrap() error { return e.cause }

// sendMerged writes the merged record to one replica.
func (rd *Reader) sendMerged(ctx context.Context, key kv.Key, found Result, to kv.NodeID, session *message.Session) error {
	return rd.sendFound(ctx, found, to, message.StoreRequest{Key: key, Record: kv.AppendRecord(nil, found.Merged), Session: session})
}

// sendFound writes a record that comes from the read found to one replica. That repair is useful even after the read has
// returned, so it continues until the read's deadline.
func (rd *Reader) sendFound(ctx context.Context, found Result, to kv.NodeID, req message.StoreRequest) error {
	req.Reap = found.ReapNumber()
	deadline, _ := ctx.Deadline()
	ctx, cancel := context.WithDeadline(rd.pool.LifetimeFor(trace.From(ctx)), deadline) //nolint:contextcheck // the store may outlive the read
	defer cancel()
	return rd.pool.StoreRecord(ctx, found.Plan, to, req, func(d vclock.Dot) ([]byte, error) {
		b, err := rd.FetchBlob(ctx, req.Key, &found, d)
		return b.Data, err
	})
}

// tooFewHoldersError returns the error for a monotonic read whose result too few replicas hold.
func tooFewHoldersError(found Result, held *quorum.Tally, remedy string) error {
	e := found.Plan.ShortfallError(kv.CodeStale, held)
	e.R = held.Need()
	e.Message = fmt.Sprintf("too few replicas have stored the value that was read: %s%s", found.Plan.DescribeTally(held), remedy)
	return e
}

const monotonicRemedy = "; monotonic=true needs the fewest replicas with r=quorum: use that, wait until more replicas are reachable, " +
	"or read without monotonic=true"

func chooseRemedy(session *message.Session) string {
	if session == nil {
		return monotonicRemedy
	}
	return "; the session needs a majority for this read: wait until more replicas are reachable, or read without the session"
}

// explainError extends the error of a monotonic read with the reason why the read needed so many replicas.
func (g Get) explainError(err error) error {
	e, ok := errors.AsType[*kv.Error](err)
	if !ok || !g.Monotonic || e.Code != kv.CodeQuorumUnreached && e.Code != kv.CodeTimeout {
		return err
	}
	more := *e
	more.Message += chooseRemedy(g.Session)
	return &more
}
