package schema

import (
	"encoding/base64"
	"encoding/binary"
	"math"

	"github.com/starling-kv/starling/internal/base/wire"
)

// PartitionSize is the size of a bucket in one partition.
type PartitionSize struct {
	Partition uint16
	Bytes     uint64
	Measured  int64 // when the size was measured, in Unix milliseconds; 0 in a report of current sizes
}

// PartitionSizes lists a bucket's sizes by partition. Nodes exchange such lists every second, so JSON has their binary form in base64.
type PartitionSizes []PartitionSize

// partitionSizesFormat is the version of the binary form, which nodes also store.
const partitionSizesFormat = 1

// Encode returns the binary form of the list.
func (s PartitionSizes) Encode() []byte {
	var previous int64
	return wire.AppendList([]byte{partitionSizesFormat}, s, func(dst []byte, p PartitionSize) []byte {
		dst = binary.AppendUvarint(binary.BigEndian.AppendUint16(dst, p.Partition), p.Bytes)
		dst, previous = binary.AppendVarint(dst, p.Measured-previous), p.Measured
		return dst
	})
}

// DecodePartitionSizes decodes the result of [PartitionSizes.Encode].
func DecodePartitionSizes(b []byte) (PartitionSizes, error) {
	r := wire.NewReader(b)
	r.Version(partitionSizesFormat)
	var measured int64
	sizes := wire.ReadList(r, 4, math.MaxUint16+1, func() PartitionSize {
		partition, bytes := r.Uint16(), r.Uvarint()
		measured += r.Varint()
		return PartitionSize{partition, bytes, measured}
	})
	return sizes, r.Close()
}

// MarshalText implements [encoding.TextMarshaler].
func (s PartitionSizes) MarshalText() ([]byte, error) {
	return base64.StdEncoding.AppendEncode(nil, s.Encode()), nil
}

// UnmarshalText implements [encoding.TextUnmarshaler].
func (s *PartitionSizes) UnmarshalText(text []byte) error {
	b, err := base64.StdEncoding.AppendDecode(nil, text)
	if err == nil {
		*s, err = DecodePartitionSizes(b)
	}
	return err
}
