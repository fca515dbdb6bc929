package chunklist

import (
	"bytes"
	"math"
	"slices"
)

// End identifies one of the two ends of a list. It also serves as a direction.
type End bool

// Front and Back are the two ends of a list.
const (
	Front End = false
	Back  End = true
)

// List is an in-memory view of a stored list, which a command reads and changes. It is not safe for
// concurrent use. Callers must not modify the elements that they pass in or receive.
type List struct {
	head

	read      func(numbers []uint64) ([][]byte, error)
	chunks    map[uint64][][]byte // the chunks that were read or created, by number
	changed   map[uint64]bool
	readAhead int // number of chunks that the last read fetched; each read fetches more
}

// A list is stored as one head record and any number of chunk records. The head record holds the metadata and
// a few elements from each end of the list. The list thus consists of three kinds of parts, in this order:
// the head's front elements, the chunks, and the head's back elements. Chunks are identified by their
// numbers, and the two other parts by these constants.
const (
	frontPart    = 0
	initialChunk = 1 << 63 // number of the first chunk created; leaves room for chunks on both sides
	backPart     = math.MaxUint64
)

// Open returns the list with the given head record. A nil head opens an empty list. The function read must
// return the records of the requested chunks, with nil for each missing chunk.
func Open(head []byte, read func(numbers []uint64) ([][]byte, error)) (*List, error) {
	h, err := decodeHead(head)
	return &List{head: h, read: read, chunks: map[uint64][][]byte{}, changed: map[uint64]bool{}}, err
}

// Len returns the number of elements.
func (c *List) Len() int { return c.length }

// HasDeadChunks reports whether the list has emptied chunks whose records a later change must still remove.
func (c *List) HasDeadChunks() bool { return len(c.dead) > 0 }

// Chunks returns the number of chunks.
func (c *List) Chunks() int { return c.runs.chunkCount() }

// outermostPart returns frontPart for the front of the list, and backPart for the back.
func outermostPart(end End) uint64 {
	if end == Back {
		return backPart
	}
	return frontPart
}

// nextPart returns the number of the neighboring part in the given direction. The order of parts is
// frontPart, the chunks, backPart. ok is false at the end of the list.
func (c *List) nextPart(at uint64, to End) (next uint64, ok bool) {
	if to == Front {
		return c.previousPart(at)
	}
	if at == backPart {
		return 0, false
	}
	for _, r := range c.runs {
		if at < r.end-1 {
			return max(at+1, r.first), true
		}
	}
	return backPart, true
}

func (c *List) previousPart(at uint64) (uint64, bool) {
	if at == frontPart {
		return 0, false
	}
	for _, r := range slices.Backward(c.runs) {
		if at > r.first {
			return min(at, r.end) - 1, true
		}
	}
	return frontPart, true
}

// readPart returns the elements of a chunk, or of frontPart or backPart, except those that were popped. When
// it has to load a chunk, it also prefetches the following chunks in the given direction. The prefetch grows
// with each load.
func (c *List) readPart(at uint64, to End) ([][]byte, error) {
	switch at {
	case frontPart:
		return c.front, nil
	case backPart:
		return c.back, nil
	}
	all, known := c.chunks[at]
	if !known {
		if err := c.loadChunks(at, to); err != nil {
			return nil, err
		}
		all = c.chunks[at]
	}
	if at == c.firstChunk() {
		all = all[min(c.poppedFront, len(all)):]
	}
	if at == c.lastChunk() {
		all = all[:max(0, len(all)-c.poppedBack)]
	}
	return all, nil
}

// maxReadAhead limits the number of chunks in one read.
const maxReadAhead = 256

func (c *List) loadChunks(at uint64, to End) error {
	c.readAhead = max(1, min(4*c.readAhead, maxReadAhead))
	numbers := make([]uint64, 0, c.readAhead)
	for more := true; more && at != frontPart && at != backPart && len(numbers) < c.readAhead; at, more = c.nextPart(at, to) {
		if _, known := c.chunks[at]; !known {
			numbers = append(numbers, at)
		}
	}
	got, err := c.read(numbers)
	if err != nil {
		return err
	}
	for i, b := range got {
		if c.dead.indexOf(numbers[i]) >= 0 { // ignore the stale record of a chunk that was emptied but not yet removed
			b = nil
		}
		if c.chunks[numbers[i]], err = decodeChunk(b); err != nil {
			return err
		}
	}
	return nil
}

