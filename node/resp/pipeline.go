package resp

import (
	"cmp"
	"errors"
	"strings"

	"github.com/starling-kv/starling/kv"
)

// Commands that have come together are done at once: each key, or group of keys, has a lane, in which its commands
// keep their order. All commands are answered in the order in which they came.

// maxConcurrent bounds how many commands of a connection are under way.
const maxConcurrent = 128

// runBatch does what was asked.
func (c *client) runBatch() {
	for batch := c.batch; len(batch) > 0 && c.flushIfFull(); {
		n := 0
		if c.canPipeline() {
			n = c.concurrentPrefix(len(batch), func(i int) [][]byte { return batch[i].args })
		}
		if n < 2 {
			c.runSingle(batch[0])
			batch = batch[1:]
			continue
		}
		c.runPipelined(batch[:n])
		batch = batch[n:]
	}
}

// flushIfFull reports whether there is more to do for the client. Many answers are sent before.
func (c *client) flushIfFull() bool {
	if !c.closing && len(c.reply.Buf) >= flushThreshold && c.flush() != nil {
		c.closing = true
	}
	return !c.closing
}

func (c *client) runSingle(a parsedCommand) {
	if a.err != nil {
		if c.transaction != nil {
			c.transaction.aborted = true
		}
		c.reply.WriteError(a.err)
		return
	}
	begun := len(c.reply.Buf)
	c.runCommand(a.args)
	if !c.shouldReply() {
		c.reply.Buf = c.reply.Buf[:min(begun, len(c.reply.Buf))]
	}
}

// canPipeline reports whether the state of the connection allows several commands to be under way.
func (c *client) canPipeline() bool {
	return c.transaction == nil && c.watched == nil && c.replyMode == replyOn && c.authenticated && c.subscriptionCount() == 0
}

// concurrentPrefix returns how many of the next n commands can be done at once.
func (c *client) concurrentPrefix(n int, words func(i int) [][]byte) int {
	if n < 2 {
		return 0
	}
	if known, err := c.server.checkBucket(c.bucket); !known || err != nil { // the first command may choose another bucket
		return 0
	}
	loads := false // a script, which those behind may name
	for i := range min(n, maxConcurrent) {
		args := words(i)
		if args == nil {
			return i
		}
		cmd, names := c.server.table.FindWithKeys(args)
		if len(names) == 0 || loads && strings.HasPrefix(cmd.Name, "evalsha") {
			return i
		}
		if _, waits := cmd.Blocking.TimeoutPosition(args); waits {
			return i
		}
		if len(names) > 1 {
			if _, err := c.commonHomeKey(names); err != nil {
				return i
			}
		}
		loads = loads || cmd.Name == NameEval || cmd.Name == NameEvalRO
	}
	return min(n, maxConcurrent)
}

// FindWithOneKey returns a command that concerns one key and nothing else, with the key; nil for
// all others.
func (t *Table) FindWithOneKey(args [][]byte) (*Spec, []byte) {
	cmd, names := t.FindWithKeys(args)
	if len(names) != 1 {
		return nil, nil
	}
	return cmd, names[0]
}

// FindWithKeys returns a command that concerns keys that it names, or none, and nothing else, with their
// names; nil for all others.
func (t *Table) FindWithKeys(args [][]byte) (cmd *Spec, names [][]byte) {
	cmd = t.Find(args)
	if cmd == nil || cmd.Flags&(ChangesSession|ScansKeys|NoMulti) != 0 || !cmd.AcceptsArgCount(len(args)) {
		return nil, nil
	}
	if cmd.Flags&(Reads|Writes) == 0 {
		return cmd, nil
	}
	for _, at := range cmd.Keys.Positions(args) {
		names = append(names, args[at])
	}
	if len(names) == 0 { // a script finds out what it wants
		return nil, nil
	}
	return cmd, names
}

// runPipelined answers commands that can be done at once.
func (c *client) runPipelined(batch []parsedCommand) {
	calls := make([]call, len(batch))
	for i, a := range batch {
		calls[i].init(c, a.args)
	}
	c.runConcurrently(calls)
	for i := range calls {
		if errors.Is(calls[i].err, ErrOutOfMemory) && c.server.table.Find(calls[i].Args).Flags&Writes == 0 {
			c.retryAfterFlush(&calls[i])
			continue
		}
		c.reply.Buf = append(c.reply.Buf, calls[i].Buf...)
	}
}

// runConcurrently does commands at once, each with a reply of its own. They count as one request: a client that sends
// many together should not be refused some.
func (c *client) runConcurrently(calls []call) {
	replies, enters := make([]Reply, len(calls)), false
	for i := range calls {
		one := &calls[i]
		one.Reply, replies[i].RESP3 = &replies[i], c.reply.RESP3
		if !one.admitted && one.err == nil {
			one.err = one.authorizeCommand(c.server.table.Find(one.Args), c.bucket) // which counts requests, and so is asked once
			enters = enters || one.err == nil
		}
	}
	var err error
	if enters {
		if err = c.server.awaitAdmission(); err == nil {
			defer c.server.Leave()
		}
	}
	for i := range calls {
		calls[i].admitted, calls[i].err = true, cmp.Or(calls[i].err, err)
	}
	lanes := c.assignLanes(calls)
	c.server.coroutines.Run(len(lanes), func(on *Coroutine, i int) { lanes[i].runCommands(on) })
}

// lane has commands that are done one after the other.
type lane struct {
	homeKey kv.Key // their key, or that of their group
	calls   []*call
}

// assignLanes parts commands by their keys. All commands on a group share a lane unless they only read one key each: a worker
// that finds the id of a job in a list must find the job that was written before.
func (c *client) assignLanes(calls []call) []lane {
	sites := make([]kv.Key, len(calls))
	var whole map[string]bool // by the names of groups
	for i := range calls {
		cmd, names := c.server.table.FindWithKeys(calls[i].Args)
		sites[i] = kv.Key{Bucket: c.bucket, Name: string(names[0])}
		if cmd.Flags&Writes == 0 && len(names) == 1 && !strings.HasPrefix(cmd.Name, NameEval) {
			continue
		}
		if group, ok := sites[i].Group(); ok {
			if whole == nil {
				whole = make(map[string]bool, len(calls))
			}
			whole[group.Name] = true
		}
	}
	all, at := make([]lane, 0, len(calls)), make(map[string]int, len(calls))
	for i, site := range sites {
		if group, ok := site.Group(); ok && whole[group.Name] {
			site = group
		}
		if _, ok := at[site.Name]; !ok {
			at[site.Name], all = len(all), append(all, lane{homeKey: site})
		}
		l := &all[at[site.Name]]
		l.calls = append(l.calls, &calls[i])
	}
	return all
}

func (l lane) runCommands(on *Coroutine) {
	for _, c := range l.calls {
		c.coroutine = on
	}
	for len(l.calls) > 0 {
		n := l.runSeries()
		if n == 0 {
			l.calls[0].runAndReply()
			n = 1
		}
		l.calls = l.calls[n:]
	}
}

// retryAfterFlush does a command for whose answer those beside it have left no room: they are
// sent first.
func (c *client) retryAfterFlush(one *call) {
	if c.closing = c.closing || c.flush() != nil; !c.closing {
		one.Reply, one.err, one.coroutine = &c.reply, nil, nil
		one.runAndReply()
	}
}
