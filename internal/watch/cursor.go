package watch

import (
	"slices"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/vclock"
)

// Cursor marks how far a client has received the changes of a bucket. The zero Cursor means that it has
// received nothing.
type Cursor struct {
	// Delivered has, for each node, the sequence number up to which the client has received all changes.
	Delivered Positions
	// Until and Next are set while some nodes scan their records. Until has those nodes' sequence numbers
	// from the start of the scan, which move to Delivered when it finishes. Next is the first Merkle leaf
	// that has not been scanned.
	Until Positions
	Next  Leaf
	// Partial is set if the cursor does not yet cover the events that were delivered with it, and more is about to follow.
	// A client that resumed here would receive the same events again. Partial is not part of the token.
	Partial bool
}

// IsZero reports whether the cursor has no position on any node.
func (c Cursor) IsZero() bool { return len(c.Delivered)+len(c.Until) == 0 }

// Equal reports whether both cursors resume at the same place.
func (c Cursor) Equal(o Cursor) bool {
	return c.Next == o.Next && c.Delivered.Equal(o.Delivered) && c.Until.Equal(o.Until)
}

// Positions maps node IDs (as actors) to sequence numbers (as counters), sorted by node. A Positions value is
// immutable.
type Positions = vclock.Clock

// Leaf is the index of a Merkle leaf across all partitions, numbered partition by partition.
type Leaf uint32

func (l Leaf) partition() uint16 { return uint16(l / merkle.Leaves) }

// LeafOf returns the leaf that contains a key.
func LeafOf(partition uint16, k kv.Key) Leaf { return Leaf(partition)*merkle.Leaves + Leaf(k.Leaf()) }

// Split returns the leaf's partition and its index within that partition.
func (l Leaf) Split() (partition uint16, leaf uint8) { return l.partition(), uint8(l % merkle.Leaves) }

func positionOf(p Positions, node kv.NodeID) kv.Moment {
	return kv.Moment(p.Counter(vclock.Actor(node)))
}

func singlePosition(node kv.NodeID, m kv.Moment) Positions {
	if m == 0 {
		return nil
	}
	return Positions{{Actor: vclock.Actor(node), Counter: uint64(m)}}
}

func withoutNode(p Positions, node kv.NodeID) Positions {
	return slices.DeleteFunc(slices.Clone(p), func(d vclock.Dot) bool { return d.Actor == vclock.Actor(node) })
}

// Token packs the cursor into a causal context token, so that it can be sealed and given to a client.
func (c Cursor) Token() vclock.Token {
	return vclock.Token{Floor: c.Delivered, Seen: c.Until, Reap: uint64(c.Next)}
}

// CursorFromToken is the inverse of [Cursor.Token].
func CursorFromToken(t vclock.Token) Cursor {
	if len(t.Seen) == 0 {
		// Release 0.3 issued cursors that kept the leaf of a failed scan. The next scan must not start there.
		return Cursor{Delivered: t.Floor}
	}
	return Cursor{Delivered: t.Floor, Until: t.Seen, Next: Leaf(t.Reap)}
}

// advanceNode returns c with the position of one node advanced to until.
func (c Cursor) advanceNode(node kv.NodeID, until kv.Moment) Cursor {
	c.Delivered = c.Delivered.Merge(singlePosition(node, until))
	return c
}

// scanningNodes returns the nodes that take part in the cursor's scan.
func (c Cursor) scanningNodes() []kv.NodeID {
	nodes := make([]kv.NodeID, len(c.Until))
	for i, d := range c.Until {
		nodes[i] = kv.NodeID(d.Actor)
	}
	return nodes
}

// abandonScan gives up a scan whose nodes are all unreachable, so that the client is not cut off from the other nodes. The
// unreachable nodes keep their old positions, and their next scan starts at the first leaf. lacking are the reachable nodes
// that need a scan. The error is never nil.
func (c Cursor) abandonScan(lacking []kv.NodeID) (Cursor, error) {
	switch {
	case len(c.Delivered) > 0 || c.Next == 0:
		return Cursor{Delivered: c.Delivered}, errNoReply
	case slices.ContainsFunc(lacking, func(id kv.NodeID) bool { return positionOf(c.Until, id) == 0 }):
		// The first listing has no old positions from which to detect garbage-collected deletes.
		return c, errMustReset
	}
	return c, errNoReply
}

// finishScan returns the cursor that results from completing c's scan.
func (c Cursor) finishScan() Cursor { return Cursor{Delivered: c.Delivered.Merge(c.Until)} }

// deliveredUpTo returns the sequence number up to which the client has received a node's changes in a
// partition. some is false if the client has received nothing from that partition.
func (c Cursor) deliveredUpTo(node kv.NodeID, partition uint16) (since kv.Moment, some bool) {
	begins, ends := Leaf(partition)*merkle.Leaves, Leaf(partition+1)*merkle.Leaves
	first := len(c.Delivered) == 0
	switch until := positionOf(c.Until, node); {
	case until != 0 && (c.Next >= ends || first && c.Next > begins):
		return until, true
	case first:
		return 0, false
	}
	return positionOf(c.Delivered, node), true
}
