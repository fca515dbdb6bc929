package ring

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
)

// layoutEncoding is the version of the layout encoding. The encoding is canonical, and the layout's hash is
// computed over it. Its fields are, in order:
//
//   - the encoding version (1 byte);
//   - the cluster id (16 bytes);
//   - the layout's version (varint);
//   - the number of ancestors (varint), then their hashes (16 bytes each), oldest first;
//   - the number of members (varint), then the members by ascending id, each with its id (8 bytes), name,
//     address and zone (strings), weight (varint) and state (1 byte);
//   - the base-2 logarithm of the number of partitions (1 byte);
//   - the owners of each partition in order of preference, as member indexes (2 bytes each, big-endian).
const layoutEncoding = 1

// absentEncoding replaces layoutEncoding if the layout has absent members. Their number (varint) and their ids (8 bytes
// each) then follow the members, and one byte says whether the layout is stretched. Release 0.4 does not know the rules
// for such a layout, and refuses to decode it.
const absentEncoding = 2

// maxLayoutLen is an upper bound on the size of an encoded ring layout: 2 MiB for the table of partition
// owners, plus 4,096 members of about 400 bytes each.
const maxLayoutLen = 4 << 20

// ErrEncoding is matched by the error for an encoding version that this release does not support.
var ErrEncoding = errors.New("unknown encoding version: written by a newer Starling, upgrade this one")

// Append appends the canonical encoding of the layout to dst.
func (l *Layout) Append(dst []byte) []byte {
	encoding := byte(layoutEncoding)
	if len(l.absent) > 0 {
		encoding = absentEncoding
	}
	dst = append(dst, encoding)
	dst = append(dst, l.cluster[:]...)
	dst = binary.AppendUvarint(dst, l.version)
	dst = appendHashes(dst, l.ancestors)
	dst = wire.AppendList(dst, l.members, appendMember)
	if encoding == absentEncoding {
		dst = wire.AppendBool(wire.AppendUint64s(dst, l.absent), l.isStretched)
	}
	dst = append(dst, byte(64-l.shift))
	for _, m := range l.slots {
		dst = binary.BigEndian.AppendUint16(dst, m)
	}
	return dst
}

func appendMember(dst []byte, m Member) []byte {
	dst = binary.BigEndian.AppendUint64(dst, uint64(m.ID))
	dst = wire.AppendString(dst, m.Name)
	dst = wire.AppendString(dst, m.Address)
	dst = wire.AppendString(dst, m.Zone)
	dst = binary.AppendUvarint(dst, uint64(m.Weight))
	return append(dst, byte(m.State))
}

func appendHashes(dst []byte, hashes []Hash) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(hashes)))
	for _, h := range hashes {
		dst = append(dst, h[:]...)
	}
	return dst
}

func hashOf(l *Layout) (h Hash) {
	sum := sha256.Sum256(l.Append(nil))
	copy(h[:], sum[:])
	return h
}

// DecodeLayout decodes the output of [Layout.Append] and rejects any other input. It verifies everything that
// requests rely on: the members are valid, sorted and unique, each partition has the full number of distinct
// owners, and each owner is a member with a nonzero weight. It does not check load balance or zone placement,
// which are up to the node that computed the layout. It allocates at most a small multiple of len(b).
func DecodeLayout(b []byte) (*Layout, error) {
	l, err := decodeLayout(wire.NewReader(b))
	if err != nil {
		return nil, fmt.Errorf("decode layout: %w", err)
	}
	return newLayout(l), nil
}

func decodeLayout(r *wire.Reader) (l Layout, err error) {
	v := r.Byte()
	if v != layoutEncoding && v != absentEncoding && r.Err() == nil {
		return l, fmt.Errorf("%w (version %d)", ErrEncoding, v)
	}
	l.cluster = ClusterID(r.Array16())
	l.version = r.Uvarint()
	l.ancestors = readHashes(r, MaxAncestors)
	l.members = readMembers(r)
	if v == absentEncoding {
		l.absent, l.isStretched = wire.ReadUint64s[kv.NodeID](r, MaxMembers), r.Bool()
		r.RejectIf(len(l.absent) == 0)
	}
	l.partitions = 1 << min(r.Byte(), 63)
	if r.Err() != nil {
		return l, r.Err()
	}
	if err := checkHeader(&l); err != nil {
		return l, err
	}
	l.width = min(MaxOwners, countOwners(l.members))
	if want := 2 * l.partitions * l.width; r.Len() != want {
		return l, fmt.Errorf("table of %d bytes, want %d: %w", r.Len(), want, wire.ErrBadValue)
	}
	l.slots = make([]uint16, l.partitions*l.width)
	for i := range l.slots {
		l.slots[i] = r.Uint16()
	}
	return l, checkTable(&l)
}

// checkHeader validates all fields of a decoded layout except the owner table.
func checkHeader(l *Layout) error {
	if !slices.IsSortedFunc(l.members, byID) {
		return fmt.Errorf("members not sorted by id: %w", wire.ErrBadValue)
	}
	if err := checkIdentity(l.cluster, l.version); err != nil {
		return err
	}
	if err := checkMembers(l.members); err != nil {
		return err
	}
	if err := checkPartitions(l.partitions); err != nil {
		return err
	}
	if !isAscending(l.absent) || slices.ContainsFunc(l.absent, l.lacksMember) {
		return fmt.Errorf("absent nodes are unsorted, or are not members: %w", wire.ErrBadValue)
	}
	sorted := slices.SortedFunc(slices.Values(l.ancestors), compareHash)
	if len(slices.Compact(sorted)) != len(l.ancestors) {
		return fmt.Errorf("duplicate ancestor: %w", wire.ErrBadValue)
	}
	return nil
}

// checkTable verifies that the owners of each partition are distinct members with a nonzero weight.
func checkTable(l *Layout) error {
	seen := make([]int, len(l.members)) // for each member, 1 + the last partition in which it appeared
	for i, m := range l.slots {
		p := i / l.width
		switch {
		case int(m) >= len(l.members) || l.members[m].Weight == 0:
			return fmt.Errorf("partition %d: owner %d is not a member with a nonzero weight: %w", p, m, wire.ErrBadValue)
		case seen[m] == p+1:
			return fmt.Errorf("partition %d: owner %d appears twice: %w", p, m, wire.ErrBadValue)
		}
		seen[m] = p + 1
	}
	return nil
}

func readMembers(r *wire.Reader) []Member {
	const minSize = 8 + 1 + 1 + 1 + 1 + 1 // encoded size of a member whose strings are empty
	members := make([]Member, r.Count(minSize, MaxMembers))
	for i := range members {
		members[i] = Member{
			ID:      kv.NodeID(r.Uint64()),
			Name:    r.String(MaxNameLen),
			Address: r.String(MaxAddressLen),
			Zone:    r.String(MaxNameLen),
			Weight:  readWeight(r),
			State:   State(r.Byte()),
		}
	}
	return members
}

func readWeight(r *wire.Reader) uint32 {
	w := r.Uvarint()
	r.RejectIf(w > math.MaxUint32)
	return uint32(w)
}

func readHashes(r *wire.Reader, limit int) []Hash {
	return wire.ReadList(r, len(Hash{}), limit, func() Hash { return r.Array16() })
}

func compareHash(a, b Hash) int { return bytes.Compare(a[:], b[:]) }
