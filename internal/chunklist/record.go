package chunklist

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"github.com/starling-kv/starling/internal/base/wire"
)

// These constants define the record format and its limits. A list's chunks and head record normally stay
// below 4 KiB, the size up to which the store keeps a value inline.
const (
	chunkElements      = 64      // maximum elements in a new chunk, and at each end of the list that the head record holds
	chunkBytes         = 3 << 10 // maximum bytes in a new chunk or head record; a larger element gets its own chunk
	maxRuns            = 32
	maxDecodedElements = 1 << 20 // limit on the number of elements when decoding a record
	maxDecodedBytes    = 1 << 28
	version            = 1
)

// HeadName is the name under which a list's head record, which holds its metadata and both ends, is stored.
const HeadName = "head"

// head is the decoded head record, which holds everything about a list except its chunks.
type head struct {
	// Note is opaque metadata that the caller stores with the list. An empty list keeps its head record as
	// long as it has a note.
	Note []byte

	length                  int
	runs                    runs // numbers of the list's chunks
	dead                    runs // numbers of emptied chunks whose records must still be removed; see [List.Changes]
	poppedFront, poppedBack int  // elements popped from the front of the first chunk, and from the back of the last
	front, back             [][]byte
}

// firstChunk returns the number of the first chunk, or 0 if there are no chunks.
func (h *head) firstChunk() uint64 {
	if len(h.runs) == 0 {
		return 0
	}
	return h.runs[0].first
}

// lastChunk returns the number of the last chunk, or 0 if there are no chunks.
func (h *head) lastChunk() uint64 {
	if len(h.runs) == 0 {
		return 0
	}
	return h.runs[len(h.runs)-1].end - 1
}

// splitIntoChunks splits elements into pieces that each fit into a chunk. For Back it starts with the first
// element, and for Front with the last. The final piece holds the remainder, and can be smaller.
func splitIntoChunks(elements [][]byte, to End) (parts [][][]byte) {
	for len(elements) > 0 {
		n, size := 0, 0
		for n < min(len(elements), chunkElements) {
			next := elements[n]
			if to == Front {
				next = elements[len(elements)-1-n]
			}
			if size += sizeOf([][]byte{next}); n > 0 && size > chunkBytes {
				break
			}
			n++
		}
		if to == Front {
			inner := len(elements) - n
			parts, elements = append(parts, elements[inner:]), elements[:inner:inner]
		} else {
			parts, elements = append(parts, elements[:n:n]), elements[n:]
		}
	}
	return parts
}

// sizeOf returns the approximate encoded size of elements.
func sizeOf(elements [][]byte) (n int) {
	for _, e := range elements {
		n += len(e) + 2
	}
	return n
}

func appendElements(dst []byte, elements [][]byte) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(elements)))
	for _, e := range elements {
		dst = wire.AppendBytes(dst, e)
	}
	return dst
}

func readElements(rd *wire.Reader) [][]byte {
	all := make([][]byte, rd.Count(1, maxDecodedElements))
	for i := range all {
		all[i] = rd.Bytes(maxDecodedBytes)
	}
	return all
}

func (h *head) encode() []byte {
	b := make([]byte, 0, 64+len(h.Note)+16*len(h.runs)+sizeOf(h.front)+sizeOf(h.back))
	b = binary.AppendUvarint(append(b, version), uint64(h.length))
	b = binary.AppendUvarint(binary.AppendUvarint(b, uint64(h.poppedFront)), uint64(h.poppedBack))
	b = h.dead.appendTo(h.runs.appendTo(b))
	return wire.AppendBytes(appendElements(appendElements(b, h.front), h.back), h.Note)
}

var (
	errVersion = errors.New("the list or stream was written by a newer release: upgrade this node")
	errShort   = errors.New("the list or stream is damaged: it has fewer elements than its head record says")
)

func decodeHead(b []byte) (h head, err error) {
	if len(b) == 0 {
		return h, nil
	}
	rd := wire.NewReader(b)
	if rd.Byte() != version {
		return h, errVersion
	}
	h.length, h.poppedFront, h.poppedBack = int(rd.Uvarint()), int(rd.Uvarint()), int(rd.Uvarint())
	h.runs, h.dead = readRuns(rd), readRuns(rd)
	h.front, h.back, h.Note = readElements(rd), readElements(rd), rd.Bytes(maxDecodedBytes)
	if err = rd.Close(); err != nil {
		return head{}, fmt.Errorf("decode the head of a list or stream: %w", err)
	}
	return h, nil
}

// Length returns the number of elements in a list, given only its head record.
func Length(head []byte) int {
	rd := wire.NewReader(head)
	if rd.Byte() != version {
		return 0
	}
	return int(rd.Uvarint())
}

func decodeChunk(b []byte) ([][]byte, error) {
	if len(b) == 0 {
		return nil, nil
	}
	rd := wire.NewReader(b)
	all := readElements(rd)
	if err := rd.Close(); err != nil {
		return nil, fmt.Errorf("decode a chunk of a list or stream: %w", err)
	}
	return all, nil
}

// MaxRemovedChunks is the maximum number of chunk records that one call of [List.Changes] removes.
const MaxRemovedChunks = 900

// Record is a changed record of a list: a chunk, or the head record with the list's metadata. If Data is nil,
// the record must be removed.
type Record struct {
	Number uint64 // the chunk's number, or 0 for the list's head record
	Data   []byte
}

