package doctor

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/node/api/schema"
)

// complaint summarizes the reports of other nodes that cannot reach a node.
type complaint struct {
	by      []string // names of the reporting nodes
	address string   // the address that the reporting nodes dial
	// The field listening is set if a connection to the node failed for a reason other than being refused.
	// The field connectsOut is set if the node has connected to one of the reporting nodes. Both suggest that
	// the node is running.
	listening, connectsOut bool
	otherRelease           bool // a handshake has failed because the releases are too far apart
	stalled                bool // the node accepted a connection, but did not finish the handshake
}

func (e *examination) complaintsAbout(name string) (c complaint) {
	for _, reporter := range e.Nodes {
		report := e.Repairs[reporter.Name]
		if report.Machine == nil {
			continue
		}
		for _, u := range report.Machine.Unreachable {
			if u.Node == name && u.Reason != schema.UnreachableSecret && !slices.Contains(c.by, reporter.Name) {
				c.by, c.address = append(c.by, reporter.Name), u.Address
				c.listening, c.connectsOut = c.listening || u.Reason != schema.UnreachableRefused, c.connectsOut || u.Inbound
				c.otherRelease = c.otherRelease || u.Reason == schema.UnreachableVersion
				c.stalled = c.stalled || u.Reason == schema.UnreachableTimeout
			}
		}
	}
	return c
}

// checkReachable reports whether all other nodes can reach a member, and adds a finding if not.
func (e *examination) checkReachable(n schema.Node) bool {
	c := e.complaintsAbout(n.Name)
	// Do not rely only on n.Alive, because gossip takes a while to notice that a process has exited.
	runs := n.Late || c.connectsOut || (n.Alive && (c.listening || len(c.by) == 0))
	switch {
	case !n.Alive && e.secretMismatch[n.Name]: // already reported by checkSecrets
	case c.otherRelease:
		e.addf(Fail, NotReached, release.DescribeUpgradePath(),
			"%s runs a release that cannot share a cluster with that of %s", n.Name, strings.Join(c.by, ", "))
	case e.isLate(n, c):
		e.reportLate(n)
	case !runs:
		e.reportDown(n)
	case len(c.by) > 0:
		e.addf(Fail, NotReached, "open the port, or set --advertise-host",
			"%s cannot be reached by %s at %s", n.Name, strings.Join(c.by, ", "), c.address)
	default:
		return true
	}
	return false
}

// isLate reports whether a member seems to be running, but too slowly to respond. If other nodes cannot even open a connection
// to a running member, the network is the likelier cause.
func (e *examination) isLate(n schema.Node, c complaint) bool {
	_, reported := e.Repairs[n.Name]
	return !reported && (c.stalled || (n.Late && len(c.by) == 0))
}

// LateRemedy is the advice for a late node. Such a node still has its data, so removing it could only lose writes.
const LateRemedy = "check its load, its disk and its network"

// reportLate reports a late member. It is a failure once gossip has given up on the member too.
func (e *examination) reportLate(n schema.Node) {
	level := Fail
	if n.Alive {
		level = Warn
	}
	e.addf(level, NodeLate, LateRemedy, "%s is late (it seems to be running, but does not respond in time)", n.Name)
}

// pairs maps each node to the nodes with which it has a problem. The relation is symmetric.
type pairs map[string][]string

func (p pairs) add(a, b string) {
	if !slices.Contains(p[a], b) {
		p[a] = append(p[a], b)
	}
	if !slices.Contains(p[b], a) {
		p[b] = append(p[b], a)
	}
}

// assignBlame greedily picks a few nodes such that every problem pair includes one of them. It calls fn with
// each picked node and the nodes that it has a problem with. A fault on one node shows up in its pairs with
// all other nodes, but should be reported only once.
func (e *examination) assignBlame(p pairs, fn func(name string, with []string)) {
	for {
		worst := ""
		for _, n := range e.Nodes {
			if len(p[n.Name]) > len(p[worst]) {
				worst = n.Name
			}
		}
		if worst == "" {
			return
		}
		fn(worst, p[worst])
		for other, with := range p {
			p[other] = slices.DeleteFunc(with, func(name string) bool { return name == worst })
		}
		delete(p, worst)
	}
}