// setPart replaces the elements of a part: a chunk, or one end of the list in the head record. A chunk that
// becomes empty is removed.
func (c *List) setPart(at uint64, elements [][]byte) {
	switch at {
	case frontPart:
		c.front = elements
		return
	case backPart:
		c.back = elements
		return
	}
	c.resetPopped(at)
	c.chunks[at], c.changed[at] = elements, true
	if len(elements) > 0 {
		c.runs = c.runs.withChunk(at)
	} else {
		c.runs = c.runs.withoutChunk(at).mergeDownTo(maxRuns)
	}
}

// resetPopped clears the count of elements popped from a chunk, because the chunk is being replaced or
// removed.
func (c *List) resetPopped(at uint64) {
	if at == c.firstChunk() {
		c.poppedFront = 0
	}
	if at == c.lastChunk() {
		c.poppedBack = 0
	}
}

// Push adds the elements at the given end, one at a time, so the last element becomes the outermost.
func (c *List) Push(end End, elements ...[]byte) error {
	c.length += len(elements)
	if end == Back {
		c.back = append(c.back, elements...)
	} else {
		elements = slices.Clone(elements)
		slices.Reverse(elements)
		c.front = append(elements, c.front...)
	}
	return c.shrinkHead()
}

// Pop removes up to n elements from the given end, and returns them with the outermost first.
func (c *List) Pop(end End, n int) (popped [][]byte, err error) {
	from := outermostPart(end)
	for n = min(n, c.length); n > 0; {
		all, err := c.readPart(from, !end)
		if err != nil {
			return nil, err
		}
		k := min(n, len(all))
		if end == Back {
			for _, e := range slices.Backward(all[len(all)-k:]) {
				popped = append(popped, e)
			}
			all = all[:len(all)-k]
		} else {
			popped, all = append(popped, all[:k]...), all[k:]
		}
		at := from
		var more bool
		from, more = c.nextPart(from, !end)
		c.shortenPart(at, end, k, all)
		// After the last part, stop popping and recount the length. The stored length is too high if a disk
		// has lost chunks.
		if n, c.length = n-k, c.length-k; !more {
			n, c.length = 0, len(c.front)+len(c.back)
		}
	}
	return popped, nil
}

// shortenPart removes n elements from one end of the list. All n must be in the given part, and rest must
// hold that part's remaining elements. To save a write, a chunk is not rewritten until it is empty. The
// list's head record counts the removed elements instead.
func (c *List) shortenPart(at uint64, end End, n int, rest [][]byte) {
	switch {
	case at == frontPart || at == backPart || len(rest) == 0:
		c.setPart(at, rest)
	case end == Back:
		c.poppedBack += n
	default:
		c.poppedFront += n
	}
}

// shrinkHead moves elements from the list's head record into chunks if that record holds too many elements or
// bytes.
func (c *List) shrinkHead() error {
	if len(c.front) >= chunkElements {
		if err := c.spillHead(Front); err != nil {
			return err
		}
	}
	if len(c.back) >= chunkElements {
		if err := c.spillHead(Back); err != nil {
			return err
		}
	}
	for {
		front, back := sizeOf(c.front), sizeOf(c.back)
		if front+back <= chunkBytes {
			return nil
		}
		if err := c.spillHead(back >= front); err != nil {
			return err
		}
	}
}

// spillHead moves the elements at the given end from the list's head record into new chunks. If the outermost
// chunk is partly popped, it is rewritten together with these elements.
func (c *List) spillHead(end End) error {
	at, elements, popped := c.lastChunk(), c.back, c.poppedBack
	if end == Front {
		at, elements, popped = c.firstChunk(), c.front, c.poppedFront
	}
	switch {
	case len(c.runs) == 0:
		at = initialChunk
	case popped == 0:
		at = adjacentChunk(at, end)
	default:
		left, err := c.readPart(at, end)
		if err != nil {
			return err
		}
		if end == Back {
			elements = slices.Concat(left, elements)
		} else {
			elements = slices.Concat(elements, left)
		}
	}
	pieces := splitIntoChunks(elements, end)
	var keep [][]byte // elements left over after the full chunks; they stay in the head record
	if last := len(pieces) - 1; last > 0 && sizeOf(pieces[last]) <= chunkBytes {
		keep, pieces = pieces[last], pieces[:last]
	}
	for _, p := range pieces {
		c.setPart(at, p)
		at = adjacentChunk(at, end)
	}
	c.setPart(outermostPart(end), keep)
	return nil
}

func adjacentChunk(at uint64, to End) uint64 {
	if to == Back {
		return at + 1
	}
	return at - 1
}

// An insertion in the middle of a list may grow a chunk up to these limits. Beyond them, the chunk passes
// elements on to the next chunk.
const (
	maxChunkElements = 2 * chunkElements
	maxChunkBytes    = 32 << 10
)

