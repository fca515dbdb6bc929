package resp

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"strings"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/lua"
)

// Where keys have homes, the commands of a transaction on one key, or on keys of one group, are one
// program. It also compares the keys with what was watched, so that nobody comes in between.

// watched are keys for whose changes EXEC looks.
type watched struct {
	bucket string
	names  [][]byte
	states []byte // that the keys had, 8 bytes each: see [coordinator.Turn.State]

	index    map[string]bool // the same keys as names
	reserved int             // bytes of redis-memory
}

// watchOverhead is about how many bytes a watched key takes beside the two copies of its name.
const watchOverhead = 64

// has reports whether a key is watched.
func (w *watched) has(name []byte) bool { return w != nil && w.index[string(name)] }

// add watches more keys, which have the given states.
func (w *watched) add(names [][]byte, states []byte) {
	w.names, w.states = append(w.names, names...), append(w.states, states...)
	for _, name := range names {
		w.index[string(name)] = true
	}
}

// stopWatching forgets the watched keys, and returns them. It returns nil if there were none.
func (c *client) stopWatching() *watched {
	w := c.watched
	if w != nil {
		c.server.release(w.reserved)
		c.watched = nil
	}
	return w
}

// The names of programs that are no commands: no client can send them.
const (
	programWatch = "\x00watch" // with the names of keys
	programExec  = "\x00exec"  // with what was watched as a program, or nothing, and each command as a program
	programClear = "\x00clear" // with the name of a key: see [call.clearAtHome]
	programRead  = "\x00read"  // with the name of a key: see [execution.contents]
	programWrite = "\x00write" // with the name of a key: see [execution.write]
)

const (
	errOthersThanWatched = failure("ERR nothing was done: after WATCH all commands of a transaction concern the watched key, or keys of one " +
		"group with it. Use a database from 8 on, whose keys are all one group (redis://HOST:PORT/8), or change other keys after EXEC")
	errTooMuch = failure("ERR nothing was done: after WATCH a transaction may change at most 16,384 items and 16 MiB")
)

func watch(c *call) error {
	w := c.client.watched
	if c.client.transaction != nil {
		return failf("WATCH inside MULTI is not allowed")
	}
	if w != nil && w.bucket != c.client.bucket {
		return failf("keys of another database are watched: UNWATCH first")
	}
	var names [][]byte
	for _, name := range c.args[1:] {
		if !w.has(name) { // which counts since the first time
			names = append(names, bytes.Clone(name))
		}
	}
	if len(names) == 0 {
		c.ok()
		return nil
	}
	return c.admitted(func() error { return c.watch(names) })
}

// watch begins to watch keys beside those that are watched.
func (c *call) watch(names [][]byte) error {
	if !c.homed() {
		return c.homeless("WATCH needs")
	}
	site, err := c.client.common(names)
	w := c.client.watched
	if w == nil {
		w = &watched{bucket: c.client.bucket, index: map[string]bool{}}
	} else if err == nil { // the earlier keys are one group already, so one of them represents all
		_, err = c.client.common([][]byte{w.names[0], names[0]})
	}
	if err != nil {
		return err
	}
	size := 2*totalLength(names) + watchOverhead*len(names)
	if err := c.server.reserve(size); err != nil {
		return err
	}
	states, err := c.runAtOwner(site, append([][]byte{[]byte(programWatch)}, names...)...)
	if err != nil {
		c.server.release(size)
		return err
	}
	w.add(names, states)
	w.reserved += size
	c.client.watched = w
	c.ok()
	return nil
}

func unwatch(c *call) error {
	c.client.stopWatching()
	c.ok()
	return nil
}

// readsWatched reports whether the command only reads a watched key. Its home does that: other
// owners may show what turns out never to have been written.
func (c *call) readsWatched() bool {
	w := c.client.watched
	if w == nil || w.bucket != c.client.bucket {
		return false
	}
	cmd, key := c.server.table.onlyKey(c.args)
	return key != nil && cmd.flags&(reads|noScript) == reads && w.has(key)
}

