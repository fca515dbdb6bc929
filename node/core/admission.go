package core

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"
	"golang.org/x/time/rate"

	"github.com/starling-kv/starling/internal/base/broadcast"
	"github.com/starling-kv/starling/internal/base/notify"
	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/internal/recovery"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/replica"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/ring"
)

// admission keeps a starting node from accepting records until that is safe. Two conditions must hold:
//
//   - Enough members have recorded this start of the node.
//   - The node has learned from them how many rounds of tombstone garbage collection each partition has had
//     (its reap number). Without that, an emptied node would accept delayed messages that revive deleted
//     data.
//
// admission implements [replica.SyncTracker].
type admission struct {
	*recovery.Tracker

	core         *Core
	open         atomic.Bool
	wakeup       chan struct{}
	tablesSynced atomic.Bool // whether the bucket and access tables were synced with a member since startup

	isMember atomic.Bool // whether an active ring layout lists this node
	// syncedProposal is the proposed ring layout for which this joining node has fetched the members'
	// progress in tombstone garbage collection. The node must fetch that again for each new proposal.
	syncedProposal atomic.Pointer[ring.Layout]
	// repliedTo holds the latest proposal for which each member has sent that progress. Only Run uses it.
	repliedTo map[kv.NodeID]ring.Hash

	mu          sync.Mutex
	reapNumbers map[uint16]uint64 // latest tombstone garbage collection round that any member has reported, by partition
	reported    sync.Map          // holds the IDs of the members that have reported those rounds to this process
}

var _ replica.SyncTracker = (*admission)(nil)

func newAdmission(c *Core) *admission {
	return &admission{
		Tracker: c.ledger, core: c, wakeup: make(chan struct{}, 1),
		repliedTo: make(map[kv.NodeID]ring.Hash), reapNumbers: make(map[uint16]uint64),
	}
}

// Ready reports whether the node accepts requests.
func (a *admission) Ready() bool { return a.open.Load() && a.Tracker.Registered() }

// Registered reports whether the node has completed its startup handshake with the members. A joining node
// must also have learned how far each member has garbage-collected tombstones.
func (a *admission) Registered() bool { return a.Ready() && !a.needsReapNumbers() }

// MarkSuspect marks a Merkle tree leaf as possibly damaged, and schedules a check of it.
func (a *admission) MarkSuspect(partition uint16, leaf uint8) {
	a.Tracker.MarkSuspect(partition, leaf)
	a.core.repairs.exchanger.ScheduleCheck(partition, leaf)
}

// close makes the node refuse records until the members have once more acknowledged its startup.
func (a *admission) close() {
	a.open.Store(false)
	a.wake()
}

func (a *admission) wake() { notify.Set(a.wakeup) }

// announceStart tells a member that this node has started, and returns the member's acknowledgment. It also
// fetches the member's cluster state, because this node's disk may have been rolled back. That state is the
// ring layouts, buckets, access tokens, clock readings and garbage collection progress. Without current
// layouts, the caller could not know how many acknowledgments it needs.
func (a *admission) announceStart(ctx context.Context, to kv.NodeID, announcement recovery.Announcement) (recovery.AnnounceReply, error) {
	call, cancel := a.core.WithTimeoutFor(ctx, to, admissionTimeout)
	defer cancel()
	known, err := a.core.client.Announce(call, to, announcement)
	if err == nil {
		a.core.sessions.NoteInformed(to)
	}
	err = a.core.handleRejection(call, to, err)
	if err != nil || !known.Stored {
		return known, err
	}
	if a.open.Load() {
		// The announcement must count even if this fails, or the node could not register again. The next one tries once more.
		_ = a.runSteps(ctx, to, a.learnLateReapNumbers)
		return known, nil
	}
	return known, a.runSteps(ctx, to, a.syncLayouts, a.syncTables, a.core.clockSync.readPeerClocks, a.fetchReapNumbers, a.awaitQuotas)
}

// awaitQuotas keeps the node from checking writes against the sizes from before its restart. It never fails, because the members
// cannot report their sizes while they are starting too.
func (a *admission) awaitQuotas(ctx context.Context, _ kv.NodeID) error {
	if await := a.core.opts.AwaitQuotas; await != nil {
		await(ctx)
	}
	return nil
}

