package badgerengine

import (
	"bytes"
	"math/rand/v2"
	"os"
	"testing"

	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/internal/bitflip"
)

// A single flipped bit anywhere in a table is corrected.
func TestRepairFlippedBit(t *testing.T) {
	trials.SkipUnlessSlow(t)
	d := newDisk(t)
	s := openStore(t, d)
	fillStore(t, s, 0, 600)
	closeStore(t, s)
	path := d.enginePath("000001" + tableSuffix)
	text, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if f, err := checkFile(path, engine.Range{}, nil); err != nil || f.repaired+len(f.lost) != 0 {
		t.Fatalf("undamaged table: %+v, %v", f, err)
	}
	flips := int(trials.Of(300))
	if testing.Short() {
		flips = 50
	}
	random := rand.New(rand.NewPCG(1, 2))
	for i := range flips {
		bit := random.IntN(len(text) * 8)
		if i%3 == 0 { // target the end of the file, which holds the index's length and trailer
			bit = len(text)*8 - 1 - i
		}
		flipped := bytes.Clone(text)
		flipped[bit/8] ^= 1 << (bit % 8)
		if err := os.WriteFile(path, flipped, 0o600); err != nil {
			t.Fatal(err)
		}
		f, err := checkFile(path, engine.Range{}, nil)
		if err != nil || f.repaired != 1 || len(f.lost) != 0 {
			t.Fatalf("bit %d of %d: %+v, %v", bit, len(text)*8, f, err)
		}
		if now, err := os.ReadFile(path); err != nil || !bytes.Equal(now, text) {
			t.Fatalf("bit %d of %d: the repaired table differs from the original", bit, len(text)*8)
		}
	}
}

// FuzzDamagedBlock repairs arbitrary bytes as a table block. The result must pass badger's checksum and keep
// its size, because the index holds the offsets.
func FuzzDamagedBlock(f *testing.F) {
	first := []byte("key-a\x00\x00\x00\x00\x00\x00\x00\x01")
	whole := encodeEntries([]blockEntry{
		{first, []byte("\x00\x00\x00one")},
		{[]byte("key-b\x00\x00\x00\x00\x00\x00\x00\x01"), []byte("\x01\x00\x00")},
	})
	f.Add(appendTrailer(whole, bitflip.Checksum(whole)))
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
