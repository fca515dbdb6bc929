package message

import (
	"encoding/binary"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
)

// MaxList is the largest number of keys in one answer.
const MaxList = 1000

// ListRequest asks a node for the keys that it holds of a bucket, among those that it
// owns: in the order of their names, with all that is known of them, be it removed.
type ListRequest struct {
	Fence  Fence
	Bucket string
	Prefix string // of the names
	After  string // the names come behind it
	N      int    // the node is among so many owners
	Limit  int    // at most so many names
	At     kv.HLC // what has ended by then does not show
	Latest bool   // of several values the latest alone shows
}

// ListReply is what a node holds of a bucket.
type ListReply struct {
	Names []NameState // by rising name
	More  bool        // others follow
	// Behind are partitions of the node for which the answer does not count.
	Behind []uint16
}

// NameState is what a node tells of a key. Who holds the same tells the same.
type NameState struct {
	Presence

	Name   string
	Digest uint64 // of the key's record and its items
}

// Presence is what a client sees of a key.
type Presence struct {
	Values int   // several: siblings
	Items  uint8 // of which kinds there are items: a bit for each, see Has
}

// KindUncertain, in place of a kind, says that there may be fewer items.
const KindUncertain kv.ItemKind = 0

// Has reports whether there are items of a kind.
func (s Presence) Has(kind kv.ItemKind) bool { return s.Items&(1<<kind) != 0 }

// With returns s with items of a kind, perhaps if known is false. Receipts are not for
// clients.
func (s Presence) With(kind kv.ItemKind, known bool) Presence {
	if kind == kv.ItemReceipt {
		return s
	}
	if !known {
		s.Items |= 1 << KindUncertain
	}
	s.Items |= 1 << kind
	return s
}

// Uncertain returns s with a mark that the key must be read to know what it shows.
func (s Presence) Uncertain() Presence { return s.With(KindUncertain, false) }

// IsAbsent reports whether a client is shown that there is no such key.
func (s Presence) IsAbsent() bool { return s == Presence{} }

// Bounds of a list between nodes.
const (
	leastName  = 11 // bytes of the smallest name with its state
	maxListed  = 1 << 16
	maxOwnable = 1 << 16
)

// Append appends the encoding of r.
func (r ListRequest) Append(dst []byte) []byte {
	dst = appendFence(dst, r.Fence)
	for _, s := range []string{r.Bucket, r.Prefix, r.After} {
		dst = wire.AppendString(dst, s)
	}
	dst = binary.AppendUvarint(append(dst, byte(r.N)), uint64(r.Limit))
	return wire.AppendBool(binary.AppendUvarint(dst, uint64(r.At)), r.Latest)
}

// DecodeListRequest reads what [ListRequest.Append] writes. What a later version adds
// comes behind it, where this one does not look.
func DecodeListRequest(b []byte) (ListRequest, error) {
	rd := wire.NewReader(b)
	r := ListRequest{Fence: readFence(rd)}
	r.Bucket, r.Prefix, r.After = rd.String(kv.MaxBucketBytes), rd.String(kv.MaxKeyBytes), rd.String(kv.MaxKeyBytes)
	r.N, r.Limit, r.At, r.Latest = readN(rd), rd.Count(0, MaxList), kv.HLC(rd.Uvarint()), rd.Bool()
	return r, closeExtensible(rd, "list request")
}

// Append appends the encoding of r.
func (r ListReply) Append(dst []byte) []byte {
	dst = binary.AppendUvarint(wire.AppendBool(dst, r.More), uint64(len(r.Behind)))
	for _, p := range r.Behind {
		dst = binary.BigEndian.AppendUint16(dst, p)
	}
	dst = binary.AppendUvarint(dst, uint64(len(r.Names)))
	for _, n := range r.Names {
		dst = binary.BigEndian.AppendUint64(wire.AppendString(dst, n.Name), n.Digest)
		dst = append(binary.AppendUvarint(dst, uint64(n.Values)), n.Items)
	}
	return dst
}

// DecodeListReply reads what [ListReply.Append] writes, and names in their order alone.
func DecodeListReply(b []byte) (ListReply, error) {
	rd := wire.NewReader(b)
	r := ListReply{More: rd.Bool()}
	for range rd.Count(2, maxOwnable) {
		r.Behind = append(r.Behind, rd.Uint16())
	}
	n := rd.Count(leastName, maxListed)
	r.Names = make([]NameState, 0, n)
	for range n {
		s := NameState{Name: rd.String(kv.MaxKeyBytes), Digest: rd.Uint64()}
		s.Values, s.Items = rd.Count(0, maxSiblings), rd.Byte()
		if last := len(r.Names) - 1; s.Name == "" || last >= 0 && s.Name <= r.Names[last].Name {
			rd.Fail(wire.ErrBadValue)
		}
		r.Names = append(r.Names, s)
	}
	if r.More && len(r.Names) == 0 {
		rd.Fail(wire.ErrBadValue)
	}
	return r, closeExtensible(rd, "list reply")
}

// PresenceOf converts the result of [read.Reader.Stands].
func PresenceOf(kinds []kv.ItemKind) (p Presence) {
	for _, kind := range kinds {
		if kind == 0 {
			p.Values = 1
		} else {
			p = p.With(kind, true)
		}
	}
	return p
}
