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

// repairAdapter gives anti-entropy and tombstone garbage collection (reaping) access to the rest of the node.
// It implements [antientropy.Node], [reap.Local] and [reap.Node], mostly through the embedded store.
type repairAdapter struct {
	*Core
	*storage.Store
}

// Scan calls fn with each record of the partition that comes after the given key.
func (p repairAdapter) Scan(partition uint16, after kv.Key, fn func(key kv.Key, r kv.Record, digest uint64) error) error {
	return p.ScanLeaves(partition, 0, merkle.Leaves-1, after, fn)
}

// Get returns the local record of a key.
func (p repairAdapter) Get(partition uint16, key kv.Key) (kv.Record, error) {
	return p.Store.Get(kv.Slot{Partition: partition, Key: key})
}

// Lookup returns the local record of a key and its digest.
func (p repairAdapter) Lookup(partition uint16, key kv.Key) (r kv.Record, digest uint64, err error) {
	r, err = p.Get(partition, key)
	return r, kv.Digest(key, kv.AppendRecord(nil, r)), err
}

// CheckLeaf verifies the stored records of a Merkle tree leaf, and adds any of their keys that are missing
// from the key index.
func (p repairAdapter) CheckLeaf(partition uint16, leaf uint8) error {
	if err := p.Store.CheckLeaf(partition, leaf); err != nil {
		return err
	}
	return p.CheckIndex(partition, leaf)
}

// PullValue fetches a large value, which is stored outside its record, from another node.
func (p repairAdapter) PullValue(ctx context.Context, from kv.NodeID, key kv.Key, v kv.Version) error {
	return p.client.PullValue(ctx, from, key, v)
}

// PendingSources returns the replicas from which this node still has to merge the partition to be in sync.
func (p repairAdapter) PendingSources(partition uint16, owners []kv.NodeID) (missing []kv.NodeID, epoch uint64) {
	return p.ledger.PendingSources(partition, owners)
}

// RecordMerge records that the partition has been merged from a source replica, which may allow records to leave
// quarantine.
func (p repairAdapter) RecordMerge(partition uint16, source kv.NodeID, starts, epoch uint64) error {
	if err := p.ledger.RecordMerge(partition, source, starts, epoch); err != nil {
		return err
	}
	p.repairs.quarantine.Wake()
	return nil
}

// CopyHomeEpochs raises this node's home epochs to those of the source, so that it rejects outdated home nodes as the
// source does. Heed is the last step of every complete merge, so it also calls onMerged.
func (p repairAdapter) CopyHomeEpochs(ctx context.Context, source kv.NodeID, partitions []uint16) error {
	heeded, err := p.client.HomeEpochs(ctx, source, partitions)
	for i := 0; i < len(heeded) && err == nil; i++ {
		err = p.replica.RaiseHomeEpoch(ctx, heeded[i].Partition, heeded[i].Number)
	}
	if err != nil || p.repairs.onMerged == nil {
		return err
	}
	return p.repairs.onMerged(ctx, source, partitions)
}

// ReapNumber returns the partition's reap number, which counts its garbage collection rounds.
func (p repairAdapter) ReapNumber(partition uint16) uint64 { return p.replica.ReapNumber(partition) }

// Root returns one hash of the roots of all the partition's Merkle trees.
func (p repairAdapter) Root(partition uint16) uint64 {
	var sum uint64
	for _, t := range p.Store.Trees(partition) {
		sum = sum*31 + uint64(t.Root) + uint64(t.NMax)
	}
	return sum
}

// View returns the pending view, so that garbage collection includes joining nodes.
func (p repairAdapter) View() ring.View { return p.pendingLayouts.PendingView() }

// InSync reports whether the node is admitted and in sync in the partition.
func (p repairAdapter) InSync(partition uint16) bool {
	return p.admission.Registered() && p.ledger.InSync(partition, p.Owners(partition, kv.MaxN))
}

// Restoring reports whether a backup is being restored, which suspends garbage collection.
func (p repairAdapter) Restoring() bool { return p.restore.inProgress(p.world.Now()) }

// StartsDigest returns a digest of the start numbers of all members, as far as this node knows them.
func (p repairAdapter) StartsDigest() uint64 {
	members := p.View().Members()
	ids := make([]kv.NodeID, len(members))
	for i, m := range members {
		ids[i] = m.ID
	}
	return p.ledger.StartsDigest(ids)
}

