package resp

import (
	"slices"
	"strings"

	"github.com/starling-kv/starling/kv"
)

var transactionCommands = []Spec{
	{
		Name: "discard", Arity: 1, Flags: Fast | NoScript | NoMulti, Run: onConnection(handleDiscard),
		Summary: "Forgets the commands since MULTI.",
	},
	{
		Name: "exec", Arity: 1, Flags: NoScript | NoMulti, Run: onConnection(handleExec),
		Summary: "Does the commands since MULTI.",
		Differs: "Commands on one key, or on keys of one group, are done in one step; other commands are done as those of a pipeline.",
	},
	{
		Name: "multi", Arity: 1, Flags: Fast | NoScript | NoMulti, Run: onConnection(handleMulti),
		Summary: "Begins a transaction: commands wait for EXEC.",
	},
	{
		Name: "unwatch", Arity: 1, Flags: Fast | NoScript, Run: onConnection(handleUnwatch),
		Summary: "Forgets which keys are watched.",
	},
	{
		Name: "watch", Syntax: "key [key ...]", Arity: -2, Flags: Fast | NoScript | NoMulti | NeedsRead, Keys: AllKeys, Run: onConnection(handleWatch),
		Summary: "Has EXEC do nothing if one of the keys has changed until then.", Differs: "The keys must belong to one group.",
	},
}

// transaction is what waits for EXEC.
type transaction struct {
	commands [][][]byte
	size     int  // bytes that were reserved for it
	aborted  bool // a command was refused: none will be done

	watched *watchSet // nil: nothing was, when it ended
}

func handleMulti(c *call) error {
	if c.client.transaction != nil {
		return Errorf("MULTI calls can not be nested")
	}
	c.client.transaction = new(transaction)
	c.WriteOK()
	return nil
}

// queueCommand has a command wait for EXEC.
func (c *call) queueCommand() error {
	t := c.client.transaction
	size := 64
	for _, a := range c.Args {
		size += len(a) + 24
	}
	if err := c.server.reserveMemory(size); err != nil {
		t.aborted = true
		return err
	}
	t.size += size
	words := make([][]byte, len(c.Args))
	for i, a := range c.Args {
		words[i] = slices.Clone(a)
	}
	t.commands = append(t.commands, words)
	c.WriteStatus("QUEUED")
	return nil
}

// endTransaction returns what waited, if there was a MULTI. Nothing is watched any more then.
func (c *client) endTransaction() *transaction {
	t := c.transaction
	if t != nil {
		c.server.releaseMemory(t.size)
		t.watched, c.transaction = c.stopWatching(), nil
	}
	return t
}

func handleDiscard(c *call) error {
	if c.client.endTransaction() == nil {
		return Errorf("DISCARD without MULTI")
	}
	c.WriteOK()
	return nil
}

func handleExec(c *call) error {
	t := c.client.endTransaction()
	switch {
	case t == nil:
		return Errorf("EXEC without MULTI")
	case t.aborted:
		return Error("EXECABORT Transaction discarded because of previous errors.")
	}
	calls := make([]call, len(t.commands))
	for i := range calls {
		calls[i].copyFrom(c)
		calls[i].Args, calls[i].queued = t.commands[i], true
	}
	site, err := c.transactionHomeKey(t)
	switch w := t.watched; {
	case err == nil:
		return c.execInGroup(site, calls, w)
	case w != nil:
		return errOutsideWatchedGroup
	}
	c.execSeparately(calls)
	return nil
}

// transactionHomeKey returns the key at whose home the whole transaction is done, or an error if there is none.
func (c *call) transactionHomeKey(t *transaction) (kv.Key, error) {
	var names [][]byte
	if w := t.watched; w != nil {
		if w.bucket != c.client.bucket {
			return kv.Key{}, errCrossGroup
		}
		names = slices.Clone(w.names)
	}
	runs := false
	for _, args := range t.commands {
		cmd, concerned := c.server.table.FindWithKeys(args)
		switch {
		case cmd != nil:
		case c.server.table.Find(args) == nil: // it fails for itself
			continue
		default:
			return kv.Key{}, errCrossGroup
		}
		names, runs = append(names, concerned...), runs || strings.HasPrefix(cmd.Name, NameEval)
	}
	switch {
	case len(names) == 0:
		return kv.Key{}, errCrossGroup
	case runs:
		return c.groupHomeKey(names)
	}
	return c.client.commonHomeKey(names)
}

const errTransactionReply = Error("OOM command skipped: the replies of this transaction exceed redis-memory, split it")

// execSeparately does the commands of a transaction as those of a pipeline, each for itself.
func (c *call) execSeparately(calls []call) {
	begun := len(c.Buf)
	c.WriteArray(len(calls))
	for len(calls) > 0 {
		if len(c.Buf)-begun > c.server.HeldBytes {
			c.WriteError(errTransactionReply)
			calls = calls[1:]
			continue
		}
		n := c.client.concurrentPrefix(len(calls), func(i int) [][]byte { return calls[i].Args })
		if n < 2 {
			calls[0].runAndReply()
			calls = calls[1:]
			continue
		}
		c.client.runConcurrently(calls[:n])
		for i := range calls[:n] {
			c.Buf = append(c.Buf, calls[i].Buf...)
		}
		calls = calls[n:]
	}
}
