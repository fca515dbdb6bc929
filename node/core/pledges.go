package core

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/internal/base/notify"
	"github.com/starling-kv/starling/internal/reap/pledge"
	"github.com/starling-kv/starling/internal/tablesync"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/ring"
)

// pledgeKeeper stores the pledges of all members, and enforces this node's own. A pledge lets garbage collection leave out
// its author: see package pledge. [pledgeUpdater] changes the pledge.
type pledgeKeeper struct {
	core   *Core
	table  *membership.SharedTable[pledge.Table]
	state  atomic.Pointer[pledge.State] // changes only in the store's commit order
	wakeup chan struct{}

	mu sync.Mutex
	// demands holds the buckets with a record that this node owns, but has refused. Records keep the largest n that they
	// were written with, so they can have more replicas than their bucket's n.
	demands map[string]demand
}

// demand is a reason to accept a bucket's records wherever this node is among the first n owners.
type demand struct {
	n     int
	until time.Time
}

// demandPeriod is how long a node keeps accepting records after it has refused one that it owns. Repair delivers the record
// long before that.
const demandPeriod = time.Hour

func (c *Core) openPledges() error {
	k := &pledgeKeeper{core: c, wakeup: make(chan struct{}, 1), demands: make(map[string]demand)}
	c.pledges = k
	stored, err := c.store.GetMeta(metadataRefused)
	if err != nil {
		return err
	}
	state, err := pledge.DecodeState(stored)
	if err != nil {
		return err
	}
	k.state.Store(&state)
	k.table, err = membership.OpenSharedTable("the pledges", metadataEntry{c.metadata(), metadataPledges}, pledge.DecodeTable,
		func(t pledge.Table) pledge.Table { return t.Without(c.pendingLayouts.IsGone) })
	if err != nil {
		return err
	}
	// A start that left no trace may have run release 0.4, which neither keeps its own pledge nor stores withdrawals.
	if state.Start+1 != c.store.Starts() {
		if err := k.table.Learn(k.table.Durable().Void(func(kv.NodeID) bool { return true })); err != nil {
			return err
		}
	}
	return k.changeState(func(*pledge.State) error { return nil })
}

func (k *pledgeKeeper) wake() { notify.Set(k.wakeup) }

// changeState returns once the change is durable, and reads see every record that was accepted before it.
func (k *pledgeKeeper) changeState(change func(*pledge.State) error) error {
	return k.core.UpdateMetadata(metadataRefused, func([]byte) ([]byte, error) {
		next := *k.state.Load()
		next.Start = k.core.store.Starts()
		if err := change(&next); err != nil {
			return nil, err
		}
		k.state.Store(&next)
		return next.Append(nil), nil
	})
}

// refuses implements [replica.Config.Refuses].
func (k *pledgeKeeper) refuses(slot kv.Slot) bool {
	if !k.state.Load().Refused.Has(slot.Key.Bucket, slot.Partition) {
		return false
	}
	v := k.core.pendingLayouts.PendingView()
	for n := 1; n <= kv.MaxN && slot.Target == 0; n++ {
		if v.Owns(k.core.id, ring.Partition(slot.Partition), n) {
			k.addDemand(slot.Key.Bucket, n)
			break
		}
	}
	return true
}

func (k *pledgeKeeper) addDemand(bucket string, n int) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if n > k.demands[bucket].n {
		k.demands[bucket] = demand{n, time.Now().Add(demandPeriod)}
		k.wake()
	}
}

func (k *pledgeKeeper) listDemands() map[string]demand {
	k.mu.Lock()
	defer k.mu.Unlock()
	maps.DeleteFunc(k.demands, func(_ string, d demand) bool { return time.Now().After(d.until) })
	return maps.Clone(k.demands)
}

// mayHaveForgotten reports whether rounds may have left this node out although it refuses nothing. That is so after a data
// loss, and before the node is a member.
func (k *pledgeKeeper) mayHaveForgotten() bool {
	losses, _ := k.core.ledger.LastDataLoss()
	_, isMember := k.core.views.Current().Member(k.core.id)
	return losses != k.state.Load().DataLosses || !isMember
}

// fetchIfForgotten fetches a member's pledges if refuseIfForgotten will need them.
func (k *pledgeKeeper) fetchIfForgotten(ctx context.Context, member kv.NodeID) error {
	if !k.mayHaveForgotten() {
		return nil
	}
	return k.newSyncer().syncWith(ctx, member)
}

