package node

import (
	"context"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/base/fdlimit"
	"github.com/starling-kv/starling/internal/index"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/admin"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/ring"
)

// inspector reports the node's health, its view of the cluster and its local records to the admin API. It
// implements [admin.Inspector].
type inspector struct{ *Node }

// Cluster describes the cluster as this node sees it: the nodes, the newest ring layout and any rebalancing
// in progress.
func (i inspector) Cluster() schema.Cluster {
	view := i.Views().Current()
	out := schema.Cluster{Node: i.cfg.Name, View: fmt.Sprintf("%016x", view.Digest()), Access: accessMode(i.gate)}
	if id, ok := i.Views().Cluster(); ok {
		out.ID, out.OldestRelease = id.String(), i.OldestRelease().String()
	}
	nodes := make(map[kv.NodeID]*schema.Node)
	for _, p := range i.gossip.Peers() {
		if p.ID != i.ID() && i.PendingLayouts().IsGone(p.ID) {
			continue // skip a removed node, because a new node may have its name
		}
		nodes[p.ID] = &schema.Node{
			Name: p.Name, ID: p.ID, Zone: p.Zone, ClientAddr: strings.TrimPrefix(p.ClientURL, "http://"),
			PeerAddr: p.PeerAddress, Alive: p.State == membership.Alive, Incarnation: p.Start,
			Late: p.State == membership.Dead && i.tcp.MayBeRunning(p.ID),
		}
	}
	if own, ok := nodes[i.ID()]; ok {
		own.AdminAddr, own.Version, own.Store = i.listeners.admin.Addr().String(), Version(), i.Store().Stats().State.String()
		own.Problems = i.failedChecks()
	}
	if newest := view.Newest(); newest != nil {
		out.Layout, out.Change = i.describeLayout(newest, nodes), i.Rebalancing()
	}
	pending, off := i.PendingLayouts().Current(), i.ClockOffsets()
	for _, n := range nodes {
		n.ClockOffset, n.Gone = off[n.Name].Seconds(), n.Member && pending.IsGone(n.ID)
		n.Release = i.ReleaseOf(n.ID).String()
		// Omit non-members that are down, and nodes that have left the cluster.
		if out.Layout == nil || n.Member || (n.MayBeRunning() && !pending.IsGone(n.ID)) {
			out.Nodes = append(out.Nodes, *n)
		}
	}
	slices.SortFunc(out.Nodes, func(a, b schema.Node) int { return strings.Compare(a.Name, b.Name) })
	return out
}

// describeLayout converts a ring layout to its form in the admin API. It also adds the layout's members and
// their partition counts to the map nodes.
func (i inspector) describeLayout(l *ring.Layout, nodes map[kv.NodeID]*schema.Node) *schema.Layout {
	names := make(map[kv.NodeID]string)
	for _, m := range l.Members() {
		names[m.ID] = m.Name
		if nodes[m.ID] == nil {
			nodes[m.ID] = &schema.Node{Name: m.Name, ID: m.ID, PeerAddr: m.Address}
		}
		nodes[m.ID].Member, nodes[m.ID].Zone, nodes[m.ID].Weight = true, m.Zone, m.Weight
	}
	out := &schema.Layout{
		Version: l.Version(), Hash: l.Hash().String(), Partitions: make([][]string, l.Partitions()), Copies: i.countReachableReplicas(l),
	}
	for p := range out.Partitions {
		owners := l.Owners(ring.Partition(p))
		out.Partitions[p] = make([]string, len(owners))
		for at, id := range owners {
			out.Partitions[p][at] = names[id]
			if at < i.cfg.Defaults.N {
				nodes[id].Partitions++
			}
		}
	}
	return out
}

// countReachableReplicas counts, for each partition, how many of its replicas are reachable from this node.
// It returns the lowest count, and the number of partitions without a reachable majority.
func (n *Node) countReachableReplicas(l *ring.Layout) schema.Copies {
	reachable := make(map[kv.NodeID]bool)
	for _, m := range l.Members() {
		reachable[m.ID] = m.ID == n.ID() || n.gossip.Alive(m.ID) && n.outbound.LastError(m.ID) == nil
	}
	out := schema.Copies{Wanted: min(n.cfg.Defaults.N, l.Width())}
	out.Fewest = out.Wanted
	for p := range l.Partitions() {
		alive := 0
		for _, id := range l.Owners(ring.Partition(p))[:out.Wanted] {
			if reachable[id] {
				alive++
			}
		}
		out.Fewest = min(out.Fewest, alive)
		if 2*alive <= out.Wanted {
			out.BelowQuorum++
		}
	}
	return out
}

// Replica returns all records that this node stores for a key: its own copy, those held for unreachable
// replicas (hinted handoff), and the one in quarantine.
func (i inspector) Replica(_ context.Context, key kv.Key, values bool) ([]admin.StoredRecord, error) {
	own, hints, err := i.Core.Replica().Inspect(key)
	if err != nil {
		return nil, err
	}
	quarantined, err := i.Store().Get(kv.Slot{Target: kv.Quarantine, Partition: uint16(i.PartitionOf(key)), Key: key})
	if err != nil {
		return nil, err
	}
	hints[0], hints[kv.Quarantine] = own, quarantined
	var out []admin.StoredRecord
	for target, r := range hints {
		if r.Absent() {
			continue
		}
		h := i.describeRecord(kv.Slot{Target: target, Partition: uint16(i.PartitionOf(key)), Key: key}, r)
		if values {
			if h.Values, err = i.readValues(key, target, r); err != nil {
				return nil, err
			}
		}
		out = append(out, h)
	}
	slices.SortFunc(out, func(a, b admin.StoredRecord) int { return strings.Compare(a.Target, b.Target) })
	return out, nil
}

