package write

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

func newBlobs(in *Request) []kv.Blob {
	if in.Tombstone || len(in.Value) <= kv.InlineLimit || len(in.Ops) > 0 {
		return nil
	}
	return []kv.Blob{{Data: in.Value}} // the blob's dot (version) stays zero until the write is assigned one
}

// stage is the progress of a write in the local store.
type stage uint8

const (
	stageWaiting stage = iota
	stageDeciding
	stageAssigned
	stageWithdrawn
)

// ErrSlowDisk is the error for a write that was canceled because it waited too long in the local store's
// queue.
var ErrSlowDisk = &kv.Error{
	Code: kv.CodeOverloaded, Outcome: kv.NotApplied, RetryAfter: time.Second,
	Message: "the node's disk is overloaded: try again in a moment",
}

var errWithdrawn = errors.New("the write was withdrawn before the store applied it")

// submit applies a write in one read-modify-write of the local store, which also sends the record to the
// other replicas. It normally returns once w replicas have the write. If the write waits too long in the
// store's queue, it is canceled, and has certainly done nothing.
func (leaderless) submit(rep *Replication, pl quorum.Plan) (*Replication, error) {
	limit := rep.wr.chooseQueueLimit(rep.Context, &rep.Request.Put, pl)
	if limit == 0 {
		return nil, ErrSlowDisk
	}
	rep.prepareBroadcast(pl)
	if err := rep.Enqueue(pl, rep.SetSlots(pl)); err != nil {
		return nil, message.NotAssigned(err)
	}
	return rep, rep.awaitDotAndAcks(limit)
}

// prepareBroadcast sets up the first broadcast of the write to its replicas.
func (rep *Replication) prepareBroadcast(pl quorum.Plan) {
	rep.first.inbox.stopwatch = rep.wr.startStopwatch(pl, rep.Request.Key, rep.Request.W)
	rep.beginBroadcast(&rep.first, pl)
}

// Enqueue puts the write into the local store's queue. The store then calls [Replication.decideChanges]. size comes from
// [Replication.SetSlots].
func (rep *Replication) Enqueue(pl quorum.Plan, size int) error {
	in := &rep.Request
	req := message.AssignRequest{
		Epoch: in.order.epoch(rep), Slots: rep.Slots, Fence: pl.View.Digest(), Durability: in.Durability, Size: size,
		Decide: rep.decideChanges, Done: rep.commit.end,
		// A full store must let a retry look for its earlier attempt. If there is none, checkSpace refuses it.
		Removes: !in.NeedsSpace() || !in.Fresh || in.AtHome.MayHaveRun,
	}
	if rep.timing.recorder.IsTracing() {
		return rep.assignTraced(req)
	}
	return rep.wr.pool.Local.Assign(req)
}

// SetSlots sets Slots to the records that the write may change, and returns about how many bytes it stores.
func (rep *Replication) SetSlots(pl quorum.Plan) (size int) {
	var others []kv.Key
	if len(rep.Request.Ops) > 0 {
		others = rep.Request.RecordKeys()[1:]
	}
	rep.fillSlots(pl, others)
	size = rep.Request.Size() + 256*len(rep.Slots)
	for _, b := range rep.blobs {
		size += len(b.Data)
	}
	return size
}

// fillSlots sets Slots to the record of the request's key, followed by the others.
func (rep *Replication) fillSlots(pl quorum.Plan, others []kv.Key) {
	rep.slotBuffer[0] = kv.Slot{Target: rep.Request.fallbackFor, Partition: uint16(pl.Partition), Key: rep.Request.Key}
	rep.Slots = slices.Grow(rep.slotBuffer[:], len(others))
	for _, key := range others {
		rep.Slots = append(rep.Slots, kv.Slot{Partition: uint16(pl.Partition), Key: key})
	}
}

// decideChanges computes the changed records and starts sending them. The local store calls it on its one commit goroutine, with the
// stored records, and commits the result. The sends do not wait for that commit, so all disks work in parallel.
func (rep *Replication) decideChanges(at message.SlotState) ([]message.RecordChange, error) {
	if err := rep.Context.Err(); err != nil {
		return nil, fmt.Errorf("%w: %w", errWithdrawn, err) // the context's error tells a timeout from an internal fault
	}
	if !rep.advanceStage(stageWaiting, stageDeciding) {
		return nil, errWithdrawn
	}
	if err := rep.wr.pool.AdoptSession(rep.Request.Session); err != nil { // the clock may have been set back during the wait
		return nil, err
	}
	if err := rep.Request.order.decide(rep, at); err != nil { // for a put, this ends in [Request.assignDot]
		return nil, err
	}
	if len(rep.Changes) > 0 {
		rep.startSends()
	} else {
		rep.inbox.expectOne()
	}
	rep.advanceStage(stageDeciding, stageAssigned)
	return rep.Changes, nil
}

