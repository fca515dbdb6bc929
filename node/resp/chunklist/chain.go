package chunklist

import (
	"math"
	"slices"
)

// End is one of the two ends of a chain.
type End bool

// The ends.
const (
	Front End = false
	Back  End = true
)

// List is a row of elements while a program reads and changes it. It is for one goroutine. Nobody
// may write to the elements that it is given, or returns.
type List struct {
	head

	read    func(numbers []uint64) ([][]byte, error)
	chunks  map[uint64][][]byte // those that were read, or made
	changed map[uint64]bool
	ahead   int // how many chunks were read at once
}

// The parts of a chain are its first elements, the chunks by their numbers, and its last elements.
const (
	frontPart  = 0
	firstChunk = 1 << 63 // there is room for others before it
	backPart   = math.MaxUint64
)

// Open returns the chain with a head, which is nil if there is none yet. read returns chunks, nil for
// those that are not there.
func Open(head []byte, read func(numbers []uint64) ([][]byte, error)) (*List, error) {
	h, err := decodeHead(head)
	return &List{head: h, read: read, chunks: map[uint64][][]byte{}, changed: map[uint64]bool{}}, err
}

// Len returns how many elements there are.
func (c *List) Len() int { return c.length }

// HasDeadChunks reports whether chunks are still to be removed by later changes.
func (c *List) HasDeadChunks() bool { return len(c.dead) > 0 }

// Chunks returns how many chunks there are.
func (c *List) Chunks() int { return c.runs.count() }

// outermost returns the first part seen from an end.
func outermost(end End) uint64 {
	if end == Back {
		return backPart
	}
	return frontPart
}

// next returns the part that follows one towards an end. Behind the last one is none.
func (c *List) next(at uint64, to End) (next uint64, ok bool) {
	if to == Front {
		return c.before(at)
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

func (c *List) before(at uint64) (uint64, bool) {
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

// part returns the elements of a part. A caller that walks the chain names its direction, so that the chunks that
// follow are read, too: more each time.
func (c *List) part(at uint64, to End) ([][]byte, error) {
	switch at {
	case frontPart:
		return c.front, nil
	case backPart:
		return c.back, nil
	}
	all, known := c.chunks[at]
	if !known {
		if err := c.load(at, to); err != nil {
			return nil, err
		}
		all = c.chunks[at]
	}
	if at == c.first() {
		all = all[min(c.skip, len(all)):]
	}
	if at == c.last() {
		all = all[:max(0, len(all)-c.cut)]
	}
	return all, nil
}

// mostAhead bounds how many chunks are read at once.
const mostAhead = 256

func (c *List) load(at uint64, to End) error {
	c.ahead = max(1, min(4*c.ahead, mostAhead))
	numbers := make([]uint64, 0, c.ahead)
	for more := true; more && at != frontPart && at != backPart && len(numbers) < c.ahead; at, more = c.next(at, to) {
		if _, known := c.chunks[at]; !known {
			numbers = append(numbers, at)
		}
	}
	got, err := c.read(numbers)
	if err != nil {
		return err
	}
	for i, b := range got {
		if c.dead.find(numbers[i]) >= 0 { // a merged run may include a chunk whose record is not removed yet
			b = nil
		}
		if c.chunks[numbers[i]], err = decodeChunk(b); err != nil {
			return err
		}
	}
	return nil
}

// set gives a part other elements. A chunk without any is removed.
func (c *List) set(at uint64, elements [][]byte) {
	switch at {
	case frontPart:
		c.front = elements
		return
	case backPart:
		c.back = elements
		return
	}
	c.untrim(at)
	c.chunks[at], c.changed[at] = elements, true
	if len(elements) > 0 {
		c.runs = c.runs.with(at)
	} else {
		c.runs = c.runs.without(at).atMost(mostRuns)
	}
}

// untrim forgets how many elements of a chunk were popped, since the chunk is replaced or removed.
func (c *List) untrim(at uint64) {
	if at == c.first() {
		c.skip = 0
	}
	if at == c.last() {
		c.cut = 0
	}
}

// Push adds elements at an end, one after the other.
func (c *List) Push(end End, elements ...[]byte) error {
	c.length += len(elements)
	if end == Back {
		c.back = append(c.back, elements...)
	} else {
		elements = slices.Clone(elements)
		slices.Reverse(elements)
		c.front = append(elements, c.front...)
	}
	return c.settle()
}

// Pop removes at most n elements from an end, and returns them: the outermost first.
func (c *List) Pop(end End, n int) (gone [][]byte, err error) {
	from := outermost(end)
	for n = min(n, c.length); n > 0; {
		all, err := c.part(from, !end)
		if err != nil {
			return nil, err
		}
		k := min(n, len(all))
		if end == Back {
			for _, e := range slices.Backward(all[len(all)-k:]) {
				gone = append(gone, e)
			}
			all = all[:len(all)-k]
		} else {
			gone, all = append(gone, all[:k]...), all[k:]
		}
		at := from
		var more bool
		from, more = c.next(from, !end)
		c.shorten(at, end, k, all)
		if n, c.length = n-k, c.length-k; !more { // a disk has lost what is missing
			n, c.length = 0, len(c.front)+len(c.back)
		}
	}
	return gone, nil
}

// shorten takes n elements away from an end of the outermost part that has any: rest is left. A
// chunk stays as it is until none is.
func (c *List) shorten(at uint64, end End, n int, rest [][]byte) {
	switch {
	case at == frontPart || at == backPart || len(rest) == 0:
		c.set(at, rest)
	case end == Back:
		c.cut += n
	default:
		c.skip += n
	}
}

// settle makes chunks of the elements in the head if these are too many.
func (c *List) settle() error {
	if len(c.front) >= most {
		if err := c.spill(Front); err != nil {
			return err
		}
	}
	if len(c.back) >= most {
		if err := c.spill(Back); err != nil {
			return err
		}
	}
	for {
		front, back := sizeOf(c.front), sizeOf(c.back)
		if front+back <= mostBytes {
			return nil
		}
		if err := c.spill(back >= front); err != nil {
			return err
		}
	}
}

// spill makes chunks of the elements that the head has of an end. An outermost chunk of which a part
// is gone is written anew with them.
func (c *List) spill(end End) error {
	at, elements, gone := c.last(), c.back, c.cut
	if end == Front {
		at, elements, gone = c.first(), c.front, c.skip
	}
	switch {
	case len(c.runs) == 0:
		at = firstChunk
	case gone == 0:
		at = step(at, end)
	default:
		left, err := c.part(at, end)
		if err != nil {
			return err
		}
		if end == Back {
			elements = slices.Concat(left, elements)
		} else {
			elements = slices.Concat(elements, left)
		}
	}
	pieces := split(elements, end)
	var stay [][]byte // what may become more
	if last := len(pieces) - 1; last > 0 && sizeOf(pieces[last]) <= mostBytes {
		stay, pieces = pieces[last], pieces[:last]
	}
	for _, p := range pieces {
		c.set(at, p)
		at = step(at, end)
	}
	c.set(outermost(end), stay)
	return nil
}

func step(at uint64, to End) uint64 {
	if to == Back {
		return at + 1
	}
	return at - 1
}
