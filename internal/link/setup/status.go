package setup

import (
	"cmp"
	"context"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/link"
	"github.com/starling-kv/starling/ring"
)

// LinkList describes the links of a cluster, sorted by bucket.
type LinkList struct {
	Links []LinkStatus `json:"links"`
	// Removed holds each bucket's latest removal, unless that peer is linked again.
	Removed []RemovedLink `json:"removed,omitempty"`
}

// LinkStatus describes one link, and how far this cluster has sent its changes.
type LinkStatus struct {
	Bucket      string   `json:"bucket"`
	Peer        string   `json:"peer"`
	ID          string   `json:"id"`
	PeerCluster string   `json:"peer_cluster"`
	Addresses   []string `json:"addresses"`
	Types       bool     `json:"types"`
	// State is adding, active or removing.
	State string `json:"state"`
	// Reason explains a state other than active, and names the remedy.
	Reason string           `json:"reason,omitempty"`
	Nodes  []LinkNodeStatus `json:"nodes"`
	// Incoming describes how far the peer has sent its changes. It is missing unless the peer was asked and has responded.
	Incoming *LinkProgress `json:"incoming,omitempty"`
	// Outgoing combines the progress of this cluster's nodes.
	Outgoing LinkProgress `json:"outgoing"`
}

// LinkProgress says how far a node or a cluster has sent its changes.
type LinkProgress struct {
	// LagSeconds is the age of the oldest change that may be unsent.
	LagSeconds float64 `json:"lag_seconds"`
	// Behind counts the partitions that a first copy, or catching up, must still scan.
	Behind     int `json:"behind"`
	Partitions int `json:"partitions"`
	// Assigned counts each partition only on the replica that sends it first.
	Assigned int `json:"assigned"`
	// Uncopied counts the assigned partitions that a first copy or a resync has not finished.
	Uncopied int `json:"uncopied"`
	// Sent counts the records that were transferred since the nodes started.
	Sent uint64 `json:"sent"`
	// Obstacle names what blocks the sending, if anything does. It is node_down for a node that has not reported.
	Obstacle string `json:"obstacle,omitempty"`
}

// LinkNodeStatus describes one node's part in a link.
type LinkNodeStatus struct {
	LinkProgress

	Node string `json:"node"`
	// Connected is true if a recent heartbeat has shown that neither cluster was rolled back or cloned.
	Connected bool `json:"connected"`
	// Reason describes the obstacle, and names the remedy.
	Reason string `json:"reason,omitempty"`
}

// RemovedLink describes the removal of a link.
type RemovedLink struct {
	Bucket string    `json:"bucket"`
	Peer   string    `json:"peer"`
	Time   time.Time `json:"time"`
	// ByPeer is true if the command ran in the other cluster.
	ByPeer bool `json:"by_peer"`
}

const (
	// ObstacleNodeDown is the obstacle of a node that has not reported its status.
	ObstacleNodeDown = "node_down"

	statusTimeout = 2 * time.Second
)

func (m *Manager) describeOwnLinks() map[bucket.LinkID]LinkNodeStatus {
	all := make(map[bucket.LinkID]LinkNodeStatus)
	for _, s := range m.cfg.Cluster.LinkStatus() {
		if s.Obstacle == "" && m.mayNeedRefill(s.Bucket) { // the node keeps sending, but a wait for the link must not end
			s.Obstacle = link.ObstacleStarting
			s.Reason = "the node has lost data, and has yet to request a refill: start all nodes, connect all peers, and wait"
		}
		all[bucket.LinkID(s.Link)] = LinkNodeStatus{Reason: s.Reason, Connected: s.IsConnected, LinkProgress: LinkProgress{
			LagSeconds: s.Lag.Seconds(), Behind: s.Behind, Partitions: s.Partitions, Sent: s.Sent, Obstacle: string(s.Obstacle),
			Assigned: s.Assigned, Uncopied: s.Uncopied,
		}}
	}
	return all
}

// Status gathers the status of all links from every node and, if withPeers is set, from the peers. Without links, it sends
// no message.
func (m *Manager) Status(ctx context.Context, withPeers bool) LinkList {
	t := m.cfg.Cluster.Table()
	list := LinkList{Links: []LinkStatus{}, Removed: listRemovals(t)}
	if len(t.Linked()) == 0 {
		return list
	}
	var links []bucket.Link
	for _, name := range t.Linked() {
		e, _ := t.Get(name)
		for _, l := range e.Links() {
			links, list.Links = append(links, l), append(list.Links, describeLink(name, l))
		}
	}
	replies := m.cfg.Cluster.CallAll(ctx, statusTimeout, encodeJSON(nodeRequest{}))
	for _, reply := range replies {
		result, err := reply.decodeResult()
		for i, l := range links {
			list.Links[i].addNode(reply.Node, selectNodeStatus(l, result, err))
		}
	}
	var asking errgroup.Group
	asking.SetLimit(bucket.MaxLinks)
	for i, l := range links {
		if s := &list.Links[i]; withPeers && l.State == bucket.LinkActive && slices.ContainsFunc(s.Nodes, mayReachPeer) {
			asking.Go(func() error { s.Incoming = m.fetchPeerProgress(ctx, s.Bucket, l); return nil })
		}
	}
	_ = asking.Wait() // the goroutines always return nil
	return list
}

