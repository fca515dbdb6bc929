package session

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/base/notify"
	"github.com/starling-kv/starling/kv"
)

const (
	// Interval is the time between two rounds with one peer. A longer one saves CPU time under a load of writes, but
	// makes a session use quorum reads for longer after each of its own. It must stay well below MarkLifetime.
	Interval = 3 * time.Second
	// IdleTime is how long the rounds continue after the last read that could have used them.
	IdleTime = 2 * time.Minute
)

// Peers calls [Tracker.ServeMark] and [Tracker.ServeReport] on other nodes.
type Peers interface {
	RequestMark(ctx context.Context, from kv.NodeID, req MarkRequest) (Mark, error)
	SendReport(ctx context.Context, to kv.NodeID, r Report) (accepted bool, err error)
}

// demand holds, for each replication factor, the time until which rounds are wanted.
type demand [kv.MaxN + 1]time.Time

// findLargestN returns the largest replication factor for which rounds are wanted, or 0.
func (d *demand) findLargestN(now time.Time) int {
	for n := kv.MaxN; n > 1; n-- {
		if now.Before(d[n]) {
			return n
		}
	}
	return 0
}

// NoteRead starts or prolongs the rounds, because a session wants to read from one of n replicas.
func (t *Tracker) NoteRead(n int) { t.noteDemand(&t.ownDemand, n) }

func (t *Tracker) noteDemand(d *demand, n int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	d[n] = time.Now().Add(IdleTime)
	notify.Set(t.wake)
}

// readDemand returns the largest replication factor that this node's own readers use, and the largest overall. Only the
// first is passed on to peers, so that two nodes cannot keep each other's rounds running.
func (t *Tracker) readDemand() (own, overall int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	own = t.ownDemand.findLargestN(time.Now())
	return own, max(own, t.peerDemand.findLargestN(time.Now()))
}

// Run runs the rounds until ctx is done. It sends nothing while no session needs them.
func (t *Tracker) Run(ctx context.Context, peers Peers) {
	var rounds sync.WaitGroup
	defer rounds.Wait()
	var busy sync.Map // the peers with which a round is in progress
	for turn := 0; t.awaitDemand(ctx); turn++ {
		members := t.node.View().Members()
		// The extra time keeps a round from starting at the instant at which a request or another round times out.
		if deadline.Sleep(ctx, Interval/time.Duration(max(len(members), 1))+time.Microsecond) != nil || len(members) == 0 {
			continue
		}
		peer := members[turn%len(members)].ID
		if _, isBusy := busy.Load(peer); isBusy || peer == t.self {
			continue
		}
		busy.Store(peer, true)
		rounds.Go(func() {
			defer busy.Delete(peer)
			t.runRound(ctx, peers, peer)
		})
	}
}

// awaitDemand waits until rounds are wanted. It returns false once ctx is done.
func (t *Tracker) awaitDemand(ctx context.Context) bool {
	for ctx.Err() == nil {
		if _, n := t.readDemand(); n > 0 {
			return true
		}
		select {
		case <-t.wake:
		case <-ctx.Done():
		}
	}
	return false
}

// runRound merges from one peer, and keeps its mark. A failure needs no handling: reads use quorums until a round succeeds.
func (t *Tracker) runRound(ctx context.Context, peers Peers, peer kv.NodeID) {
	var epoch, handshakes uint64
	t.useEvidence(func(e *evidence) { epoch, handshakes = e.epoch, t.handshakes[peer] })
	ownN, n := t.readDemand()
	shared := t.listIntactPartitions(peer, n)
	if epoch == 0 || len(shared) == 0 {
		return
	}
	expires := time.Now().Add(MarkLifetime)
	ctx, cancel := context.WithDeadline(ctx, expires)
	defer cancel()
	mark, err := peers.RequestMark(ctx, peer, MarkRequest{View: t.node.Digest(), N: uint8(ownN)})
	if err != nil {
		return
	}
	shared = slices.DeleteFunc(shared, func(p uint16) bool { return !hasPartition(mark.Partitions, p) })
	mark.Partitions = t.node.MergeFrom(ctx, peer, shared)
	if len(mark.Partitions) == 0 || !t.reportMerge(ctx, peers, peer, Report(mark)) {
		return
	}
	t.useEvidence(func(e *evidence) {
		if e.epoch == epoch && t.handshakes[peer] == handshakes {
			e.marks[peer] = heldMark{mark: mark, expires: expires}
		}
	})
}

// reportMerge sends r with the current time, and reports whether the peer has accepted it.
func (t *Tracker) reportMerge(ctx context.Context, peers Peers, peer kv.NodeID, r Report) bool {
	_, err := t.node.SyncChanges(ctx) // the merge has skipped equal records, which another repair may not have synced yet
	if err != nil {
		return false
	}
	if r.Time, err = t.ReadClock(); err != nil {
		return false
	}
	accepted, err := peers.SendReport(ctx, peer, r)
	return accepted && err == nil
}