// Owners returns the first n replicas of a partition in every active layout.
func (p repairAdapter) Owners(partition uint16, n int) []kv.NodeID {
	return p.views.Current().Owners(ring.Partition(partition), n)
}

// hintPlacement tells hinted handoff which nodes are the replicas of a partition. It leaves out removed
// nodes, even while a layout still lists them. It implements [hints.Ownership].
type hintPlacement struct{ *membership.PendingLayouts }

// Owners returns the first n replicas of a partition, without removed nodes.
func (p hintPlacement) Owners(partition uint16, n int) []kv.NodeID {
	return p.ActiveView().Owners(ring.Partition(partition), n)
}

// Digest returns the digest of the view that Owners uses.
func (p hintPlacement) Digest() uint64 { return p.ActiveView().Digest() }

// suspectLeaves tracks the Merkle tree leaves that may be damaged. The ledger keeps them in memory, and the
// store persists those whose damage could not be found again after a restart. It implements
// [antientropy.SuspectLeaves].
type suspectLeaves struct{ *Core }

// MarkSuspect marks a Merkle tree leaf as possibly damaged.
func (d suspectLeaves) MarkSuspect(partition uint16, leaf uint8) {
	d.ledger.MarkSuspect(partition, leaf)
}

// IsSuspect reports whether a Merkle tree leaf is marked as possibly damaged.
func (d suspectLeaves) IsSuspect(partition uint16, leaf uint8) bool {
	return d.ledger.IsSuspect(partition, leaf)
}

// ClearSuspect clears the mark of a repaired leaf. The store orders any later damage after this call, so that new
// damage is not cleared by mistake.
func (d suspectLeaves) ClearSuspect(partition uint16, leaf uint8) {
	if err := d.store.TrustLeaf(partition, leaf); err != nil {
		d.world.Log.Debug("could not record that a leaf was repaired; it will be repaired again after a restart",
			zap.Uint16("partition", partition), zap.Error(err))
	}
	d.ledger.ClearSuspect(partition, leaf)
}

// reapPeers sends the requests of a tombstone garbage collection round to the members. Requests to this node
// bypass the network. It implements [reap.Peers].
type reapPeers struct {
	*peer.Client

	self   kv.NodeID
	member *reap.Member
	// epochOf returns the highest epoch of a partition's home node that this node knows.
	epochOf func(partition uint16) uint64
}

// Confirm asks a member to confirm that the records of a garbage collection round may be removed.
func (p reapPeers) Confirm(ctx context.Context, to kv.NodeID, req reap.Request) (reap.Reply, error) {
	if to == p.self {
		return p.member.Confirm(ctx, req)
	}
	// Raise the member's epoch first. An outdated home node that holds none of the records could otherwise
	// start a new log from stale data once the records are removed.
	if number := p.epochOf(req.Partition); number != 0 {
		if err := p.RaiseHomeEpoch(ctx, to, req.Partition, number); err != nil {
			return reap.Reply{}, err
		}
	}
	return p.Client.Confirm(ctx, to, req)
}

// Apply tells a member to remove the records that all members have confirmed.
func (p reapPeers) Apply(ctx context.Context, to kv.NodeID, req reap.Request) (reap.Reply, error) {
	if to == p.self {
		return p.member.Apply(ctx, req)
	}
	return p.Client.Apply(ctx, to, req)
}

// newFeeder returns the feeder, which announces fresh writes to the nodes that are copying partitions from
// this node. It may be called before the core is fully open.
func newFeeder(c *Core) *antientropy.Feeder {
	view := func() ring.View { return c.pendingLayouts.AntiEntropyView() }
	return antientropy.NewFeeder(view, func(ctx context.Context, to kv.NodeID, keys []kv.Key) error {
		_, _, _, err := c.client.RequestRepair(ctx, to, c.id, keys, false)
		return err
	})
}

// recordSource serves this node's records to other nodes. It registers a node that copies a partition with
// the feeder, so that the node also learns of later writes. It implements [peer.Source].
type recordSource struct {
	*replica.Replica

	feeder *antientropy.Feeder
}

// LeafParcels returns a page of the encoded records in the given Merkle tree leaves.
func (s recordSource) LeafParcels(fence uint64, to kv.NodeID, partition uint16, leaves []uint8, after kv.Key) (
	encoded []kv.Parcel, more, damaged bool, err error,
) {
	s.feeder.AddFollower(to, partition)
	return s.Replica.LeafParcels(fence, to, partition, leaves, after)
}
