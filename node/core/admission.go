package core

import (
	"context"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/notify"
	"github.com/starling-kv/starling/internal/recovery"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/replica"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/ring"
)

// admission opens a node for records: once enough members know of its start, and
// it knows of every round of reaping that they do. A disk that was emptied has
// forgotten them, and what was read before such a round may still be on its way.
// It implements [replica.Standing].
type admission struct {
	*recovery.Ledger

	core         *Core
	open         atomic.Bool
	wakeup       chan struct{}
	tablesSynced atomic.Bool // by some member since the start, what all share

	isMember       atomic.Bool                 // of a layout in force
	syncedProposal atomic.Pointer[ring.Layout] // the last proposal for which all members told their numbers

	mu          sync.Mutex
	reapNumbers map[uint16]uint64 // the highest that members told
}

var _ replica.Standing = (*admission)(nil)

func newAdmission(c *Core) *admission {
	return &admission{Ledger: c.ledger, core: c, wakeup: make(chan struct{}, 1), reapNumbers: make(map[uint16]uint64)}
}

// Ready reports whether the node takes requests.
func (a *admission) Ready() bool { return a.open.Load() && a.Ledger.Registered() }

// Registered implements [replica.Standing].
func (a *admission) Registered() bool { return a.Ready() && !a.needsReapNumbers() }

// Doubt implements [replica.Standing]. The leaf is checked soon.
func (a *admission) Doubt(partition uint16, leaf uint8) {
	a.Ledger.Doubt(partition, leaf)
	a.core.repairs.exchanger.Suspect(partition, leaf)
}

// close shuts the node until it is registered again.
func (a *admission) close() {
	a.open.Store(false)
	a.wake()
}

func (a *admission) wake() { notify.Set(a.wakeup) }

// announceStart tells a member of this start of the node. Before its answer counts, this
// node learns the layouts that the member knows, by which it is judged whether enough
// members have answered, the properties of buckets, who has access, the time, and the
// numbers: a disk that was set back lacks most of that.
func (a *admission) announceStart(ctx context.Context, to kv.NodeID, announcement recovery.Announcement) (recovery.Known, error) {
	known, err := a.core.client.Announce(ctx, to, announcement)
	err = a.core.handleRejection(ctx, to, err)
	if err != nil || !known.Stored || a.open.Load() {
		return known, err
	}
	if _, err := a.core.Consult(ctx, to); err != nil {
		return known, err
	}
	if err := a.syncTables(ctx, to); err != nil {
		return known, err
	}
	if err := a.core.clockSync.readPeerClocks(ctx, to); err != nil {
		return known, err
	}
	return known, a.fetchReapNumbers(ctx, to)
}

// syncTables has a member and this node know the same of the tables that all share.
func (a *admission) syncTables(ctx context.Context, with kv.NodeID) error {
	for _, syncTable := range []func(context.Context, kv.NodeID) error{newBucketAdmin(a.core).syncWith, newAccessAdmin(a.core).syncWith} {
		if err := syncTable(ctx, with); err != nil {
			return err
		}
	}
	a.tablesSynced.Store(true)
	return nil
}

// fetchReapNumbers asks a member for its numbers.
func (a *admission) fetchReapNumbers(ctx context.Context, member kv.NodeID) error {
	numbers, err := a.core.client.Numbers(ctx, member)
	if err != nil {
		return err
	}
	a.mu.Lock()
	for _, n := range numbers {
		a.reapNumbers[n.Partition] = max(a.reapNumbers[n.Partition], n.Number)
	}
	a.mu.Unlock()
	a.wake()
	return nil
}

// needsReapNumbers reports whether a layout is proposed that makes this node a member, and
// there are members that have not told it their numbers since: rounds of reaping left
// it out before.
func (a *admission) needsReapNumbers() bool {
	if a.isMember.Load() {
		return false
	}
	ahead := a.core.pendingLayouts.Ahead()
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

// syncReapNumbers asks all members for their numbers once they know of the layout that is
// proposed: from then on no round of reaping leaves this node out.
func (a *admission) syncReapNumbers(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, reapSyncTimeout)
	defer cancel()
	proposed := a.core.pendingLayouts.Ahead().Proposed()
	for _, m := range a.core.pendingLayouts.Present().Members() {
		if _, err := a.core.Consult(ctx, m.ID); err != nil {
			return err
		}
		if err := a.fetchReapNumbers(ctx, m.ID); err != nil {
			return err
		}
	}
	if err := a.storeReapNumbers(ctx); err != nil {
		return err
	}
	a.syncedProposal.Store(proposed)
	return nil
}

const (
	// admissionPollInterval is how soon it is noticed that the node is registered.
	admissionPollInterval = 10 * time.Millisecond
	// reapSyncRetryDelay is between two attempts of a newcomer to ask all members.
	reapSyncRetryDelay, reapSyncTimeout = 250 * time.Millisecond, 10 * time.Second
)

// Run opens the node whenever it may be, until ctx ends.
func (a *admission) Run(ctx context.Context) {
	for {
		var poll <-chan time.Time // none while there is nothing to do
		switch {
		case !a.open.Load():
			poll = time.After(admissionPollInterval)
			if !a.Ledger.Registered() {
				break
			}
			err := a.storeReapNumbers(ctx)
			if err == nil {
				a.core.clockSync.adjustClock() // before anything is stamped
				a.open.Store(true)
				continue
			}
			a.core.world.Log.Warn("the reap numbers of the others could not be stored; trying again", zap.Error(err))
		case a.needsReapNumbers():
			if err := a.syncReapNumbers(ctx); err != nil {
				a.core.world.Log.Debug("not all members have told their reap numbers; asking again", zap.Error(err))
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

// storeReapNumbers makes the numbers of the members this node's own.
func (a *admission) storeReapNumbers(ctx context.Context) error {
	a.mu.Lock()
	numbers := maps.Clone(a.reapNumbers)
	a.mu.Unlock()
	for _, p := range slices.Sorted(maps.Keys(numbers)) {
		if numbers[p] <= a.core.replica.Number(p) {
			continue
		}
		if err := a.core.replica.Recover(ctx, p, numbers[p]); err != nil {
			return err
		}
	}
	return nil
}

// checkLostWrites lets the node fall if its disk has lost writes that were there: a process
// that is killed loses none, and a power cut those that were not synced.
func (c *Core) checkLostWrites() error {
	sameBoot, err := c.ledger.SameBoot()
	if err != nil {
		return err
	}
	return c.store.Recover(func(end engine.End) error {
		if end == engine.EndWhole || end == engine.EndGap && !sameBoot {
			return nil
		}
		c.world.Log.Error("the disk lost what this node had stored last: it does not count for reads until it has that from the others",
			zap.Bool("same_boot", sameBoot))
		return c.ledger.Fall(recovery.CauseUnsynced)
	})
}
