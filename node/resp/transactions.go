package resp

import (
	"slices"
	"strings"

	"github.com/starling-kv/starling/kv"
)

var transactionCommands = []command{
	{
		name: "discard", arity: 1, flags: fast | noScript | noMulti, run: onConnection(discard),
		summary: "Forgets the commands since MULTI.",
	},
	{
		name: "exec", arity: 1, flags: noScript | noMulti, run: onConnection(exec),
		summary: "Does the commands since MULTI.",
		differs: "Commands on one key, or on keys of one group, are done in one step; other commands are done as those of a pipeline.",
	},
	{
		name: "multi", arity: 1, flags: fast | noScript | noMulti, run: onConnection(multi),
		summary: "Begins a transaction: commands wait for EXEC.",
	},
	{
		name: "unwatch", arity: 1, flags: fast | noScript, run: onConnection(unwatch),
		summary: "Forgets which keys are watched.",
	},
	{
		name: "watch", syntax: "key [key ...]", arity: -2, flags: fast | noScript | noMulti | asReader, keys: allKeys, run: onConnection(watch),
		summary: "Has EXEC do nothing if one of the keys has changed until then.", differs: "The keys must belong to one group.",
	},
}

// transaction is what waits for EXEC.
type transaction struct {
	commands [][][]byte
	size     int  // bytes that were reserved for it
	broken   bool // a command was refused: none will be done

	watched *watched // nil: nothing was, when it ended
}

func multi(c *call) error {
	if c.client.transaction != nil {
		return failf("MULTI calls can not be nested")
	}
	c.client.transaction = new(transaction)
	c.ok()
	return nil
}

// queue has a command wait for EXEC.
func (c *call) queue() error {
	t := c.client.transaction
	size := 64
	for _, a := range c.args {
		size += len(a) + 24
	}
	if err := c.server.reserve(size); err != nil {
		t.broken = true
		return err
	}
	t.size += size
	words := make([][]byte, len(c.args))
	for i, a := range c.args {
		words[i] = slices.Clone(a)
	}
	t.commands = append(t.commands, words)
	c.status("QUEUED")
	return nil
}

// endTransaction returns what waited, if there was a MULTI. Nothing is watched any more then.
func (c *client) endTransaction() *transaction {
	t := c.transaction
	if t != nil {
		c.server.release(t.size)
		t.watched, c.transaction = c.stopWatching(), nil
	}
	return t
}

func discard(c *call) error {
	if c.client.endTransaction() == nil {
		return failf("DISCARD without MULTI")
	}
	c.ok()
	return nil
}

func exec(c *call) error {
	t := c.client.endTransaction()
	switch {
	case t == nil:
		return failf("EXEC without MULTI")
	case t.broken:
		return failure("EXECABORT Transaction discarded because of previous errors.")
	}
	calls := make([]call, len(t.commands))
	for i := range calls {
		calls[i].copyFrom(c)
		calls[i].args, calls[i].queued = t.commands[i], true
	}
	site, err := c.siteOf(t)
	switch w := t.watched; {
	case err == nil:
		return c.execAt(site, calls, w)
	case w != nil:
		return errOthersThanWatched
	}
	c.answerAll(calls)
	return nil
}

// siteOf returns the key at whose home the whole transaction is done, or an error if there is none.
func (c *call) siteOf(t *transaction) (kv.Key, error) {
	var names [][]byte
	if w := t.watched; w != nil {
		if w.bucket != c.client.bucket {
			return kv.Key{}, errApart
		}
		names = slices.Clone(w.names)
	}
	runs := false
	for _, args := range t.commands {
		cmd, concerned := c.server.table.onKeys(args)
		switch {
		case cmd != nil:
		case c.server.table.find(args) == nil: // it fails for itself
			continue
		default:
			return kv.Key{}, errApart
		}
		names, runs = append(names, concerned...), runs || strings.HasPrefix(cmd.name, nameEval)
	}
	switch {
	case len(names) == 0:
		return kv.Key{}, errApart
	case runs:
		return c.wide(names)
	}
	return c.client.common(names)
}

const errTransactionReply = failure("OOM command skipped: the replies of this transaction exceed redis-memory, split it")

// answerAll does the commands of a transaction as those of a pipeline, each for itself.
func (c *call) answerAll(calls []call) {
	begun := len(c.b)
	c.array(len(calls))
	for len(calls) > 0 {
		if len(c.b)-begun > c.server.HeldBytes {
			c.fail(errTransactionReply)
			calls = calls[1:]
			continue
		}
		n := c.client.apart(len(calls), func(i int) [][]byte { return calls[i].args })
		if n < 2 {
			calls[0].answer()
			calls = calls[1:]
			continue
		}
		c.client.answerTogether(calls[:n])
		for i := range calls[:n] {
			c.b = append(c.b, calls[i].b...)
		}
		calls = calls[n:]
	}
}
