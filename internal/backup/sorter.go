package backup

import (
	"cmp"
	"container/heap"
	"encoding/binary"
	"slices"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
)

// Spill moves a block of bytes out of memory, and returns a function that reads it back. It must not keep the block itself.
type Spill func(block []byte) LoadBlock

// LoadBlock returns the bytes that were passed to a [Spill].
type LoadBlock func() ([]byte, error)

const (
	// sortBytes limits the entries that a sorter keeps in memory. A span of the usual size fits, and so is never spilled.
	sortBytes = 4 << 20
	// entryBytes is about the memory that an entry and its outline take, without the key.
	entryBytes = 200
	// blockBytes is small, because a merge holds one block of every run.
	blockBytes = 16 << 10
)

// numberedEntry is an entry and its position, from 1, in the order in which entries were added.
type numberedEntry struct {
	Entry

	position uint64
}

func compareNumbered(a, b numberedEntry) int {
	return cmp.Or(a.Key.Compare(b.Key), cmp.Compare(a.position, b.position))
}

// sorter is an external merge sort of index entries, by key and then by position.
type sorter struct {
	spill    Spill
	count    uint64
	buffer   []numberedEntry
	buffered int
	runs     [][]LoadBlock // each run is sorted
	last     kv.Key        // the end of the last run
	err      error         // set if a block could not be read, which ends an iteration early
}

func (s *sorter) addEntry(e Entry) {
	s.count++
	s.buffer = append(s.buffer, numberedEntry{e, s.count})
	if s.buffered += entryBytes + e.Key.Size(); s.buffered >= sortBytes {
		s.spillBuffer()
	}
}

func (s *sorter) spillBuffer() {
	if len(s.buffer) == 0 {
		return
	}
	slices.SortFunc(s.buffer, compareNumbered)
	if len(s.runs) == 0 || s.buffer[0].Key.Compare(s.last) < 0 { // sorted input, such as an index file, stays one run
		s.runs = append(s.runs, nil)
	}
	run := &s.runs[len(s.runs)-1]
	var block []byte
	var outlines outlineCodec
	for i, e := range s.buffer {
		block = binary.BigEndian.AppendUint64(kv.AppendKey(block, e.Key), e.Digest)
		block = binary.AppendUvarint(binary.AppendVarint(block, int64(e.Pack)), e.position)
		if block = outlines.appendOutline(block, e.Outline); len(block) >= blockBytes || i == len(s.buffer)-1 {
			*run = append(*run, s.spill(block))
			block, outlines, s.last = block[:0], outlineCodec{}, e.Key
		}
	}
	s.buffer, s.buffered = s.buffer[:0], 0
}

// yieldSorted is an iterator over all entries. More may be added between two iterations.
func (s *sorter) yieldSorted(yield func(numberedEntry) bool) {
	if len(s.runs) == 0 {
		slices.SortFunc(s.buffer, compareNumbered)
		slices.Values(s.buffer)(yield)
		return
	}
	s.spillBuffer()
	s.buffer = nil
	var open runHeap
	for _, run := range s.runs {
		if c := (&runCursor{blocks: run}); s.advanceCursor(c) {
			heap.Push(&open, c)
		}
	}
	for len(open) > 0 && s.err == nil && yield(open[0].entry) {
		if s.advanceCursor(open[0]) {
			heap.Fix(&open, 0)
		} else {
			heap.Pop(&open)
		}
	}
}

type runCursor struct {
	entry    numberedEntry
	block    wire.Reader
	outlines outlineCodec
	blocks   []LoadBlock
}

// advanceCursor reads the next entry of a run, and reports whether there was one.
func (s *sorter) advanceCursor(c *runCursor) bool {
	if c.block.Len() == 0 {
		if len(c.blocks) == 0 {
			return false
		}
		data, err := c.blocks[0]()
		*c, s.err = runCursor{block: *wire.NewReader(data), blocks: c.blocks[1:]}, cmp.Or(s.err, err)
	}
	rd := &c.block
	c.entry = numberedEntry{Entry{Key: kv.ReadKey(rd), Digest: rd.Uint64(), Pack: int(rd.Varint())}, rd.Uvarint()}
	c.entry.Outline = c.outlines.readOutline(rd)
	s.err = cmp.Or(s.err, rd.Err())
	return s.err == nil
}

// runHeap implements [heap.Interface].
type runHeap []*runCursor

func (h *runHeap) Len() int           { return len(*h) }
func (h *runHeap) Less(i, j int) bool { return compareNumbered((*h)[i].entry, (*h)[j].entry) < 0 }
func (h *runHeap) Swap(i, j int)      { (*h)[i], (*h)[j] = (*h)[j], (*h)[i] }

func (h *runHeap) Push(x any) {
	if c, ok := x.(*runCursor); ok {
		*h = append(*h, c)
	}
}

func (h *runHeap) Pop() any {
	last := (*h)[len(*h)-1]
	*h = (*h)[:len(*h)-1]
	return last
}
