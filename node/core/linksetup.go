package core

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/base/broadcast"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/link"
	"github.com/starling-kv/starling/internal/link/setup"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/ring"
)

// LinkSetup returns the manager that adds and removes links. It may be used after Connect.
func (c *Core) LinkSetup() *setup.Manager { return c.linkSetup }

func newLinkSetup(c *Core) *setup.Manager {
	a := setupAdapter{c}
	return setup.NewManager(setup.Config{
		Cluster: a, Store: a, Losses: a, Transport: c.world.Links, Endpoint: a.describeEndpoint, Secrets: c.currentSecrets,
		DefaultN: c.opts.Defaults.N, Now: c.world.Now, Random: c.world.Random, Log: c.world.Log.Named("link"),
	})
}

// setupAdapter implements [setup.Cluster], [setup.Store] and [setup.Losses].
type setupAdapter struct{ core *Core }

func (a setupAdapter) describeEndpoint() setup.Endpoint {
	ca, _ := a.core.currentSecrets().PEM() // without a CA, the probes fail and name the remedy
	return setup.Endpoint{Addresses: a.core.world.LinkAddresses(), CA: string(ca)}
}

func (a setupAdapter) View() ring.View { return a.core.views.Current() }

func (a setupAdapter) PendingView() ring.View { return a.core.pendingLayouts.PendingView() }

func (a setupAdapter) ListGone() []kv.NodeID { return a.core.pendingLayouts.Current().Gone }

func (a setupAdapter) HasMerged(pendingView uint64) bool {
	merging := a.core.repairs.exchanger.MergeStatus(pendingView)
	return merging.Synced || merging.SyncedWithPresent
}

func (a setupAdapter) Table() bucket.Table { return a.core.bucketTable.Durable() }

func (a setupAdapter) LinkStatus() []link.Status { return a.core.LinkStatus() }

func (a setupAdapter) ReadClock() time.Time { return a.core.world.Clock.Time() }

func (a setupAdapter) ChangeTable(change func(bucket.Table) (bucket.Table, error)) error {
	defer newBucketAdmin(a.core).notifyChange()
	return a.core.bucketTable.Change(change)
}

func (a setupAdapter) SyncTable(ctx context.Context) []string {
	return newBucketAdmin(a.core).SyncAll(ctx).Failed
}

func (a setupAdapter) CallAll(ctx context.Context, timeout time.Duration, request []byte) (replies []setup.NodeReply) {
	c := a.core
	nodes := append(c.otherNodes(), ring.Member{ID: c.id, Name: c.NodeName(c.id)})
	for _, r := range broadcast.CallMembers(nodes, func(id kv.NodeID) ([]byte, error) {
		switch {
		case id == c.id:
			return c.linkSetup.ServeNode(ctx, request)
		case !c.discovery.Alive(id):
			return nil, broadcast.ErrNodeDown
		}
		ctx, cancel := c.WithTimeoutFor(ctx, id, timeout)
		defer cancel()
		return c.client.CallLinkSetup(ctx, id, request)
	}) {
		replies = append(replies, setup.NodeReply{ID: r.From.ID, Node: r.From.Name, Body: r.Value, Err: r.Err})
	}
	slices.SortStableFunc(replies, func(a, b setup.NodeReply) int { return cmp.Compare(a.Node, b.Node) })
	return replies
}

func (a setupAdapter) CheckReady() error {
	switch c := a.core; {
	case c.world.Links == nil:
		return errors.New("the node has no transport to other clusters")
	case !c.IsAdmitted() || !c.world.Clock.Runs() || a.View().Newest() == nil:
		return errors.New("the node is starting: repeat the command when it is ready")
	case c.backupState.IsRestoring():
		return errors.New("a backup is being restored: repeat the command afterward")
	}
	return nil
}

func (a setupAdapter) Sync(ctx context.Context) error { return a.core.replica.Sync(ctx) }

func (a setupAdapter) FindHighestNumber() (highest uint64) {
	for _, numbers := range []map[uint16]uint64{a.core.replica.Numbers(), a.core.replica.ReservedNumbers()} {
		for _, number := range numbers {
			highest = max(highest, number)
		}
	}
	return highest
}

func (a setupAdapter) RaiseNumbers(ctx context.Context, number, reserved uint64) error {
	numbers, limits := make(map[uint16]uint64), make(map[uint16]uint64)
	for p := range a.View().Partitions() {
		numbers[uint16(p)], limits[uint16(p)] = number, reserved
	}
	return a.core.replica.LearnReapNumbers(ctx, numbers, limits)
}

func (a setupAdapter) ListTargets() ([]kv.NodeID, error) {
	targets, err := a.core.store.HintTargets()
	return append(targets, 0, kv.Quarantine), err
}

func (a setupAdapter) ScanAfter(slot kv.Slot, visit func(kv.Key, kv.Record) error) (err error) {
	ignoreDigest := func(key kv.Key, r kv.Record, _ uint64) error { return visit(key, r) }
	if slot.Target == 0 {
		err = a.core.store.ScanLeaves(slot.Partition, 0, merkle.Leaves-1, slot.Key, ignoreDigest)
	} else {
		err = a.core.store.ScanFallback(slot.Target, slot.Partition, slot.Key, ignoreDigest)
	}
	if errors.Is(err, storage.ErrCorrupt) { // it may be joined with the visitor's error, which must not hide it
		return errors.New("some of its records are damaged: run starling repair, and repeat the command")
	}
	return err
}

func (a setupAdapter) CountLosses() (count, lastDiskFault uint64) {
	return a.core.ledger.FindLastDiskFault()
}

func (a setupAdapter) ListSuspectPartitions() []uint16 { return a.core.ledger.ListSuspectPartitions() }

func (a setupAdapter) HasCaughtUp() bool {
	return a.core.IsAdmitted() && len(a.core.ledger.OutOfSyncPartitions()) == 0
}

func (a setupAdapter) GetMeta(name string) ([]byte, error) { return a.core.store.GetMeta(name) }

func (a setupAdapter) PutMeta(ctx context.Context, name string, value []byte) error {
	return linkStore{a.core.store, a.core}.UpdateMeta(ctx, name, func([]byte) ([]byte, error) { return value, nil })
}
