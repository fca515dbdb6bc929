package write

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

// stage is the progress of a write in the local store.
type stage uint8

const (
	stageQueued stage = iota
	stageAssigning
	stageAssigned
	stageCanceled
)

// ErrSlowDisk is the error for a write that was canceled because it waited too long in the local store's
// queue.
var ErrSlowDisk = &kv.Error{
	Code: kv.CodeOverloaded, Outcome: kv.NotApplied, RetryAfter: time.Second,
	Message: "the node's disk is overloaded: try again in a moment",
}

var errCanceled = errors.New("the write was canceled before the store applied it")

// assignFunc computes the records that the local store commits, from those that it holds.
type assignFunc = func(stored message.SlotState) ([]message.RecordChange, error)

// enqueue puts the write into the local store's queue, and does not wait. The store later calls assign. If the store is stalled, enqueue
// returns [ErrSlowDisk], and another replica coordinates the write.
func (lw *leaderlessWrite) enqueue(pl quorum.Plan, assign assignFunc) error {
	if lw.queueLimit = lw.wr.chooseQueueLimit(lw.Context, &lw.Request.Put, pl); lw.queueLimit == 0 {
		return ErrSlowDisk
	}
	lw.prepareBroadcast(pl)
	if err := lw.addToQueue(pl, lw.SetSlots(pl), !lw.Request.IsFirstAttempt, assign); err != nil {
		return message.NotAssigned(err)
	}
	return nil
}

// addToQueue is the part of [leaderlessWrite.enqueue] that a home shares. size comes from [Replication.SetSlots].
func (rep *Replication) addToQueue(pl quorum.Plan, size int, mayBeRetry bool, assign assignFunc) error {
	req := message.AssignRequest{
		Epoch: rep.epoch(), Slots: rep.Slots, Fence: pl.View.Digest(), Durability: rep.Request.Durability, Size: size,
		Decide: assign, Done: rep.commit.end,
		// A full store must let a retry look for its earlier attempt. If there is none, checkSpace refuses it.
		Removes: !rep.Request.NeedsSpace() || mayBeRetry,
	}
	if rep.timing.recorder.IsTracing() {
		return rep.assignTraced(req)
	}
	return rep.wr.pool.Local.Assign(req)
}

// leaveQueue records that the store has begun the write, which can then no longer be canceled. It returns an error if it is too late.
func (rep *Replication) leaveQueue() error {
	if err := rep.Context.Err(); err != nil {
		return fmt.Errorf("%w: %w", errCanceled, err) // the context's error tells a timeout from an internal fault
	}
	if !rep.advanceStage(stageQueued, stageAssigning) {
		return errCanceled
	}
	return rep.wr.pool.AdoptSession(rep.Request.Session) // the clock may have been set back during the wait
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
		rep.broadcastBuffer.inbox.wakeReader()
	}
	return true
}

// tryCancel cancels the write if the store has not begun it, and reports whether it did.
func (rep *Replication) tryCancel() bool {
	canceled := rep.advanceStage(stageQueued, stageCanceled)
	if canceled {
		rep.NoteDiskWait()
	}
	return canceled
}

// hasVersion reports whether the store has assigned the write its version. Other replicas may then have the write.
func (rep *Replication) hasVersion() bool {
	rep.mu.Lock()
	defer rep.mu.Unlock()
	return rep.stage == stageAssigned
}

// pollVersion is [Replication.hasVersion] for a goroutine that waits. It returns an error if the store has refused the write. If the
// write is still pending, pollVersion arranges for the goroutine to be woken when the store makes progress on it.
func (rep *Replication) pollVersion() (bool, error) {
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
