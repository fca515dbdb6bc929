package resp

import (
	"bytes"
	"math"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/chunklist"
)

// This file has the commands that go through a list.

// openListRange reads the third and the fourth word, which say what is meant of a list, and opens that.
func (c *Call) openListRange() (l *storedList, first, end int, err error) {
	from, err := c.Int(2)
	if err != nil {
		return nil, 0, 0, err
	}
	to, err := c.Int(3)
	if err != nil {
		return nil, 0, 0, err
	}
	if l, err = c.openChunkList(c.Key(1), kv.ItemList); err != nil {
		return nil, 0, 0, err
	}
	first, end = ResolveRange(from, to, l.Len())
	return l, first, end, nil
}

func handleLRange(c *Call) error {
	l, first, end, err := c.openListRange()
	if err != nil {
		return err
	}
	got, err := l.Range(first, end)
	c.WriteBulks(got)
	return err
}

func handleLTrim(c *Call) error {
	l, first, end, err := c.openListRange()
	if err != nil {
		return err
	}
	c.WriteOK()
	if end-first == l.Len() {
		return nil
	}
	if _, err := l.Pop(chunklist.Back, l.Len()-end); err != nil {
		return err
	}
	if _, err := l.Pop(chunklist.Front, first); err != nil {
		return err
	}
	return l.saveChunks()
}

func handleLRem(c *Call) error {
	n, err := c.Int(2)
	if err != nil {
		return err
	}
	l, err := c.openChunkList(c.Key(1), kv.ItemList)
	if err != nil {
		return err
	}
	from := chunklist.Front
	if n < 0 {
		from, n = chunklist.Back, -n
	}
	if n <= 0 { // none given; or the lowest number, which has no positive one
		n = math.MaxInt64
	}
	removed, err := l.Remove(from, c.Args[3], int(n))
	if err == nil && removed > 0 {
		err = l.saveChunks()
	}
	c.WriteInt(int64(removed))
	return err
}

func handleLInsert(c *Call) error {
	after := c.IsOption(2, "AFTER")
	if !after && !c.IsOption(2, "BEFORE") {
		return ErrSyntax
	}
	l, err := c.openChunkList(c.Key(1), kv.ItemList)
	if err != nil || l.Len() == 0 {
		c.WriteInt(0)
		return err
	}
	at := -1
	err = l.Each(0, chunklist.Back, func(i int, e []byte) bool {
		if bytes.Equal(e, c.Args[3]) {
			at = i
		}
		return at < 0
	})
	if err != nil || at < 0 {
		c.WriteInt(-1)
		return err
	}
	if after {
		at++
	}
	if at == l.Len() {
		err = l.Push(chunklist.Back, c.Args[4])
	} else {
		err = l.Insert(at, c.Args[4])
	}
	if err == nil {
		err = l.saveChunks()
	}
	c.WriteInt(int64(l.Len()))
	return err
}

// lposOptions says which elements LPOS looks for.
type lposOptions struct {
	rank     int64 // the first one counted; negative: from the last on
	count    int64 // 0: all
	hasCount bool  // COUNT is given
	maxLen   int64 // elements that are compared; 0: all
}

func (c *Call) parseLPosOptions() (s lposOptions, err error) {
	s = lposOptions{rank: 1, count: 1}
	for i := 3; i < len(c.Args); i += 2 {
		if i+1 == len(c.Args) {
			return s, ErrSyntax
		}
		switch {
		case c.IsOption(i, "RANK"):
			if s.rank, err = c.Int(i + 1); err == nil && s.rank == 0 {
				err = Errorf("RANK can't be zero: use 1 to start from the first match, 2 from the second ... " +
					"or use negative to start from the end of the list")
			}
		case c.IsOption(i, "COUNT"):
			s.hasCount = true
			s.count, err = c.parseNonNegative(i+1, "COUNT")
		case c.IsOption(i, "MAXLEN"):
			s.maxLen, err = c.parseNonNegative(i+1, "MAXLEN")
		default:
			err = ErrSyntax
		}
		if err != nil {
			return s, err
		}
	}
	return s, nil
}

// parseNonNegative reads the i-th word, which belongs to an option and is no negative number.
func (c *Call) parseNonNegative(i int, option string) (int64, error) {
	n, err := c.Int(i)
	if err != nil || n < 0 {
		err = Errorf("%s can't be negative", option)
	}
	return n, err
}

func handleLPos(c *Call) error {
	s, err := c.parseLPosOptions()
	if err != nil {
		return err
	}
	l, err := c.openChunkList(c.Key(1), kv.ItemList)
	if err != nil {
		return err
	}
	found, err := s.findPositions(l, c.Args[2])
	switch {
	case err != nil:
		return err
	case s.hasCount:
		c.WriteArray(len(found))
		for _, i := range found {
			c.WriteInt(int64(i))
		}
	case len(found) == 0:
		c.WriteNull()
	default:
		c.WriteInt(int64(found[0]))
	}
	return nil
}

// findPositions returns the places of an element in a list.
func (s lposOptions) findPositions(l *storedList, element []byte) (found []int, err error) {
	if l.Len() == 0 {
		return nil, nil
	}
	from, to, skip := 0, chunklist.Back, s.rank-1
	if s.rank < 0 {
		from, to, skip = l.Len()-1, chunklist.Front, -(s.rank + 1)
	}
	err = l.Each(from, to, func(i int, e []byte) bool {
		if bytes.Equal(e, element) {
			if skip--; skip < 0 {
				found = append(found, i)
			}
		}
		s.maxLen--
		return s.maxLen != 0 && (s.count == 0 || len(found) < int(s.count))
	})
	return found, err
}
