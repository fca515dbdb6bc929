package core

import (
	"context"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/antientropy"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/node/peer"
	"github.com/starling-kv/starling/node/replica"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/ring"
)

// repairAdapter is what the repairs need of the rest of the node. It implements
// [antientropy.Node], [reap.Local] and [reap.Node]; most of that is the store's own.
type repairAdapter struct {
	*Core
	*storage.Store
}

// Scan implements [reap.Local].
func (p repairAdapter) Scan(partition uint16, after kv.Key, fn func(key kv.Key, r kv.Record, digest uint64) error) error {
	return p.ScanLeaves(partition, 0, merkle.Leaves-1, after, fn)
}

// Get implements [reap.Local].
func (p repairAdapter) Get(partition uint16, key kv.Key) (kv.Record, error) {
	return p.Store.Get(kv.Slot{Partition: partition, Key: key})
}

// Lookup implements [antientropy.Local].
func (p repairAdapter) Lookup(partition uint16, key kv.Key) (r kv.Record, digest uint64, err error) {
	r, err = p.Get(partition, key)
	return r, kv.Digest(key, kv.AppendRecord(nil, r)), err
}

// CheckLeaf implements [antientropy.Leaves]. If the index of keys lacks keys of the leaf, they
// are entered.
func (p repairAdapter) CheckLeaf(partition uint16, leaf uint8) error {
	if err := p.Store.CheckLeaf(partition, leaf); err != nil {
		return err
	}
	return p.CheckIndex(partition, leaf)
}

// PullValue implements [antientropy.Values].
func (p repairAdapter) PullValue(ctx context.Context, from kv.NodeID, key kv.Key, v kv.Version) error {
	return p.client.PullValue(ctx, from, key, v)
}

// Sources implements [antientropy.Ledger].
func (p repairAdapter) Sources(partition uint16, owners []kv.NodeID) (missing []kv.NodeID, epoch uint64) {
	return p.ledger.Sources(partition, owners)
}

// Merged implements [antientropy.Ledger].
func (p repairAdapter) Merged(partition uint16, source kv.NodeID, starts, epoch uint64) error {
	if err := p.ledger.Merged(partition, source, starts, epoch); err != nil {
		return err
	}
	p.repairs.quarantine.Wake()
	return nil
}

// Heed implements [antientropy.Ledger]. It is the last step of every complete merge, so it also
// calls onMerged.
func (p repairAdapter) Heed(ctx context.Context, source kv.NodeID, partitions []uint16) error {
	heeded, err := p.client.Homes(ctx, source, partitions)
	for i := 0; i < len(heeded) && err == nil; i++ {
		err = p.replica.RaiseHome(ctx, heeded[i].Partition, heeded[i].Number)
	}
	if err != nil || p.repairs.onMerged == nil {
		return err
	}
	return p.repairs.onMerged(ctx, source, partitions)
}

// Number implements [reap.Local].
func (p repairAdapter) Number(partition uint16) uint64 { return p.replica.Number(partition) }

// Root implements [reap.Local].
func (p repairAdapter) Root(partition uint16) uint64 {
	var sum uint64
	for _, t := range p.Store.Trees(partition) {
		sum = sum*31 + uint64(t.Root) + uint64(t.NMax)
	}
	return sum
}

// View implements [reap.Node].
func (p repairAdapter) View() ring.View { return p.pendingLayouts.Ahead() }

// Standing implements [reap.Node].
func (p repairAdapter) Standing(partition uint16) bool {
	return p.admission.Registered() && p.ledger.Standing(partition, p.Owners(partition, kv.MaxN))
}

// Restoring implements [reap.Node].
func (p repairAdapter) Restoring() bool { return p.restore.inProgress(p.world.Now()) }

// StartsDigest implements [reap.Node].
func (p repairAdapter) StartsDigest() uint64 {
	members := p.View().Members()
	ids := make([]kv.NodeID, len(members))
	for i, m := range members {
		ids[i] = m.ID
	}
	return p.ledger.StartsDigest(ids)
}

