package resp

import (
	"cmp"
	"errors"
	"strings"

	"github.com/starling-kv/starling/kv"
)

// Commands that have come together are done at once: each key, or group of keys, has a lane, in which its commands
// keep their order. All commands are answered in the order in which they came.

// maxAtOnce bounds how many commands of a connection are under way.
const maxAtOnce = 128

// answer does what was asked.
func (c *client) answer() {
	for batch := c.batch; len(batch) > 0 && c.goesOn(); {
		n := 0
		if c.pipelines() {
			n = c.apart(len(batch), func(i int) [][]byte { return batch[i].args })
		}
		if n < 2 {
			c.answerOne(batch[0])
			batch = batch[1:]
			continue
		}
		c.answerPipelined(batch[:n])
		batch = batch[n:]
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
func (c *client) pipelines() bool {
	return c.transaction == nil && c.watched == nil && c.silent == heard && c.known && c.listening() == 0
}

// apart returns how many of the next n commands can be done at once.
func (c *client) apart(n int, words func(i int) [][]byte) int {
	if n < 2 {
		return 0
	}
	if known, err := c.server.suits(c.bucket); !known || err != nil { // the first command may choose another bucket
		return 0
	}
	loads := false // a script, which those behind may name
	for i := range min(n, maxAtOnce) {
		args := words(i)
		if args == nil {
			return i
		}
		cmd, names := c.server.table.onKeys(args)
		if len(names) == 0 || loads && strings.HasPrefix(cmd.name, "evalsha") {
			return i
		}
		if _, waits := cmd.wait.place(args); waits {
			return i
		}
		if len(names) > 1 {
			if _, err := c.common(names); err != nil {
				return i
			}
		}
		loads = loads || cmd.name == nameEval || cmd.name == nameEvalRO
	}
	return min(n, maxAtOnce)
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

// answerPipelined answers commands that can be done at once.
func (c *client) answerPipelined(batch []asked) {
	calls := make([]call, len(batch))
	for i, a := range batch {
		calls[i].init(c, a.args)
	}
	c.answerTogether(calls)
	for i := range calls {
		if errors.Is(calls[i].failed, errFull) && c.server.table.find(calls[i].args).flags&writes == 0 {
			c.answerAgain(&calls[i])
			continue
		}
		c.reply.b = append(c.reply.b, calls[i].b...)
	}
}

// answerTogether does commands at once, each with a reply of its own. They count as one request: a client that sends
// many together should not be refused some.
func (c *client) answerTogether(calls []call) {
	replies, enters := make([]reply, len(calls)), false
	for i := range calls {
		one := &calls[i]
		one.reply, replies[i].resp3 = &replies[i], c.reply.resp3
		if !one.entered && one.failed == nil {
			one.failed = one.may(c.server.table.find(one.args), c.bucket) // which counts requests, and so is asked once
			enters = enters || one.failed == nil
		}
	}
	var err error
	if enters {
		if err = c.server.enter(); err == nil {
			defer c.server.Leave()
		}
	}
	for i := range calls {
		calls[i].entered, calls[i].failed = true, cmp.Or(calls[i].failed, err)
	}
	lanes := c.lanes(calls)
	c.server.strands.atOnce(len(lanes), func(on *strand, i int) { lanes[i].answer(on) })
}

// lane has commands that are done one after the other.
type lane struct {
	site  kv.Key // their key, or that of their group
	calls []*call
}

// lanes parts commands by their keys. All commands on a group share a lane unless they only read one key each: a worker
// that finds the id of a job in a list must find the job that was written before.
func (c *client) lanes(calls []call) []lane {
	sites := make([]kv.Key, len(calls))
	var whole map[string]bool // by the names of groups
	for i := range calls {
		cmd, names := c.server.table.onKeys(calls[i].args)
		sites[i] = kv.Key{Bucket: c.bucket, Name: string(names[0])}
		if cmd.flags&writes == 0 && len(names) == 1 && !strings.HasPrefix(cmd.name, nameEval) {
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
			at[site.Name], all = len(all), append(all, lane{site: site})
		}
		l := &all[at[site.Name]]
		l.calls = append(l.calls, &calls[i])
	}
	return all
}

func (l lane) answer(on *strand) {
	for _, c := range l.calls {
		c.strand = on
	}
	for len(l.calls) > 0 {
		n := l.answerSeries()
		if n == 0 {
			l.calls[0].answer()
			n = 1
		}
		l.calls = l.calls[n:]
	}
}

// answerAgain does a command for whose answer those beside it have left no room: they are
// sent first.
func (c *client) answerAgain(one *call) {
	if c.quits = c.quits || c.flush() != nil; !c.quits {
		one.reply, one.failed, one.strand = &c.reply, nil, nil
		one.answer()
	}
}
