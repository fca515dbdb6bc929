// Package recent lists a store's latest changes in memory, so that a backup can find the records in which two states of a Merkle
// leaf differ without reading the leaf.
//
// Invariants:
//   - The list has no gaps: it holds every change from its oldest one onward.
//   - An earlier state is identified only by its hash, so it may come from any replica, and readers leave no state behind.
//   - The list holds no pointers to its entries, so it adds almost no work for the garbage collector.
package recent

import (
	"encoding/binary"
	"iter"
	"slices"

	"github.com/starling-kv/starling/merkle/segment"
)

const (
	// chunkBytes is the unit in which the list grows and evicts. It exceeds the size of any entry.
	chunkBytes = 64 << 10
	// An entry consists of the distance to its partition's previous entry (4 bytes, 0 for none), the leaf (1), the old and the new
	// state (9 each), and the length of the position (2). The position follows.
	headerBytes = 25
)

// Offset locates an entry. Offsets only grow, and 0 locates none.
type Offset uint64

// chunks holds the entries. Neither the slice's elements nor written bytes change, so a copy can be read while the list grows.
type chunks struct {
	first Offset // offset of the first byte of list[0]
	list  []*[chunkBytes]byte
}

func (c chunks) findEnd() Offset { return c.first + Offset(len(c.list))*chunkBytes }

func (c chunks) sliceFrom(at Offset) []byte { return c.list[(at-c.first)/chunkBytes][at%chunkBytes:] }

// List holds the latest changes of all partitions. It is not safe for concurrent use.
type List struct {
	maxChunks int
	chunks    chunks
	next      Offset
	newest    map[uint16]Offset // by partition
}

// NewList returns an empty list that takes at most maxBytes, or one chunk.
func NewList(maxBytes int) *List {
	return &List{maxChunks: max(maxBytes/chunkBytes, 1), chunks: chunks{first: chunkBytes}, next: chunkBytes, newest: make(map[uint16]Offset)}
}

// Add appends a change, and evicts the oldest ones if the list is full.
func (l *List) Add(c segment.Change) {
	if c.Old == c.New {
		return
	}
	size := Offset(headerBytes + len(c.Position))
	if end := l.chunks.findEnd(); l.next+size > end {
		if len(l.chunks.list) == l.maxChunks {
			l.chunks = chunks{l.chunks.first + chunkBytes, slices.Clone(l.chunks.list[1:])}
		}
		l.chunks.list, l.next = append(l.chunks.list, new([chunkBytes]byte)), end
	}
	var distance Offset
	if previous := l.newest[c.Leaf.Partition]; previous >= l.chunks.first {
		distance = l.next - previous
	}
	b := l.chunks.sliceFrom(l.next)
	binary.LittleEndian.PutUint32(b, uint32(distance))
	b[4], b[5], b[6] = c.Leaf.Leaf, c.Old.NMax, c.New.NMax
	binary.LittleEndian.PutUint64(b[7:], c.Old.Digest)
	binary.LittleEndian.PutUint64(b[15:], c.New.Digest)
	binary.LittleEndian.PutUint16(b[23:], uint16(len(c.Position)))
	copy(b[headerBytes:], c.Position)
	l.newest[c.Leaf.Partition] = l.next
	l.next += size
}

// Clear evicts all changes. The caller must call it whenever it omits a change.
func (l *List) Clear() {
	l.next = l.chunks.findEnd()
	l.chunks = chunks{first: l.next}
}

// FindNewest returns the offset of a partition's latest change.
func (l *List) FindNewest(partition uint16) Offset { return l.newest[partition] }

// OpenHistory returns the changes of a partition up to an offset from [List.FindNewest], as far as they are still listed.
func (l *List) OpenHistory(newest Offset) History { return History{l.chunks, newest} }

// History is an immutable series of one partition's changes. It may be read while its list is in use.
type History struct {
	chunks chunks
	newest Offset
}

// walkBackward yields the changes, newest first.
func (h History) walkBackward() iter.Seq2[Offset, segment.Change] {
	return func(yield func(Offset, segment.Change) bool) {
		for at := h.newest; at >= h.chunks.first && yield(at, h.readChange(at)); {
			distance := binary.LittleEndian.Uint32(h.chunks.sliceFrom(at))
			if distance == 0 {
				return
			}
			at -= Offset(distance)
		}
	}
}

// readChange decodes an entry, which does not name its partition.
func (h History) readChange(at Offset) segment.Change {
	b := h.chunks.sliceFrom(at)
	return segment.Change{
		Leaf:     segment.LeafID{Leaf: b[4]},
		Old:      segment.State{NMax: b[5], Digest: binary.LittleEndian.Uint64(b[7:])},
		New:      segment.State{NMax: b[6], Digest: binary.LittleEndian.Uint64(b[15:])},
		Position: b[headerBytes:][:binary.LittleEndian.Uint16(b[23:])],
	}
}
