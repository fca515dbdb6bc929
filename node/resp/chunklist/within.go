package chunklist

import (
	"bytes"
	"slices"
)

// An insertion in the middle of a list may grow a chunk up to these limits. Beyond them, the chunk passes
// elements on to the next chunk.
const (
	largest      = 2 * most
	largestBytes = 32 << 10
)

// Each calls visit for the elements from index i on, in the direction to, until visit returns false.
func (c *List) Each(i int, to End, visit func(i int, element []byte) bool) error {
	part, offset, err := c.seek(i)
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
func (c *List) seek(i int) (at uint64, offset int, err error) {
	to, before := Back, 0 // before counts the elements in front of the current part
	at = frontPart
	if i >= c.length/2 {
		to, at, before = Front, backPart, c.length
	}
	for more := true; more; at, more = c.next(at, to) {
		all, err := c.part(at, to)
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
	at, offset, err := c.seek(i)
	if err != nil {
		return err
	}
	return c.Splice(Position{at, offset}, n, element)
}

// spillOverflow moves the excess elements of an oversized chunk to the next part, and repeats this while that
// part is oversized too.
func (c *List) relieve(at uint64) error {
	for at != frontPart && at != backPart {
		all, err := c.part(at, Back)
		if err != nil {
			return err
		}
		if len(all) == 1 || len(all) <= largest && sizeOf(all) <= largestBytes {
			return nil
		}
		stays := len(split(all, Back)[0])
		next, _ := c.next(at, Back)
		follow, err := c.part(next, Back)
		if err != nil {
			return err
		}
		follow = slices.Concat(all[stays:], follow)
		c.set(at, all[:stays])
		c.set(next, follow)
		at = next
	}
	return c.settle()
}

// Remove removes up to limit elements that equal element, starting from the given end. It returns the number
// of elements removed.
func (c *List) Remove(from End, element []byte, most int) (removed int, err error) {
	at := outermost(from)
	for more := true; more && removed < most; {
		all, err := c.part(at, !from)
		if err != nil {
			return removed, err
		}
		here := at
		at, more = c.next(at, !from)
		if left := without(all, from, element, most-removed); len(left) < len(all) {
			removed, c.length = removed+len(all)-len(left), c.length-len(all)+len(left)
			c.set(here, left)
		}
	}
	return removed, nil
}

// removeEqual returns a copy of all from which up to limit occurrences of element are removed, starting from
// the given end. If element does not occur, it returns all itself.
func without(all [][]byte, from End, element []byte, most int) [][]byte {
	if !slices.ContainsFunc(all, func(e []byte) bool { return bytes.Equal(e, element) }) {
		return all
	}
	all = slices.Clone(all)
	if from == Back {
		slices.Reverse(all)
	}
	all = slices.DeleteFunc(all, func(e []byte) bool {
		gone := most > 0 && bytes.Equal(e, element)
		if gone {
			most--
		}
		return gone
	})
	if from == Back {
		slices.Reverse(all)
	}
	return all
}

// Trim keeps only the elements from index first up to but not including index end.
func (c *List) Trim(first, end int) error {
	if first >= end {
		return c.drop(Back, frontPart, 0, 0)
	}
	at, offset, err := c.seek(end - 1)
	if err == nil {
		err = c.drop(Back, at, offset+1, end)
	}
	if err != nil || first == 0 {
		return err
	}
	if at, offset, err = c.seek(first); err != nil {
		return err
	}
	all, err := c.part(at, Back)
	if err != nil {
		return err
	}
	return c.drop(Front, at, len(all)-offset, end-first)
}

// truncateAt removes all elements from the given end up to the part at, in which keep elements remain. It
// does not read the chunks that it removes. length is the new length of the list.
func (c *List) drop(end End, at uint64, stay, length int) error {
	for from := outermost(end); from != at; {
		here := from
		from, _ = c.next(from, !end)
		c.set(here, nil)
	}
	all, err := c.part(at, end)
	if err != nil {
		return err
	}
	rest := all[:stay]
	if end == Front {
		rest = all[len(all)-stay:]
	}
	c.shorten(at, end, len(all)-stay, rest)
	c.length = length
	return nil
}
