package watch

import (
	"context"
	"maps"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/kv"
)

// This file decides when a client has caught up ([Query.Synced]). An empty log of events does not prove that, because the
// feed may lag, and replicas may be down or lack data. So there are three steps:
//
//  1. Find nodes that form a read quorum of every partition, and then ask each for its latest change. That is the goal.
//  2. Deliver events as usual, until the client's cursor has reached the goal.
//  3. Check that those nodes still form a quorum in the same view. Otherwise one of them may have lost or handed off a
//     record before it was scanned, and the steps are repeated.

// syncProgress is the state of those steps for one client.
type syncProgress struct {
	wanted   bool      // the client has yet to receive the event
	goal     *syncGoal // nil before step 1, and after a failure
	failures int
	retryAt  time.Time
}

// syncGoal holds the sequence numbers that a client's cursor must reach.
type syncGoal struct {
	view    uint64
	nodes   []kv.NodeID
	targets []kv.Moment // one for each node
}

var syncBackoff = deadline.Backoff{Initial: minBackoff, Max: heartbeat / 2}

func (s *syncProgress) retryLater() {
	s.failures++
	s.goal, s.retryAt = nil, time.Now().Add(syncBackoff.Delay(s.failures))
}

// setGoalIfDue runs step 1.
func (r *follower) setGoalIfDue(ctx context.Context) {
	if s := &r.sync; s.wanted && s.goal == nil && !time.Now().Before(s.retryAt) {
		var err error
		if s.goal, err = r.f.fetchGoal(ctx, r.q.Prefix); err != nil {
			s.retryLater()
		}
	}
}

func (f *feed) fetchGoal(ctx context.Context, prefix string) (*syncGoal, error) {
	if len(f.listUnreadable()) > 0 { // spare the remaining nodes the attempts of all watchers
		return nil, errUnavailable
	}
	ctx, cancel := context.WithTimeout(ctx, f.w.addDistance(readTimeout))
	defer cancel()
	polled := f.listPolledPositions()
	nodes, view, err := f.w.reader.FindReadQuorum(ctx, f.bucket, slices.Sorted(maps.Keys(polled)))
	if err != nil {
		return nil, err
	}
	goal := &syncGoal{view: view, nodes: nodes, targets: make([]kv.Moment, len(nodes))}
	var calls errgroup.Group
	for i, id := range nodes {
		calls.Go(func() error {
			f.w.yieldToSim("goal", uint64(id))
			reply, err := f.w.nodes.Changes(ctx, id, ChangesRequest{Bucket: f.bucket, Since: polled[id]})
			if err == nil && !reply.Until.SharesStart(polled[id]) { // it may have lost data since it counted toward the quorum
				return errUnavailable
			}
			goal.targets[i] = findTarget(polled[id], reply, prefix)
			return err
		})
	}
	return goal, calls.Wait()
}

// listPolledPositions returns how far the feed has polled each reachable member.
func (f *feed) listPolledPositions() map[kv.NodeID]kv.Moment {
	f.mu.Lock()
	defer f.mu.Unlock()
	polled := make(map[kv.NodeID]kv.Moment)
	for id, m := range f.members {
		if m.reachable {
			polled[id] = m.polledUpTo
		}
	}
	return polled
}

// findTarget returns a sequence number after which a node has no change under prefix, given its changes after since. It
// avoids the node's current number, which counts other buckets too, so that the feed learns it only when a poll times out.
func findTarget(since kv.Moment, reply ChangesReply, prefix string) kv.Moment {
	if !reply.Complete {
		return reply.Until
	}
	for _, n := range slices.Backward(reply.Changes) {
		if isWatched(n.Key, prefix) {
			return n.At
		}
	}
	return since
}

// checkGoal reports whether a client has received all changes up to its goal. The error means that it needs another goal.
func (f *feed) checkGoal(r *follower) (reached bool, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	reached = r.logIndex == f.dropped+len(f.log)
	for i, id := range r.sync.goal.nodes {
		m, target, delivered := f.members[id], r.sync.goal.targets[i], positionOf(r.c.Delivered, id)
		if m == nil || !m.reachable || !max(delivered, m.polledUpTo).SharesStart(target) {
			return false, errUnavailable
		}
		reached = reached && min(delivered, m.loggedUpTo) >= target
	}
	return reached, nil
}

// pursueGoal runs when a client with a goal has no events to receive. It waits for more, or runs step 3.
func (r *follower) pursueGoal(ctx context.Context, changed <-chan struct{}) {
	switch reached, err := r.f.checkGoal(r); {
	case err == nil && !reached:
		r.awaitChange(ctx, changed)
	case err == nil && r.f.isStillQuorum(ctx, r.sync.goal):
		r.sync = syncProgress{}
		_ = r.send([]*Event{{Synced: true}}, r.c)
	default:
		r.sync.retryLater()
	}
}

func (f *feed) isStillQuorum(ctx context.Context, goal *syncGoal) bool {
	_, view, err := f.w.reader.FindReadQuorum(ctx, f.bucket, goal.nodes)
	return err == nil && view == goal.view
}
