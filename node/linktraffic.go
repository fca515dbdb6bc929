package node

import (
	"cmp"
	"slices"
	"strings"

	"github.com/starling-kv/starling/internal/link"
	"github.com/starling-kv/starling/internal/link/linkhttp"
	"github.com/starling-kv/starling/node/api/schema"
)

// newLinkTransport returns the transport to other clusters, which is closed with the node.
func (n *Node) newLinkTransport() link.Transport {
	t := linkhttp.New(n.newPeerDialer())
	n.onClose(t.Close)
	return t
}

// listLinkAddresses returns the HTTPS URLs of the members' client ports.
func (n *Node) listLinkAddresses() []string { return n.listClientAddresses(true) }

// listWaitingAddresses does the same for the live nodes that are not members.
func (n *Node) listWaitingAddresses() []string { return n.listClientAddresses(false) }

func (n *Node) listClientAddresses(ofMembers bool) (addresses []string) {
	view := n.PendingLayouts().ActiveView()
	for _, p := range n.gossip.Peers() {
		if _, isMember := view.Member(p.ID); isMember == ofMembers && p.ClientURL != "" && (isMember || n.gossip.Alive(p.ID)) {
			addresses = append(addresses, "https://"+strings.TrimPrefix(p.ClientURL, "http://"))
		}
	}
	slices.Sort(addresses)
	return addresses
}

// publicReasons replaces the reasons that can name a key, because any token may read a node's report.
var publicReasons = map[link.Obstacle]string{
	link.ObstacleLocal: "this cluster cannot read some records, or store heartbeats: start all members, and see starling link status",
	link.ObstaclePeer:  "the peer cannot store some records: run starling doctor in the peer, and see starling link status",
}

// reportLinks describes this node's links for starling doctor and the console, which fetch every node's report anyway.
func (n *Node) reportLinks() (all []schema.LinkState) {
	for _, l := range n.LinkSetup().LocalStatus() {
		own := l.Nodes[0]
		all = append(all, schema.LinkState{
			Bucket: l.Bucket, Peer: l.Peer, State: l.State, Lag: own.LagSeconds, Behind: own.Behind, Partitions: own.Partitions,
			Obstacle: own.Obstacle, Reason: cmp.Or(l.Reason, publicReasons[link.Obstacle(own.Obstacle)], own.Reason),
		})
	}
	return all
}

func collectLinks(emit emitter, links []link.Status) {
	const peerLabel = "peer"
	for _, s := range links {
		labels := []string{"bucket", s.Bucket, peerLabel, s.Peer}
		emit.addGauge("link_lag_seconds", "The peer cluster has all changes that this node stored more than this long ago.",
			s.Lag.Seconds(), labels...)
		emit.addGauge("link_partitions_behind", "Partitions that this node must scan for changes that the peer cluster may lack.",
			float64(s.Behind), labels...)
		emit.addFlag("link_blocked", "1 if this node cannot send some or all records. starling link status gives the reason.",
			s.Obstacle != "", labels...)
		for kind, n := range map[string]uint64{"heartbeat": s.Heartbeats, "offer": s.Offers, "merge": s.Merges} {
			emit.addCounter("link_requests_total", "Requests to the peer cluster, by kind: heartbeat, offer or merge.",
				n, "bucket", s.Bucket, "peer", s.Peer, "kind", kind)
		}
		emit.addCounter("link_records_offered_total", "Digests of records that this node has offered to the peer cluster.", s.Offered, labels...)
		emit.addCounter("link_records_sent_total", "Records that this node has sent because the peer cluster lacked them.", s.Sent, labels...)
		emit.addCounter("link_records_received_total", "Records from the peer cluster that this node has stored on a majority of replicas.",
			s.Received, labels...)
	}
}
