// Package bitflip locates a single flipped bit in data that a CRC-32C protects.
//
// The answer is unique, because a CRC-32C distinguishes each one-bit error from all other one-bit and two-bit
// errors. Greater damage can by chance look like one flipped bit, so callers keep a second, stronger checksum.
// Bits are numbered from the least significant bit of the first byte.
package bitflip

import (
	"encoding/binary"
	"hash/crc32"
	"math/bits"
)

// ChecksumBytes is the size of the checksum that [AppendChecksum] appends.
const ChecksumBytes = 4

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// Checksum returns the CRC-32C of data.
func Checksum(data []byte) uint32 { return crc32.Checksum(data, castagnoli) }

// AppendChecksum appends the big-endian CRC-32C of data to dst.
func AppendChecksum(dst, data []byte) []byte {
	return binary.BigEndian.AppendUint32(dst, Checksum(data))
}

// IsIntact reports whether b, which ends in a checksum from [AppendChecksum], matches that checksum.
func IsIntact(b []byte) bool { return checksumDifference(b) == 0 }

func checksumDifference(b []byte) uint32 {
	end := len(b) - ChecksumBytes
	return Checksum(b[:end]) ^ binary.BigEndian.Uint32(b[end:])
}

// Find returns the position of the single bit that must be flipped for b to match the checksum at its end.
// That bit may be in the checksum itself.
func Find(b []byte) (bit int, ok bool) {
	difference := checksumDifference(b)
	if bits.OnesCount32(difference) == 1 {
		low := bits.TrailingZeros32(difference)
		return (len(b)-1-low/8)*8 + low%8, true
	}
	return Locate(difference, (len(b)-ChecksumBytes)*8)
}

// Locate finds a single flipped bit in a message of size bits. difference is the XOR of the expected and the
// actual CRC-32C. ok is false if no single bit explains the difference.
//
// Locate tries each bit, starting from the last. Flipping the last bit gives a difference equal to the CRC
// polynomial. Each earlier bit advances that difference by one step of the CRC's shift register.
func Locate(difference uint32, size int) (bit int, ok bool) {
	change := uint32(crc32.Castagnoli)
	for bit := size - 1; bit >= 0; bit-- {
		if change == difference {
			return bit, true
		}
		change = change>>1 ^ crc32.Castagnoli*(change&1)
	}
	return 0, false
}
