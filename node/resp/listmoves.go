package resp

import (
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/chunklist"
)

// This file has the commands on several lists.

var ListMoveCommands = []Spec{
	{
		Name: "lmove", Syntax: "source destination LEFT | RIGHT LEFT | RIGHT", Arity: 5, Flags: writeFlags,
		Keys: KeySpec{First: 1, Last: 2, Step: 1}, Run: handleLMove,
		Summary: "Moves an element from an end of a list to an end of another, or of the same.",
	},
	{
		Name: "lmpop", Syntax: "numkeys key [key ...] LEFT | RIGHT [COUNT count]", Arity: -4, Flags: writeFlags, Keys: CountedKeys, Run: lmpopHandler(1),
		Summary: "Removes elements from an end of the first list that has some, and returns them.",
	},
	{
		Name: "rpoplpush", Syntax: "source destination", Arity: 3, Flags: writeFlags, Keys: KeySpec{First: 1, Last: 2, Step: 1}, Run: handleRPopLPush,
		Summary: "Moves the last element of a list before the first of another, or of the same.",
	},
}

// parseListEnd reads the i-th word, which names an end of a list.
func (c *Call) parseListEnd(i int) (chunklist.End, error) {
	switch {
	case c.IsOption(i, "LEFT"):
		return chunklist.Front, nil
	case c.IsOption(i, "RIGHT"):
		return chunklist.Back, nil
	}
	return chunklist.Front, ErrSyntax
}

func handleLMove(c *Call) error {
	from, err := c.parseListEnd(3)
	if err != nil {
		return err
	}
	to, err := c.parseListEnd(4)
	if err != nil {
		return err
	}
	return c.moveElement(from, to)
}

func handleRPopLPush(c *Call) error { return c.moveElement(chunklist.Back, chunklist.Front) }

// moveElement moves one element from the first key to the second, and answers it.
func (c *Call) moveElement(from, to chunklist.End) error {
	source, err := c.openChunkList(c.Key(1), kv.ItemList)
	if err != nil || source.Len() == 0 {
		c.WriteNull()
		return err
	}
	target := source
	if c.Key(2) != source.key {
		if target, err = c.openChunkList(c.Key(2), kv.ItemList); err != nil {
			return err
		}
	}
	gone, err := source.Pop(from, 1)
	if err == nil {
		err = target.Push(to, gone...)
	}
	if err == nil && target != source {
		err = source.saveChunks()
	}
	if err == nil {
		err = target.saveChunks()
	}
	if err == nil {
		c.WriteBulk(gone[0])
	}
	return err
}

// lmpopHandler is LMPOP, and BLMPOP. The i-th word says how many keys there are.
func lmpopHandler(i int) func(*Call) error {
	return func(c *Call) error {
		m, err := c.ParseMultiPop(i, "LEFT", "RIGHT")
		if err != nil {
			return err
		}
		for _, key := range m.Keys {
			l, err := c.openChunkList(key, kv.ItemList)
			if err != nil {
				return err
			}
			if l.Len() == 0 {
				continue
			}
			gone, err := l.popAndSave(chunklist.End(m.FromSecondEnd), m.Count)
			c.WriteArray(2)
			c.WriteText(key.Name)
			c.WriteBulks(gone)
			return err
		}
		c.WriteNullArray()
		return nil
	}
}

// MultiPop is what a command is asked that takes items of the first of several keys that has some.
type MultiPop struct {
	Keys          []kv.Key
	FromSecondEnd bool // it takes them from the end that is named last
	Count         int64
}

// ParseMultiPop reads that from the i-th word on, which says how many keys there are. A word before it is a
// time.
func (c *Call) ParseMultiPop(i int, low, high string) (m MultiPop, err error) {
	n, err := c.Int(i)
	if err != nil || n < 1 {
		return m, Errorf("numkeys should be greater than 0")
	}
	at := i + 1 + int(min(n, int64(len(c.Args))))
	switch {
	case c.IsOption(at, high):
		m.FromSecondEnd = true
	case !c.IsOption(at, low):
		return m, ErrSyntax
	}
	for j := i + 1; j < at; j++ {
		m.Keys = append(m.Keys, c.Key(j))
	}
	m.Count = 1
	switch {
	case len(c.Args) == at+1:
	case len(c.Args) < at+3 || !c.IsOption(at+1, "COUNT"):
		return m, ErrSyntax
	default:
		if m.Count, err = c.Int(at + 2); err != nil || m.Count < 1 {
			return m, Errorf("count should be greater than 0")
		}
		if len(c.Args) > at+3 {
			return m, ErrSyntax
		}
	}
	if i > 1 {
		_, err = c.ParseTimeout(i - 1)
	}
	return m, err
}
