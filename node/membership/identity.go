package membership

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Reason identifies why gossip refused another node.
type Reason uint8

// The reasons for refusing a node.
const (
	BadMetadata    Reason = iota // the node's metadata or state is malformed, or has an unknown version
	ForeignCluster               // the node belongs to another cluster
	TakenName                    // the node's name belongs to another node
	TakenID                      // the node's id belongs to another node, so its data directory is a copy
	TooMany                      // the limit on known nodes has been reached
	Gone                         // the node's id was permanently removed from the cluster
	numReasons
)

var reasonNames = [numReasons]string{"bad_metadata", "foreign_cluster", "taken_name", "taken_id", "too_many", "gone"}

// String returns the reason in the form used as a metric label.
func (r Reason) String() string { return reasonNames[r] }

// refusal is the error for a node that gossip does not admit. Its text explains the remedy, and makes sense
// to the operator of either node.
type refusal struct {
	reason Reason
	name   string // name that the refused node announced
	text   string
}

func (r *refusal) Error() string { return r.text }

func newRefusal(reason Reason, name, format string, args ...any) *refusal {
	return &refusal{reason: reason, name: name, text: fmt.Sprintf(format, args...)}
}

// IdentityError means that this node's name or id belongs to another node. This node must stop without
// serving requests, because the other node has the data.
type IdentityError struct {
	Name   string    // this node's name
	ID     kv.NodeID // this node's id
	Holder string    // name of the conflicting node; differs from Name if the two nodes share an id
	HeldBy kv.NodeID // the other node's id; differs from ID if the conflict is over the name
	Source string    // source of the information: "the layout" or "node NAME"
	Alive  bool      // whether Source is a node that considers the conflicting node alive
}

func (e *IdentityError) Error() string {
	if e.ID == e.HeldBy {
		text := fmt.Sprintf("node id %s belongs to node %s (according to %s), but this node is named %s: "+
			"start it under that name or, if its data directory is a copy, with an empty data directory", e.ID, e.Holder, e.Source, e.Name)
		if e.Alive {
			text += "; if you have just renamed this node, wait about ten seconds for the others to notice, and start it again"
		}
		return text
	}
	return fmt.Sprintf("name %s belongs to node %s (according to %s), but this node's id is %s: "+
		"start it with that node's data directory (is its disk mounted?), or choose another name; if that node's disk is lost, "+
		"start this one with an empty directory and --rejoin-empty", e.Name, e.HeldBy, e.Source, e.ID)
}

// Yield stops this node from serving, because another process or data directory has taken over its identity.
// The error is sent to the [Gossip.Fatal] channel. A later Close does not announce the shutdown, because the
// cluster would think that the new holder of the identity had left.
func (g *Gossip) Yield(why error) { g.reportFatal(why) }

// identity holds this node's name, id, cluster and ring layouts, from which it decides which other nodes to
// admit to gossip. Its methods have no side effects.
type identity struct {
	name       string
	sharesName bool // whether this node is replacing a member with the same name
	id         kv.NodeID
	cluster    ring.ClusterID // cluster that this node belongs to; zero if none yet
	layout     *ring.Layout   // newest active ring layout; nil if none is known
	older      []*ring.Layout // older ring layouts that are still active during a rebalancing
	gone       func(kv.NodeID) bool
}

// withView returns a copy of i with its ring layouts replaced by the active ones in v.
func (i identity) withView(v ring.View) identity {
	i.layout, i.older = nil, nil
	if active := v.Active(); len(active) > 0 {
		i.layout, i.older = active[0], active[1:]
	}
	return i
}

// isGone reports whether id has been permanently removed from the cluster.
func (i identity) isGone(id kv.NodeID) bool { return i.gone != nil && i.gone(id) }

