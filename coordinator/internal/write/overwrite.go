package write

import (
	"context"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// An overwrite is a put or delete that replaces a key's versions without a context. If its w is a majority, it reads a majority
// first, and replaces what it has read. The coordinator's own record is not enough:
//
//  1. Replicas 1 and 2 acknowledge a value, which replica 3 misses.
//  2. Replica 3 coordinates a delete, and finds nothing to replace.
//  3. The tombstone and the value merge as concurrent versions, so the value stays visible forever.
//
// If the read finds the write's ID, the request is a retry, and replaces nothing more. No clock takes part in either decision.

// needsMajority reports whether more than half of the key's own replicas must acknowledge the write.
func (in *Request) needsMajority() bool { return !in.Sloppy && in.W.IsMajority(in.N) }

// isMajorityOverwrite is false at a home, which holds every committed version itself.
func (in *Request) isMajorityOverwrite() bool {
	return in.Overwrite && len(in.Ops) == 0 && in.AtHome.Home == nil && in.needsMajority()
}

// isRetryableOverwrite reports whether the write is an overwrite that may have several attempts, and has no condition that names
// what it replaces.
func (in *Request) isRetryableOverwrite() bool {
	return in.Overwrite && len(in.Ops) == 0 && !in.namesValues() && !in.Condition.IfAbsent && in.order.mayArriveLate(in.WriteID)
}

// confirmRead makes sure that an overwrite may replace the versions in its PreRead, and then sets isConfirmed. The replies of a read
// come from different moments. If they differ, the overwrite stores their merge on a majority, and looks for its ID once more.
//
// Without the second read:
//
//  1. An attempt at A reads one replica, and waits for the next.
//  2. Another attempt at A is acknowledged, and a client then writes B.
//  3. The next replica has missed A, and returns B. The delayed attempt replaces B, although B is the later write.
//
// Without the write-back:
//
//  1. The first attempts at A and B each reach only one replica.
//  2. The retry of A finds and replaces only B, and the retry of B only A.
//  3. A retry is discarded if its first attempt was replaced, so both writes are lost.
//
// With both steps, a put replaces only writes that reached a majority before it did, and that order has no cycles. A delete needs
// no write-back, because it may leave the key empty.
func (wr *Writer) confirmRead(ctx context.Context, pl quorum.Plan, in *Request, q read.Request) error {
	found, now := in.PreRead, wr.pool.Clock.Time()
	switch {
	case !in.isRetryableOverwrite() || len(found.Merged.Live) == 0 || len(found.Merged.Attempts(in.WriteID)) > 0:
		return nil
	case in.needsMajority() && isUnanimous(found, pl, wr.pool.Self):
		in.isConfirmed = true
		return nil
	case in.needsMajority():
	case slices.ContainsFunc(found.Merged.Live, in.isSpared) && in.mayWaitForAll(now), in.looksOvertaken(now):
		// Below a majority, only all replicas together can show that the write was never acknowledged.
		q = q.BestEffort()
		q.Need, q.Sloppy, q.Suffices = quorum.All, false, nil
	default:
		return nil
	}
	again, err := wr.writeBackAndRead(ctx, pl, in, q)
	if err != nil {
		return message.NotStarted(err)
	}
	if len(again.Merged.Attempts(in.WriteID)) > 0 {
		in.PreRead = &again
		return nil
	}
	in.isConfirmed = in.needsMajority() || again.Tally.Progress() == quorum.Reached
	return in.CheckID(again.Merged, wr.pool.Clock.Time())
}

// isUnanimous reports whether one read does the work of [Writer.confirmRead]. That is so if this node held all that was read, and
// another replica afterwards held the same. The local store looks for the ID again when it applies the write. Those two nodes
// must be a majority.
func isUnanimous(found *read.Result, pl quorum.Plan, self kv.NodeID) bool {
	return slices.ContainsFunc(found.Replies, func(r read.Reply) bool {
		lacksMajority := func(group []kv.NodeID) bool {
			return len(group) > 3 || !slices.Contains(group, self) || !slices.Contains(group, r.From) || (r.From == self && len(group) > 1)
		}
		return (r.Same || r.From == self) && r.InSync && !slices.ContainsFunc(pl.Groups, lacksMajority) && r.Record.Covers(found.Merged)
	})
}

// maxWriteBacks limits how often an overwrite tries to write back what it has read. That fails if a large value is replaced before
// it can be copied, and the next read then shows that the replicas have moved on.
const maxWriteBacks = 3

// writeBackAndRead reads the replicas again. A majority put first waits until a majority holds the versions in its PreRead.
func (wr *Writer) writeBackAndRead(ctx context.Context, pl quorum.Plan, in *Request, q read.Request) (read.Result, error) {
	latest := in.PreRead.Replies
	for tries := 1; ; tries++ {
		var failure error
		if !in.Tombstone && in.needsMajority() {
			failure = wr.reader.StoreOnMajority(ctx, pl, in.Key, *in.PreRead, latest)
		}
		if failure != nil && tries == maxWriteBacks {
			return read.Result{}, failure
		}
		again, err := wr.reader.Collect(ctx, pl, q)
		if err != nil || failure == nil {
			return again, err
		}
		latest = again.Replies
	}
}

// dropConfirmed removes from base the versions that [Writer.confirmRead] has confirmed. It does so by a merge, which subtracts the
// increments that were read from a sum that has grown since.
func (in *Request) dropConfirmed(base kv.Record, keepExpiry bool) kv.Record {
	if !in.isConfirmed {
		return base
	}
	return base.Merge(in.PreRead.Merged.Replace(func(v kv.Version) bool { return v.Value.Kind != kv.KindEnd || !keepExpiry }))
}

// chooseOverwriteCutoff returns the time after which an overwrite below a majority spares versions, or zero if it spares none. Such
// a write cannot rule out that another attempt was acknowledged, so it spares what was written after a node forwarded it.
//
// In a bucket with siblings, a put also spares what is newer than its ID. A slow client clock then only leaves a sibling, whereas it
// would keep a delete from taking effect. Without that rule:
//
//  1. An isolated replica acknowledges A, and a client then writes B to the others.
//  2. A delayed attempt at A reaches those, finds no trace of A, and replaces B.
func (in *Request) chooseOverwriteCutoff() time.Time {
	if in.Tombstone || in.policy == bucket.LWW {
		return in.forwardedAt
	}
	return chooseEarlier(in.forwardedAt, in.issuedAt())
}

// isSpared reports whether v is too new for an overwrite below a majority. The order of the IDs lets a client with a slow clock
// replace its own earlier values. No client clock may keep an expiry, which would remove the new value too.
func (in *Request) isSpared(v kv.Version) bool {
	if id := v.Value.WriteID; v.Value.Kind == kv.KindEnd || (!id.IsZero() && !id.Issued().After(in.WriteID.Issued())) {
		return isAfter(v.Value.Stamp, in.forwardedAt)
	}
	return isAfter(v.Value.Stamp, in.chooseOverwriteCutoff())
}

// mayWaitForAll reports whether an overwrite below a majority should ask all replicas, rather than spare a version. A put hides that
// version under last write wins. With local_quorum, it must not wait for other zones whenever it meets a concurrent write.
func (in *Request) mayWaitForAll(now time.Time) bool {
	return in.Tombstone || (in.policy == bucket.Siblings && (!in.W.IsLocal() || in.mayBeOlderThan(time.Second, now)))
}

// overtakingTime is how old an overwrite must be before newer writes suggest that it was delayed. On a busy key, a younger one meets
// such writes all the time, and must not wait for a silent replica because of them.
const overtakingTime = 100 * time.Millisecond

// looksOvertaken reports whether an overwrite below a majority has read writes that may have followed an acknowledged retry of it. The
// read has ended with a majority of the replies, but that retry may be on only one of the other replicas.
func (in *Request) looksOvertaken(now time.Time) bool {
	isLater := func(v kv.Version) bool {
		id := v.Value.WriteID
		return isAfter(v.Value.Stamp, in.issuedAt()) && (id.IsZero() || id.Issued().After(in.WriteID.Issued()))
	}
	return in.mayBeOlderThan(overtakingTime, now) && !in.W.IsLocal() && in.hasReadQuorum() &&
		slices.ContainsFunc(in.PreRead.Merged.Live, isLater)
}

// mayBeLate reports whether an overwrite below a majority should look for another attempt on the reachable replicas, before it
// replaces the versions in base. A wrong client clock only costs that read.
func (in *Request) mayBeLate(base kv.Record, now time.Time) bool {
	hasNewer := isAfter(base.LatestStamp(), chooseEarlier(in.forwardedAt, in.issuedAt()))
	return !in.Fresh || hasNewer || kv.IsEarly(in.WriteID, now.Add(-in.ClockOffset))
}

// chooseEarlier returns the earlier of two cutoffs. The zero time stands for no cutoff.
func chooseEarlier(a, b time.Time) time.Time {
	if a.IsZero() || (!b.IsZero() && b.Before(a)) {
		return b
	}
	return a
}

func isAfter(stamp kv.HLC, cutoff time.Time) bool {
	return !cutoff.IsZero() && stamp.Time().After(cutoff)
}
