package redis

import (
	"cmp"
	"errors"
	"slices"
	"strings"
	"sync"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/coroutine"
	"github.com/starling-kv/starling/internal/redis/executor"
	"github.com/starling-kv/starling/internal/redis/lua"
	"github.com/starling-kv/starling/internal/redis/proto"
	"github.com/starling-kv/starling/kv"
)

// Commands that arrive together run concurrently. Commands on the same key, or on the same atomic group of
// keys, share a lane, in which they keep their order. Replies are sent in the order in which the commands
// arrived.

// maxConcurrent limits the number of commands of one connection that run at the same time.
const maxConcurrent = 128

// runBatch runs the commands in c.batch and buffers their replies.
func (c *client) runBatch() {
	for batch := c.batch; len(batch) > 0 && c.flushIfFull(); {
		n := 0
		if c.canPipeline() && !c.hasCachingException() {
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

// flushIfFull flushes the reply buffer if it is large, and reports whether the connection should continue.
func (c *client) flushIfFull() bool {
	if !c.closing && len(c.reply.Buf) >= flushThreshold && c.flush() != nil {
		c.closing = true
	}
	return !c.closing
}

func (c *client) runSingle(a parsedCommand) {
	c.replyStart = len(c.reply.Buf)
	if a.err != nil {
		if c.transaction != nil {
			c.transaction.aborted = true
		}
		c.reply.WriteError(a.err)
	} else {
		c.runCommand(a.args)
	}
	c.endCachingException(a.args)
	start := min(c.replyStart, len(c.reply.Buf))
	c.server.Stats.CountError(c.reply.Buf[start:])
	if a.err == nil && !c.shouldReply() {
		c.reply.Buf = c.reply.Buf[:start]
	}
}

// canPipeline reports whether the state of the connection allows commands to run concurrently.
func (c *client) canPipeline() bool {
	return c.transaction == nil && c.watched == nil && c.replyMode == replyOn && c.authenticated && c.subscriptionCount() == 0
}

// concurrentPrefix returns how many of the next n commands can run concurrently.
func (c *client) concurrentPrefix(n int, argsAt func(i int) [][]byte) int {
	if n < 2 || c.server.checkDatabase(c.db) != nil {
		return 0
	}
	// If the database's bucket is missing, the first command must run alone. It creates the bucket and may
	// change c.bucket, which the other commands use.
	if exists, err := c.server.checkBucket(c.bucket); !exists || err != nil {
		return 0
	}
	loads := false // an earlier command is EVAL, and a later EVALSHA may depend on its script
	for i := range min(n, maxConcurrent) {
		args := argsAt(i)
		if args == nil {
			return i
		}
		cmd, names := c.server.table.FindWithKeys(args)
		if len(names) == 0 || loads && strings.HasPrefix(cmd.Name, "evalsha") {
			return i
		}
		if _, blocks := cmd.Blocking.TimeoutPosition(args); blocks {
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

// pipeline holds commands that run concurrently.
type pipeline struct {
	calls []call
	reads []coordinator.ValueRead
}

var pipelines = sync.Pool{New: func() any { return new(pipeline) }}

func (p *pipeline) release() {
	p.calls, p.reads = slices.Delete(p.calls, 0, len(p.calls)), slices.Delete(p.reads, 0, len(p.reads))
	pipelines.Put(p)
}

// runPipelined runs commands concurrently and buffers their replies in order.
func (c *client) runPipelined(batch []parsedCommand) {
	p, _ := pipelines.Get().(*pipeline) // the pool holds no other type
	defer p.release()
	p.calls = slices.Grow(p.calls, len(batch))[:len(batch)]
	calls := p.calls
	for i, a := range batch {
		calls[i].init(c, a.args)
	}
	c.recorder.Reset(c.began)
	c.samplePipeline(calls)
	c.admitTogether(calls, func() {
		p.tryGets()
		c.runLanes(calls)
	})
	errorCode := "" // of the first command that has failed
	for i := range calls {
		if calls[i].value != nil {
			writeValue(&c.reply, calls[i].value)
			continue
		}
		if calls[i].postponed || calls[i].needsFlush() {
			c.retryAfterFlush(&calls[i])
			errorCode = cmp.Or(errorCode, calls[i].findErrorCode(c.reply.Buf))
			continue
		}
		c.server.Stats.CountError(calls[i].Buf)
		errorCode = cmp.Or(errorCode, calls[i].findErrorCode(calls[i].Buf))
		c.reply.Buf = append(c.reply.Buf, calls[i].Buf...)
	}
	calls[0].finishTrace(errorCode)
	c.observePipeline(calls)
}

// admitTogether authorizes commands, and calls run once the node has admitted them. They count as one request
// against the node's limit, so that overload does not reject only some commands of a pipeline.
func (c *client) admitTogether(calls []call, run func()) {
	enters := false
	for i := range calls {
		one := &calls[i]
		if !one.admitted && one.err == nil {
			// Authorize each command only once, here, because every authorization counts against the token's
			// rate limit.
			one.err = one.acceptCommand(c.server.table.Find(one.Args), c.bucket)
			enters = enters || one.err == nil
		}
	}
	var err error
	if enters {
		if err = c.server.awaitAdmission(calls[0].Ctx, c.user()); err == nil {
			defer c.server.Leave(c.user())
		}
	}
	for i := range calls {
		calls[i].admitted, calls[i].err = true, cmp.Or(calls[i].err, err)
	}
	run()
}

// runLanes runs the admitted commands that have no result yet concurrently, each with its own reply buffer.
func (c *client) runLanes(calls []call) {
	for len(calls) > 0 && calls[0].value != nil {
		calls = calls[1:]
	}
	if len(calls) == 0 {
		return
	}
	replies := make([]proto.Reply, len(calls))
	for i := range calls {
		calls[i].Reply, replies[i].RESP3 = &replies[i], c.reply.RESP3
	}
	lanes := c.assignLanes(calls)
	c.server.coroutines.Run(calls[0].Ctx, len(lanes), func(on *coroutine.Coroutine, i int) { lanes[i].runCommands(on) })
}

// lane is a sequence of commands that run in order.
type lane struct {
	homeKey kv.Key // the key that all the calls use, or a key that stands for their group of keys
	calls   []*call
}

// assignLanes splits pipelined commands into lanes. The commands of a lane run in order, and lanes run
// concurrently.
//
// Commands on the same key or key group share a lane. For example, a client may write {q}job and then push its ID onto
// {q}list, and a worker that pops the ID must find the job. So must a client that only reads the two keys, in the
// opposite order.
func (c *client) assignLanes(calls []call) []lane {
	all, at := make([]lane, 0, len(calls)), make(map[string]int, len(calls))
	for i := range calls {
		if calls[i].value != nil {
			continue
		}
		homeKey := c.findLaneKey(calls[i].Args)
		if _, ok := at[homeKey.Name]; !ok {
			at[homeKey.Name], all = len(all), append(all, lane{homeKey: homeKey})
		}
		l := &all[at[homeKey.Name]]
		l.calls = append(l.calls, &calls[i])
	}
	return all
}

// findLaneKey returns the key that stands for the group of a command's keys, or the command's key if it has no group.
func (c *client) findLaneKey(args [][]byte) kv.Key {
	_, names := c.server.table.FindWithKeys(args)
	return kv.Key{Bucket: c.bucket, Name: string(names[0])}.Log()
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
		last := l.calls[n-1]
		l.calls = l.calls[n:]
		if last.needsFlush() { // the later commands must not overtake the repeated read
			for _, c := range l.calls {
				c.postponed = true
			}
			return
		}
	}
}

// needsFlush reports whether a read ran out of memory, which the replies to the other commands of its pipeline may hold.
func (c *call) needsFlush() bool {
	return errors.Is(c.err, proto.ErrOutOfMemory) && c.server.table.Find(c.Args).Flags&command.Writes == 0
}

// retryAfterFlush runs a read that ran out of memory because of the other commands in its pipeline, or a command that
// has waited for such a read. It first sends the earlier replies, which frees that memory.
func (c *client) retryAfterFlush(one *call) {
	if c.closing = c.closing || c.flush() != nil; !c.closing {
		if !one.postponed { // a postponed command keeps its error, which may be that it is not authorized
			one.err = nil
		}
		one.Reply, one.coroutine, one.access, one.attempt = &c.reply, nil, separateRequests, nil
		one.runAndReply()
		c.server.Stats.CountError(c.reply.Buf)
	}
}

const (
	// maxSeriesCommands and maxSeriesBytes limit the pipelined commands that are forwarded in one request.
	// The receiver may run only the first few, and the rest must then be sent again.
	maxSeriesCommands = 32
	maxSeriesBytes    = 1 << 20
)

// buildSeries returns the longest prefix of l.calls that can be forwarded in one request and committed
// together. The prefix ends before any read that may be slow, because all writes to the key would wait for
// that read. The result is nil unless it has at least two commands. Reads that were configured to need less
// than a quorum are forwarded only together with a write.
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
		// Only this node can check the offset of SETRANGE against its max-value.
		if c.err != nil || cmd.Flags&(command.Writes|command.Fast) == 0 || cmd.Name == "setrange" || c.Guard(prepare) != nil {
			break
		}
		if size += command.TotalLength(c.Args); size > maxSeriesBytes {
			break
		}
		all, changes = append(all, executor.Procedure{RESP3: c.RESP3, Args: args}), changes || cmd.Flags&command.Writes != 0
		l.calls[0].noteScript(script)
	}
	if len(all) < 2 || (!changes && !l.calls[0].readsQuorum()) {
		return nil
	}
	return all
}

// runSeries sends a prefix of l.calls in one request to the replica that orders their keys' writes. It
// returns how many commands got a reply. If it returns 0, the first command must run on its own.
func (l lane) runSeries() (n int) {
	commands := l.buildSeries()
	if commands == nil {
		return 0
	}
	first := l.calls[0]
	var replies []byte
	err := first.Guard(func() (err error) {
		replies, err = first.RunAtHome(l.homeKey, executor.EncodeSeries(commands)...)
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
	for rd := wire.NewReader(replies); rd.Len() > 0 && n < len(commands); n++ {
		l.calls[n].Buf = rd.Bytes(executor.MaxProcedureBytes)
	}
	first.finished = uint32(first.server.commands.Add(int64(n)))
	return n
}

// commandsFailedBy returns how many pipelined commands fail with err, the error of their combined request.
// The rest are tried again. All commands fail if something may have been stored. None fails if the request
// was too large, or the node overloaded or full, because a single command might succeed. Otherwise only the first
// fails.
func commandsFailedBy(err error, commands int) int {
	switch e, ours := errors.AsType[*kv.Error](err); {
	case errors.Is(err, proto.ErrOutOfMemory): // the request was not sent
		return 0
	case !ours || e.Outcome != kv.NotApplied:
		return commands
	case command.IsTooLarge(err) || e.Code == kv.CodeOverloaded || e.Code == kv.CodeOverQuota || coordinator.IsDiskFull(err):
		return 0
	}
	return 1
}
