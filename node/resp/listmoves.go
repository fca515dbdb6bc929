package resp

import (
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/chunklist"
)

// This file has the commands on several lists.

var listMoveCommands = []command{
	{
		name: "lmove", syntax: "source destination LEFT | RIGHT LEFT | RIGHT", arity: 5, flags: listWrites,
		keys: keys{first: 1, last: 2, step: 1}, run: lmove,
		summary: "Moves an element from an end of a list to an end of another, or of the same.",
	},
	{
		name: "lmpop", syntax: "numkeys key [key ...] LEFT | RIGHT [COUNT count]", arity: -4, flags: listWrites, keys: countedKeys, run: lmpop(1),
		summary: "Removes elements from an end of the first list that has some, and returns them.",
	},
	{
		name: "rpoplpush", syntax: "source destination", arity: 3, flags: listWrites, keys: keys{first: 1, last: 2, step: 1}, run: rpoplpush,
		summary: "Moves the last element of a list before the first of another, or of the same.",
	},
}

// side reads the i-th word, which names an end of a list.
func (c *Call) side(i int) (chunklist.End, error) {
	switch {
	case c.is(i, "LEFT"):
		return chunklist.Front, nil
	case c.is(i, "RIGHT"):
		return chunklist.Back, nil
	}
	return chunklist.Front, errSyntax
}

func lmove(c *Call) error {
	from, err := c.side(3)
	if err != nil {
		return err
	}
	to, err := c.side(4)
	if err != nil {
		return err
	}
	return c.move(from, to)
}

func rpoplpush(c *Call) error { return c.move(chunklist.Back, chunklist.Front) }

// move moves one element from the first key to the second, and answers it.
func (c *Call) move(from, to chunklist.End) error {
	source, err := c.row(c.key(1), kv.ItemList)
	if err != nil || source.Len() == 0 {
		c.null()
		return err
	}
	target := source
	if c.key(2) != source.key {
		if target, err = c.row(c.key(2), kv.ItemList); err != nil {
			return err
		}
	}
	gone, err := source.Pop(from, 1)
	if err == nil {
		err = target.Push(to, gone...)
	}
	if err == nil && target != source {
		err = source.store()
	}
	if err == nil {
		err = target.store()
	}
	if err == nil {
		c.bulk(gone[0])
	}
	return err
}

// lmpop is LMPOP, and BLMPOP. The i-th word says how many keys there are.
func lmpop(i int) func(*Call) error {
	return func(c *Call) error {
		m, err := c.multiple(i, "LEFT", "RIGHT")
		if err != nil {
			return err
		}
		for _, key := range m.keys {
			l, err := c.row(key, kv.ItemList)
			if err != nil {
				return err
			}
			if l.Len() == 0 {
				continue
			}
			gone, err := l.take(chunklist.End(m.high), m.most)
			c.array(2)
			c.text(key.Name)
			c.bulks(gone)
			return err
		}
		c.nullArray()
		return nil
	}
}

// multiple is what a command is asked that takes items of the first of several keys that has some.
type multiple struct {
	keys []kv.Key
	high bool // it takes them from the end that is named last
	most int64
}

// multiple reads that from the i-th word on, which says how many keys there are. A word before it is a
// time.
func (c *Call) multiple(i int, low, high string) (m multiple, err error) {
	n, err := c.integer(i)
	if err != nil || n < 1 {
		return m, failf("numkeys should be greater than 0")
	}
	at := i + 1 + int(min(n, int64(len(c.args))))
	switch {
	case c.is(at, high):
		m.high = true
	case !c.is(at, low):
		return m, errSyntax
	}
	for j := i + 1; j < at; j++ {
		m.keys = append(m.keys, c.key(j))
	}
	m.most = 1
	switch {
	case len(c.args) == at+1:
	case len(c.args) < at+3 || !c.is(at+1, "COUNT"):
		return m, errSyntax
	default:
		if m.most, err = c.integer(at + 2); err != nil || m.most < 1 {
			return m, failf("count should be greater than 0")
		}
		if len(c.args) > at+3 {
			return m, errSyntax
		}
	}
	if i > 1 {
		_, err = c.until(i - 1)
	}
	return m, err
}