// execAt does a transaction on keys that have one home. Commands that concern none, such as PUBLISH,
// are done once the others are.
func (c *call) execAt(site kv.Key, calls []call, w *watched) error {
	words := [][]byte{[]byte(programExec), nil}
	if w != nil {
		words[1] = program{args: append([][]byte{w.states}, w.names...)}.encode()
	}
	size := 0
	for i := range calls {
		one := &calls[i]
		cmd, names := c.server.table.onKeys(one.args)
		if len(names) == 0 {
			continue
		}
		var script *lua.Script
		if one.failed = one.may(cmd, site.Bucket); one.failed == nil {
			one.args, script, one.failed = one.forOwner(cmd)
			one.noteScripts(script)
		}
		// Beyond the limit nothing is sent. Encoding on would copy the source of a script for every EVALSHA.
		if one.entered = one.failed == nil; one.entered && size <= longestValue {
			words = append(words, program{resp3: c.resp3, args: one.args}.encode())
			size += len(words[len(words)-1])
			c.noteScripts(script)
		}
	}
	if w == nil && len(words) == 2 { // all are refused: not even the bucket is made
		c.answerAll(calls)
		return nil
	}
	return c.admitted(func() error {
		err := error(errTooMuch)
		if size <= longestValue && c.homed() {
			err = c.execAtHome(calls, site, words)
		}
		if w == nil && errors.Is(err, errTooMuch) { // each for itself, as where keys have no homes
			c.answerAll(calls)
			return nil
		}
		return err
	})
}

// execAtHome has the home of keys do in one step those of the commands that have entered.
func (c *call) execAtHome(calls []call, key kv.Key, words [][]byte) error {
	answer, err := c.runAtOwner(key, words...)
	if isTooMuch(err) {
		return errTooMuch
	}
	if err != nil {
		return err
	}
	rd := wire.NewReader(answer)
	if !rd.Bool() { // the key has changed
		c.nullArray()
		return nil
	}
	c.array(len(calls))
	for i := range calls {
		if !calls[i].entered {
			calls[i].answer()
			continue
		}
		c.server.commands.Add(1)
		c.b = append(c.b, rd.Bytes(maxProgramBytes)...)
	}
	return rd.Err()
}

// forOwner returns the command's arguments in the form in which a home can run them. For EVALSHA they contain the
// script's source, which the home may not know. The script is nil unless the command is EVAL or one of its variants.
func (c *call) forOwner(cmd *command) ([][]byte, *lua.Script, error) {
	if !strings.HasPrefix(cmd.name, nameEval) {
		return c.args, nil, nil
	}
	e, err := c.evaluation()
	if err != nil {
		return c.args, nil, err
	}
	return e.words(), e.script, nil
}

// states returns what stands for each of the keys.
func (e *execution) states(ctx context.Context, names [][]byte) (all []byte, err error) {
	for _, name := range names {
		t, err := e.turn.At(kv.Key{Bucket: e.bucket, Name: string(name)})
		if err != nil {
			return nil, err
		}
		state, err := t.State(ctx)
		if err != nil {
			return nil, err
		}
		all = binary.BigEndian.AppendUint64(all, state)
	}
	return all, nil
}

// exec does the commands of a transaction. changed says that a key is not what was watched: nothing may
// be stored then.
func (e *execution) exec(ctx context.Context, words [][]byte) (answer []byte, changed bool, err error) {
	answer = wire.AppendBool(nil, true)
	defer func() { e.replied = 0 }()
	for _, body := range words[1:] {
		p, err := decodeProgram(body)
		if err = cmp.Or(err, ctx.Err()); err != nil {
			return nil, false, err
		}
		sent := len(e.sends)
		one, _, err := e.do(ctx, p)
		if err != nil {
			return nil, false, err
		}
		answer = wire.AppendBytes(answer, one)
		e.replied += len(one) + totalLength(e.sends[sent:])
	}
	if len(words[0]) == 0 {
		return answer, false, nil
	}
	was, err := decodeProgram(words[0])
	if err != nil {
		return nil, false, err
	}
	// A key may have ended since the first command, so it is compared behind the last.
	if now, err := e.states(ctx, was.args[1:]); err != nil || !bytes.Equal(now, was.args[0]) {
		return wire.AppendBool(nil, false), true, err
	}
	return answer, false, nil
}
