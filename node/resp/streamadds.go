package resp

import (
	"encoding/binary"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/node/resp/chunklist"
)

// This file has what adds entries to streams, and removes the oldest.

// trimming says which of the oldest entries go.
type trimming struct {
	by     trimBy
	length int64 // that may stay
	first  streamID
	about  bool  // whole chunks alone
	limit  int64 // of entries that go; 0: none
}

type trimBy uint8

const (
	byNothing trimBy = iota
	byLength
	byID
)

// leastLimit is how many entries go at most where the client leaves that open.
const leastLimit = 10_000

// addition is what XADD is asked.
type addition struct {
	trimming

	id       streamID
	given    bool // the time of the ID
	numbered bool // and its number
	onlyOld  bool // no stream is made
	fields   int  // where they begin
}

// addition reads the options of XADD, or of XTRIM, which has no ID.
func (c *Call) addition(adds bool) (a addition, err error) {
	limited := false
	for i := 2; i < len(c.args) && a.fields == 0 && err == nil; i++ {
		more := i+1 < len(c.args)
		switch {
		case more && (c.is(i, "MAXLEN") || c.is(i, "MINID")):
			i, err = c.threshold(i, &a.trimming)
		case more && c.is(i, "LIMIT"):
			i, limited = i+1, true
			a.limit, err = c.bound(i, "LIMIT")
		case !adds:
			err = errSyntax
		case c.is(i, "NOMKSTREAM"):
			a.onlyOld = true
		default:
			a.fields = i + 1
			err = a.name(c.args[i])
		}
	}
	if err == nil {
		err = a.check(limited, adds)
	}
	return a, err
}

// bound reads the i-th word, which belongs to an option.
func (c *Call) bound(i int, option string) (int64, error) {
	n, err := c.integer(i)
	if err == nil && n < 0 {
		err = failf("The %s argument must be >= 0.", option)
	}
	return n, err
}

// threshold reads MAXLEN or MINID, and returns the place of its last word.
func (c *Call) threshold(i int, t *trimming) (int, error) {
	if t.by != byNothing {
		return i, failf("syntax error, MAXLEN and MINID options at the same time are not compatible")
	}
	if t.by = byLength; c.is(i, "MINID") {
		t.by = byID
	}
	i++
	t.about = c.is(i, "~")
	if i+1 < len(c.args) && (t.about || c.is(i, "=")) {
		i++
	}
	var err error
	if t.by == byID {
		t.first, err = parseStreamID(c.args[i], 0)
	} else {
		t.length, err = c.bound(i, "MAXLEN")
	}
	return i, err
}

func (t *trimming) check(limited, adds bool) error {
	switch {
	case t.limit > 0 && t.by == byNothing:
		return failf("syntax error, LIMIT cannot be used without specifying a trimming strategy")
	case !adds && t.by == byNothing:
		return failf("syntax error, XTRIM must be called with a trimming strategy")
	case limited && !t.about:
		return failf("syntax error, LIMIT cannot be used without the special ~ option")
	case !limited && t.about:
		t.limit = leastLimit
	}
	return nil
}

// name reads the ID of the entry, which may be left to the stream as a whole, or its number.
func (a *addition) name(word []byte) (err error) {
	if string(word) == "*" {
		return nil
	}
	a.given = true
	if n := len(word); n > 2 && string(word[n-2:]) == "-*" {
		a.id.time, err = parseNatural(word[:n-2])
		return err
	}
	a.numbered = true
	a.id, err = parseStreamID(word, 0)
	return err
}

func xadd(c *Call) error {
	a, err := c.addition(true)
	if err != nil {
		return err
	}
	if fields := len(c.args) - a.fields; a.fields == 0 || fields < 2 || fields%2 == 1 {
		return wrongArity("xadd")
	}
	if a.numbered && a.id == (streamID{}) {
		return failf("The ID specified in XADD must be greater than 0-0")
	}
	s, err := c.stream(c.key(1))
	if err != nil {
		return err
	}
	if a.onlyOld && !s.there() {
		c.null()
		return nil
	}
	id, err := s.following(&a, uint64(c.now()))
	if err != nil {
		return err
	}
	entry := binary.AppendUvarint(id.append(nil), uint64(len(c.args)-a.fields))
	for _, word := range c.args[a.fields:] {
		entry = wire.AppendBytes(entry, word)
	}
	s.last, s.added = id, s.added+1
	if err = s.Push(chunklist.Back, entry); err == nil {
		_, err = s.trim(&a.trimming)
	}
	if err == nil {
		err = s.store()
	}
	c.text(id.String())
	return err
}

// following returns the ID that the next entry gets.
func (s *stream) following(a *addition, now uint64) (streamID, error) {
	if s.last == lastID {
		return s.last, failf("The stream has exhausted the last possible ID, unable to add more items")
	}
	id, fits := a.id, true
	switch {
	case !a.given && now > s.last.time:
		return streamID{now, 0}, nil
	case !a.given:
		id, fits = s.last.next()
	case !a.numbered && id.time == s.last.time:
		id, fits = s.last.next()
		fits = fits && id.time == s.last.time
	}
	if !fits || id.compare(s.last) <= 0 {
		return id, failf("The ID specified in XADD is equal or smaller than the target stream top item")
	}
	return id, nil
}

func xtrim(c *Call) error {
	a, err := c.addition(false)
	if err != nil {
		return err
	}
	s, err := c.stream(c.key(1))
	if err != nil {
		return err
	}
	gone, err := s.trim(&a.trimming)
	if err == nil && gone > 0 {
		err = s.store()
	}
	c.int(int64(gone))
	return err
}

// trim removes the oldest entries, and returns how many.
func (s *stream) trim(t *trimming) (gone int, err error) {
	if t.by == byNothing || t.by == byLength && int64(s.Len()) <= t.length {
		return 0, nil
	}
	left := int64(s.Len())
	gone, err = s.Shed(func(entries int, last []byte) bool {
		n := int64(entries)
		if t.limit > 0 && int64(s.Len())+t.limit < left+n || t.by == byLength && int64(s.Len())-n < t.length {
			return false
		}
		return t.by == byLength || idOf(last).compare(t.first) < 0
	})
	if err != nil || t.about {
		return gone, err
	}
	more := 0
	if t.by == byLength {
		more = int(int64(s.Len()) - t.length)
	} else {
		err = s.EachFrom(chunklist.Begin(), chunklist.Back, func(_ chunklist.Place, entry []byte) bool {
			old := idOf(entry).compare(t.first) < 0
			if old {
				more++
			}
			return old
		})
	}
	if err == nil {
		_, err = s.Pop(chunklist.Front, more)
	}
	return gone + more, err
}