// Owners returns the first n owners of a partition in every active layout.
func (p repairAdapter) Owners(partition uint16, n int) []kv.NodeID {
	return p.views.Current().Owners(ring.Partition(partition), n)
}

// hintPlacement are where what others missed belongs: whoever is gone for good owns nothing,
// also while layouts name it. It implements [hints.Places].
type hintPlacement struct{ *membership.Prospects }

// Owners implements [hints.Places].
func (p hintPlacement) Owners(partition uint16, n int) []kv.NodeID {
	return p.Present().Owners(ring.Partition(partition), n)
}

// Digest implements [hints.Places].
func (p hintPlacement) Digest() uint64 { return p.Present().Digest() }

// suspectLeaves keeps in memory which leaves are doubted, and in the store what of
// that the disk does not tell by itself. It implements [antientropy.Doubts].
type suspectLeaves struct{ *Core }

// Doubt implements [antientropy.Doubts].
func (d suspectLeaves) Doubt(partition uint16, leaf uint8) { d.ledger.Doubt(partition, leaf) }

// Doubted implements [antientropy.Doubts].
func (d suspectLeaves) Doubted(partition uint16, leaf uint8) bool {
	return d.ledger.Doubted(partition, leaf)
}

// Trust implements [antientropy.Doubts]. What damages the leaf from now on is
// noted after this in the store, and so not forgotten with it.
func (d suspectLeaves) Trust(partition uint16, leaf uint8) {
	if err := d.store.Trust(partition, leaf); err != nil {
		d.world.Log.Debug("a healed leaf will be healed again after a restart", zap.Uint16("partition", partition), zap.Error(err))
	}
	d.ledger.Trust(partition, leaf)
}

// reapPeers reaches all members for rounds of reaping, this node without the
// network. It implements [reap.Peers].
type reapPeers struct {
	*peer.Client

	self    kv.NodeID
	member  *reap.Member
	epochOf func(partition uint16) uint64 // returns the latest home number that this node knows
}

// Confirm implements [reap.Peers].
func (p reapPeers) Confirm(ctx context.Context, to kv.NodeID, req reap.Request) (reap.Reply, error) {
	if to == p.self {
		return p.member.Confirm(ctx, req)
	}
	// A deposed home that holds none of the records could start a new log from stale data once they are gone.
	if number := p.epochOf(req.Partition); number != 0 {
		if err := p.RaiseHome(ctx, to, req.Partition, number); err != nil {
			return reap.Reply{}, err
		}
	}
	return p.Client.Confirm(ctx, to, req)
}

// Apply implements [reap.Peers].
func (p reapPeers) Apply(ctx context.Context, to kv.NodeID, req reap.Request) (reap.Reply, error) {
	if to == p.self {
		return p.member.Apply(ctx, req)
	}
	return p.Client.Apply(ctx, to, req)
}

// newFeeder returns the feeder of a node that is being opened.
func newFeeder(c *Core) *antientropy.Feeder {
	view := func() ring.View { return c.pendingLayouts.Compared() }
	return antientropy.NewFeeder(view, func(ctx context.Context, to kv.NodeID, keys []kv.Key) error {
		_, _, _, err := c.client.Nudge(ctx, to, c.id, keys, false)
		return err
	})
}

// recordSource serves the records of this node, and has those who copy them kept up to date. It
// implements [peer.Source].
type recordSource struct {
	*replica.Replica

	feeder *antientropy.Feeder
}

// LeafParcels implements [peer.Source].
func (s recordSource) LeafParcels(fence uint64, to kv.NodeID, partition uint16, leaves []uint8, after kv.Key) (
	encoded []kv.Parcel, more, damaged bool, err error,
) {
	s.feeder.Copies(to, partition)
	return s.Replica.LeafParcels(fence, to, partition, leaves, after)
}
