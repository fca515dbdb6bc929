package node

import (
	"context"
	"slices"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/diagnostics/background"
	"github.com/starling-kv/starling/internal/redis"
	"github.com/starling-kv/starling/internal/redis/roster"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/node/storage"
)

// describeRedisPort returns the mode and the address that Sentinel and cluster clients are given for this node.
func (n *Node) describeRedisPort(id kv.NodeID) roster.Node {
	self := roster.Node{ID: id, Name: n.cfg.Name}
	if ln := n.listeners.redis; ln != nil {
		self.Mode = string(n.cfg.Redis.Mode)
		self.Host, self.Port = n.cfg.chooseRedisAddress(n.cfg.Redis.Listen, ln.Addr())
	}
	if ln := n.listeners.sentinel; ln != nil {
		self.SentinelHost, self.SentinelPort = n.cfg.chooseRedisAddress(n.cfg.Redis.SentinelListen, ln.Addr())
	}
	return self
}

// checkRedisMode refuses a change to cluster mode that contradicts a stored database, which stops a rolling change at its first
// node. A contradiction that arises later, as from a restore, fails only that database's commands, and never a restart.
func (n *Node) checkRedisMode() error {
	mode := n.cfg.Redis.Mode
	stored, err := n.Store().GetMeta(core.MetadataRedisMode)
	if err != nil || n.listeners.redis == nil || mode != redis.ClusterMode || redis.Mode(stored) == mode {
		return err
	}
	if _, err := n.cfg.Redis.CheckDatabases(n.Buckets()); err != nil {
		return configError("%w", err)
	}
	return nil
}

// explainModeConflict returns how redis-mode contradicts another node or a database, or "" if it does not.
func (n *Node) explainModeConflict() string {
	others := n.roster.Current().Mismatched
	if i := slices.IndexFunc(others, n.cfg.Redis.Mode.ConflictsWith); i >= 0 {
		return n.cfg.Redis.Mode.DescribeMismatch(others[i])
	}
	if _, err := n.cfg.Redis.CheckDatabases(n.Buckets()); err != nil {
		return err.Error()
	}
	return ""
}

// redisChecks returns the health check of redis-mode, if the node has a Redis port. It only warns, because HTTP clients are not affected.
func (n *Node) redisChecks() []schema.Check {
	if n.listeners.redis == nil {
		return nil
	}
	conflict := n.explainModeConflict()
	return []schema.Check{{Name: "redis-mode", OK: true, Detail: conflict, Warning: conflict != ""}}
}

// rosterCluster implements [roster.Cluster].
type rosterCluster struct {
	node           *Node
	loggedConflict string
}

// ListPeers returns the other nodes that gossip has seen.
func (c *rosterCluster) ListPeers() (peers []roster.Peer) {
	n := c.node
	seen := map[kv.NodeID]bool{n.ID(): true} // gossip may know a node under two names
	for _, m := range (gossipDiscovery{n.gossip}).KnownNodes(n.PendingLayouts().PendingView()) {
		if !seen[m.ID] {
			seen[m.ID] = true
			peers = append(peers, roster.Peer{ID: m.ID, Alive: n.gossip.Alive(m.ID), RoundTrip: n.RoundTrip(m.ID)})
		}
	}
	return peers
}

// ExchangeStatus sends this node's status to another node, and returns that node's.
func (c *rosterCluster) ExchangeStatus(ctx context.Context, with kv.NodeID, status []byte) ([]byte, error) {
	return c.node.ExchangeRedisStatus(ctx, with, status)
}

// IsHealthy reports whether the node passes its health checks, apart from disk space, and can serve database 0.
// It also logs each new conflict.
func (c *rosterCluster) IsHealthy() bool {
	n := c.node
	if conflict := n.explainModeConflict(); conflict != c.loggedConflict {
		if c.loggedConflict = conflict; conflict != "" {
			n.log.Warn("redis-mode contradicts another node or a database", zap.String("why", conflict))
		}
	}
	background.RedisMode.ReportProblem(n.log, c.loggedConflict)
	db, err := n.cfg.Redis.CheckDatabases(n.Buckets())
	return (err == nil || db > 0) && n.agreement.CheckDatabase(0) == nil &&
		!slices.ContainsFunc(inspector{n}.Checks(), func(c schema.Check) bool { return !c.OK && !c.OnlyFull })
}

// IsFull reports whether the node's disk is below its reserve.
func (c *rosterCluster) IsFull() bool { return c.node.Store().Stats().State == storage.StateFull }

// HasMajority applies the rule of the health check "members".
func (c *rosterCluster) HasMajority(isReachable func(kv.NodeID) bool) bool {
	return c.node.countMembers(isReachable).toCheck(c.node.cfg.Defaults).OK
}
