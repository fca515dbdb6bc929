package doctor

import (
	"fmt"
	"slices"

	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"

	"github.com/starling-kv/starling/node/api/schema"
)

// CheckStop decides whether the named node may be stopped now without losing a quorum or the only up-to-date
// copies of some keys. An empty name asks whether it is safe to stop one member, no matter which.
//
// CheckStop examines the other replicas of the named node's partitions. It examines each whole preference
// list, not only the first n entries, because a request may choose any n. A replica that has not reported its
// state counts as down.
func CheckStop(s State, name string) schema.StopVerdict {
	c := &stopCheck{State: s, target: name, reasons: []schema.StopReason{}}
	c.run()
	return schema.StopVerdict{Node: name, OK: len(c.reasons) == 0, Reasons: c.reasons}
}

// stopCheck collects the reasons why a node should not be stopped.
type stopCheck struct {
	State

	target   string          // node to stop; empty means one member, no matter which
	replicas map[string]bool // the other nodes that replicate partitions of the node to stop
	reasons  []schema.StopReason
}

func (c *stopCheck) addf(code schema.StopCode, node, format string, args ...any) {
	c.reasons = append(c.reasons, schema.StopReason{Code: code, Node: node, Message: fmt.Sprintf(format, args...)})
}

func (c *stopCheck) run() {
	if c.Layout == nil {
		c.reasons = append(c.reasons, schema.ExplainNoCluster(c.Node))
		return
	}
	if c.Change != nil {
		// Refuse during rebalancing: it needs the nodes of both the old and the new ring layout, and the
		// reported state describes only one of them.
		c.addf(schema.StopRebalancing, "", "the cluster is rebalancing (%s): starling cluster shows the progress", c.Change.Description)
		return
	}
	if holdsData := c.findReplicas(); holdsData {
		c.checkQuorum()
	}
	for _, n := range c.Nodes {
		if n.Member && c.replicas[n.Name] {
			c.checkReplica(n)
		}
	}
	for _, n := range c.Nodes {
		if n.Member || n.Name == c.target {
			c.checkHints(n.Name)
		}
	}
}

// findReplicas fills in c.replicas, and reports whether the node to stop is a replica of any partition.
func (c *stopCheck) findReplicas() (holdsData bool) {
	c.replicas = make(map[string]bool)
	for _, owners := range c.Layout.Partitions {
		if c.target == "" || slices.Contains(owners, c.target) {
			holdsData = true
			for _, name := range owners {
				c.replicas[name] = true
			}
		}
	}
	delete(c.replicas, c.target)
	return holdsData
}

// checkQuorum objects to stopping a node when the replication factor is 1 or 2. A majority then needs every
// replica.
func (c *stopCheck) checkQuorum() {
	if n := c.Layout.Copies.Wanted; 2*(n-1) <= n {
		c.addf(schema.StopTooFewReplicas, "", "keys have only %s, so quorum requests fail while a node is stopped: "+
			"use at least three members and default-n=3, or accept the outage", english.Plural(n, "replica", ""))
	}
}

// checkReplica adds the most important reason, if there is any, why the replica n could not serve in place of
// the node to stop.
func (c *stopCheck) checkReplica(n schema.Node) {
	state, reported := c.Repairs[n.Name]
	standing := state.Sync
	switch unreachedBy := c.findUnreachedBy(n.Name); {
	case n.Late:
		c.addf(schema.StopReplicaDown, n.Name, "%s does not respond in time", n.Name)
	case !n.Alive:
		c.addf(schema.StopReplicaDown, n.Name, "%s is down", n.Name)
	case !reported:
		c.addf(schema.StopReplicaDown, n.Name, "%s does not respond (%s)", n.Name, c.Unresponsive[n.Name])
	case standing.Partitions == 0: // The member was restarted with an empty disk, and gossip still reports the old member as alive.
		c.addf(schema.StopReplicaDown, n.Name, "%s is down, and a new node without its data responds in its place", n.Name)
	case state.LostFile != "":
		c.addf(schema.StopReplicaNotReady, n.Name, "%s has lost data (%s)", n.Name, state.LostFile)
	case len(n.Problems) > 0:
		c.addf(schema.StopReplicaNotReady, n.Name, "%s is not ready (%s)", n.Name, n.Problems[0])
	case !standing.Registered:
		c.addf(schema.StopReplicaNotReady, n.Name, "%s is still starting", n.Name)
	case standing.CatchingUp > 0:
		c.addf(schema.StopReplicaCatchingUp, n.Name, "%s is catching up in %s of %s partitions",
			n.Name, humanize.Comma(int64(standing.CatchingUp)), humanize.Comma(int64(standing.Partitions)))
	case standing.Suspect > 0:
		c.addf(schema.StopReplicaCatchingUp, n.Name, "%s is repairing %s", n.Name, english.Plural(standing.Suspect, "damaged key range", ""))
	case len(unreachedBy) > 0:
		c.addf(schema.StopReplicaUnreachable, n.Name, "%s cannot be reached by %s", n.Name, english.WordSeries(unreachedBy, "and"))
	}
}

// findUnreachedBy returns the replicas that cannot connect to the named node.
func (c *stopCheck) findUnreachedBy(name string) (by []string) {
	for _, n := range c.Nodes {
		m := c.Repairs[n.Name].Machine
		if n.Member && c.replicas[n.Name] && m != nil &&
			slices.ContainsFunc(m.Unreachable, func(u schema.UnreachablePeer) bool { return u.Node == name }) {
			by = append(by, n.Name)
		}
	}
	return by
}

// checkHints looks for reasons not to stop c.target among the undelivered hints on one node, the holder.
// There are two cases:
//
//   - The hints are for another replica of c.target's partitions. That replica is missing writes.
//   - The holder is c.target itself. It may have the only copy of the hinted writes.
func (c *stopCheck) checkHints(holder string) {
	for _, h := range c.Repairs[holder].Hints {
		explained := slices.ContainsFunc(c.reasons, func(r schema.StopReason) bool { return r.Node == h.Node })
		if h.Count > 0 && !explained && (holder == c.target || c.replicas[h.Node]) {
			c.addf(schema.StopPendingHints, h.Node, "%s has not yet received %s from %s", h.Node, english.Plural(int(h.Count), "write", ""), holder)
		}
	}
}
