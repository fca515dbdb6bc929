package membership

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// stableTime is how long the set of live nodes must stay unchanged before they form a cluster. The delay
// gives this node time to learn of a second node that is also bootstrapping.
const stableTime = time.Second

// CheckBootstrap refuses the settings with which a node that has no cluster yet could create a second one. Seeds show that
// there are other nodes. If this node starts on an empty directory while they are unreachable, and waits for none of them,
// it serves an empty cluster whose writes never reach them.
func CheckBootstrap(bootstrap bool, expect int, seeds []string) error {
	if !bootstrap || expect > 1 || len(seeds) == 0 {
		return nil
	}
	return &ConfigError{errors.New("bootstrap with seeds needs expect above 1, or this node could create a second cluster: " +
		"for a new cluster, set expect to its number of nodes, or remove seeds if this is the only node; " +
		"if the cluster exists, remove bootstrap, and check that this node's data directory is mounted")}
}

// chooseFounders selects the members of a new cluster from the live nodes, including this one. The
// bootstrapping node calls it as long as it knows no ring layout. If the cluster cannot be created yet, it
// returns no members and a description of what it is waiting for.
//
// The initial layout must be created only once. If this node crashed before storing the layout, it may try
// again, because it shares a layout only after storing it. If this node stored the layout and then lost its
// disk, it must not try again. The other nodes then already belong to a cluster, which is how chooseFounders
// detects that case.
func chooseFounders(self identity, expect int, live []Peer) (members []Peer, waitReason string) {
	ids := make(map[kv.NodeID]bool)
	for _, p := range live {
		ids[p.ID] = true
		switch {
		case p.ID == self.id:
		case p.Cluster != (ring.ClusterID{}):
			return nil, fmt.Sprintf("node %s already belongs to cluster %s, so this node will not create one and is waiting for its layout "+
				"(if that cluster's bootstrap was interrupted, restart its first node with --bootstrap, and this node without)", p.Name, p.Cluster)
		case p.bootstraps:
			return nil, fmt.Sprintf("nodes %s and %s were both started with --bootstrap, so neither creates a cluster: restart one without it",
				self.name, p.Name)
		}
	}
	if len(ids) < expect {
		return nil, fmt.Sprintf("bootstrap expects %d nodes, but only %d are alive", expect, len(ids))
	}
	return live, ""
}

// runBootstrap tries to create the cluster. It returns once this node knows a ring layout, whether it created
// that layout or learned it from another node.
func (g *Gossip) runBootstrap() {
	tick := time.NewTicker(stableTime / 4)
	defer tick.Stop()
	alone := g.cfg.Expect == 1 // a single-node cluster need not wait for stableTime
	var seen []binding
	var since time.Time
	var problem problemTimer
	for g.views.Durable().Digest() == 0 {
		members, waitReason := chooseFounders(g.currentIdentity(), g.cfg.Expect, g.table.snapshot().livePeers())
		if now := bindingsOf(members); !slices.Equal(now, seen) || len(now) == 0 {
			seen, since = now, time.Now()
		}
		if len(members) > 0 && (alone || time.Since(since) >= stableTime) {
			if err := g.createFirstLayout(members); err != nil {
				waitReason, since = fmt.Sprintf("bootstrap: %v", err), time.Now()
			}
		}
		g.bootstrapStatus.Store(&waitReason)
		if problem.shouldWarn(time.Now(), waitReason) {
			g.log.Warn("no cluster yet", zap.String("why", waitReason))
		}
		select {
		case <-g.ctx.Done():
			return
		case <-tick.C:
		}
	}
}

// createFirstLayout creates the cluster's first ring layout, with peers as its members. It stores the cluster
// id durably, then the layout, and only then announces the layout.
func (g *Gossip) createFirstLayout(peers []Peer) error {
	cluster, bound := g.views.Cluster()
	if !bound {
		cluster = drawClusterID(g.cfg.Random)
	}
	members := make([]ring.Member, 0, len(peers))
	for _, p := range peers {
		members = append(members, ring.Member{ID: p.ID, Name: p.Name, Address: p.PeerAddress, Zone: p.Zone, Weight: p.Weight})
	}
	layout, err := ring.Compute(cluster, 1, members, g.cfg.Partitions, nil)
	if err != nil {
		return err
	}
	view, err := ring.View{}.With(layout)
	if err != nil {
		return err
	}
	if err := g.views.Learn(view); err != nil {
		return err
	}
	g.log.Info("created a new cluster",
		zap.Stringer("cluster", cluster), zap.Int("members", len(members)), zap.Stringer("layout", layout.Hash()))
	return nil
}

func drawClusterID(random func() uint64) (id ring.ClusterID) {
	for id == (ring.ClusterID{}) {
		binary.BigEndian.PutUint64(id[:8], random())
		binary.BigEndian.PutUint64(id[8:], random())
	}
	return id
}
