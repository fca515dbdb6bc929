package chunklist

import (
	"bytes"
	"slices"
)

// This file has what reads and changes elements wherever they are.

// largest is how many elements, and bytes of them, a chunk may come to have that was changed in
// between, before the next one takes some.
const (
	largest      = 2 * most
	largestBytes = 32 << 10
)

// Each calls visit with the elements from the i-th one on towards an end, until it returns false.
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

// Range returns the elements from one on up to before another.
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

// seek returns the part that has the i-th element, and where it is there. It goes from the end
// that is nearer.
func (c *List) seek(i int) (at uint64, offset int, err error) {
	to, before := Back, 0 // elements that were passed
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

// Insert puts an element before the i-th one, which must be there.
func (c *List) Insert(i int, element []byte) error { return c.spliceAt(i, 0, element) }

func (c *List) spliceAt(i, n int, element []byte) error {
	at, offset, err := c.seek(i)
	if err != nil {
		return err
	}
	return c.Splice(Position{at, offset}, n, element)
}

// relieve has a chunk with too many elements pass some on to the next.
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

// Remove removes the elements that equal one, from an end on and at most so many, and returns how
// many there were.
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

// without returns elements less those that equal one: all itself if there are none.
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

// Trim removes all elements but those from one on up to before another.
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

// drop removes what is between an end and a part, of which so many elements stay. It does not read
// what it removes.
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
