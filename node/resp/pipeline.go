package resp

import (
	"cmp"
	"errors"
	"slices"
	"strings"
	"sync"

	"github.com/starling-kv/starling/kv"
)

// Commands that have come together are done at once, as far as nobody can tell: those that
// each concern one key. Commands on one key keep their order, and all are answered in the
// order in which they came.

// maxAtOnce bounds how many commands of a connection are under way.
const maxAtOnce = 128

// answer does what was asked.
func (c *client) answer() {
	for batch := c.batch; len(batch) > 0 && c.goesOn(); {
		if n, group := c.series(batch); n > 1 {
			c.answerSeries(batch[:n], group)
			batch = batch[n:]
			continue
		}
		calls, lanes := c.apart(batch[:min(len(batch), maxAtOnce)])
		if len(calls) == 0 {
			c.answerOne(batch[0])
			batch = batch[1:]
			continue
		}
		c.answerTogether(calls, lanes)
		batch = batch[len(calls):]
	}
}

// goesOn reports whether there is more to do for the client. Many answers are sent before.
func (c *client) goesOn() bool {
	if !c.quits && len(c.reply.b) >= fullReply && c.flush() != nil {
		c.quits = true
	}
	return !c.quits
}

func (c *client) answerOne(a asked) {
	if a.err != nil {
		if c.transaction != nil {
			c.transaction.broken = true
		}
		c.reply.fail(a.err)
		return
	}
	begun := len(c.reply.b)
	c.do(a.args)
	if !c.wants() {
		c.reply.b = c.reply.b[:min(begun, len(c.reply.b))]
	}
}

// pipelines reports whether the state of the connection allows several commands to be under way.
func (c *client) pipelines(batch []asked) bool {
	return len(batch) > 1 && c.transaction == nil && c.watched == nil && c.silent == heard && c.known && c.listening() == 0
}

// apart returns those of the next commands that can be done at once, parted by their keys.
func (c *client) apart(batch []asked) (calls []call, lanes map[string]lane) {
	if !c.pipelines(batch) {
		return nil, nil
	}
	calls, lanes = make([]call, 0, len(batch)), make(map[string]lane, len(batch))
	loads := false // a script, which those behind may name
	for _, a := range batch {
		if a.err != nil {
			break
		}
		cmd, key := c.server.table.onlyKey(a.args)
		if key == nil || loads && strings.HasPrefix(cmd.name, "evalsha") || c.goesAlone(cmd, a.args) {
			break
		}
		loads = loads || cmd.name == nameEval || cmd.name == nameEvalRO
		one := call{
			reply: &reply{resp3: c.reply.resp3}, ctx: c.server.base, kv: c.server.KV, args: a.args, server: c.server, client: c,
		}
		one.failed = one.may(cmd, c.bucket) // which counts requests, and so is asked once
		calls = append(calls, one)
		lanes[string(key)] = append(lanes[string(key)], &calls[len(calls)-1])
	}
	return calls, lanes
}

// goesAlone reports whether a command may wait, or is a script that may use the keys of those behind it.
func (c *client) goesAlone(cmd *command, args [][]byte) bool {
	_, waits := cmd.wait.place(args)
	return waits || kv.Grouped(c.bucket) && strings.HasPrefix(cmd.name, nameEval)
}

// onlyKey returns a command that concerns one key and nothing else, with the key; nil for
// all others.
func (t *table) onlyKey(args [][]byte) (*command, []byte) {
	cmd, names := t.onKeys(args)
	if len(names) != 1 {
		return nil, nil
	}
	return cmd, names[0]
}

// onKeys returns a command that concerns keys that it names, or none, and nothing else, with their
// names; nil for all others.
func (t *table) onKeys(args [][]byte) (cmd *command, names [][]byte) {
	cmd = t.find(args)
	if cmd == nil || cmd.flags&(session|scans|noMulti) != 0 || !cmd.takes(len(args)) {
		return nil, nil
	}
	if cmd.flags&(reads|writes) == 0 {
		return cmd, nil
	}
	for _, at := range cmd.keys.in(args) {
		names = append(names, args[at])
	}
	if len(names) == 0 { // a script finds out what it wants
		return nil, nil
	}
	return cmd, names
}

// answerTogether does commands at once. They count as one request: a client that sends
// many together should not be refused some.
func (c *client) answerTogether(calls []call, lanes map[string]lane) {
	err := c.server.enter()
	if err == nil {
		defer c.server.Leave()
	}
	for i := range calls {
		calls[i].entered = true
		calls[i].failed = cmp.Or(calls[i].failed, err)
	}
	allowed := func(one call) bool { return one.failed == nil }
	if len(lanes) > 1 && slices.ContainsFunc(calls, allowed) { // else not even the bucket is made
		c.askTogether(lanes)
	}
	var open sync.WaitGroup
	for _, l := range lanes {
		if len(l) == 0 {
			continue
		}
		open.Add(1)
		c.server.crew.Do(func() {
			defer open.Done()
			for len(l) > 0 {
				l = l.answerNext(c.server)
			}
		})
	}
	open.Wait()
	for i := range calls {
		if errors.Is(calls[i].failed, errFull) && c.server.table.find(calls[i].args).flags&writes == 0 {
			c.answerAgain(calls[i])
			continue
		}
		c.reply.b = append(c.reply.b, calls[i].b...)
	}
}

// answerAgain does a command for whose answer those beside it have left no room: they are
// sent first.
func (c *client) answerAgain(one call) {
	if c.quits = c.quits || c.flush() != nil; !c.quits {
		one.reply, one.failed, one.kv = &c.reply, nil, c.server.KV
		one.answer()
	}
}
