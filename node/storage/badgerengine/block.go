package badgerengine

import (
	"bytes"
	"encoding/binary"
	"hash/crc32"
	"math/bits"
	"slices"

	"github.com/starling-kv/starling/node/storage/keys"
)

// How badger writes a table that is neither compressed nor encrypted
// (table/builder.go). Every byte is under a checksum:
//
//	table: block ..., index, its length u32, seal of the index
//	block: entry ..., the offset of each u32, their number u32, seal of all that
//	entry: bytes of its key shared with the first one u16, length of the rest u16, rest, value
//	value: meta u8, user meta u8, expiry varint, what was stored
//	seal:  CRC-32C as a protobuf message, its length u32
//
// Keys end in a version. Offsets and the head of an entry are little endian, all
// else is big endian.

const (
	maxSum       = 6 // bytes of the message, without its length
	entryHead    = 4
	versionBytes = 8

	metaDelete = 1 << 0 // badger's bitDelete
	metaTxn    = 1 << 6 // badger's bitTxn
	metaTxnEnd = 1 << 7 // badger's bitFinTxn, in logs alone
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// appendSeal appends what follows data with that checksum.
func appendSeal(dst []byte, sum uint32) []byte {
	start := len(dst)
	if sum != 0 {
		dst = binary.AppendUvarint(append(dst, 2<<3), uint64(sum))
	}
	return binary.BigEndian.AppendUint32(dst, uint32(len(dst)-start))
}

// intact reports whether b, which ends in a seal, is as it was written.
func intact(b []byte) bool {
	if len(b) < 4 {
		return false
	}
	end := len(b) - 4 - int(binary.BigEndian.Uint32(b[len(b)-4:]))
	if end < 0 || end < len(b)-4-maxSum {
		return false
	}
	return sealed(b[:end], b[end:])
}

// sealed reports whether seal is that of data.
func sealed(data, seal []byte) bool {
	var want [4 + maxSum]byte
	return bytes.Equal(appendSeal(want[:0], crc32.Checksum(data, castagnoli)), seal)
}

// flippedBit finds the one bit that makes b intact if it is flipped back. A
// CRC-32C tells any single bit from all others, and from any two.
func flippedBit(b []byte) (bit int, ok bool) {
	for n := range maxSum + 1 {
		end := len(b) - 4 - n
		if end < 0 {
			break
		}
		sum := crc32.Checksum(b[:end], castagnoli)
		if at, ok := differentBit(appendSeal(nil, sum), b[end:]); ok {
			return end*8 + at, true
		}
		stated, size := binary.Uvarint(b[min(end+1, len(b)):])
		if size <= 0 || !bytes.Equal(appendSeal(nil, uint32(stated)), b[end:]) {
			continue
		}
		if at, ok := bitOf(sum^uint32(stated), end*8); ok {
			return at, true
		}
	}
	return 0, false
}

// differentBit returns where a and b differ, if that is one bit.
func differentBit(a, b []byte) (bit int, ok bool) {
	if len(a) != len(b) {
		return 0, false
	}
	count := 0
	for i := range a {
		if x := a[i] ^ b[i]; x != 0 {
			count += bits.OnesCount8(x)
			bit = i*8 + bits.TrailingZeros8(x)
		}
	}
	return bit, count == 1
}

// bitOf returns which of so many bits, if it is flipped, changes their CRC-32C by
// difference: the last one by the polynomial, each one before it by what a further
// step of the checksum makes of that.
func bitOf(difference uint32, size int) (bit int, ok bool) {
	change := uint32(crc32.Castagnoli)
	for bit := size - 1; bit >= 0; bit-- {
		if change == difference {
			return bit, true
		}
		change = change>>1 ^ crc32.Castagnoli*(change&1)
	}
	return 0, false
}

// entry is one version of a key in a block.
type entry struct{ key, value []byte }

// user is the key without its version.
func (e entry) user() []byte { return e.key[:len(e.key)-versionBytes] }

// salvage returns the entries of a damaged block that are surely as they were
// written, their versions apart, which nothing but the checksum of the block
// covers. first is the key of its first entry, which the index knows.
func salvage(block, first []byte) []entry {
	var out []entry
	for n := range maxSum + 1 { // the length of the seal may be what is damaged
		if found := salvageUpTo(block, len(block)-4-n, first); len(found) > len(out) {
			out = found
		}
	}
	return out
}

// salvageUpTo does so for a block whose seal begins at end.
func salvageUpTo(block []byte, end int, first []byte) []entry {
	if end < 4 {
		return nil
	}
	count := int(binary.BigEndian.Uint32(block[end-4:]))
	table := end - 4 - 4*count
	if count < 1 || table < 0 {
		return nil
	}
	var out []entry
	for i := range count {
		from, to := int(binary.LittleEndian.Uint32(block[table+4*i:])), table
		if i+1 < count {
			to = int(binary.LittleEndian.Uint32(block[table+4*i+4:]))
		}
		if from > to || to > table {
			continue
		}
		e, ok := readEntry(block[from:to], first)
		if ok && (len(out) == 0 || compareKeys(out[len(out)-1].key, e.key) < 0) {
			out = append(out, e)
		}
	}
	return out
}

func readEntry(b, first []byte) (entry, bool) {
	if len(b) < entryHead {
		return entry{}, false
	}
	shared, rest := int(binary.LittleEndian.Uint16(b)), int(binary.LittleEndian.Uint16(b[2:]))
	if shared > len(first) || entryHead+rest+3 > len(b) || shared+rest <= versionBytes {
		return entry{}, false
	}
	e := entry{slices.Concat(first[:shared], b[entryHead:entryHead+rest]), b[entryHead+rest:]}
	meta, user, expiry, stored := e.value[0], e.value[1], e.value[2], e.value[3:]
	switch {
	case user != 0 || expiry != 0:
		return entry{}, false
	case meta&^metaTxn == metaDelete:
		return e, len(stored) == 0
	case meta&^metaTxn == 0:
		return e, keys.Sealed(e.user(), stored)
	}
	return entry{}, false
}

// compareKeys orders keys with versions as badger does.
func compareKeys(a, b []byte) int {
	i, j := len(a)-versionBytes, len(b)-versionBytes
	if c := bytes.Compare(a[:i], b[:j]); c != 0 {
		return c
	}
	return bytes.Compare(a[i:], b[j:])
}

// rebuild returns an intact block of that size with the entries, or as many of them
// as there is room for beside a filler, or nil. first is the key of the first entry
// that the block had. The filler deletes a version of a key that is older than any.
func rebuild(size int, entries []entry, first []byte) []byte {
	for {
		if len(entries) > 0 {
			first = entries[0].key
		}
		filler := entry{
			key:   slices.Concat(first[:len(first)-versionBytes], bytes.Repeat([]byte{0xff}, versionBytes)),
			value: []byte{metaDelete, 0, 0},
		}
		at, _ := slices.BinarySearchFunc(entries, filler, func(a, b entry) int { return compareKeys(a.key, b.key) })
		all := slices.Insert(slices.Clone(entries), at, filler)
		if room := size - len(layOut(all)) - maxSum - 4; room >= 0 {
			all[at].value = append(all[at].value, make([]byte, room)...)
			return sealAs(size, all, &all[at].value[1])
		}
		if len(entries) == 0 {
			return nil
		}
		entries = entries[:len(entries)-1]
	}
}

// sealAs returns a block of that size, which is that of a seal of full length. A
// few checksums make a shorter one: then a byte that means nothing is changed.
func sealAs(size int, entries []entry, idle *byte) []byte {
	for range 256 {
		b := layOut(entries)
		if b = appendSeal(b, crc32.Checksum(b, castagnoli)); len(b) == size {
			return b
		}
		*idle++
	}
	return nil
}

// layOut returns a block without its seal.
func layOut(entries []entry) []byte {
	var b, offsets []byte
	for _, e := range entries {
		shared := 0
		for first := entries[0].key; len(b) > 0 && shared < min(len(first), len(e.key)) && first[shared] == e.key[shared]; {
			shared++
		}
		offsets = binary.LittleEndian.AppendUint32(offsets, uint32(len(b)))
		b = binary.LittleEndian.AppendUint16(b, uint16(shared))
		b = binary.LittleEndian.AppendUint16(b, uint16(len(e.key)-shared))
		b = append(append(b, e.key[shared:]...), e.value...)
	}
	return binary.BigEndian.AppendUint32(append(b, offsets...), uint32(len(entries)))
}
