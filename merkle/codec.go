package merkle

import (
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/starling-kv/starling/internal/base/wire"
)

// ErrVersion is returned when a tree or deltas were encoded with a different [HashVersion]. The caller must
// rebuild the tree from the records.
var ErrVersion = errors.New("unsupported hash tree version")

// MaxDeltaBytes and MaxDeltasHeader bound the output of [AppendDeltas]: n deltas take at most MaxDeltasHeader
// + n*MaxDeltaBytes bytes.
const (
	MaxDeltaBytes   = 2 + 1 + 1 + 8 + binary.MaxVarintLen32
	MaxDeltasHeader = 1 + binary.MaxVarintLen32
)

const (
	minDeltaBytes = 2 + 1 + 1 + 8 + 1
	maxDeltas     = 1 << 24 // decoding limit, far above the size of any real batch
	bitmapBytes   = Leaves / 8
)

// AppendDeltas appends the encoding of deltas to dst. The format is [HashVersion] (u8) and the number of
// deltas (varint). Each delta follows as partition (u16), NMax (u8), leaf (u8), sum (u64) and count (zigzag
// varint).
func AppendDeltas(dst []byte, deltas []Delta) []byte {
	dst = append(dst, HashVersion)
	dst = binary.AppendUvarint(dst, uint64(len(deltas)))
	for _, d := range deltas {
		dst = binary.BigEndian.AppendUint16(dst, d.Tree.Partition)
		dst = append(dst, d.Tree.NMax, d.Leaf)
		dst = binary.BigEndian.AppendUint64(dst, d.Sum)
		dst = binary.AppendUvarint(dst, uint64(uint32(d.Count<<1)^uint32(d.Count>>31)))
	}
	return dst
}

// DecodeDeltas decodes the output of [AppendDeltas]. It returns an error for any other input.
func DecodeDeltas(b []byte) ([]Delta, error) {
	r := wire.NewReader(b)
	readVersion(r)
	n := r.Count(minDeltaBytes, maxDeltas)
	deltas := make([]Delta, 0, n)
	for i := 0; i < n && r.Err() == nil; i++ {
		deltas = append(deltas, Delta{
			Tree: ID{Partition: r.Uint16(), NMax: r.Byte()},
			Leaf: r.Byte(), Sum: r.Uint64(), Count: readZigzag(r),
		})
	}
	if err := r.Close(); err != nil {
		return nil, fmt.Errorf("decode deltas: %w", err)
	}
	return deltas, nil
}

func readVersion(r *wire.Reader) {
	if v := r.Byte(); r.Err() == nil && v != HashVersion {
		r.Fail(fmt.Errorf("%w: got %d, want %d", ErrVersion, v, HashVersion))
	}
}

func readZigzag(r *wire.Reader) int32 {
	v := readUint32(r)
	return int32(v>>1) ^ -int32(v&1)
}

func readUint32(r *wire.Reader) uint32 {
	v := r.Uvarint()
	if v > 1<<32-1 {
		r.Fail(wire.ErrBadValue)
		return 0
	}
	return uint32(v)
}

// AppendTree appends the encoding of t to dst. The format is [HashVersion] (u8) and a bitmap of the non-empty
// leaves, with leaf 0 in the lowest bit of the first byte. Each non-empty leaf follows as sum (u64) and count
// (varint).
func AppendTree(dst []byte, t *Tree) []byte {
	dst = append(dst, HashVersion)
	bitmap := len(dst)
	dst = append(dst, make([]byte, bitmapBytes)...)
	for i, l := range t {
		if l == (Leaf{}) {
			continue
		}
		dst[bitmap+i/8] |= 1 << (i % 8)
		dst = binary.BigEndian.AppendUint64(dst, l.Sum)
		dst = binary.AppendUvarint(dst, uint64(l.Count))
	}
	return dst
}

// DecodeTree decodes the output of [AppendTree]. It returns an error for any other input.
func DecodeTree(b []byte) (Tree, error) {
	var t Tree
	r := wire.NewReader(b)
	readVersion(r)
	var bitmap [bitmapBytes]byte
	for i := range bitmap {
		bitmap[i] = r.Byte()
	}
	for i := range t {
		if bitmap[i/8]&(1<<(i%8)) == 0 {
			continue
		}
		t[i] = Leaf{Sum: r.Uint64(), Count: readUint32(r)}
		r.RejectIf(t[i] == (Leaf{}))
	}
	if err := r.Close(); err != nil {
		return Tree{}, fmt.Errorf("decode tree: %w", err)
	}
	return t, nil
}
