package write

import (
	"context"
	"errors"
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
// Below a majority, an overwrite reads the replicas that reply promptly.

// needsMajority reports whether more than half of the key's own replicas must acknowledge the write.
func (in *Request) needsMajority() bool { return !in.Sloppy && in.W.IsMajority(in.N) }

// isMajorityOverwrite is false at a home, which holds every committed version itself.
func (in *Request) isMajorityOverwrite() bool {
	return in.Overwrite && len(in.Ops) == 0 && !in.isAtHome && in.needsMajority()
}

// mayHideRivals reports whether the write's value gets the flag of [kv.Record.WithOverwrite]. A context or a condition
// asks for siblings. With its own n or in a linked bucket, a write can miss another that has ended long ago.
func (in *Request) mayHideRivals() bool {
	isBlind := (in.isMajorityOverwrite() || in.isMajorityValueChange()) && len(in.Token.Seen) == 0 && in.Condition.IsZero()
	return isBlind && !in.Tombstone && in.policy == bucket.Siblings && in.hasBucketN && !in.isLinked
}

// isRetryableOverwrite reports whether the write is an overwrite that may have several attempts, and has no condition that names
// what it replaces.
func (in *Request) isRetryableOverwrite() bool {
	return in.Overwrite && len(in.Ops) == 0 && !in.namesValues() && !in.Condition.IfAbsent && in.mayArriveLate()
}

// replacesValue reports whether a mutation sets or removes the key's value, without building on the old one.
func (in *Request) replacesValue() bool {
	return in.ReadSet == nil && slices.ContainsFunc(in.Ops, func(op message.Op) bool {
		return op.Item.Kind == 0 && (op.Verb == message.VerbSet || op.Verb == message.VerbRemove)
	})
}

// isMajorityValueChange reports whether the write is a mutation that acts like a majority overwrite.
func (in *Request) isMajorityValueChange() bool {
	return in.replacesValue() && !in.createsValue() && !in.isAtHome && in.needsMajority()
}

// errUnconfirmedValues says that a mutation must read again, and confirm that read as an overwrite does.
var errUnconfirmedValues = errors.New("the replicas hold different values")

// checkValuesSettled lets a mutation replace the key's values in base only if the replicas that it has read all hold them,
// as does the local record held. That is the usual case, which saves the steps of [preReader.confirmRead].
func (in *Request) checkValuesSettled(held, base kv.Record) error {
	if !in.isMajorityValueChange() || in.WriteID.IsZero() || in.confirmsValues || len(base.Attempts(in.WriteID)) > 0 {
		return nil
	}
	isUnsettled := func(v kv.Version) bool {
		return (v.Value.Kind == kv.KindValue || v.Value.Kind == kv.KindTombstone) && (!held.Holds(v.Dot) || !in.PreRead.IsInAllReplies(v.Dot))
	}
	if slices.ContainsFunc(base.Live, isUnsettled) {
		return errUnconfirmedValues
	}
	return nil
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
// With both steps, an overwrite replaces only writes that a majority knew before it, and that order has no cycles. A
// delete needs them too, or a cycle through it could keep a deleted value.
func (pre *preReader) confirmRead(ctx context.Context, q read.Request) error {
	found, now := pre.PreRead, pre.pool.Clock.Time()
	switch {
	case (!pre.isRetryableOverwrite() && !pre.confirmsValues) || len(found.Merged.Live) == 0 || len(found.Merged.Attempts(pre.WriteID)) > 0:
		return nil
	case pre.needsMajority() && isUnanimous(found, pre.pl, pre.pool.Self):
		pre.isConfirmed = true
		return nil
	case pre.needsMajority():
	case slices.ContainsFunc(found.Merged.Live, pre.isSpared) && pre.mayWaitForAll(now), pre.looksOvertaken(found.Merged, now):
		// Below a majority, only all replicas together can show that the write was never acknowledged.
		q = q.BestEffort()
		if q.Need, q.Sloppy, q.Suffices = quorum.All, false, nil; !pre.mayBeLate(found.Merged, now) {
			q = pre.reader.LimitToPrompt(pre.pl, q)
		}
	default:
		return nil
	}
	again, err := pre.writeBackAndRead(ctx, q)
	if err != nil {
		return message.NotStarted(err)
	}
	if len(again.Merged.Attempts(pre.WriteID)) > 0 {
		again.Kinds, pre.PreRead = found.Kinds, &again
		return nil
	}
	pre.isConfirmed = pre.needsMajority() || pre.rulesOutAcknowledgment(&again, now)
	return pre.CheckID(again.Merged, pre.pool.Clock.Time())
}

// rulesOutAcknowledgment reports whether a read of all replicas, which has not found the write's ID, lets a write below a majority
// replace its whole PreRead. It does not if a sloppy write meets a version from after its forwarding, because a fallback node may have
// acknowledged the write in between. A prompt forward is exempt: the nodes' clocks differ slightly, and a delete must remove the value
// that its client has just written.
func (pre *preReader) rulesOutAcknowledgment(all *read.Result, now time.Time) bool {
	isOvertaken := isAfter(pre.PreRead.Merged.LatestStamp(), pre.forwardedAt) && now.Sub(pre.forwardedAt) >= overtakingTime
	return all.Tally.Progress() == quorum.Reached && (!pre.Sloppy || !isOvertaken)
}

// isUnanimous reports whether one read does the work of [preReader.confirmRead]. That is so if this node held all that was read, and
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

// writeBackAndRead reads the replicas again. A majority overwrite first waits until a majority knows the writes in its
// PreRead.
func (pre *preReader) writeBackAndRead(ctx context.Context, q read.Request) (read.Result, error) {
	back := pre.planWriteBack(pre.pool.Clock.Time())
	for tries := 1; ; tries++ {
		var failure error
		if !back.Record.Absent() {
			failure = pre.reader.StoreOnMajority(ctx, pre.pl, pre.Key, back)
		}
		if isStaleReap(failure) || (failure != nil && tries == maxWriteBacks) {
			return read.Result{}, failure
		}
		if q.ItemQuery != nil {
			q.ItemQuery = new(*q.ItemQuery) // Collect changes the query, which late calls may still use
		}
		again, err := pre.reader.Collect(ctx, pre.pl, q)
		if err != nil || failure == nil {
			return again, err
		}
		back.Latest = again.Replies
	}
}

// planWriteBack returns what a majority must store before an overwrite replaces the versions in its PreRead. Only a write
// that can still be retried can be part of a cycle, so the record is empty if a majority knows all of those.
//
// A large value is not copied only to be replaced. The replicas get a notice instead, for which a retry that cannot find
// the value is refused.
func (pre *preReader) planWriteBack(now time.Time) read.WriteBack {
	found := pre.PreRead
	back := read.WriteBack{Source: found, Latest: found.Replies, Drains: !pre.NeedsSpace()}
	if !pre.needsMajority() {
		return back
	}
	usesNotices := found.HasUnsettledLargeValue()
	for _, id := range found.ListUnsettledIDs() {
		switch {
		case now.Sub(id.Issued().Add(pre.ClockOffset)) > message.WriteIDMemory:
		case usesNotices:
			back.Record = back.Record.WithNotice(id)
		default:
			back.Record = found.Merged
		}
	}
	return back
}

// dropConfirmed removes from base the versions that [preReader.confirmRead] has confirmed. It does so by a merge, which subtracts the
// increments that were read from a sum that has grown since.
func (a *assigner) dropConfirmed(base kv.Record, keepExpiry bool) kv.Record {
	if !a.isConfirmed {
		return base
	}
	return base.Merge(a.PreRead.Merged.Replace(func(v kv.Version) bool { return v.Value.Kind != kv.KindEnd || !keepExpiry }))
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

// mayWaitForAll reports whether an overwrite below a majority should ask all replicas, rather than spare a version. Under
// last write wins a put need not, because it hides that version anyway. With local_quorum, it must not wait for other
// zones whenever it meets a concurrent write.
func (pre *preReader) mayWaitForAll(now time.Time) bool {
	return pre.Tombstone || (pre.policy == bucket.Siblings && (!pre.W.IsLocal() || pre.mayBeOlderThan(time.Second, now)))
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