// runSteps runs exchanges with a member in order, until one fails. Each has its own timeout, so that a slow
// exchange does not use up the time of the next.
func (a *admission) runSteps(ctx context.Context, member kv.NodeID, steps ...func(context.Context, kv.NodeID) error) error {
	for _, step := range steps {
		call, cancel := a.core.WithTimeoutFor(ctx, member, admissionTimeout)
		err := step(call, member)
		cancel()
		if err != nil {
			return err
		}
	}
	return nil
}

func (a *admission) syncLayouts(ctx context.Context, with kv.NodeID) error {
	_, err := a.core.Sync(ctx, with)
	return err
}

// syncTables syncs the bucket table, the access table and the reports of keys with a smaller n with a member, in both directions.
func (a *admission) syncTables(ctx context.Context, with kv.NodeID) error {
	for _, syncTable := range []func(context.Context, kv.NodeID) error{
		newBucketAdmin(a.core).SyncWith, newAccessAdmin(a.core).SyncWith, a.core.fetchSmallN,
	} {
		if err := syncTable(ctx, with); err != nil {
			return err
		}
	}
	a.tablesSynced.Store(true)
	return nil
}

// fetchReapNumbers asks a member for the number of each partition's latest tombstone garbage collection
// round. It remembers the highest number per partition, in memory only.
// It leaves Run to its polling: a wake-up would race with the announcer, which handles the same reply.
func (a *admission) fetchReapNumbers(ctx context.Context, member kv.NodeID) error {
	if err := a.core.pledges.FetchIfForgotten(ctx, member); err != nil {
		return err
	}
	numbers, err := a.core.client.ReapNumbers(ctx, member)
	if err != nil {
		return err
	}
	a.mu.Lock()
	for _, n := range numbers {
		a.reapNumbers[n.Partition] = max(a.reapNumbers[n.Partition], n.Number)
	}
	a.mu.Unlock()
	a.reported.Store(member, true)
	return nil
}

// learnLateReapNumbers adopts the numbers of a member that was down when this node was admitted. The members that were up may have lost
// their disks like this node, and a restore would then take deleted data for new.
func (a *admission) learnLateReapNumbers(ctx context.Context, member kv.NodeID) error {
	if _, hasReported := a.reported.Load(member); hasReported {
		return nil
	}
	list, err := a.core.client.ReapNumbers(ctx, member)
	if err != nil {
		return err
	}
	numbers := make(map[uint16]uint64, len(list))
	for _, n := range list {
		numbers[n.Partition] = n.Number
	}
	if err = a.core.replica.LearnReapNumbers(ctx, numbers, nil); err == nil {
		a.reported.Store(member, true)
	}
	return err
}

// needsReapNumbers reports whether this node is joining the cluster and must still ask the members how many
// rounds of garbage collection each partition has had. It must ask after its join was proposed. Before that,
// the members can run further rounds without telling this node.
func (a *admission) needsReapNumbers() bool {
	if a.isMember.Load() {
		return false
	}
	ahead := a.core.pendingLayouts.PendingView()
	if _, is := a.core.views.Current().Member(a.core.id); is {
		a.isMember.Store(true)
		return false
	}
	proposed, synced := ahead.Proposed(), a.syncedProposal.Load()
	if proposed == nil || synced != nil && synced.Hash() == proposed.Hash() {
		return false
	}
	_, is := proposed.Member(a.core.id)
	return is
}

