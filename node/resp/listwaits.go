package resp

import (
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/chunklist"
)

// BlockingNote is what is other than with a single Redis.
const BlockingNote = "See [below](#clients-that-wait)."

const blockingFlags = Writes | NoScript | RunsAtHome | NeedsHome

var BlockingListCommands = []Spec{
	{
		Name: "blmove", Syntax: "source destination LEFT | RIGHT LEFT | RIGHT timeout", Arity: 6, Flags: blockingFlags,
		Keys: KeySpec{First: 1, Last: 2, Step: 1}, Run: handleBLMove, Blocking: &Blocking{Kind: kv.ItemList, TimeoutAt: 5, Moves: true},
		Summary: "Moves an element from an end of a list to an end of another, or of the same. Waits if there is none.", Differs: BlockingNote,
	},
	{
		Name: "blmpop", Syntax: "timeout numkeys key [key ...] LEFT | RIGHT [COUNT count]", Arity: -5, Flags: blockingFlags,
		Keys: KeySpec{CountAt: 2}, Run: lmpopHandler(2), Blocking: &Blocking{Kind: kv.ItemList, TimeoutAt: 1},
		Summary: "Removes elements from an end of the first list that has some, and returns them. Waits if none has.", Differs: BlockingNote,
	},
	{
		Name: "blpop", Syntax: "key [key ...] timeout", Arity: -3, Flags: blockingFlags, Keys: AllButLast, Run: bpopHandler(chunklist.Front),
		Blocking: &Blocking{Kind: kv.ItemList, TimeoutAt: -1},
		Summary:  "Removes the first element of the first list that has some, and returns it. Waits if none has.", Differs: BlockingNote,
	},
	{
		Name: "brpop", Syntax: "key [key ...] timeout", Arity: -3, Flags: blockingFlags, Keys: AllButLast, Run: bpopHandler(chunklist.Back),
		Blocking: &Blocking{Kind: kv.ItemList, TimeoutAt: -1},
		Summary:  "Removes the last element of the first list that has some, and returns it. Waits if none has.", Differs: BlockingNote,
	},
	{
		Name: "brpoplpush", Syntax: "source destination timeout", Arity: 4, Flags: blockingFlags,
		Keys: KeySpec{First: 1, Last: 2, Step: 1}, Run: handleBRPopLPush, Blocking: &Blocking{Kind: kv.ItemList, TimeoutAt: 3, Moves: true},
		Summary: "Moves the last element of a list before the first of another, or of the same. Waits if there is none.", Differs: BlockingNote,
	},
}

func bpopHandler(end chunklist.End) func(*Call) error {
	return func(c *Call) error {
		if _, err := c.ParseTimeout(-1); err != nil {
			return err
		}
		for _, at := range AllButLast.Positions(c.Args) {
			l, err := c.openChunkList(c.Key(at), kv.ItemList)
			if err != nil {
				return err
			}
			if l.Len() == 0 {
				continue
			}
			gone, err := l.popAndSave(end, 1)
			if err == nil {
				c.WriteArray(2)
				c.WriteBulk(c.Args[at])
				c.WriteBulk(gone[0])
			}
			return err
		}
		c.WriteNullArray()
		return nil
	}
}

func handleBLMove(c *Call) error {
	from, err := c.parseListEnd(3)
	if err != nil {
		return err
	}
	to, err := c.parseListEnd(4)
	if err == nil {
		_, err = c.ParseTimeout(5)
	}
	if err != nil {
		return err
	}
	return c.moveElement(from, to)
}

func handleBRPopLPush(c *Call) error {
	if _, err := c.ParseTimeout(3); err != nil {
		return err
	}
	return c.moveElement(chunklist.Back, chunklist.Front)
}
