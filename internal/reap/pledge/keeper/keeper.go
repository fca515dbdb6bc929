package keeper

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
	"github.com/starling-kv/starling/internal/tablesync/syncer"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/ring"
)

// Keeper stores the pledges of all members, and enforces this node's own. A pledge lets garbage collection leave out
// its author: see package pledge. [updater] changes the pledge.
type Keeper struct {
	cfg     Config
	replica Replica
	peers   Peers
	table   *membership.SharedTable[pledge.Table]
	state   atomic.Pointer[pledge.State] // changes only in the store's commit order
	wakeup  chan struct{}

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

// Open loads the stored pledges.
func Open(c Config) (*Keeper, error) {
	k := &Keeper{cfg: c, wakeup: make(chan struct{}, 1), demands: make(map[string]demand)}
	stored, err := c.State.Load()
	if err != nil {
		return nil, err
	}
	state, err := pledge.DecodeState(stored)
	if err != nil {
		return nil, err
	}
	k.state.Store(&state)
	k.table, err = membership.OpenSharedTable("the pledges", c.Table, pledge.DecodeTable,
		func(t pledge.Table) pledge.Table { return t.Without(c.Node.IsGone) })
	if err != nil {
		return nil, err
	}
	// A start that left no trace may have run release 0.4, which neither keeps its own pledge nor stores withdrawals.
	if state.Start+1 != c.Store.Starts() {
		if err := k.table.Learn(k.table.Durable().Void()); err != nil {
			return nil, err
		}
	}
	return k, k.changeState(func(*pledge.State) error { return nil })
}

// Connect supplies the parts that are created after the keeper. Until then, only Refuses, Table and Wake may be called.
func (k *Keeper) Connect(replica Replica, peers Peers) { k.replica, k.peers = replica, peers }

// Wake schedules an update of this node's pledge. It does not block.
func (k *Keeper) Wake() { notify.Set(k.wakeup) }

// changeState returns once the change is durable, and reads see every record that was accepted before it.
func (k *Keeper) changeState(change func(*pledge.State) error) error {
	return k.cfg.State.Update(func([]byte) ([]byte, error) {
		next := *k.state.Load()
		next.Start = k.cfg.Store.Starts()
		if err := change(&next); err != nil {
			return nil, err
		}
		k.state.Store(&next)
		return next.Append(nil), nil
	})
}

// Refuses implements [replica.Config.Refuses].
func (k *Keeper) Refuses(slot kv.Slot) bool {
	if !k.state.Load().Refused.Has(slot.Key.Bucket, slot.Partition) {
		return false
	}
	v := k.cfg.Node.PendingView()
	for n := 1; n <= kv.MaxN && slot.Target == 0; n++ {
		if v.Owns(k.cfg.Self, ring.Partition(slot.Partition), n) {
			k.addDemand(slot.Key.Bucket, n)
			break
		}
	}
	return true
}

func (k *Keeper) addDemand(bucket string, n int) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if n > k.demands[bucket].n {
		k.demands[bucket] = demand{n, time.Now().Add(demandPeriod)}
		k.Wake()
	}
}

func (k *Keeper) listDemands() map[string]demand {
	k.mu.Lock()
	defer k.mu.Unlock()
	maps.DeleteFunc(k.demands, func(_ string, d demand) bool { return time.Now().After(d.until) })
	return maps.Clone(k.demands)
}

// mayHaveForgotten reports whether rounds may have left this node out although it refuses nothing. That is so after a data
// loss, and before the node is a member.
func (k *Keeper) mayHaveForgotten() bool {
	losses, _ := k.cfg.Ledger.LastDataLoss()
	_, isMember := k.cfg.Node.View().Member(k.cfg.Self)
	return losses != k.state.Load().DataLosses || !isMember
}

// FetchIfForgotten fetches a member's pledges if RefuseIfForgotten will need them.
func (k *Keeper) FetchIfForgotten(ctx context.Context, member kv.NodeID) error {
	if !k.mayHaveForgotten() {
		return nil
	}
	return k.newSyncer().SyncWith(ctx, member)
}