// decide runs the checks that must happen in commit order, and applies the write to the stored records.
func (leaderless) decide(rep *Replication, at message.SlotState) error {
	if err := rep.checkLinks(); err != nil {
		return err
	}
	rep.Request.ClockOffset = rep.wr.pool.Clock.Ahead()
	if err := cmp.Or(rep.Request.checkReadIsRecent(at.Records[0], rep.wr.pool.Clock.Time()), rep.findRemainder(at.Records[0])); err != nil {
		return err
	}
	if len(rep.Request.Ops) > 0 {
		if err := rep.makeMutation(at); err != nil || at.Tx == nil {
			return err
		}
		return at.Tx.CheckSize(rep.Changes) // once the sends have begun, the store's refusal would look like a failed replica
	}
	if err := rep.Request.checkInSync(at); err != nil {
		return err
	}
	made, err := assignWrite(&rep.Request, at, rep.wr.newActor, rep.wr.pool.Clock.Time())
	if err != nil {
		return err
	}
	return rep.setWrite(at, &made)
}

// setWrite makes the new record of a put or delete the write's only change.
func (rep *Replication) setWrite(at message.SlotState, made *Assignment) error {
	if err := rep.checkSpace(made.repeated); err != nil {
		return err
	}
	blobs, err := made.neededBlobs(at.Records[0], rep.blobs)
	if err != nil {
		return err
	}
	rep.Assignment = *made
	rep.changeBuffer[0] = message.RecordChange{
		Slot: rep.slotBuffer[0], Record: made.record, Encoded: kv.AppendRecord(nil, made.record), Blobs: blobs, Dot: made.dot,
	}
	rep.Changes = rep.changeBuffer[:]
	return nil
}

// advanceStage moves the write from one stage to another. It returns false if the write is not in the
// expected stage.
func (rep *Replication) advanceStage(from, to stage) bool {
	rep.mu.Lock()
	defer rep.mu.Unlock()
	if rep.stage != from {
		return false
	}
	rep.stage = to
	if rep.wakeOnStage {
		rep.first.inbox.wakeReader()
	}
	return true
}

// awaitDotAndAcks is where a write normally waits for w. It sleeps until w replicas have acknowledged the
// write, one has failed, or the limit has passed. Waking up for the dot (version) alone would cost a second
// wakeup. A nil result promises only that the write has its dot: [Replication.awaitQuorum] counts the
// acknowledgments, and waits for any that are still missing.
//
// If the store has not begun the write within the limit, the write is canceled with [ErrSlowDisk].
func (rep *Replication) awaitDotAndAcks(limit time.Duration) error {
	timer := rep.wr.pool.AcquireTimer(limit)
	defer rep.wr.pool.ReleaseTimer(timer)
	for {
		select {
		case <-rep.inbox.wake:
		case <-timer.C:
			rep.Waited = limit
			if rep.tryWithdraw() {
				return ErrSlowDisk
			}
		}
		if assigned, err := rep.hasDot(); assigned || err != nil {
			return err
		}
	}
}

// tryWithdraw cancels the write if the store has not begun it, and reports whether it did.
func (rep *Replication) tryWithdraw() bool {
	withdrawn := rep.advanceStage(stageWaiting, stageWithdrawn)
	if withdrawn {
		rep.NoteDiskWait()
	}
	return withdrawn
}

// hasDot reports whether the write has been given its dot (version). It returns an error if the write ended
// without one. If the write is still pending, hasDot arranges for the waiting goroutine to be woken when the
// store makes progress on it.
func (rep *Replication) hasDot() (bool, error) {
	ended, err := rep.commit.result() // read this before rep.stage, so that rep.stage is at least as recent
	rep.mu.Lock()
	defer rep.mu.Unlock()
	if rep.stage == stageAssigned {
		return true, nil
	}
	rep.wakeOnStage = true
	if ended {
		return false, message.NotAssigned(err)
	}
	return false, nil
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
