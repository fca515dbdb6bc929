package write

import (
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

// startSends starts sending the changed records to the other replicas, and does not wait. It ends the write's turn on the
// store's commit goroutine.
func (rep *Replication) startSends() {
	defer rep.advanceStage(stageAssigning, stageAssigned)
	if len(rep.Changes) == 0 { // a mutation has changed nothing
		rep.inbox.expectOne()
		return
	}
	deadline, _ := rep.Context.Deadline()
	// The remaining replicas need the write even after the client has its reply.
	rep.lifetime.begin(rep.wr.pool.LifetimeFor(rep.timing.recorder), deadline)
	rep.timing.queued = time.Since(rep.timing.begun)
	rep.inbox.stopwatch.noteSent(rep.Plan, rep.Request.fallbackFor)
	rep.inCommit = !rep.timing.recorder.IsTracing() // a trace cannot follow a call that other writes share
	rep.sendAll()
	rep.inCommit = false
}

// sendAll sends the record to all replicas concurrently. That includes replicas beyond the first n if the key was ever
// written with a larger n, but these do not count toward w. It skips only the nodes that an operator has marked as down. A send to a
// crashed replica fails, and [Replication.retryOrHint] then leaves a hint.
func (rep *Replication) sendAll() {
	rep.tally, rep.open = rep.Plan.NewTally(rep.Request.W), 1 // the local commit is one of the awaited results
	if rep.Request.Sloppy {
		rep.fallbacks = slices.DeleteFunc(rep.Plan.Fallbacks(), func(id kv.NodeID) bool { return id == rep.wr.pool.Self })
	}
	for _, id := range rep.listTargets(rep.Plan) {
		switch {
		case rep.Plan.IsMarkedDown(id):
			rep.countFailure(id, quorum.ErrTakenDown)
			rep.leaveHintLater(id)
		default:
			rep.sendTo(id, id)
		}
	}
}

// sendTo sends the record to the node to, without waiting. That node is the replica owner, or a fallback node for it. The result
// arrives in the inbox, at the latest at the request's deadline.
//
//nolint:contextcheck,nolintlint // the write's own context outlasts the request
func (rep *Replication) sendTo(to, owner kv.NodeID) {
	broadcast := rep.Broadcast
	rep.open++
	if !rep.wr.pool.BeginWork() {
		broadcast.inbox.addResult(sendResult{to: to, owner: owner, err: fanout.ErrClosed})
		return
	}
	rep.lifetime.retain()
	rep.timing.recorder.Hold()
	req := rep.buildStoreRequest(broadcast.Plan, to, owner)
	req.InCommit = rep.inCommit
	rep.wr.pool.Replicas.Store(&rep.lifetime.ctx, to, req, func(err error) {
		if err = rep.noteRival(err); err != nil {
			go rep.retryOrHint(broadcast, to, owner, err)
			return
		}
		rep.wr.pool.Latencies.ObserveWrite(to, rep.timing.begun.Add(rep.timing.queued), true)
		broadcast.inbox.addResult(sendResult{to: to, owner: owner})
		rep.endSend()
	})
}

// listTargets returns the replicas to send the record to. It leaves out this node, and the replica for which this node
// is a fallback.
func (rep *Replication) listTargets(pl quorum.Plan) []kv.NodeID {
	widest := pl.N
	for i := range rep.Changes {
		widest = max(widest, int(rep.Changes[i].Record.NMax))
	}
	return slices.DeleteFunc(pl.Owners(widest), func(id kv.NodeID) bool {
		return id == rep.wr.pool.Self || id == rep.Request.fallbackFor
	})
}

// buildStoreRequest returns the request that first sends the write's record to a node. A retry may add data
// that the node turns out to lack.
func (rep *Replication) buildStoreRequest(pl quorum.Plan, to, owner kv.NodeID) message.StoreRequest {
	first := &rep.Changes[0]
	req := message.StoreRequest{
		Fence: message.FenceOf(pl), Key: first.Slot.Key, Durability: rep.Request.Durability, Epoch: rep.epoch(),
		Reap: rep.reap, Record: first.Encoded, Blobs: first.Blobs, Session: rep.findSessionToRaise(),
		Drains: rep.mayUseReserves(),
	}
	if len(rep.Request.Ops) > 0 {
		rep.addOtherRecords(&req)
	}
	if to != owner {
		req.Target = owner
	}
	return req
}

// addOtherRecords adds the mutation's records after the first, and their large values, to req.
func (rep *Replication) addOtherRecords(req *message.StoreRequest) {
	for i := range rep.Changes[1:] {
		req.Blobs = append(slices.Clip(req.Blobs), rep.Changes[1+i].Blobs...)
	}
	t := message.StoreExtra{Clock: rep.wr.pool.Clock.Now(), ExclusiveDots: rep.exclusive}
	req.Extra = t.WithRecords(rep.Changes)
}

// endSend records that one send to a replica has ended, so that it no longer keeps the write's context alive
// or delays shutdown.
func (rep *Replication) endSend() {
	rep.lifetime.release()
	rep.timing.recorder.Release()
	rep.wr.pool.EndWork()
}

// sendToFallback sends the record to the next fallback node in place of the given replica, if the request
// allows a sloppy quorum and that replica counts toward w.
func (rep *Replication) sendToFallback(owner kv.NodeID) {
	if !rep.tally.Counts(owner) {
		return
	}
	if id := rep.Plan.NextFallback(rep.Request.W, owner, &rep.fallbacks); id != 0 {
		fanout.MarkFallback(rep.timing.recorder, id, owner)
		rep.sendTo(id, owner)
	}
}

// replaceSilent sends the record to a further fallback node for each replica that has no acknowledgment yet. That includes a replica that
// has failed, because its first fallback node may be the silent one.
func (rep *Replication) replaceSilent() {
	for _, id := range rep.tally.Owners() {
		if vote, _ := rep.tally.VoteOf(id); !vote.Yes {
			rep.sendToFallback(id)
		}
	}
}