// readValues returns the bytes of each value of a local record. target is the node for which the record is
// held, or 0 for the node's own record.
func (i inspector) readValues(key kv.Key, target kv.NodeID, r kv.Record) ([][]byte, error) {
	values := make([][]byte, 0, len(r.Live))
	for _, v := range r.Live {
		b, err := i.Core.Replica().ValueOf(key, target, v)
		if err != nil {
			return nil, err
		}
		values = append(values, b)
	}
	return values, nil
}

// Partitions calls fn with each local record in a range of partitions. If the argument hints is true, it
// lists the records held for unreachable replicas (hinted handoff) instead.
func (i inspector) Partitions(ctx context.Context, first, last int, hints bool, fn func(admin.StoredRecord) error) error {
	emit := func(slot kv.Slot, r kv.Record) error {
		if err := ctx.Err(); err != nil {
			return err
		}
		return fn(i.describeRecord(slot, r))
	}
	if hints {
		return i.scanHints(uint16(first), uint16(last), emit)
	}
	for p := first; p <= last; p++ {
		err := i.Store().ScanPartition(uint16(p), func(key kv.Key, r kv.Record) error {
			return emit(kv.Slot{Partition: uint16(p), Key: key}, r)
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// scanHints calls fn with each record in a range of partitions that this node holds for another node, for
// hinted handoff.
func (i inspector) scanHints(first, last uint16, fn func(kv.Slot, kv.Record) error) error {
	targets, err := i.Store().HintTargets()
	if err != nil {
		return err
	}
	for _, target := range targets {
		err := i.Store().ScanHints(target, func(slot kv.Slot, r kv.Record) error {
			if slot.Partition < first || slot.Partition > last {
				return nil
			}
			return fn(slot, r)
		})
		if err != nil {
			return err
		}
	}
	return nil
}

func (i inspector) describeRecord(slot kv.Slot, r kv.Record) admin.StoredRecord {
	h := admin.StoredRecord{Key: slot.Key, Partition: int(slot.Partition), Record: r}
	switch slot.Target {
	case 0:
	case kv.Quarantine:
		h.Quarantined = true
	default:
		h.Target = i.NodeName(slot.Target)
	}
	return h
}

// Explain queries the n replicas of a key, and reports the state of each.
func (i inspector) Explain(ctx context.Context, key kv.Key, n int) (coordinator.Explanation, error) {
	return i.Coordinator().Explain(ctx, key, n, 0)
}

// MinOpenFiles is the lowest recommended limit on open files. For scale, a node with 1 GB of data and 500
// clients keeps about 1,000 files open.
const MinOpenFiles = 4096

// nameConflictWindow is how long the node keeps reporting that another node has tried to use the name of a
// member.
const nameConflictWindow = time.Hour

// describeMachine reports the state of the machine (disk, open files, clock and certificate) and the members
// that this node cannot reach.
func (n *Node) describeMachine() *schema.Machine {
	store := n.Store().Stats()
	m := &schema.Machine{
		Uptime: time.Since(n.started).Seconds(),
		// The storage engine's SSTable files may use half of the open file limit. The rest is for clients and
		// compactions.
		FilesNeeded: max(MinOpenFiles, 2*uint64(n.Store().Tables())),
		DiskFree:    store.Free, DiskMinimum: n.Options().Storage.LowWater, Sync: store.Sync.Seconds(), Resources: n.measureResources(),
		Quotas:     n.listQuotas(),
		ClockAhead: n.ClockOffset().Seconds(), CertificateFile: n.cfg.TLSCert, Unreachable: n.outbound.ListUnreachable(),
		OtherCluster:  n.gossip.OtherCluster(),
		GossipBlocked: n.gossip.PeersWithoutUDP(), NameConflicts: n.gossip.NameConflicts(nameConflictWindow), RoundTrips: n.reportRoundTrips(),
	}
	m.DiskResume, m.Development = n.Options().Storage.HighWater, n.cfg.DevSocket != ""
	m.DiskInMemory, m.MemoryLimit = datadir.IsInMemory(n.cfg.Dir), n.cfg.MemoryLimit
	m.Unverified = make(map[string][]schema.Index)
	for _, d := range n.Buckets().Indexes() {
		m.Indexes = append(m.Indexes, d.Bucket+" "+d.Name)
		if e, _ := n.Buckets().Get(d.Bucket); d.Unique && e.StageOf(d.ID) != index.Verified {
			m.Unverified[d.Bucket] = append(m.Unverified[d.Bucket], admin.DescribeIndex(d))
		}
	}
	m.Pauses, m.Paused = n.pauses.SumRecent()
	files, err := fdlimit.Get()
	if err != nil {
		files = math.MaxInt32 // treat the limit as unlimited; the error was already logged at startup
	}
	m.OpenFiles = min(files, math.MaxInt32) // cap the limit, because JavaScript clients would misread a very large number
	if cert, err := n.certificate.Get(nil); err == nil {
		m.CertificateExpiry = cert.Leaf.NotAfter
	}
	return m
}
