package resp

import (
	"cmp"
	"errors"
	"strings"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/command"
	"github.com/starling-kv/starling/node/resp/coroutine"
	"github.com/starling-kv/starling/node/resp/executor"
	"github.com/starling-kv/starling/node/resp/lua"
	"github.com/starling-kv/starling/node/resp/proto"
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
		loads = loads || cmd.Name == executor.NameEval || cmd.Name == executor.NameEvalRO
	}
	return min(n, maxConcurrent)
}

// runPipelined answers commands that can be done at once.
func (c *client) runPipelined(batch []parsedCommand) {
	calls := make([]call, len(batch))
	for i, a := range batch {
		calls[i].init(c, a.args)
	}
	c.runConcurrently(calls)
	for i := range calls {
		if errors.Is(calls[i].err, proto.ErrOutOfMemory) && c.server.table.Find(calls[i].Args).Flags&command.Writes == 0 {
			c.retryAfterFlush(&calls[i])
			continue
		}
		c.reply.Buf = append(c.reply.Buf, calls[i].Buf...)
	}
}

// runConcurrently does commands at once, each with a reply of its own. They count as one request: a client that sends
// many together should not be refused some.
func (c *client) runConcurrently(calls []call) {
	replies, enters := make([]proto.Reply, len(calls)), false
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
	c.server.coroutines.Run(len(lanes), func(on *coroutine.Coroutine, i int) { lanes[i].runCommands(on) })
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
		if cmd.Flags&command.Writes == 0 && len(names) == 1 && !strings.HasPrefix(cmd.Name, executor.NameEval) {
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

func (l lane) runCommands(on *coroutine.Coroutine) {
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

const (
	// maxSeriesCommands and maxSeriesBytes bound what is sent again when the home does only the first commands.
	maxSeriesCommands = 32
	maxSeriesBytes    = 1 << 20
)

// buildSeries returns the first commands of the lane as the home can do them together; none unless several are, and one
// writes. Reads that may take long are left out: all writes of the key would wait for them.
func (l lane) buildSeries() (all []executor.Procedure) {
	if len(l.calls) < 2 || !l.calls[0].HasHomes() {
		return nil
	}
	size, changes := 0, false
	for _, c := range l.calls[:min(len(l.calls), maxSeriesCommands)] {
		var args [][]byte
		var script *lua.Script
		cmd := c.server.table.Find(c.Args)
		prepare := func() (err error) {
			args, script, err = c.argsForHome(cmd)
			return err
		}
		if c.err != nil || cmd.Flags&(command.Writes|command.Fast) == 0 || c.Guard(prepare) != nil {
			break
		}
		if size += command.TotalLength(c.Args); size > maxSeriesBytes {
			break
		}
		all, changes = append(all, executor.Procedure{RESP3: c.RESP3, Args: args}), changes || cmd.Flags&command.Writes != 0
		l.calls[0].noteScript(script)
	}
	if len(all) < 2 || !changes {
		return nil
	}
	return all
}

// runSeries answers the first commands of the lane by a series, and returns how many; 0: the first is to go alone.
func (l lane) runSeries() (n int) {
	commands := l.buildSeries()
	if commands == nil {
		return 0
	}
	first := l.calls[0]
	var answers []byte
	err := first.Guard(func() (err error) {
		answers, err = first.RunAtHome(l.homeKey, executor.EncodeSeries(commands)...)
		return err
	})
	if err != nil {
		n = commandsFailedBy(err, len(commands))
		for _, c := range l.calls[:n] {
			c.err = err
			c.runAndReply()
		}
		return n
	}
	for rd := wire.NewReader(answers); rd.Len() > 0 && n < len(commands); n++ {
		l.calls[n].Buf = rd.Bytes(executor.MaxProcedureBytes)
	}
	first.server.commands.Add(int64(n))
	return n
}

// commandsFailedBy returns how many commands of a series have its error. If nothing was stored, the other commands get their own
// attempt. So does the first where a program is refused and a plain command may not be.
func commandsFailedBy(err error, commands int) int {
	switch e, ours := errors.AsType[*kv.Error](err); {
	case !ours || e.Outcome != kv.NotApplied:
		return commands
	case command.IsTooLarge(err) || e.Code == kv.CodeOverloaded:
		return 0
	}
	return 1
}
