package resp

import (
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/chunklist"
)

// waitsInLine is what is other than with a single Redis.
const waitsInLine = "See [below](#clients-that-wait)."

const listWaits = writes | noScript | decides | ordered

var listWaitCommands = []command{
	{
		name: "blmove", syntax: "source destination LEFT | RIGHT LEFT | RIGHT timeout", arity: 6, flags: listWaits,
		keys: keys{first: 1, last: 2, step: 1}, run: blmove, wait: &waits{kind: kv.ItemList, patience: 5, moves: true},
		summary: "Moves an element from an end of a list to an end of another, or of the same. Waits if there is none.", differs: waitsInLine,
	},
	{
		name: "blmpop", syntax: "timeout numkeys key [key ...] LEFT | RIGHT [COUNT count]", arity: -5, flags: listWaits,
		keys: keys{counted: 2}, run: lmpop(2), wait: &waits{kind: kv.ItemList, patience: 1},
		summary: "Removes elements from an end of the first list that has some, and returns them. Waits if none has.", differs: waitsInLine,
	},
	{
		name: "blpop", syntax: "key [key ...] timeout", arity: -3, flags: listWaits, keys: butLast, run: bpop(chunklist.Front),
		wait:    &waits{kind: kv.ItemList, patience: -1},
		summary: "Removes the first element of the first list that has some, and returns it. Waits if none has.", differs: waitsInLine,
	},
	{
		name: "brpop", syntax: "key [key ...] timeout", arity: -3, flags: listWaits, keys: butLast, run: bpop(chunklist.Back),
		wait:    &waits{kind: kv.ItemList, patience: -1},
		summary: "Removes the last element of the first list that has some, and returns it. Waits if none has.", differs: waitsInLine,
	},
	{
		name: "brpoplpush", syntax: "source destination timeout", arity: 4, flags: listWaits,
		keys: keys{first: 1, last: 2, step: 1}, run: brpoplpush, wait: &waits{kind: kv.ItemList, patience: 3, moves: true},
		summary: "Moves the last element of a list before the first of another, or of the same. Waits if there is none.", differs: waitsInLine,
	},
}

func bpop(end chunklist.End) func(*Call) error {
	return func(c *Call) error {
		if _, err := c.until(-1); err != nil {
			return err
		}
		for _, at := range butLast.in(c.args) {
			l, err := c.row(c.key(at), kv.ItemList)
			if err != nil {
				return err
			}
			if l.Len() == 0 {
				continue
			}
			gone, err := l.take(end, 1)
			if err == nil {
				c.array(2)
				c.bulk(c.args[at])
				c.bulk(gone[0])
			}
			return err
		}
		c.nullArray()
		return nil
	}
}

func blmove(c *Call) error {
	from, err := c.side(3)
	if err != nil {
		return err
	}
	to, err := c.side(4)
	if err == nil {
		_, err = c.until(5)
	}
	if err != nil {
		return err
	}
	return c.move(from, to)
}

func brpoplpush(c *Call) error {
	if _, err := c.until(3); err != nil {
		return err
	}
	return c.move(chunklist.Back, chunklist.Front)
}