// checkNode returns an error if an announced node must not be admitted to gossip, given the nodes already
// known. A name or id belongs to the node that has it in the ring layout, or else to the live node that uses
// it. A permanently removed node has no claim to its name.
func (i identity) checkNode(gossipName string, m metadata, others *roster) *refusal {
	if !isValidName(gossipName) {
		return newRefusal(BadMetadata, "", "invalid node name %q", gossipName)
	}
	name, shared := parseGossipName(gossipName, m.id)
	if name == i.name && m.id == i.id {
		return nil // this node's own announcement, possibly from before a restart
	}
	if err := m.validate(); err != nil {
		return newRefusal(BadMetadata, name, "%v", err)
	}
	if r := i.checkCluster(name, m.cluster, others); r != nil {
		return r
	}
	if i.isGone(m.id) {
		return newGoneRefusal(name, m.id)
	}
	if holder, ok := i.findHolder(name, shared, m.id, others); ok {
		if holder.id == m.id {
			return newRefusal(TakenID, name, "node id %s belongs to node %s, so node %s is refused: "+
				"its data directory is a copy; start it with an empty one", m.id, holder.name, name)
		}
		return newRefusal(TakenName, name, "name %s belongs to node %s, so node %s is refused: "+
			"start it with the original node's data directory, or under another name", name, holder.id, m.id)
	}
	if _, known := others.findByName(gossipName); !known && len(others.peers) >= maxPeers {
		return newRefusal(TooMany, name, "node %s is refused: the limit of %d known nodes has been reached", name, maxPeers)
	}
	return nil
}

func newGoneRefusal(name string, id kv.NodeID) *refusal {
	return newRefusal(Gone, name, "node %s is refused: its id %s was permanently removed; restart it to give it a new id", name, id)
}

// isMember reports whether any active ring layout lists this node's id.
func (i identity) isMember() bool {
	return i.layout != nil && slices.ContainsFunc(slices.Concat(i.older, []*ring.Layout{i.layout}), func(l *ring.Layout) bool {
		_, is := l.Member(i.id)
		return is
	})
}

// checkCluster returns an error if the named node belongs to another cluster than this node. A node that has
// not joined a cluster yet adopts, for this check, the first cluster that it met in gossip. Without that rule
// it could relay gossip between two clusters.
func (i identity) checkCluster(name string, cluster ring.ClusterID, others *roster) *refusal {
	none := ring.ClusterID{}
	own := cmp.Or(i.cluster, others.liveCluster())
	if cluster == none || own == none || cluster == own {
		return nil
	}
	return newRefusal(ForeignCluster, name, "node %s belongs to cluster %s, but node %s to cluster %s, and two clusters never merge: "+
		"check the seeds; to move a node to another cluster, start it with an empty data directory", name, cluster, i.name, own)
}

// findHolder returns another node that already uses the given name or id, if there is one. Equal names do not
// conflict if one of the two nodes is replacing the other.
func (i identity) findHolder(name string, shared bool, id kv.NodeID, others *roster) (binding, bool) {
	if name == i.name && !shared && !i.sharesName || id == i.id {
		return binding{name: i.name, id: i.id}, true
	}
	if b, ok := i.findHolderInLayouts(name, shared, id); ok {
		return b, b.name != name || b.id != id
	}
	if p, ok := others.findByName(name); ok && !shared && p.State == Alive && p.ID != id && !i.isGone(p.ID) {
		return p.binding(), true
	}
	if p, ok := others.findByID(id); ok && p.State == Alive && p.Name != name {
		return p.binding(), true
	}
	return binding{}, false
}

// findHolderInLayouts looks up the member of the ring layouts that uses the given name or id. It returns the
// first match among:
//
//  1. A member of an older layout with both the name and the id. A member that is being replaced keeps its
//     name there.
//  2. A member of the newest layout with the name, unless that member has left the cluster.
//  3. A member of the newest layout with the id.
//
// Pass shared as true for a node that is replacing a member of the same name. Step 2 is then skipped.
func (i identity) findHolderInLayouts(name string, shared bool, id kv.NodeID) (binding, bool) {
	if i.layout == nil {
		return binding{}, false
	}
	for _, l := range i.older {
		if m, ok := l.Member(id); ok && m.Name == name {
			return binding{name: name, id: id}, true
		}
	}
	m, ok := i.layout.MemberByName(name)
	if !ok || shared || i.isGone(m.ID) {
		m, ok = i.layout.Member(id)
	}
	return binding{name: m.Name, id: m.ID}, ok
}