// syncReapNumbers lets a joining node learn how many rounds of garbage collection each partition has had.
// It sends each member the proposed ring layout before it asks for the member's numbers. From then on, the
// member involves this node in every new round, so the node misses none.
// It also fetches the buckets again, because the creation of a unique index informs only the nodes that a layout lists.
// A retry for the same proposal asks only the members that have not replied.
//
// Absent members are skipped, because every round that concerns this node also needs a member that is asked.
func (a *admission) syncReapNumbers(ctx context.Context) error {
	proposed := a.core.pendingLayouts.PendingView().Proposed()
	if proposed == nil {
		return nil
	}
	missing := slices.DeleteFunc(slices.Clone(a.core.pendingLayouts.ActiveView().Members()), func(m ring.Member) bool {
		return a.repliedTo[m.ID] == proposed.Hash() || proposed.IsAbsent(m.ID)
	})
	var failures []error
	for _, r := range broadcast.CallMembers(missing, func(id kv.NodeID) (status rebalance.Status, err error) {
		err = a.runSteps(ctx, id, func(ctx context.Context, id kv.NodeID) (err error) {
			status, err = a.core.Sync(ctx, id)
			return err
		}, a.fetchReapNumbers, newBucketAdmin(a.core).SyncWith)
		return status, err
	}) {
		if r.Err == nil {
			r.Err = a.core.storeSightings(r.Value.Sightings)
		}
		if r.Err != nil {
			failures = append(failures, fmt.Errorf("%s: %w", r.From.Name, r.Err))
			continue
		}
		a.repliedTo[r.From.ID] = proposed.Hash()
	}
	if len(failures) > 0 {
		return errors.Join(failures...)
	}
	if err := a.storeReapNumbers(ctx); err != nil {
		return err
	}
	a.syncedProposal.Store(proposed)
	return nil
}

const (
	// admissionPollInterval is how often a starting node checks whether enough members have acknowledged its
	// startup.
	admissionPollInterval = 10 * time.Millisecond
	// A joining node must fetch every member's progress in tombstone garbage collection. reapSyncRetryDelay
	// is the pause between attempts.
	reapSyncRetryDelay = 250 * time.Millisecond
	// admissionTimeout limits each exchange with a nearby member, including that member's disk sync.
	admissionTimeout = 2 * time.Second
)

// Run lets the node accept records as soon as enough members have acknowledged its startup. It keeps running
// until ctx is done, because the node may have to be admitted again.
func (a *admission) Run(ctx context.Context) {
	occasionally := rate.Sometimes{Interval: time.Minute}
	for {
		var poll <-chan time.Time // a nil channel, which never fires, unless there is something to retry
		switch {
		case !a.open.Load():
			poll = time.After(admissionPollInterval)
			if !a.Tracker.Registered() {
				break
			}
			err := a.storeReapNumbers(ctx)
			if err == nil {
				// The clock must be synchronized before the node gives any write a timestamp.
				a.core.clockSync.adjustClock()
				a.open.Store(true)
				continue
			}
			a.core.world.Log.Warn("could not store the reap numbers of the other members; retrying", zap.Error(err))
		case a.needsReapNumbers():
			if err := a.syncReapNumbers(ctx); err != nil {
				occasionally.Do(func() {
					a.core.world.Log.Info("could not fetch the reap numbers of all members; retrying", zap.Error(err))
				})
				poll = time.After(reapSyncRetryDelay)
			}
		}
		select {
		case <-a.wakeup:
		case <-poll:
		case <-ctx.Done():
			return
		}
	}
}

// storeReapNumbers durably raises each partition's counter of tombstone garbage collection rounds to the
// highest value that a member has reported. That covers the rounds that ask all members. For the other rounds, see
// [pledgeKeeper.RefuseIfForgotten].
func (a *admission) storeReapNumbers(ctx context.Context) error {
	if err := a.core.pledges.RefuseIfForgotten(); err != nil {
		return err
	}
	a.mu.Lock()
	numbers := maps.Clone(a.reapNumbers)
	a.mu.Unlock()
	for _, p := range slices.Sorted(maps.Keys(numbers)) {
		if numbers[p] <= a.core.replica.ReapNumber(p) {
			continue
		}
		if err := a.core.replica.RecoverReapNumber(ctx, p, numbers[p]); err != nil {
			return err
		}
	}
	return nil
}

// checkLostWrites checks whether writes are missing from the end of the store's log, and records data loss if
// the last shutdown does not explain that. A killed process loses no writes, and a power failure may lose
// only writes that were not synced.
func (c *Core) checkLostWrites() error {
	sameBoot, err := c.ledger.SameBoot()
	if err != nil {
		return err
	}
	err = c.store.Recover(func(end engine.LogState) error {
		if end == engine.LogIntact || end == engine.LogGap && !sameBoot {
			return nil
		}
		c.world.Log.Error("the disk has lost recent writes: reads do not count this node until it has caught up from the other replicas",
			zap.Bool("same_boot", sameBoot))
		return c.ledger.RecordDamage()
	})
	if err != nil || sameBoot {
		return err
	}
	return c.ledger.RecordBoot() // last, or a crash would make the gap from a power failure look like damage
}
