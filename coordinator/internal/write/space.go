package write

import (
	"slices"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
)

// NeedsSpace reports whether the write is refused below a disk's reserve and above its bucket's quota.
func (in *Request) NeedsSpace() bool { return !in.Drains && !in.OnlyRemoves() }

// checkSpace refuses a write for which there is no space. It must follow the search for an earlier attempt. Otherwise:
//
//  1. An increment is applied, but its reply is lost.
//  2. The bucket reaches its quota.
//  3. The retry is reported as not applied, so the client later sends the increment again under a new id.
func (rep *Replication) checkSpace(isRepeat bool) error {
	in, space := rep.Request, rep.wr.pool.Space
	if isRepeat || !in.NeedsSpace() {
		return nil
	}
	if err := space.CheckQuota(in.Key.Bucket, 1); err != nil {
		return err
	}
	if rep.home != nil {
		return rep.home.CheckDisks()
	}
	return space.CheckDisk()
}

// mayUseReserves reports whether the other replicas are to store the write even on a full disk. They cannot tell from the
// records, because a pop rewrites a part of its list, and is first stored in a log.
func (rep *Replication) mayUseReserves() bool { return !rep.Request.NeedsSpace() && !rep.growsLog }

func hasRepeat(records []mutatedRecord) bool {
	return slices.ContainsFunc(records, func(m mutatedRecord) bool { return m.repeated })
}

// mayBeRetry reports whether the client or this node may have made an earlier attempt at the write.
func (r *router) mayBeRetry() bool { return !r.put.WriteID.IsZero() && !r.isFirstAttempt() }

// classifyFailure is [message.ConsequenceOf], except that a retry goes on after it was refused by a quota. Another replica
// may hold its earlier attempt.
func (r *router) classifyFailure(err error) message.Consequence {
	if message.LacksSpace(err) && r.mayBeRetry() {
		return message.Harmless
	}
	return message.ConsequenceOf(err)
}

// mayHideAttempt reports whether a retry was refused for lack of space, although a node that has not said so may hold its
// earlier attempt.
func (r *router) mayHideAttempt(pl quorum.Plan) bool {
	return r.spaceRefusals > 0 && r.mayBeRetry() && (r.put.Sloppy || r.spaceRefusals < len(pl.Owners(pl.N)))
}
