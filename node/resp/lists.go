package resp

import (
	"math"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/chunklist"
)

const (
	readFlags  = Reads | RunsAtHome | NeedsHome
	writeFlags = Writes | RunsAtHome | NeedsHome
	pushFlags  = Writes | Fast | NeedsHome // the handler sends them to the home

)

var ListCommands = []Spec{
	{
		Name: "lindex", Syntax: "key index", Arity: 3, Flags: readFlags, Keys: OneKey, Run: handleLIndex,
		Summary: "Returns the element at a place.",
	},
	{
		Name: "linsert", Syntax: "key BEFORE | AFTER pivot element", Arity: 5, Flags: writeFlags, Keys: OneKey, Run: handleLInsert,
		Summary: "Puts an element beside another.",
	},
	{
		Name: "llen", Syntax: "key", Arity: 2, Flags: readFlags | Fast, Keys: OneKey, Run: handleLLen,
		Summary: "Returns how many elements there are.",
	},
	{
		Name: "lpop", Syntax: "key [count]", Arity: -2, Flags: writeFlags | Fast, Keys: OneKey, Run: popHandler(chunklist.Front),
		Summary: "Removes the first elements, and returns them.",
	},
	{
		Name: "lpos", Syntax: "key element [RANK rank] [COUNT num-matches] [MAXLEN len]", Arity: -3, Flags: readFlags, Keys: OneKey, Run: handleLPos,
		Summary: "Returns where an element is.",
	},
	{
		Name: "lpush", Syntax: "key element [element ...]", Arity: -3, Flags: pushFlags, Keys: OneKey, Run: pushHandler(chunklist.Front, true),
		Summary: "Adds elements before the first.",
	},
	{
		Name: "lpushx", Syntax: "key element [element ...]", Arity: -3, Flags: pushFlags, Keys: OneKey, Run: pushHandler(chunklist.Front, false),
		Summary: "Adds elements before the first, if there is a list.",
	},
	{
		Name: "lrange", Syntax: "key start stop", Arity: 4, Flags: readFlags, Keys: OneKey, Run: handleLRange,
		Summary: "Returns the elements between two places.",
	},
	{
		Name: "lrem", Syntax: "key count element", Arity: 4, Flags: writeFlags, Keys: OneKey, Run: handleLRem,
		Summary: "Removes elements that equal one.",
	},
	{
		Name: "lset", Syntax: "key index element", Arity: 4, Flags: writeFlags, Keys: OneKey, Run: handleLSet,
		Summary: "Replaces the element at a place.",
	},
	{
		Name: "ltrim", Syntax: "key start stop", Arity: 4, Flags: writeFlags, Keys: OneKey, Run: handleLTrim,
		Summary: "Removes all elements but those between two places.",
	},
	{
		Name: "rpop", Syntax: "key [count]", Arity: -2, Flags: writeFlags | Fast, Keys: OneKey, Run: popHandler(chunklist.Back),
		Summary: "Removes the last elements, and returns them.",
	},
	{
		Name: "rpush", Syntax: "key element [element ...]", Arity: -3, Flags: pushFlags, Keys: OneKey, Run: pushHandler(chunklist.Back, true),
		Summary: "Adds elements behind the last.",
	},
	{
		Name: "rpushx", Syntax: "key element [element ...]", Arity: -3, Flags: pushFlags, Keys: OneKey, Run: pushHandler(chunklist.Back, false),
		Summary: "Adds elements behind the last, if there is a list.",
	},
}

func pushHandler(end chunklist.End, makes bool) func(*Call) error {
	return func(c *Call) error {
		if !c.InProcedure {
			if done, err := c.ForwardIfLarge(1); done {
				return err
			}
			return c.pushInParts(c.Key(1))
		}
		l, err := c.openChunkList(c.Key(1), kv.ItemList)
		if err != nil {
			return err
		}
		if l.Len() > 0 || makes {
			if err = l.Push(end, c.Args[2:]...); err == nil {
				err = l.saveChunks()
			}
		}
		c.WriteInt(int64(l.Len()))
		return err
	}
}

func popHandler(end chunklist.End) func(*Call) error {
	return func(c *Call) error {
		if len(c.Args) > 3 {
			return WrongArity(Lower(c.Args[0]))
		}
		n, single, err := c.ParsePopCount()
		if err != nil {
			return err
		}
		l, err := c.openChunkList(c.Key(1), kv.ItemList)
		if err != nil {
			return err
		}
		if l.Len() == 0 {
			if single {
				c.WriteNull()
			} else {
				c.WriteNullArray()
			}
			return nil
		}
		gone, err := l.popAndSave(end, n)
		if err != nil {
			return err
		}
		if single {
			c.WriteBulk(gone[0])
			return nil
		}
		c.WriteBulks(gone)
		return nil
	}
}

// Bounds of the elements that a home of release 0.3 adds atomically.
const (
	maxPushElements = 30_000
	maxPushBytes    = coordinator.MaxEditBytes * 3 / 4
)

// pushInParts has the home of a list add elements in several steps if they are too large for a home of release 0.3.
func (c *Call) pushInParts(key kv.Key) error {
	args := c.Args
	for from := 2; from < len(args); {
		size, end := len(args[from]), from+1
		for end < len(args) && end-from < maxPushElements && size+len(args[end]) <= maxPushBytes {
			size += len(args[end])
			end++
		}
		answer, err := c.RunAtHome(key, slices.Concat(args[:2], args[from:end])...)
		if err != nil || end == len(args) || answer[0] == '-' {
			c.Buf = append(c.Buf, answer...)
			return err
		}
		from = end
	}
	return nil
}

// popAndSave removes elements from an end and returns them.
func (r *storedList) popAndSave(end chunklist.End, n int64) ([][]byte, error) {
	if n == 0 {
		return nil, nil
	}
	gone, err := r.Pop(end, int(min(n, math.MaxInt32)))
	if err == nil {
		err = r.saveChunks()
	}
	return gone, err
}

func handleLLen(c *Call) error {
	l, err := c.openChunkList(c.Key(1), kv.ItemList)
	if err == nil {
		c.WriteInt(int64(l.Len()))
	}
	return err
}

// parseIndex returns the place that a word means, of which negative ones count from the last.
func (r *storedList) parseIndex(word []byte) (i int, there bool, err error) {
	at, err := ParseInteger(word)
	if at < 0 {
		at += int64(r.Len())
	}
	return int(at), at >= 0 && at < int64(r.Len()), err
}

func handleLIndex(c *Call) error {
	l, err := c.openChunkList(c.Key(1), kv.ItemList)
	if err != nil || l.Len() == 0 {
		c.WriteNull()
		return err
	}
	i, there, err := l.parseIndex(c.Args[2])
	if err != nil || !there {
		c.WriteNull()
		return err
	}
	got, err := l.Range(i, i+1)
	if err == nil {
		c.WriteBulk(got[0])
	}
	return err
}

func handleLSet(c *Call) error {
	l, err := c.openChunkList(c.Key(1), kv.ItemList)
	if err != nil {
		return err
	}
	if l.Len() == 0 {
		return ErrNoSuchKey
	}
	i, there, err := l.parseIndex(c.Args[2])
	if err != nil {
		return err
	}
	if !there {
		return Errorf("index out of range")
	}
	if err = l.Set(i, c.Args[3]); err == nil {
		err = l.saveChunks()
	}
	c.WriteOK()
	return err
}
