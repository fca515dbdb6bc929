package badgerengine

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"io"
	"math/bits"
	"os"
	"slices"
	"sort"

	"github.com/dgraph-io/badger/v4/fb"
	"github.com/dgraph-io/badger/v4/y"

	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/internal/fileio"
)

// A blockIndex is a compact, immutable copy of a table's index and Bloom filter. Unlike the original, it cannot be
// evicted from memory or damaged by the disk.
type blockIndex struct {
	fileSize   int
	maxVersion uint64
	filter     y.Filter // empty if any key may be in the table
	offsets    []uint32 // where each block begins, and where the last one ends
	stride     int      // number of blocks for each entry of firstKeys
	firstKeys  keyList  // without their versions
}

// readBlockIndex reads and verifies the index of a table.
func readBlockIndex(path string) (*blockIndex, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close() //nolint:errcheck // only read from
	info, err := f.Stat()
	if err != nil {
		return nil, err
	}
	// The index takes about 2% of a table, unless the keys are long.
	for length := info.Size()/32 + 1; ; length *= 2 {
		tail := make([]byte, min(length, info.Size()))
		if _, err := f.ReadAt(tail, info.Size()-int64(len(tail))); err != nil {
			return nil, err
		}
		if index, intact := intactIndex(tail); intact {
			return newBlockIndex(index, int(info.Size())), nil
		}
		if length >= info.Size() {
			return nil, fmt.Errorf("%w: the index of %s", engine.ErrCorrupt, path)
		}
	}
}

func newBlockIndex(index []byte, fileSize int) *blockIndex {
	root, blocks := fb.GetRootAsTableIndex(index, 0), parseIndex(index)
	offsets, firstKeys := make([]uint32, len(blocks)+1), make([][]byte, len(blocks))
	for i, b := range blocks {
		offsets[i+1], firstKeys[i] = uint32(b.to), userKey(b.first)
	}
	return &blockIndex{
		fileSize: fileSize, maxVersion: root.MaxVersion(), filter: bytes.Clone(root.BloomFilterBytes()),
		offsets: offsets, stride: 1, firstKeys: newKeyList(firstKeys),
	}
}

func (x *blockIndex) memoryBytes() int {
	return len(x.filter) + 4*len(x.offsets) + len(x.firstKeys.data) + 4*len(x.firstKeys.restarts)
}

// withStride returns a copy that has one key for stride blocks, which must be a multiple of x.stride.
func (x *blockIndex) withStride(stride int) *blockIndex {
	thinned := *x
	if stride != x.stride {
		thinned.stride, thinned.firstKeys = stride, x.firstKeys.keepEvery(stride/x.stride)
	}
	return &thinned
}

// findBlocks returns the blocks [first, end) that may hold versions of key.
func (x *blockIndex) findBlocks(key []byte) (first, end int) {
	below, upTo := x.firstKeys.countUpTo(key)
	return max(0, below-1) * x.stride, min(upTo*x.stride, len(x.offsets)-1)
}

// offsetsIn returns the offsets of the blocks that may hold keys in r, and the end of the last one.
func (x *blockIndex) offsetsIn(r engine.Range) []uint32 {
	first, _ := x.findBlocks(r.From)
	if r.To == nil {
		return x.offsets[first:]
	}
	_, end := x.findBlocks(r.To)
	return x.offsets[first : max(first, end)+1]
}

// verifyFile compares the whole table with its checksums, without filling the page cache.
func (x *blockIndex) verifyFile(path string) error {
	return fileio.ReadUncached(path, func(file io.Reader) error {
		var part []byte
		for i, from := range x.offsets {
			isIndex, to := i == len(x.offsets)-1, x.fileSize
			if !isIndex {
				to = int(x.offsets[i+1])
			}
			part = slices.Grow(part[:0], to-int(from))[:to-int(from)]
			if _, err := io.ReadFull(file, part); err != nil {
				return err
			}
			if !isIndex && !isIntact(part) {
				return engine.ErrCorrupt
			}
		}
		if _, intact := intactIndex(part); !intact {
			return engine.ErrCorrupt
		}
		return nil
	})
}

// A keyList holds sorted keys. Neighboring keys often differ in an early byte, the leaf, and then agree in their bucket and
// most of their name. So a key is stored as its length and, for every eight bytes, a mask of those that differ from the
// previous key's, followed by these bytes.
type keyList struct {
	data     []byte
	restarts []uint32 // offsets of the keys that are stored whole, for a binary search
}

const keysPerRestart = 16

func newKeyList(sorted [][]byte) (l keyList) {
	var previous []byte
	for i, key := range sorted {
		if i%keysPerRestart == 0 {
			l.restarts, previous = append(l.restarts, uint32(len(l.data))), nil
		}
		l.data = binary.AppendUvarint(l.data, uint64(len(key)))
		mask := 0
		for j, b := range key {
			if j%8 == 0 {
				mask, l.data = len(l.data), append(l.data, 0)
			}
			if j >= len(previous) || b != previous[j] {
				l.data[mask] |= 1 << (j % 8)
				l.data = append(l.data, b)
			}
		}
		previous = key
	}
	l.data = bytes.Clone(l.data) // free the spare capacity
	return l
}

// decodeKey returns the key at an offset, and the offset of the next one. It overwrites the previous key.
func (l keyList) decodeKey(previous []byte, at int) (key []byte, next int) {
	length, size := binary.Uvarint(l.data[at:])
	key, next = slices.Grow(previous, max(0, int(length)-len(previous)))[:length], at+size
	for start := 0; start < len(key); start += 8 {
		mask := l.data[next]
		for next++; mask != 0; next, mask = next+1, mask&(mask-1) {
			key[start+bits.TrailingZeros8(mask)] = l.data[next]
		}
	}
	return key, next
}

// countUpTo returns how many keys are less than key, and how many are less or equal.
func (l keyList) countUpTo(key []byte) (below, upTo int) {
	scratch := make([]byte, 0, 128)
	restart := sort.Search(len(l.restarts)-1, func(i int) bool {
		first, _ := l.decodeKey(scratch, int(l.restarts[i+1]))
		return bytes.Compare(first, key) >= 0
	})
	below, upTo = restart*keysPerRestart, restart*keysPerRestart
	for current, at := scratch, int(l.restarts[restart]); at < len(l.data); upTo++ {
		current, at = l.decodeKey(current, at)
		order := bytes.Compare(current, key)
		if order > 0 {
			break
		}
		if order < 0 {
			below++
		}
	}
	return below, upTo
}

// keepEvery returns a list of the first key and every nth after it.
func (l keyList) keepEvery(n int) keyList {
	var kept [][]byte
	var key []byte
	for i, at := 0, 0; at < len(l.data); i++ {
		if key, at = l.decodeKey(key, at); i%n == 0 {
			kept = append(kept, bytes.Clone(key))
		}
	}
	return newKeyList(kept)
}
