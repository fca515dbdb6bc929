package blobfile

import (
	"bytes"
	"encoding/binary"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/node/storage/internal/bitflip"
)

// A blob file is a sequence of blobs. Each begins at a multiple of blockBytes, so that its disk space can be
// freed without touching its neighbors. A blob has these fields, with big-endian integers:
//
//   - header hash (8 bytes);
//   - key length (2 bytes) and value length (4 bytes);
//   - key and value;
//   - CRC-32C of all preceding fields (4 bytes);
//   - zero padding up to the next block.
//
// The header hash lets a scan tell the start of a blob from other data. It is an xxhash64 of the lengths and
// the key, seeded with the file's id plus the blob's offset. Clients do not know the random id, so they
// cannot store a value that looks like a header.
const (
	blockBytes      = 4096
	headerHashBytes = 8
	fixedBytes      = headerHashBytes + 2 + 4
	// maxKeyBytes limits the length of a key so that a blob's header and key fit into one block.
	maxKeyBytes = blockBytes - fixedBytes
)

// Extent is a range of bytes in a blob file, usually those of one blob without its padding.
type Extent struct {
	File           uint64 // random id of the file
	Offset, Length uint32
}

const encodedExtentBytes = 16

// Encode returns the form in which the extent is stored: file u64, offset u32, length u32.
func (x Extent) Encode() []byte {
	b := binary.BigEndian.AppendUint64(make([]byte, 0, encodedExtentBytes), x.File)
	return binary.BigEndian.AppendUint32(binary.BigEndian.AppendUint32(b, x.Offset), x.Length)
}

// DecodeExtent parses the result of [Extent.Encode].
func DecodeExtent(b []byte) (x Extent, ok bool) {
	if len(b) != encodedExtentBytes {
		return Extent{}, false
	}
	x = Extent{File: binary.BigEndian.Uint64(b), Offset: binary.BigEndian.Uint32(b[8:]), Length: binary.BigEndian.Uint32(b[12:])}
	return x, x.Length >= fixedBytes+bitflip.ChecksumBytes
}

// paddedEnd returns the offset of the first block after the extent.
func (x Extent) paddedEnd() uint32 { return x.Offset + (x.Length+blockBytes-1)/blockBytes*blockBytes }

var zeroBlock [blockBytes]byte

// appendBlob appends a blob and its padding to dst. The blob will be stored at the given offset of a file.
func appendBlob(dst []byte, file uint64, offset uint32, key, value []byte) ([]byte, Extent) {
	start := len(dst)
	dst = binary.BigEndian.AppendUint16(append(dst, zeroBlock[:headerHashBytes]...), uint16(len(key)))
	dst = append(binary.BigEndian.AppendUint32(dst, uint32(len(value))), key...)
	binary.BigEndian.PutUint64(dst[start:], hashHeader(file, offset, dst[start:]))
	dst = append(dst, value...)
	dst = bitflip.AppendChecksum(dst, dst[start:])
	x := Extent{File: file, Offset: offset, Length: uint32(len(dst) - start)}
	return append(dst, zeroBlock[:x.paddedEnd()-offset-x.Length]...), x
}

// hashHeader returns the hash of a blob's header, which ends with the key.
func hashHeader(file uint64, offset uint32, header []byte) uint64 {
	var d xxhash.Digest
	d.ResetWithSeed(file + uint64(offset))
	_, _ = d.Write(header[headerHashBytes:])
	return d.Sum64()
}

// parseHeader returns the key and extent of the blob at the start of b, which was read from the given offset
// of a file. It returns false if no blob begins there, or if the header is damaged.
func parseHeader(b []byte, file uint64, offset uint32) (key []byte, x Extent, ok bool) {
	if len(b) < fixedBytes {
		return nil, Extent{}, false
	}
	end := fixedBytes + int(binary.BigEndian.Uint16(b[headerHashBytes:]))
	if end > len(b) || hashHeader(file, offset, b[:end]) != binary.BigEndian.Uint64(b) {
		return nil, Extent{}, false
	}
	length := uint32(end) + binary.BigEndian.Uint32(b[headerHashBytes+2:]) + bitflip.ChecksumBytes
	return b[fixedBytes:end], Extent{File: file, Offset: offset, Length: length}, true
}

// parseValue extracts the value from blob, the bytes that were read from the extent x. It returns false if
// the blob's header is invalid, or does not match x and key.
func parseValue(blob []byte, x Extent, key []byte) (value []byte, ok bool) {
	stored, found, ok := parseHeader(blob, x.File, x.Offset)
	if !ok || found != x || !bytes.Equal(stored, key) {
		return nil, false
	}
	return blob[fixedBytes+len(key) : len(blob)-bitflip.ChecksumBytes], true
}
