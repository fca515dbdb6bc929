package write

import (
	"context"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/kv"
)

// confirmAcks makes sure that a slow write's quorum includes no replica that has lost the write and can catch up without it.
// See "Requests in flight" in internal/recovery/DESIGN.md. If the local commit has succeeded, it waits for no other goroutine.
func (rep *Replication) confirmAcks(ctx context.Context) error {
	age := time.Since(rep.timing.begun) - rep.timing.queued
	if age < fanout.VoteLifetime || rep.Request.Sloppy || rep.tally.Need() == 1 {
		return nil
	}
	if rep.commitsWithin(ctx, age/4) { // on a busy cluster, a short wait is cheaper than a second round
		return rep.checkOwnCopy()
	}
	voted := rep.Broadcast
	rep.beginBroadcast(new(Broadcast), rep.Plan)
	rep.sendAll()
	err := rep.awaitBroadcast(ctx)
	if err != nil && rep.commitsWithin(ctx, 0) { // the commit makes the first quorum safe after all
		rep.Broadcast = voted
		rep.countSelf(nil)
		return rep.checkOwnCopy()
	}
	return err
}

// commitsWithin reports whether the local commit has succeeded, or does so within the limit.
func (rep *Replication) commitsWithin(ctx context.Context, limit time.Duration) bool {
	if ended, err := rep.commit.result(); ended {
		return err == nil
	}
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	return rep.awaitCommit(ctx) == nil
}

// checkOwnCopy returns an error if this node has lost the write since it committed it.
func (rep *Replication) checkOwnCopy() error {
	pool := rep.wr.pool
	if !pool.HasLostDataSince(rep.timing.begun) {
		return nil
	}
	for i := range rep.Changes {
		if held, _, err := pool.Local.Read(rep.Changes[i].Slot); err != nil || !held.Covers(rep.Changes[i].Record) {
			return rep.shortfallError(kv.CodeQuorumUnreached, errWriteLost.Error())
		}
	}
	return nil
}
