package resp

import (
	"bytes"
	"math"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/chunklist"
)

// This file has the commands that go through a list.

// rangeOf reads the third and the fourth word, which say what is meant of a list, and opens that.
func (c *Call) rangeOf() (l *row, first, end int, err error) {
	from, err := c.integer(2)
	if err != nil {
		return nil, 0, 0, err
	}
	to, err := c.integer(3)
	if err != nil {
		return nil, 0, 0, err
	}
	if l, err = c.row(c.key(1), kv.ItemList); err != nil {
		return nil, 0, 0, err
	}
	first, end = between(from, to, l.Len())
	return l, first, end, nil
}

func lrange(c *Call) error {
	l, first, end, err := c.rangeOf()
	if err != nil {
		return err
	}
	got, err := l.Range(first, end)
	c.bulks(got)
	return err
}

func ltrim(c *Call) error {
	l, first, end, err := c.rangeOf()
	if err != nil {
		return err
	}
	c.ok()
	if end-first == l.Len() {
		return nil
	}
	if _, err := l.Pop(chunklist.Back, l.Len()-end); err != nil {
		return err
	}
	if _, err := l.Pop(chunklist.Front, first); err != nil {
		return err
	}
	return l.store()
}

func lrem(c *Call) error {
	n, err := c.integer(2)
	if err != nil {
		return err
	}
	l, err := c.row(c.key(1), kv.ItemList)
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
	removed, err := l.Remove(from, c.args[3], int(n))
	if err == nil && removed > 0 {
		err = l.store()
	}
	c.int(int64(removed))
	return err
}

func linsert(c *Call) error {
	after := c.is(2, "AFTER")
	if !after && !c.is(2, "BEFORE") {
		return errSyntax
	}
	l, err := c.row(c.key(1), kv.ItemList)
	if err != nil || l.Len() == 0 {
		c.int(0)
		return err
	}
	at := -1
	err = l.Each(0, chunklist.Back, func(i int, e []byte) bool {
		if bytes.Equal(e, c.args[3]) {
			at = i
		}
		return at < 0
	})
	if err != nil || at < 0 {
		c.int(-1)
		return err
	}
	if after {
		at++
	}
	if at == l.Len() {
		err = l.Push(chunklist.Back, c.args[4])
	} else {
		err = l.Insert(at, c.args[4])
	}
	if err == nil {
		err = l.store()
	}
	c.int(int64(l.Len()))
	return err
}

// search says which elements LPOS looks for.
type search struct {
	rank    int64 // the first one counted; negative: from the last on
	count   int64 // 0: all
	counted bool  // COUNT is given
	most    int64 // elements that are compared; 0: all
}

func (c *Call) search() (s search, err error) {
	s = search{rank: 1, count: 1}
	for i := 3; i < len(c.args); i += 2 {
		if i+1 == len(c.args) {
			return s, errSyntax
		}
		switch {
		case c.is(i, "RANK"):
			if s.rank, err = c.integer(i + 1); err == nil && s.rank == 0 {
				err = failf("RANK can't be zero: use 1 to start from the first match, 2 from the second ... " +
					"or use negative to start from the end of the list")
			}
		case c.is(i, "COUNT"):
			s.counted = true
			s.count, err = c.natural(i+1, "COUNT")
		case c.is(i, "MAXLEN"):
			s.most, err = c.natural(i+1, "MAXLEN")
		default:
			err = errSyntax
		}
		if err != nil {
			return s, err
		}
	}
	return s, nil
}

// natural reads the i-th word, which belongs to an option and is no negative number.
func (c *Call) natural(i int, option string) (int64, error) {
	n, err := c.integer(i)
	if err != nil || n < 0 {
		err = failf("%s can't be negative", option)
	}
	return n, err
}

func lpos(c *Call) error {
	s, err := c.search()
	if err != nil {
		return err
	}
	l, err := c.row(c.key(1), kv.ItemList)
	if err != nil {
		return err
	}
	found, err := s.in(l, c.args[2])
	switch {
	case err != nil:
		return err
	case s.counted:
		c.array(len(found))
		for _, i := range found {
			c.int(int64(i))
		}
	case len(found) == 0:
		c.null()
	default:
		c.int(int64(found[0]))
	}
	return nil
}

// in returns the places of an element in a list.
func (s search) in(l *row, element []byte) (found []int, err error) {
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
		s.most--
		return s.most != 0 && (s.count == 0 || len(found) < int(s.count))
	})
	return found, err
}