// checkSecrets reports nodes whose cluster secret differs from that of the others.
func (e *examination) checkSecrets() {
	differ := make(pairs)
	e.secretMismatch = make(map[string]bool)
	for _, n := range e.Nodes {
		if m := e.Repairs[n.Name].Machine; m != nil {
			for _, u := range m.Unreachable {
				if u.Reason == schema.UnreachableSecret {
					differ.add(n.Name, u.Node)
					e.secretMismatch[n.Name], e.secretMismatch[u.Node] = true, true
				}
			}
		}
	}
	e.assignBlame(differ, func(name string, with []string) {
		remedy := fmt.Sprintf("copy the secret file of %s to %s", with[0], name)
		if len(with) == 1 {
			remedy = "copy the secret file of one to the other"
		}
		e.addf(Fail, OtherSecret, remedy, "%s has a different cluster secret than %s", name, strings.Join(with, ", "))
	})
}

// checkPacketLoss reports nodes between which gossip packets are lost.
func (e *examination) checkPacketLoss() {
	lost := make(pairs)
	for _, n := range e.Nodes {
		if m := e.Repairs[n.Name].Machine; m != nil {
			for _, other := range m.GossipBlocked {
				lost.add(n.Name, other)
			}
		}
	}
	e.assignBlame(lost, func(name string, with []string) {
		e.addf(Warn, NotReached, "open the gossip port for UDP in both directions",
			"packets are lost between %s and %s", name, strings.Join(with, ", "))
	})
}

// reportDown reports a member that is not running, and whether it blocks tombstone garbage collection.
func (e *examination) reportDown(n schema.Node) {
	if e.hasNameConflict(n.Name) {
		e.addf(Fail, DiskLost, "mount its disk and start it; or, if the disk is lost, start it with --rejoin-empty",
			"%s is down: it came back without its data, and was rejected", n.Name)
		return
	}
	text, row := n.Name+" is down", NodeDown
	if waiting := e.reapBlockedFor(n.Name); waiting > 0 {
		text += " and has blocked tombstone garbage collection for " + FormatDuration(waiting)
		row = DeletesWait
	}
	remedy := "start it"
	if !e.lacksMajority {
		var spare string
		if e.Change == nil { // only a removal can interrupt a change
			spare = AssignSpares(e.Nodes)[n.Name]
		}
		remedy += ", with --rejoin-empty if its disk is lost; or, if it will not return: " + SuggestForLostMember(n.Name, spare)
	}
	if e.complaintsAbout(n.Name).listening { // a network partition and a host that is off are both silent
		remedy = "if it is running, check the network; otherwise, " + remedy
	}
	e.addf(Fail, row, remedy, "%s", text)
}

// suggestReplicasOnly names the buckets whose garbage waits for a member that is not one of their replicas.
func (e *examination) suggestReplicasOnly() {
	var buckets []string
	for _, report := range e.Repairs {
		isDown := func(n schema.Node) bool { return !n.Alive && slices.Contains(report.Reap.Missing, n.Name) }
		if slices.ContainsFunc(e.Nodes, isDown) {
			buckets = append(buckets, report.Reap.Avoidable...)
		}
	}
	if slices.Sort(buckets); len(buckets) > 0 {
		e.addf(Warn, DeletesWait, "for later outages, if its clients never use sloppy or a larger n: "+
			shell.Command("starling bucket set %s --replicas-only", buckets[0]),
			"garbage collection in %s waits for a member that is not a replica of the keys", strings.Join(slices.Compact(buckets), ", "))
	}
}

// hasNameConflict reports whether a node with a different data directory was rejected for using the member's
// name.
func (e *examination) hasNameConflict(name string) bool {
	for _, report := range e.Repairs {
		if report.Machine != nil && slices.Contains(report.Machine.NameConflicts, name) {
			return true
		}
	}
	return false
}

// reapBlockedFor returns how long a member has been blocking tombstone garbage collection.
func (e *examination) reapBlockedFor(name string) (longest time.Duration) {
	for _, report := range e.Repairs {
		if slices.Contains(report.Reap.Missing, name) {
			longest = max(longest, fromSeconds(report.Reap.Blocked))
		}
	}
	return longest
}
