// Package roster tracks which nodes are ready for Redis clients, so that any node can answer SENTINEL and CLUSTER queries.
//
// Gossip takes too long to declare a node dead, and knows neither its readiness nor its Redis address. Nodes with a
// Redis port therefore exchange their status with each other node about once a second.
//
// The node that has been ready for the longest time is the primary. Sentinel clients are sent to it, and it lists the keys
// for cluster clients. A node that returns never displaces it. Clients thus move only once per failure, and a client whose
// list of nodes predates the return still knows the primary.
//
// In cluster mode, the primary also assigns the hash slots, such that a restart looks like a failover in Redis Cluster: see planSlots.
//
// A roster only directs clients. Reads and writes stay correct if nodes disagree about it.
package roster

import (
	"cmp"
	"encoding/binary"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
)

// Node describes a node's Redis port.
type Node struct {
	ID   kv.NodeID
	Name string
	Mode string // the setting redis-mode; empty on a node of release 0.8 that has none
	Host string
	Port int // 0 if the node has no Redis port

	SentinelHost string
	SentinelPort int // 0 if the node has no Sentinel port
}

// Roster is an immutable snapshot of what one node knows about the Redis ports of the cluster.
type Roster struct {
	Self       Node
	Ready      []Node // the ready nodes that have this node's mode, in the order in which they became ready
	Primary    Node   // zero if no node is ready
	Epoch      uint64 // the highest rank of a ready node; it grows when a node becomes ready
	Mismatched []Node // the reachable nodes whose Redis port has another mode, or none
	Slots      Slots  // empty unless the mode is cluster; it can briefly name a node that has failed
	// PrimaryEpoch is the rank of the primary, which is the Epoch at which it became ready.
	PrimaryEpoch uint64
	// Settled means that all reachable nodes know this node's status, and that all ready nodes name the same primary.
	// In cluster mode, that primary also has slot 0.
	Settled bool
	// Isolated means that this node has lost contact with the majority. It is false while the node starts.
	Isolated bool

	peers     []status // of the reachable nodes that have this node's mode
	members   int      // the number of all nodes, including this one
	history   listHistory
	isForming bool          // no client has a list yet, and some node is not ready
	replaced  chan struct{} // closed when a newer snapshot exists
}

// status is the message that nodes exchange, in both the request and the reply.
type status struct {
	node           Node
	start, version uint64 // identify the sender's process, and order its messages
	// rank is 0 if the sender is not ready. Otherwise it exceeds all ranks that the sender had seen when it became ready.
	rank    uint64
	primary kv.NodeID
	// droppedRank is the rank that the receiver had when the sender last lost contact with it. The receiver must take a new
	// rank, because clients may have been given a list without it.
	droppedRank uint64
	isFull      bool

	history *listHistory
	table   *slotTable
}

// maxText limits each string in a status.
const maxText = 1024

func (s status) encode() []byte {
	b := wire.AppendString(wire.AppendString(wire.AppendString(nil, s.node.Name), s.node.Mode), s.node.Host)
	for _, n := range []uint64{uint64(s.node.Port), s.start, s.version, s.rank, uint64(s.primary), s.droppedRank} {
		b = binary.AppendUvarint(b, n)
	}
	b = wire.AppendString(wire.AppendBool(b, s.isFull), s.node.SentinelHost)
	b = binary.AppendUvarint(b, uint64(s.node.SentinelPort))
	return s.history.appendGaps(s.table.appendTo(s.history.appendTo(b)))
}

// decodeStatus ignores trailing bytes, so that a later release can append fields.
func decodeStatus(from kv.NodeID, b []byte) (status, error) {
	rd := wire.NewReader(b)
	s := status{
		node:  Node{ID: from, Name: rd.String(maxText), Mode: rd.String(maxText), Host: rd.String(maxText), Port: int(rd.Uvarint())},
		start: rd.Uvarint(), version: rd.Uvarint(), rank: rd.Uvarint(), primary: kv.NodeID(rd.Uvarint()), droppedRank: rd.Uvarint(),
	}
	s.isFull, s.node.SentinelHost, s.node.SentinelPort = rd.Bool(), rd.String(maxText), int(rd.Uvarint())
	s.history = readHistory(rd)
	var err error
	s.table, err = readSlotTable(rd)
	readGaps(rd, s.history)
	return s, cmp.Or(err, rd.Err())
}
