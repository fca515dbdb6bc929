package recovery

import (
	"context"
	"time"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/kv"
)

// minRelayedMembers is the size of the smallest cluster whose checkpoints go through a [Relay]. A smaller one would save few calls.
const minRelayedMembers = 8

// relayTimeout returns how long a node waits for a relay before it announces a checkpoint itself.
func relayTimeout(interval time.Duration) time.Duration { return interval / 5 }

func (an *Announcer) usesRelay() bool { return len(an.ids)+1 >= minRelayedMembers }

// relayedPeriod returns the time between relayed checkpoints. It is so short that even the checkpoint after a failure of
// the relay is announced within CheckpointInterval.
func (an *Announcer) relayedPeriod() time.Duration {
	return an.CheckpointInterval - relayTimeout(an.CheckpointInterval)
}

// isCheckpointDue reports whether it is time for a checkpoint. Relayed checkpoints are due at the same wall-clock times on
// all nodes, so that they share a batch. A wrong clock costs another batch, but delays nothing.
func (an *Announcer) isCheckpointDue(now time.Time) bool {
	elapsed := now.Sub(an.checkpointAt)
	if !an.usesRelay() {
		return elapsed >= an.CheckpointInterval
	}
	return !an.relaying && elapsed > an.sinceMultipleOf(an.relayedPeriod())
}

// sinceMultipleOf returns how long ago the wall-clock time was a multiple of the period.
func (an *Announcer) sinceMultipleOf(period time.Duration) time.Duration {
	wall := an.Tracker.config.Now()
	return wall.Sub(wall.Truncate(period))
}

// untilReview returns how long the Announcer may sleep. With a relay, all nodes wake up together, so that the first
// checkpoints after an idle time share a batch too.
func (an *Announcer) untilReview() time.Duration {
	if !an.usesRelay() {
		return reviewInterval
	}
	period := an.relayedPeriod()
	jitter := time.Duration(an.salt % uint64(time.Millisecond)) // the simulation cannot replay simultaneous timers
	return min(reviewInterval-an.sinceMultipleOf(reviewInterval), period-an.sinceMultipleOf(period)) + jitter
}

// chooseRelay returns the responsive member with the lowest ID, which may be this node.
func (an *Announcer) chooseRelay() kv.NodeID {
	relay := an.Tracker.config.Self
	for _, id := range an.ids {
		if id < relay && an.members[id].failures == 0 && an.Connected(id) {
			relay = id
		}
	}
	return relay
}

// relayCheckpoint sends a new checkpoint to a relay, in the background. Each checkpoint gets one attempt.
func (an *Announcer) relayCheckpoint(ctx context.Context) {
	history := an.Tracker.currentHistory()
	tip, isNew := history.Tip(), history.Tip() != an.lastTip
	an.lastTip = tip
	if !isNew || tip.Checkpoint == 0 || an.relaying || an.inFlight == maxAnnouncing || !an.usesRelay() {
		return
	}
	an.relaying = true
	an.inFlight++
	via := an.chooseRelay()
	an.calls.Go(func() {
		ctx, cancel := context.WithTimeout(ctx, relayTimeout(an.CheckpointInterval))
		defer cancel()
		storedBy, err := an.Relay(ctx, via, Checkpoint{Node: an.Tracker.config.Self, Position: tip})
		an.results <- announceResult{announced: history, relayed: true, storedBy: storedBy, err: err}
	})
}

// isUpToDate reports whether a member has this node's latest position, or lacks only the checkpoint that is being relayed.
func (an *Announcer) isUpToDate(m *member) bool {
	tip := an.Tracker.currentHistory().Tip()
	return m.stored == tip || (an.relaying && m.stored == Position{Start: tip.Start, Checkpoint: tip.Checkpoint - 1})
}

// handleRelayResult notes which members have stored a relayed checkpoint. The others then get an announcement. A
// relay's reply never counts as the acknowledgment of a start.
func (an *Announcer) handleRelayResult(a announceResult) {
	an.relaying = false
	if a.err != nil {
		return
	}
	for _, id := range a.storedBy {
		if m := an.members[id]; m != nil && a.announced.Tip().continues(m.stored) {
			m.stored = a.announced.Tip()
		}
	}
}

// checkpointPollInterval is how often [Tracker.AwaitCheckpoint] looks for its result.
const checkpointPollInterval = 10 * time.Millisecond

// AwaitCheckpoint returns once a start quorum has stored a checkpoint that was taken after the call. A rollback of the
// disk to any time before the call is then detected, however brief it is.
func (tr *Tracker) AwaitCheckpoint(ctx context.Context) error {
	request := tr.requestsMade.Add(1)
	tr.WakeAnnouncer()
	for tr.requestsMet.Load() < request {
		if err := deadline.Sleep(ctx, checkpointPollInterval); err != nil {
			return err
		}
	}
	return nil
}

// serveCheckpointRequests takes the checkpoints that [Tracker.AwaitCheckpoint] asks for, and reports when they have a quorum.
func (an *Announcer) serveCheckpointRequests() {
	tr := an.Tracker
	made := tr.requestsMade.Load()
	if made == tr.requestsMet.Load() || !tr.Registered() {
		return
	}
	if made > an.requestsTaken {
		err := tr.addCheckpoint()
		if an.logStoreError(err); err != nil {
			return
		}
		an.requested, an.requestsTaken = tr.currentHistory().Tip(), made
	}
	hasStored := func(id kv.NodeID) bool { return an.members[id] != nil && an.members[id].stored.continues(an.requested) }
	if HasStartQuorum(tr.config.PendingView(), tr.config.Self, hasStored) {
		tr.requestsMet.Store(made)
	}
}