// mayReachPeer spares an operator the wait for a peer that the heartbeats have already found unreachable.
func mayReachPeer(n LinkNodeStatus) bool {
	return n.Obstacle != string(link.ObstacleUnreachable) && n.Obstacle != ObstacleNodeDown
}

func describeLink(name string, l bucket.Link) LinkStatus {
	s := LinkStatus{
		Bucket: name, Peer: l.Peer, ID: l.ID.String(), PeerCluster: ring.ClusterID(l.PeerCluster).String(),
		Addresses: l.Contact.ListAddresses("", 0), Types: l.Types,
	}
	switch l.State {
	case bucket.LinkAdding:
		s.State = "adding"
		s.Reason = "starling link add has not finished: if it has stopped, repeat it in the joining cluster, or run starling link remove"
	case bucket.LinkActive:
		s.State = "active"
	case bucket.LinkRemoving:
		s.State, s.Reason = "removing", "the restrictions last until every node knows of the removal: start or remove the nodes that are down"
	}
	return s
}

func selectNodeStatus(l bucket.Link, result nodeResult, err error) LinkNodeStatus {
	n, isKnown := result.Links[l.ID]
	switch {
	case err != nil:
		n.Obstacle, n.Reason = ObstacleNodeDown, "the node does not respond: start it, or remove it from the cluster"
	case l.State != bucket.LinkActive:
		n = LinkNodeStatus{}
	case !isKnown:
		n.Obstacle, n.Reason = string(link.ObstacleStarting), "the node has not begun to send"
	}
	return n
}

func (s *LinkStatus) addNode(name string, n LinkNodeStatus) {
	n.Node = name
	s.Nodes = append(s.Nodes, n)
	sum := &s.Outgoing
	sum.LagSeconds = max(sum.LagSeconds, n.LagSeconds)
	sum.Behind, sum.Partitions, sum.Sent = sum.Behind+n.Behind, sum.Partitions+n.Partitions, sum.Sent+n.Sent
	sum.Assigned, sum.Uncopied = sum.Assigned+n.Assigned, sum.Uncopied+n.Uncopied
	// Every other obstacle has the index -1, and so takes precedence.
	minor := []string{string(link.ObstacleStarting), ObstacleNodeDown, ""}
	if slices.Index(minor, n.Obstacle) < slices.Index(minor, sum.Obstacle) {
		sum.Obstacle = n.Obstacle
	}
}

// fetchPeerProgress returns nil if the peer does not respond. The obstacles of this cluster's nodes then say why.
func (m *Manager) fetchPeerProgress(ctx context.Context, name string, l bucket.Link) *LinkProgress {
	reply, _ := m.sendNotice(ctx, name, l, notice{WantsProgress: true}, 2*statusTimeout)
	return reply.Progress
}

func (m *Manager) findProgress(ctx context.Context, id bucket.LinkID) *LinkProgress {
	if s := m.findStatus(ctx, id); s.ID != "" && s.Reason == "" {
		return &s.Outgoing
	}
	return nil
}

// findStatus returns an empty status for an unknown link. It does not ask the peer.
func (m *Manager) findStatus(ctx context.Context, id bucket.LinkID) *LinkStatus {
	for _, s := range m.Status(ctx, false).Links {
		if s.ID == id.String() {
			return &s
		}
	}
	return &LinkStatus{}
}

func (s *LinkStatus) hasObstacle(o link.Obstacle) bool {
	return slices.ContainsFunc(s.Nodes, func(n LinkNodeStatus) bool { return n.Obstacle == string(o) })
}

func (s *LinkStatus) isConnected() bool {
	return s.CheckRollback() == nil && slices.ContainsFunc(s.Nodes, func(n LinkNodeStatus) bool { return n.Connected })
}

// CheckRollback returns an error if a rollback or a clone has stopped the link permanently.
func (s *LinkStatus) CheckRollback() error {
	switch {
	case s.hasObstacle(link.ObstacleRolledBack):
		return errRolledBack
	case s.hasObstacle(link.ObstaclePeerRolledBack):
		return errPeerRolledBack
	}
	return nil
}

// HasDelivered reports whether all nodes of both clusters have sent the changes that are older than age.
func (s *LinkStatus) HasDelivered(age time.Duration) bool {
	isDone := func(p *LinkProgress) bool {
		return p != nil && p.Obstacle == "" && p.Behind == 0 && p.LagSeconds <= age.Seconds()
	}
	return s.Reason == "" && isDone(&s.Outgoing) && isDone(s.Incoming)
}

func listRemovals(t bucket.Table) (all []RemovedLink) {
	for name, e := range t.All() {
		u := e.LastUnlinking()
		isLinkedAgain := slices.ContainsFunc(e.Links(), func(l bucket.Link) bool { return l.Peer == u.Peer && l.State != bucket.LinkRemoving })
		if u.At != 0 && !isLinkedAgain {
			all = append(all, RemovedLink{Bucket: name, Peer: u.Peer, Time: u.At.Time().UTC(), ByPeer: u.ByPeer})
		}
	}
	slices.SortFunc(all, func(a, b RemovedLink) int { return cmp.Compare(a.Bucket, b.Bucket) })
	return all
}