// RefuseIfForgotten refuses all buckets that have pledges, unless the stored state is still valid. The members that have
// admitted this node need not know the numbers of those buckets' rounds. The node accepts its partitions again in the same
// way as after any other pledge.
func (k *Keeper) RefuseIfForgotten() error {
	if !k.mayHaveForgotten() {
		return nil
	}
	defer k.Wake()
	return k.changeState(func(s *pledge.State) error {
		s.DataLosses, _ = k.cfg.Ledger.LastDataLoss()
		s.Refused = s.Refused.Plus(k.table.Current().SelectNamed(k.selectAllPartitions()))
		return nil
	})
}

func (k *Keeper) selectAllPartitions() pledge.Set {
	return pledge.SelectPartitions(k.cfg.Node.View().Partitions(), func(uint16) bool { return true })
}

var errStateChanged = errors.New("the node was admitted again in the meantime")

// acceptRecords stops refusing the records, unless the state has changed since the withdrawal began.
func (k *Keeper) acceptRecords(ctx context.Context, released pledge.Scope, began *pledge.State) error {
	// Rounds have left this node out, so it cannot tell watchers what they removed.
	hadRounds := func(p uint16) bool { return k.replica.ReapNumber(p) > 0 }
	for _, bucket := range slices.Sorted(maps.Keys(released)) {
		if err := k.cfg.Store.MarkGaps(ctx, bucket, slices.Collect(released[bucket].Filter(hadRounds).All())); err != nil {
			return err
		}
	}
	return k.changeState(func(s *pledge.State) error {
		if k.state.Load() != began {
			return errStateChanged
		}
		s.Refused = s.Refused.Minus(released)
		return nil
	})
}

func (k *Keeper) newSyncer() syncer.Syncer[pledge.Table] {
	return syncer.Syncer[pledge.Table]{Cluster: k.cfg.Node, Name: "pledges", Local: k.table, Send: k.peers.SyncPledges, Log: k.cfg.Log}
}

// MergeTable implements [peer.Pledges].
func (k *Keeper) MergeTable(m tablesync.Message[pledge.Table]) (tablesync.Message[pledge.Table], error) {
	return k.newSyncer().Told(m)
}

// BuildReport implements [peer.Pledges]. It reads the numbers last. A concurrent round has then either raised its number
// here, or will find the requester's new pledge and fail.
func (k *Keeper) BuildReport(from kv.NodeID, q pledge.Query) pledge.Report {
	r := pledge.Report{
		Stored: k.table.Durable().Get(from).Version, View: k.cfg.Node.PendingView().Digest(), Registered: k.cfg.Node.Registered(),
	}
	r.Refused = k.state.Load().Refused
	r.Numbers, r.Reserved = k.replica.Numbers(), k.replica.ReservedNumbers()
	for _, numbers := range []map[uint16]uint64{r.Numbers, r.Reserved} {
		maps.DeleteFunc(numbers, func(p uint16, _ uint64) bool { return !q.Partitions.Has(p) })
	}
	return r
}

// RaiseReapNumbers implements [peer.Pledges].
func (k *Keeper) RaiseReapNumbers(ctx context.Context, numbers map[uint16]uint64) error {
	return k.replica.LearnReapNumbers(ctx, numbers, nil)
}

// fetchReport exchanges the pledges with a member, and then asks for its report.
func (k *Keeper) fetchReport(ctx context.Context, from kv.NodeID, partitions pledge.Set) (pledge.Report, error) {
	if err := k.newSyncer().SyncWith(ctx, from); err != nil {
		return pledge.Report{}, err
	}
	return k.peers.FetchPledgeReport(ctx, from, pledge.Query{Partitions: partitions})
}

// InheritFrom copies the pledges and reap numbers of a node from which this node has merged partitions. They thus survive
// lost disks and changes of the layout as the records do.
func (k *Keeper) InheritFrom(ctx context.Context, source kv.NodeID, partitions []uint16) error {
	if k.table.Current().Digest() == 0 {
		return nil
	}
	sorted := slices.Sorted(slices.Values(partitions))
	return k.copyNumbers(ctx, source, k.selectAllPartitions().Filter(func(p uint16) bool {
		_, found := slices.BinarySearch(sorted, p)
		return found
	}))
}

func (k *Keeper) copyNumbers(ctx context.Context, from kv.NodeID, partitions pledge.Set) error {
	r, err := k.fetchReport(ctx, from, partitions)
	if err != nil {
		return err
	}
	return k.replica.LearnReapNumbers(ctx, r.Numbers, r.Reserved)
}

// Table returns the members' pledges as far as this node knows them.
func (k *Keeper) Table() pledge.Table { return k.table.Current() }