// Changes returns the changed records, which the caller must store atomically.
//
// One call deletes the records of at most [MaxRemovedChunks] emptied chunks, and leaves the others to later
// calls. An empty list ends up with no records at all, unless its Note field is set.
func (c *List) Changes() []Record {
	c.reopenGaps()
	all := make([]Record, 1, 1+len(c.changed))
	for at := range c.changed {
		if elements := c.chunks[at]; len(elements) > 0 {
			all = append(all, Record{Number: at, Data: appendElements(nil, elements)})
			c.dead = c.dead.withoutChunk(at)
		} else {
			c.dead = c.dead.withChunk(at)
		}
	}
	for range MaxRemovedChunks {
		if len(c.dead) == 0 {
			break
		}
		at := c.dead[0].first
		all, c.dead = append(all, Record{Number: at}), c.dead.withoutChunk(at)
	}
	if c.length > 0 || len(c.dead) > 0 || len(c.Note) > 0 {
		all[0].Data = c.encode()
	}
	slices.SortFunc(all, func(a, b Record) int {
		if a.Number < b.Number {
			return -1
		}
		return 1
	})
	return all
}

// reopenGaps removes the chunks that were found to be empty from c.runs, so that later readers skip them.
// This restores the gaps that were lost when two ranges of chunk numbers were joined.
func (c *List) reopenGaps() {
	var empty []uint64
	for at, elements := range c.chunks {
		if len(elements) == 0 {
			empty = append(empty, at)
		}
	}
	slices.Sort(empty)
	for _, at := range empty {
		c.resetPopped(at)
		c.runs = c.runs.withoutChunk(at)
	}
	c.runs = c.runs.mergeDownTo(maxRuns)
}

// run is a half-open range [first, end) of chunk numbers.
type run struct{ first, end uint64 }

// runs is a set of chunk numbers, stored as ranges in ascending order.
type runs []run

// withChunk returns rs with the given chunk number added. It may modify rs.
func (rs runs) withChunk(at uint64) runs {
	i, adjacent := slices.BinarySearchFunc(rs, at, func(r run, at uint64) int {
		switch {
		case r.end < at:
			return -1
		case r.first > at+1:
			return 1
		}
		return 0
	})
	if !adjacent {
		return slices.Insert(rs, i, run{at, at + 1})
	}
	r := &rs[i]
	r.first, r.end = min(r.first, at), max(r.end, at+1)
	if i+1 < len(rs) && rs[i+1].first == r.end {
		r.end = rs[i+1].end
		rs = slices.Delete(rs, i+1, i+2)
	}
	return rs
}

// indexOf returns the index of the range that contains the given chunk number, or -1.
func (rs runs) indexOf(at uint64) int {
	return slices.IndexFunc(rs, func(r run) bool { return r.first <= at && at < r.end })
}

// withoutChunk returns rs with the given chunk number removed. It may modify rs.
func (rs runs) withoutChunk(at uint64) runs {
	i := rs.indexOf(at)
	if i < 0 {
		return rs
	}
	r := rs[i]
	left := slices.DeleteFunc([]run{{r.first, at}, {at + 1, r.end}}, func(r run) bool { return r.first == r.end })
	return slices.Replace(rs, i, i+1, left...)
}

// mergeDownTo repeatedly merges the two closest ranges of chunk numbers until at most limit ranges remain.
// The numbers in the gap between two merged ranges then count as empty chunks.
func (rs runs) mergeDownTo(limit int) runs {
	for len(rs) > limit {
		nearest := 1
		for i := range rs[1:] {
			if rs.gapBefore(i+1) < rs.gapBefore(nearest) {
				nearest = i + 1
			}
		}
		rs[nearest-1].end = rs[nearest].end
		rs = slices.Delete(rs, nearest, nearest+1)
	}
	return rs
}

// gapBefore returns how many chunk numbers are unused between the i-th range and the previous one.
func (rs runs) gapBefore(i int) uint64 { return rs[i].first - rs[i-1].end }

func (rs runs) appendTo(dst []byte) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(rs)))
	for _, r := range rs {
		dst = binary.AppendUvarint(binary.BigEndian.AppendUint64(dst, r.first), r.end-r.first)
	}
	return dst
}

// readRuns rejects ranges that are empty or out of order, because a walk through the list would never end.
func readRuns(rd *wire.Reader) (rs runs) {
	lowest := uint64(frontPart + 1)
	for range rd.Count(9, maxDecodedElements) {
		r := run{first: rd.Uint64()}
		r.end = r.first + rd.Uvarint()
		rd.RejectIf(r.first < lowest || r.end <= r.first)
		rs, lowest = append(rs, r), r.end
	}
	return rs
}

// chunkCount returns the total number of chunks in all ranges.
func (rs runs) chunkCount() (n int) {
	for _, r := range rs {
		n += int(r.end - r.first)
	}
	return n
}

// nthChunk converts a position among the chunks, counted from 0, to that chunk's number. Past the last chunk
// it returns backPart, the part that follows all chunks.
func (rs runs) nthChunk(i int) uint64 {
	for _, r := range rs {
		if n := int(r.end - r.first); i >= n {
			i -= n
			continue
		}
		return r.first + uint64(i)
	}
	return backPart
}
