// Package dictionary compresses stored values one by one, with S2 and a dictionary.
//
// A value of a kilobyte repeats little within itself, but shares field names and common words with other
// values. A dictionary is a sample of earlier values, to which a compressed value can refer. It therefore
// contains user data.
package dictionary

import (
	"encoding/binary"

	"github.com/klauspost/compress/s2"
)

// maxValueBytes is above the size of any value in an engine. It bounds the memory that a wrong length can claim.
const maxValueBytes = 1 << 20

// A Dictionary is immutable, and safe for concurrent use.
type Dictionary struct {
	ID      uint64
	Content []byte

	codec *s2.Dict
}

// New returns a dictionary that retains content, or nil if content is too short for one.
func New(id uint64, content []byte) *Dictionary {
	codec := s2.MakeDict(content, nil)
	if codec == nil {
		return nil
	}
	return &Dictionary{ID: id, Content: content, codec: codec}
}

// Compress returns the dictionary's id as a varint, followed by value as an S2 block. It overwrites buffer,
// if that is large enough.
func (d *Dictionary) Compress(buffer, value []byte) []byte {
	if size := binary.MaxVarintLen64 + s2.MaxEncodedLen(len(value)); cap(buffer) < size {
		buffer = make([]byte, size)
	}
	out := binary.AppendUvarint(buffer[:0], d.ID)
	return append(out, d.codec.Encode(out[len(out):], value)...) //nolint:staticcheck // S2 is the stored format
}

// SavesEnough reports whether a compressed size justifies the cost of decompression.
func SavesEnough(compressed, plain int) bool { return compressed <= plain-plain/8 }

// ParseID returns the id of the dictionary that a compressed value needs.
func ParseID(compressed []byte) uint64 {
	id, _ := binary.Uvarint(compressed)
	return id
}

// A Set holds dictionaries by id.
type Set map[uint64]*Dictionary

// Decompress reverses [Dictionary.Compress]. It returns false if the dictionary is missing or the data is
// malformed. It does not detect all damage, so the value needs a checksum of its own.
func (s Set) Decompress(compressed []byte) ([]byte, bool) {
	id, n := binary.Uvarint(compressed)
	if n <= 0 || s[id] == nil {
		return nil, false
	}
	if size, err := s2.DecodedLen(compressed[n:]); err != nil || size > maxValueBytes {
		return nil, false
	}
	value, err := s[id].codec.Decode(nil, compressed[n:])
	return value, err == nil
}
