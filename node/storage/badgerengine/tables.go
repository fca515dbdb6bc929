package badgerengine

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"

	"github.com/dgraph-io/badger/v4/fb"
	"github.com/dgraph-io/ristretto/v2/z"
	"golang.org/x/sys/unix"

	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/keys"
)

// tableFile is a table file that is being verified. Badger has the same file memory-mapped, so it sees
// repairs immediately.
type tableFile struct {
	path string
	data []byte // read-only memory map of the file
}

// checkResult describes the damage found while verifying a table.
type checkResult struct {
	repaired int            // number of single-bit errors that were corrected
	lost     []engine.Range // key ranges in which entries were lost
}

// checkFile verifies a table's index and the blocks that may hold keys in the given range, and repairs them
// in place. The error wraps [engine.ErrCorrupt] if the damage cannot be repaired, and [datadir.ErrIncomplete]
// if the file is missing.
func checkFile(path string, in engine.Range) (f checkResult, err error) {
	file, err := z.OpenMmapFile(path, os.O_RDONLY, 0)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return checkResult{}, fmt.Errorf("%w: the file %s is missing", datadir.ErrIncomplete, path)
	case errors.Is(err, unix.EINVAL): // mmap rejects an empty file
		return checkResult{}, fmt.Errorf("%w: the file is empty", engine.ErrCorrupt)
	case err != nil:
		return checkResult{}, err
	}
	defer func() { err = errors.Join(err, file.Close(-1)) }()
	t := tableFile{path: path, data: file.Data}
	err = t.checkBlocks(in, &f)
	return f, err
}

func (t tableFile) checkBlocks(in engine.Range, f *checkResult) (err error) {
	defer recoverFaults(&err)()
	index, err := t.loadIndex(f)
	if err != nil {
		return err
	}
	blocks := parseIndex(index)
	first, _ := slices.BinarySearchFunc(blocks, in.From, func(b blockHandle, from []byte) int { return bytes.Compare(userKey(b.first), from) })
	for i := max(0, first-1); i < len(blocks) && (in.To == nil || bytes.Compare(userKey(blocks[i].first), in.To) < 0); i++ {
		b := blocks[i]
		if isIntact(t.data[b.from:b.to]) {
			continue
		}
		var next []byte
		if i+1 < len(blocks) {
			next = userKey(blocks[i+1].first)
		}
		if err := t.repairBlock(b, next, f); err != nil {
			return err
		}
	}
	return nil
}

// userKey returns key without its version suffix.
func userKey(key []byte) []byte { return key[:len(key)-versionBytes] }

// blockHandle holds a block's byte range in the table file, and its first key.
type blockHandle struct {
	from, to int
	first    []byte
}

// parseIndex returns the blocks that a table's index lists. The index must be intact.
func parseIndex(index []byte) []blockHandle {
	list := fb.GetRootAsTableIndex(index, 0)
	blocks := make([]blockHandle, list.OffsetsLength())
	for i := range blocks {
		var b fb.BlockOffset
		list.Offsets(&b, i)
		blocks[i] = blockHandle{from: int(b.Offset()), to: int(b.Offset() + b.Len()), first: b.KeyBytes()}
	}
	return blocks
}

// repairBlock corrects a single-bit error in a block, or else rebuilds the block from its intact entries and
// records its key range as lost. next is the first key of the following block, or nil if there is none.
func (t tableFile) repairBlock(b blockHandle, next []byte, f *checkResult) error {
	old := t.data[b.from:b.to]
	if bit, ok := findFlippedBit(old); ok {
		f.repaired++
		return t.writeAt(b.from+bit/8, []byte{old[bit/8] ^ 1<<(bit%8)})
	}
	entries := salvageEntries(old, b.first)
	if next == nil && len(entries) > 0 {
		next = append(bytes.Clone(entries[len(entries)-1].userKey()), 0)
	}
	lost := engine.Range{From: bytes.Clone(userKey(b.first)), To: bytes.Clone(next)}
	block := rebuildBlock(len(old), entries, b.first)
	if block == nil || keys.Irreplaceable(lost) {
		return fmt.Errorf("%w: %s at byte %d", engine.ErrCorrupt, t.path, b.from)
	}
	f.lost = append(f.lost, lost)
	return t.writeAt(b.from, block)
}

func (t tableFile) writeAt(at int, b []byte) error {
	file, err := os.OpenFile(t.path, os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	_, err = file.WriteAt(b, int64(at))
	return errors.Join(err, file.Sync(), file.Close())
}

// loadIndex returns the table's index. It first corrects a single-bit error in the index, its length or its
// trailer.
func (t tableFile) loadIndex(f *checkResult) ([]byte, error) {
	if at, ok := intactIndex(t.data); ok {
		return at, nil
	}
	for n := range maxChecksumLen + 1 {
		bit, ok := findFlippedBitInIndex(t.data, len(t.data)-4-n-4)
		if !ok {
			continue
		}
		f.repaired++
		if err := t.writeAt(bit/8, []byte{t.data[bit/8] ^ 1<<(bit%8)}); err != nil {
			return nil, err
		}
		if at, ok := intactIndex(t.data); ok {
			return at, nil
		}
	}
	return nil, fmt.Errorf("%w: the index of %s", engine.ErrCorrupt, t.path)
}

// intactIndex returns a table's index, and reports whether the index matches its checksum.
func intactIndex(table []byte) ([]byte, bool) {
	if len(table) < 8 {
		return nil, false
	}
	end := len(table) - 4 - int(binary.BigEndian.Uint32(table[len(table)-4:])) - 4
	if end < 0 || end < len(table)-4-maxChecksumLen-4 {
		return nil, false
	}
	length := int(binary.BigEndian.Uint32(table[end:]))
	if length > end {
		return nil, false
	}
	index := table[end-length : end]
	return index, matchesTrailer(index, table[end+4:])
}

// findFlippedBitInIndex returns the position of a single flipped bit in a table's index, the index's length
// or its trailer. It assumes that the index ends at offset end.
func findFlippedBitInIndex(table []byte, end int) (bit int, ok bool) {
	if end < 0 {
		return 0, false
	}
	length, trailer := binary.BigEndian.Uint32(table[end:]), table[end+4:]
	if from := end - int(length); from >= 0 {
		if bit, ok := findFlippedBit(slices.Concat(table[from:end], trailer)); ok && bit < int(length)*8 {
			return from*8 + bit, true
		} else if ok {
			return (from+4)*8 + bit, true
		}
	}
	for i := range 32 {
		if from := end - int(length^1<<i); from >= 0 && matchesTrailer(table[from:end], trailer) {
			return (end+3-i/8)*8 + i%8, true
		}
	}
	return 0, false
}