// refuseIfForgotten refuses all buckets that have pledges, unless the stored state is still valid. The members that have
// admitted this node need not know the numbers of those buckets' rounds. The node accepts its partitions again in the same
// way as after any other pledge.
func (k *pledgeKeeper) refuseIfForgotten() error {
	if !k.mayHaveForgotten() {
		return nil
	}
	defer k.wake()
	return k.changeState(func(s *pledge.State) error {
		s.DataLosses, _ = k.core.ledger.LastDataLoss()
		s.Refused = s.Refused.Plus(k.table.Current().SelectNamed(k.selectAllPartitions()))
		return nil
	})
}

func (k *pledgeKeeper) selectAllPartitions() pledge.Set {
	return pledge.SelectPartitions(k.core.views.Current().Partitions(), func(uint16) bool { return true })
}

var errStateChanged = errors.New("the node was admitted again in the meantime")

// acceptRecords stops refusing the records, unless the state has changed since the withdrawal began.
func (k *pledgeKeeper) acceptRecords(ctx context.Context, released pledge.Scope, began *pledge.State) error {
	// Rounds have left this node out, so it cannot tell watchers what they removed.
	hadRounds := func(p uint16) bool { return k.core.replica.ReapNumber(p) > 0 }
	for _, bucket := range slices.Sorted(maps.Keys(released)) {
		if err := k.core.store.MarkGaps(ctx, bucket, slices.Collect(released[bucket].Filter(hadRounds).All())); err != nil {
			return err
		}
	}
	return k.changeState(func(s *pledge.State) error { //nolint:contextcheck // the store always completes a write, or fails it
		if k.state.Load() != began {
			return errStateChanged
		}
		s.Refused = s.Refused.Minus(released)
		return nil
	})
}

func (k *pledgeKeeper) newSyncer() tableSyncer[pledge.Table] {
	return tableSyncer[pledge.Table]{Core: k.core, name: "pledges", table: k.table, send: k.core.client.SyncPledges}
}

// MergeTable implements [peer.Pledges].
func (k *pledgeKeeper) MergeTable(m tablesync.Message[pledge.Table]) (tablesync.Message[pledge.Table], error) {
	return k.newSyncer().Told(m)
}

// BuildReport implements [peer.Pledges]. It reads the numbers last. A concurrent round has then either raised its number
// here, or will find the requester's new pledge and fail.
func (k *pledgeKeeper) BuildReport(from kv.NodeID, q pledge.Query) pledge.Report {
	r := pledge.Report{
		Stored: k.table.Durable().Get(from).Version, View: k.core.pendingLayouts.PendingView().Digest(), Registered: k.core.Registered(),
	}
	r.Refused = k.state.Load().Refused
	r.Numbers, r.Reserved = k.core.replica.Numbers(), k.core.replica.ReservedNumbers()
	for _, numbers := range []map[uint16]uint64{r.Numbers, r.Reserved} {
		maps.DeleteFunc(numbers, func(p uint16, _ uint64) bool { return !q.Partitions.Has(p) })
	}
	return r
}

// RaiseReapNumbers implements [peer.Pledges].
func (k *pledgeKeeper) RaiseReapNumbers(ctx context.Context, numbers map[uint16]uint64) error {
	return k.core.replica.LearnReapNumbers(ctx, numbers, nil)
}

// fetchReport exchanges the pledges with a member, and then asks for its report.
func (k *pledgeKeeper) fetchReport(ctx context.Context, from kv.NodeID, partitions pledge.Set) (pledge.Report, error) {
	if err := k.newSyncer().syncWith(ctx, from); err != nil {
		return pledge.Report{}, err
	}
	return k.core.client.FetchPledgeReport(ctx, from, pledge.Query{Partitions: partitions})
}

// inheritFrom copies the pledges and reap numbers of a node from which this node has merged partitions. They thus survive
// lost disks and changes of the layout as the records do.
func (k *pledgeKeeper) inheritFrom(ctx context.Context, source kv.NodeID, partitions []uint16) error {
	if k.table.Current().Digest() == 0 {
		return nil
	}
	sorted := slices.Sorted(slices.Values(partitions))
	return k.copyNumbers(ctx, source, k.selectAllPartitions().Filter(func(p uint16) bool {
		_, found := slices.BinarySearch(sorted, p)
		return found
	}))
}

func (k *pledgeKeeper) copyNumbers(ctx context.Context, from kv.NodeID, partitions pledge.Set) error {
	r, err := k.fetchReport(ctx, from, partitions)
	if err != nil {
		return err
	}
	return k.core.replica.LearnReapNumbers(ctx, r.Numbers, r.Reserved)
}

// Pledges returns the members' pledges as far as this node knows them.
func (c *Core) Pledges() pledge.Table { return c.pledges.table.Current() }

// hasPledged implements [coordinator.Config.HasPledged].
func (c *Core) hasPledged(id kv.NodeID, bucket string, p ring.Partition) bool {
	return c.Pledges().Get(id).Excluded.Has(bucket, uint16(p))
}