// Each calls visit for the elements from index i on, in the given direction, until visit returns false.
func (c *List) Each(i int, to End, visit func(i int, element []byte) bool) error {
	part, offset, err := c.locateIndex(i)
	if err != nil {
		return err
	}
	by := 1
	if to == Front {
		offset, by = offset+1, -1
	}
	return c.EachFrom(Position{part, offset}, to, func(_ Position, element []byte) bool {
		i += by
		return visit(i-by, element)
	})
}

// Range returns the elements in the half-open index range [first, end).
func (c *List) Range(first, end int) (all [][]byte, err error) {
	if first >= end {
		return nil, nil
	}
	err = c.Each(first, Back, func(i int, element []byte) bool {
		all = append(all, element)
		return i+1 < end
	})
	return all, err
}

// locateIndex returns the part (a chunk, or one end in the head record) that contains the i-th element, and
// the element's offset in it. It walks the list from the nearer end.
func (c *List) locateIndex(i int) (at uint64, offset int, err error) {
	to, before := Back, 0 // "before" is the index of the current part's first element
	at = frontPart
	if i >= c.length/2 {
		to, at, before = Front, backPart, c.length
	}
	for more := true; more; at, more = c.nextPart(at, to) {
		all, err := c.readPart(at, to)
		switch {
		case err != nil:
			return 0, 0, err
		case to == Front:
			if before -= len(all); i >= before {
				return at, i - before, nil
			}
		case i < before+len(all):
			return at, i - before, nil
		default:
			before += len(all)
		}
	}
	return 0, 0, errShort
}

// Set replaces the i-th element.
func (c *List) Set(i int, element []byte) error { return c.spliceAt(i, 1, element) }

// Insert inserts an element before the i-th element, which must exist.
func (c *List) Insert(i int, element []byte) error { return c.spliceAt(i, 0, element) }

func (c *List) spliceAt(i, n int, element []byte) error {
	at, offset, err := c.locateIndex(i)
	if err != nil {
		return err
	}
	return c.Splice(Position{at, offset}, n, element)
}

// spillOverflow moves the excess elements of an oversized chunk to its successor, and repeats this while the
// successor is oversized too.
func (c *List) spillOverflow(at uint64) error {
	for at != frontPart && at != backPart {
		all, err := c.readPart(at, Back)
		if err != nil {
			return err
		}
		if len(all) == 1 || len(all) <= maxChunkElements && sizeOf(all) <= maxChunkBytes {
			return nil
		}
		stays := len(splitIntoChunks(all, Back)[0])
		next, _ := c.nextPart(at, Back)
		follow, err := c.readPart(next, Back)
		if err != nil {
			return err
		}
		follow = slices.Concat(all[stays:], follow)
		c.setPart(at, all[:stays])
		c.setPart(next, follow)
		at = next
	}
	return c.shrinkHead()
}

// Remove removes up to limit elements that equal element, starting from the given end. It returns the number
// of elements removed.
func (c *List) Remove(from End, element []byte, limit int) (removed int, err error) {
	at := outermostPart(from)
	for more := true; more && removed < limit; {
		all, err := c.readPart(at, !from)
		if err != nil {
			return removed, err
		}
		here := at
		at, more = c.nextPart(at, !from)
		if left := removeEqual(all, from, element, limit-removed); len(left) < len(all) {
			removed, c.length = removed+len(all)-len(left), c.length-len(all)+len(left)
			c.setPart(here, left)
		}
	}
	return removed, nil
}

// removeEqual returns a copy of all from which up to limit occurrences of element are removed, starting from
// the given end. If element does not occur, it returns all itself.
func removeEqual(all [][]byte, from End, element []byte, limit int) [][]byte {
	if !slices.ContainsFunc(all, func(e []byte) bool { return bytes.Equal(e, element) }) {
		return all
	}
	all = slices.Clone(all)
	if from == Back {
		slices.Reverse(all)
	}
	all = slices.DeleteFunc(all, func(e []byte) bool {
		remove := limit > 0 && bytes.Equal(e, element)
		if remove {
			limit--
		}
		return remove
	})
	if from == Back {
		slices.Reverse(all)
	}
	return all
}

// Clear removes all elements. The chunks are dropped without being read.
func (c *List) Clear() error {
	for at := outermostPart(Back); at != frontPart; {
		here := at
		at, _ = c.nextPart(at, Front)
		c.setPart(here, nil)
	}
	all, err := c.readPart(frontPart, Back)
	if err != nil {
		return err
	}
	c.shortenPart(frontPart, Back, len(all), all[:0])
	c.length = 0
	return nil
}
