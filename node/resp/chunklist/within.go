package chunklist

import (
	"bytes"
	"slices"
)

// An insertion in the middle of a list may grow a chunk up to these limits. Beyond them, the chunk passes
// elements on to the next chunk.
const (
	maxChunkElements = 2 * chunkElements
	maxChunkBytes    = 32 << 10
)

// Each calls visit for the elements from index i on, in the direction to, until visit returns false.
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

// Range returns the elements from index first up to but not including index end.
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

// locateIndex returns the part that contains the i-th element, and the element's offset in that part. It
// walks the list from the nearer end.
func (c *List) locateIndex(i int) (at uint64, offset int, err error) {
	to, before := Back, 0 // before counts the elements in front of the current part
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

// spillOverflow moves the excess elements of an oversized chunk to the next part, and repeats this while that
// part is oversized too.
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

// Trim keeps only the elements from index first up to but not including index end.
func (c *List) Trim(first, end int) error {
	if first >= end {
		return c.truncateAt(Back, frontPart, 0, 0)
	}
	at, offset, err := c.locateIndex(end - 1)
	if err == nil {
		err = c.truncateAt(Back, at, offset+1, end)
	}
	if err != nil || first == 0 {
		return err
	}
	if at, offset, err = c.locateIndex(first); err != nil {
		return err
	}
	all, err := c.readPart(at, Back)
	if err != nil {
		return err
	}
	return c.truncateAt(Front, at, len(all)-offset, end-first)
}

// truncateAt removes all elements from the given end up to the part at, in which keep elements remain. It
// does not read the chunks that it removes. length is the new length of the list.
func (c *List) truncateAt(end End, at uint64, keep, length int) error {
	for from := outermostPart(end); from != at; {
		here := from
		from, _ = c.nextPart(from, !end)
		c.setPart(here, nil)
	}
	all, err := c.readPart(at, end)
	if err != nil {
		return err
	}
	rest := all[:keep]
	if end == Front {
		rest = all[len(all)-keep:]
	}
	c.shortenPart(at, end, len(all)-keep, rest)
	c.length = length
	return nil
}