// checkAgainstLayout returns an [*IdentityError] if the ring layout assigns this node's name or id to another
// node. It returns nil if this node was permanently removed, because it then stops for that reason instead.
func (i identity) checkAgainstLayout() error {
	holder, ok := i.findHolderInLayouts(i.name, i.sharesName, i.id)
	if !ok || i.isGone(i.id) || holder.name == i.name && holder.id == i.id {
		return nil
	}
	return i.newIdentityError(holder, "the layout")
}

func (i identity) newIdentityError(holder binding, source string) *IdentityError {
	return &IdentityError{Name: i.name, ID: i.id, Holder: holder.name, HeldBy: holder.id, Source: source}
}

// conflictsWith reports whether b is a different node that uses this node's name or id.
func (i identity) conflictsWith(b binding) bool {
	name, shared := parseGossipName(b.name, b.id)
	if b.id == i.id {
		return name != i.name
	}
	return name == i.name && !shared && !i.sharesName
}

// checkAgainstState returns an [*IdentityError] if this node must give up its name or id, because the gossip
// state s lists another live node that uses it. A new node has no other way to learn of the conflict, because
// memberlist refuses nodes silently (see [memberlist.AliveDelegate]). The argument live is the number of
// nodes that this node considers alive.
//
// The first matching rule decides the conflict:
//
//  1. If the ring layout lists this node's name and id together, this node wins.
//  2. If a third node sent s, this node loses, because the sender admitted the other node first.
//  3. If the conflicting node sent s, [claim.beats] decides, with the same result on both nodes.
func (i identity) checkAgainstState(s gossipState, live int) error {
	if holder, ok := i.findHolderInLayouts(i.name, i.sharesName, i.id); ok && holder.name == i.name && holder.id == i.id {
		return nil
	}
	for _, b := range s.live {
		if !i.conflictsWith(b) || i.isGone(b.id) {
			continue
		}
		own := claim{bound: i.cluster != (ring.ClusterID{}), live: live, id: i.id, name: i.name}
		other := claim{bound: s.cluster != (ring.ClusterID{}), live: len(s.live), id: b.id, name: b.name}
		if b.name == s.sender.name && b.id == s.sender.id && own.beats(other) {
			continue
		}
		lost := i.newIdentityError(b, "node "+s.sender.name)
		lost.Alive = true
		return lost
	}
	return nil
}

// claim holds the facts about a node that decide whether it keeps its name or id when another node uses the
// same one.
type claim struct {
	bound bool // whether the node belongs to a cluster
	live  int  // number of live nodes that the node sees
	id    kv.NodeID
	name  string
}

// beats reports whether c wins a conflict against o. Of any two different claims, exactly one beats the
// other, so two nodes can agree on the winner without a third.
func (c claim) beats(o claim) bool {
	if c.bound != o.bound {
		return c.bound
	}
	return cmp.Or(cmp.Compare(o.live, c.live), cmp.Compare(c.id, o.id), cmp.Compare(c.name, o.name)) < 0
}

// Memberlist identifies nodes by name, but a member and the node that is replacing it may have the same name.
// The replacement therefore gossips under an alias of the form name.id. A node's gossip name is its alias if
// it uses one, and its configured name otherwise.

// MaxSharedNameLen is the longest name that a new node can take over from the member that it replaces. While
// both exist, the new node gossips as "<name>.<id>", which must fit in [ring.MaxNameLen].
const MaxSharedNameLen = ring.MaxNameLen - 1 - 16

func makeAlias(name string, id kv.NodeID) string { return name + "." + id.String() }

// parseGossipName returns a node's configured name, given its id and the name under which it gossips. It also
// reports whether the latter is an alias of the form name.id.
func parseGossipName(gossipName string, id kv.NodeID) (name string, alias bool) {
	name, alias = strings.CutSuffix(gossipName, "."+id.String())
	if !alias || name == "" {
		return gossipName, false
	}
	return name, true
}

// gossipName returns the name under which memberlist knows this node: its configured name, or name.id while
// it replaces a member of the same name.
func (c *Config) gossipName() string {
	if c.SharesName {
		return makeAlias(c.Name, c.ID)
	}
	return c.Name
}
