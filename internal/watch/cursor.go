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
	// Delivered holds, for each node, the sequence number up to which the client has received that node's
	// changes.
	Delivered Positions
	// Until and Next describe a catch-up scan, in which nodes search their records for changes that the
	// client has missed. Both are zero if no scan is in progress.
	//
	// Until holds the sequence number that each scanning node had when the scan began. These numbers are
	// merged into Delivered when the scan finishes. Next is the Merkle leaf at which the scan continues.
	Until Positions
	Next  Leaf
	// Partial is true if the cursor has not moved past the events that are sent with it, for example because
	// they are only the first part of a batch. A client that resumed from this cursor would receive those
	// events again. [Cursor.Token] does not encode Partial. It is also true while the event for [Query.Synced] is
	// expected soon, so that a long poll waits for it.
	Partial bool
}

// IsZero reports whether the cursor is empty, as for a client that has not received any node's changes yet.
func (c Cursor) IsZero() bool { return len(c.Delivered)+len(c.Until) == 0 }

// Equal reports whether a watch would resume at the same point from both cursors. It ignores Partial.
func (c Cursor) Equal(o Cursor) bool {
	return c.Next == o.Next && c.Delivered.Equal(o.Delivered) && c.Until.Equal(o.Until)
}

// Positions says how far a client has followed each node's changes: it maps node IDs to sequence numbers. A
// version vector has the same shape, so that type is reused. It is sorted by node, and immutable.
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

// Token packs the cursor into a [vclock.Token], so that it can be signed and given to a client in the same
// way as a causal context.
func (c Cursor) Token() vclock.Token {
	return vclock.Token{Floor: c.Delivered, Seen: c.Until, Reap: uint64(c.Next)}
}

// CursorFromToken is the inverse of [Cursor.Token].
func CursorFromToken(t vclock.Token) Cursor {
	if len(t.Seen) == 0 {
		// No scan for missed changes is in progress, so ignore the field t.Reap, which stores where such a
		// scan continues. Tokens from Starling 0.3 may have a stale position there, and the next scan would
		// skip keys.
		return Cursor{Delivered: t.Floor}
	}
	return Cursor{Delivered: t.Floor, Until: t.Seen, Next: Leaf(t.Reap)}
}

// advanceNode returns c, updated to say that the client has received the node's changes up to the sequence
// number until.
func (c Cursor) advanceNode(node kv.NodeID, until kv.Moment) Cursor {
	if until > positionOf(c.Delivered, node) {
		c.Delivered = c.Delivered.Merge(singlePosition(node, until))
	}
	return c
}

// scanningNodes returns the nodes that are scanning their records for changes that the cursor's client has
// missed.
func (c Cursor) scanningNodes() []kv.NodeID {
	nodes := make([]kv.NodeID, len(c.Until))
	for i, d := range c.Until {
		nodes[i] = kv.NodeID(d.Actor)
	}
	return nodes
}

// abandonScan returns the cursor to use if a search for the client's missed changes (a scan) cannot finish,
// because all nodes that were searching are unreachable. The argument lists the reachable nodes that also
// have changes for the client.
//
// Normally the scan is dropped from the cursor and repeated in full later, so that those other nodes can go
// on delivering changes. Only a new client, which is still receiving the existing keys, keeps its place in
// the scan. The error is errMustReset if the client must start over, and errNoReply otherwise.
func (c Cursor) abandonScan(lacking []kv.NodeID) (Cursor, error) {
	switch {
	case len(c.Delivered) > 0 || c.Next == 0:
		return Cursor{Delivered: c.Delivered}, errNoReply
	case slices.ContainsFunc(lacking, func(id kv.NodeID) bool { return positionOf(c.Until, id) == 0 }):
		// The client was partway through its initial scan, so its cursor has no sequence number to resume
		// from. It may since have missed a delete whose tombstone was garbage-collected, so it must start
		// over.
		return c, errMustReset
	}
	return c, errNoReply
}

// finishScan returns the cursor to use once the nodes have finished scanning their records for missed
// changes.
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
		return 0, c.Next > begins
	}
	return positionOf(c.Delivered, node), true
}
