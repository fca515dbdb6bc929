package write

import (
	"cmp"
	"context"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
)

// Coordinate executes a leaderless write on the replicas in pl, with this node as its coordinator. If req names an unreachable replica,
// this node acts as the fallback for that replica.
func (wr *Writer) Coordinate(ctx context.Context, pl quorum.Plan, req message.ForwardRequest) (_ message.PutResult, err error) {
	b, err := wr.pool.BucketOf(req.Put.Key)
	if err != nil {
		return message.PutResult{}, err
	}
	if wr.hasSmallN(pl, &b) { // rare: the write asks for fewer replicas than its bucket has
		small := wr.beginSmallN(ctx, &pl, &req.Put, &b)
		defer func() { err = small.end(err) }()
	}

	// 1. Check that w replicas are reachable, while it is still certain that nothing was stored.
	if err := wr.checkReachableUnlessSloppy(ctx, pl, req.Put); err != nil {
		return message.PutResult{}, err
	}
	in := wr.beginAttempt(req, pl, &b)
	pre := wr.newPreReader(&in, pl)
	pre.planFirstRead(wr.pool.Clock.Time())
	for {
		// 2. Read other replicas first, if the write depends on them. A plain put does not.
		if err := pre.readIfNeeded(ctx); err != nil {
			return message.PutResult{}, err
		}

		// 3 and 4. Have the local store assign the version and send the new record, on its own goroutine.
		lw := wr.newLeaderlessWrite(ctx, &pre)
		err := lw.enqueue(pl, lw.assignAndSend)

		// 5. Wait for w acknowledgments.
		if err == nil {
			err = lw.awaitQuorum(ctx)
		}
		if err == nil {
			return lw.BuildReply(), nil
		}
		if lw.hasVersion() {
			return message.PutResult{}, err
		}

		// The store has refused the write, and nothing was sent. Try again if it only lacked data from other replicas.
		if err := pre.handleRefusal(ctx, err); err != nil {
			return message.PutResult{}, err
		}
	}
}

// assignAndSend runs steps 3 and 4 of [Writer.Coordinate]. The local store calls it on its one commit goroutine, with the key's stored
// records, and commits the result. No other write can come in between, so the key needs no lock.
func (lw *leaderlessWrite) assignAndSend(stored message.SlotState) ([]message.RecordChange, error) {
	if err := lw.leaveQueue(); err != nil {
		return nil, err
	}

	// 3. Assign the version, and keep or replace each sibling.
	if err := lw.assignVersion(stored); err != nil {
		return nil, err
	}

	// 4. Send the new record to the other replicas. The sends do not wait for the local commit, so all disks work in parallel.
	lw.startSends()
	return lw.Changes, nil
}

// assignVersion computes the write's new records from the stored ones, and leaves them in lw.Assignment. It first runs the checks that
// must happen in commit order.
func (lw *leaderlessWrite) assignVersion(stored message.SlotState) error {
	in, clock := lw.Request, lw.wr.pool.Clock
	if err := lw.checkLinks(); err != nil {
		return err
	}
	in.ClockOffset = clock.Ahead()
	if err := cmp.Or(in.checkReadIsRecent(stored.Records[0], clock.Time()), lw.findRemainder(stored.Records[0])); err != nil {
		return err
	}
	if len(in.Ops) > 0 {
		return lw.assignMutation(stored)
	}
	if err := in.checkInSync(stored); err != nil {
		return err
	}
	made, err := applyPut(in, stored, lw.wr.newActor, clock.Time())
	if err != nil {
		return err
	}
	return lw.setPut(stored, &made)
}

// leaderlessWrite is one try of a leaderless write in the local store, and its replication if the store accepts it. [HomeWrite] is its
// counterpart in a linearizable bucket.
type leaderlessWrite struct {
	Replication

	request    Request       // storage for Replication.Request
	queueLimit time.Duration // how long the write may wait in the store's queue
}

func (wr *Writer) newLeaderlessWrite(ctx context.Context, pre *preReader) *leaderlessWrite {
	lw := &leaderlessWrite{request: pre.Request}
	lw.init(ctx, wr, &lw.request, pre.blobs)
	return lw
}
