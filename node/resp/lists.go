package resp

import (
	"math"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/chunklist"
)

const (
	listReads  = reads | decides | ordered
	listWrites = writes | decides | ordered
	listAdds   = writes | fast | ordered // the handler sends them to the home

)

var listCommands = []command{
	{
		name: "lindex", syntax: "key index", arity: 3, flags: listReads, keys: oneKey, run: lindex,
		summary: "Returns the element at a place.",
	},
	{
		name: "linsert", syntax: "key BEFORE | AFTER pivot element", arity: 5, flags: listWrites, keys: oneKey, run: linsert,
		summary: "Puts an element beside another.",
	},
	{
		name: "llen", syntax: "key", arity: 2, flags: listReads | fast, keys: oneKey, run: llen,
		summary: "Returns how many elements there are.",
	},
	{
		name: "lpop", syntax: "key [count]", arity: -2, flags: listWrites | fast, keys: oneKey, run: pop(chunklist.Front),
		summary: "Removes the first elements, and returns them.",
	},
	{
		name: "lpos", syntax: "key element [RANK rank] [COUNT num-matches] [MAXLEN len]", arity: -3, flags: listReads, keys: oneKey, run: lpos,
		summary: "Returns where an element is.",
	},
	{
		name: "lpush", syntax: "key element [element ...]", arity: -3, flags: listAdds, keys: oneKey, run: push(chunklist.Front, true),
		summary: "Adds elements before the first.",
	},
	{
		name: "lpushx", syntax: "key element [element ...]", arity: -3, flags: listAdds, keys: oneKey, run: push(chunklist.Front, false),
		summary: "Adds elements before the first, if there is a list.",
	},
	{
		name: "lrange", syntax: "key start stop", arity: 4, flags: listReads, keys: oneKey, run: lrange,
		summary: "Returns the elements between two places.",
	},
	{
		name: "lrem", syntax: "key count element", arity: 4, flags: listWrites, keys: oneKey, run: lrem,
		summary: "Removes elements that equal one.",
	},
	{
		name: "lset", syntax: "key index element", arity: 4, flags: listWrites, keys: oneKey, run: lset,
		summary: "Replaces the element at a place.",
	},
	{
		name: "ltrim", syntax: "key start stop", arity: 4, flags: listWrites, keys: oneKey, run: ltrim,
		summary: "Removes all elements but those between two places.",
	},
	{
		name: "rpop", syntax: "key [count]", arity: -2, flags: listWrites | fast, keys: oneKey, run: pop(chunklist.Back),
		summary: "Removes the last elements, and returns them.",
	},
	{
		name: "rpush", syntax: "key element [element ...]", arity: -3, flags: listAdds, keys: oneKey, run: push(chunklist.Back, true),
		summary: "Adds elements behind the last.",
	},
	{
		name: "rpushx", syntax: "key element [element ...]", arity: -3, flags: listAdds, keys: oneKey, run: push(chunklist.Back, false),
		summary: "Adds elements behind the last, if there is a list.",
	},
}

func push(end chunklist.End, makes bool) func(*Call) error {
	return func(c *Call) error {
		if !c.InProcedure {
			if done, err := c.runBulkAtHome(1); done {
				return err
			}
			return c.pushAll(c.key(1))
		}
		l, err := c.row(c.key(1), kv.ItemList)
		if err != nil {
			return err
		}
		if l.Len() > 0 || makes {
			if err = l.Push(end, c.args[2:]...); err == nil {
				err = l.store()
			}
		}
		c.int(int64(l.Len()))
		return err
	}
}

func pop(end chunklist.End) func(*Call) error {
	return func(c *Call) error {
		if len(c.args) > 3 {
			return wrongArity(lower(c.args[0]))
		}
		n, single, err := c.taken()
		if err != nil {
			return err
		}
		l, err := c.row(c.key(1), kv.ItemList)
		if err != nil {
			return err
		}
		if l.Len() == 0 {
			if single {
				c.null()
			} else {
				c.nullArray()
			}
			return nil
		}
		gone, err := l.take(end, n)
		if err != nil {
			return err
		}
		if single {
			c.bulk(gone[0])
			return nil
		}
		c.bulks(gone)
		return nil
	}
}

// Bounds of the elements that a home of release 0.3 adds atomically.
const (
	mostPushed      = 30_000
	mostPushedBytes = coordinator.MaxEditBytes * 3 / 4
)

// pushAll has the home of a list add elements in several steps if they are too large for a home of release 0.3.
func (c *Call) pushAll(key kv.Key) error {
	args := c.args
	for from := 2; from < len(args); {
		size, end := len(args[from]), from+1
		for end < len(args) && end-from < mostPushed && size+len(args[end]) <= mostPushedBytes {
			size += len(args[end])
			end++
		}
		answer, err := c.runAtOwner(key, slices.Concat(args[:2], args[from:end])...)
		if err != nil || end == len(args) || answer[0] == '-' {
			c.b = append(c.b, answer...)
			return err
		}
		from = end
	}
	return nil
}

// take removes elements from an end and returns them.
func (r *row) take(end chunklist.End, n int64) ([][]byte, error) {
	if n == 0 {
		return nil, nil
	}
	gone, err := r.Pop(end, int(min(n, math.MaxInt32)))
	if err == nil {
		err = r.store()
	}
	return gone, err
}

func llen(c *Call) error {
	l, err := c.row(c.key(1), kv.ItemList)
	if err == nil {
		c.int(int64(l.Len()))
	}
	return err
}

// place returns the place that a word means, of which negative ones count from the last.
func (r *row) place(word []byte) (i int, there bool, err error) {
	at, err := parseInteger(word)
	if at < 0 {
		at += int64(r.Len())
	}
	return int(at), at >= 0 && at < int64(r.Len()), err
}

func lindex(c *Call) error {
	l, err := c.row(c.key(1), kv.ItemList)
	if err != nil || l.Len() == 0 {
		c.null()
		return err
	}
	i, there, err := l.place(c.args[2])
	if err != nil || !there {
		c.null()
		return err
	}
	got, err := l.Range(i, i+1)
	if err == nil {
		c.bulk(got[0])
	}
	return err
}

func lset(c *Call) error {
	l, err := c.row(c.key(1), kv.ItemList)
	if err != nil {
		return err
	}
	if l.Len() == 0 {
		return errNoKey
	}
	i, there, err := l.place(c.args[2])
	if err != nil {
		return err
	}
	if !there {
		return failf("index out of range")
	}
	if err = l.Set(i, c.args[3]); err == nil {
		err = l.store()
	}
	c.ok()
	return err
}
