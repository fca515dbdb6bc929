package badgerengine

import (
	"bytes"
	"encoding/binary"
	"hash/crc32"
	"testing"
)

// FuzzDamagedBlock repairs arbitrary bytes as a table block. The result must pass badger's checksum and keep
// its size, because the index holds the offsets.
func FuzzDamagedBlock(f *testing.F) {
	first := []byte("key-a\x00\x00\x00\x00\x00\x00\x00\x01")
	whole := encodeEntries([]blockEntry{{first, []byte("\x00\x00\x00one")}, {[]byte("key-b\x00\x00\x00\x00\x00\x00\x00\x01"), []byte("\x01\x00\x00")}})
	f.Add(appendTrailer(whole, crc32.Checksum(whole, castagnoli)))
	f.Fuzz(func(t *testing.T, block []byte) {
		if bit, ok := findFlippedBit(block); ok {
			repaired := bytes.Clone(block)
			if repaired[bit/8] ^= 1 << (bit % 8); !isIntact(repaired) {
				t.Fatalf("%x is not intact with bit %d flipped", block, bit)
			}
		}
		if b := rebuildBlock(len(block), salvageEntries(block, first), first); b != nil && (len(b) != len(block) || !isIntact(b)) {
			t.Fatalf("%x is rebuilt as %x", block, b)
		}
	})
}

// FuzzDamagedLog repairs arbitrary bytes as a write-ahead log. A second repair must find nothing more to
// correct.
func FuzzDamagedLog(f *testing.F) {
	log := append(make([]byte, logHeaderLen), metaTxn, 0, 11, 2, 0)
	log = append(log, "key\x00\x00\x00\x00\x00\x00\x00\x01v1"...)
	f.Add(append(binary.BigEndian.AppendUint32(log, crc32.Checksum(log[logHeaderLen:], castagnoli)), make([]byte, 32)...))
	f.Fuzz(func(t *testing.T, b []byte) {
		log := bytes.Clone(b)
		_, end := repairLog(log)
		if repaired, again := repairLog(log); repaired != 0 || again != end {
			t.Fatalf("%x: the second start mends %d bits, and finds the end %v after %v", b, repaired, again, end)
		}
	})
}
