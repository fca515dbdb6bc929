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

// watchSet are keys for whose changes EXEC looks.
type watchSet struct {
	bucket string
	names  [][]byte
	states []byte // that the keys had, 8 bytes each: see [coordinator.Turn.State]

	index    map[string]bool // the same keys as names
	reserved int             // bytes of redis-memory
}

// watchOverhead is about how many bytes a watched key takes beside the two copies of its name.
const watchOverhead = 64

// hasKey reports whether a key is watched.
func (w *watchSet) hasKey(name []byte) bool { return w != nil && w.index[string(name)] }

// addKeys watches more keys, which have the given states.
func (w *watchSet) addKeys(names [][]byte, states []byte) {
	w.names, w.states = append(w.names, names...), append(w.states, states...)
	for _, name := range names {
		w.index[string(name)] = true
	}
}

// stopWatching forgets the watched keys, and returns them. It returns nil if there were none.
func (c *client) stopWatching() *watchSet {
	w := c.watched
	if w != nil {
		c.server.releaseMemory(w.reserved)
		c.watched = nil
	}
	return w
}

// The names of programs that are no commands: no client can send them.
const (
	ProcWatch = "\x00watch" // with the names of keys
	ProcExec  = "\x00exec"  // with what was watched as a program, or nothing, and each command as a program
	ProcClear = "\x00clear" // with the name of a key: see [call.clearAtHome]
	procRead  = "\x00read"  // with the name of a key: see [execution.runRead]
	procWrite = "\x00write" // with the name of a key: see [execution.runWrite]
)

const (
	errOutsideWatchedGroup = Error("ERR nothing was done: after WATCH all commands of a transaction concern the watched key, or keys of one " +
		"group with it. Use a database from 8 on, whose keys are all one group (redis://HOST:PORT/8), or change other keys after EXEC")
	errTransactionTooLarge = Error("ERR nothing was done: after WATCH a transaction may change at most 16,384 items and 16 MiB")
)

func handleWatch(c *call) error {
	w := c.client.watched
	if c.client.transaction != nil {
		return Errorf("WATCH inside MULTI is not allowed")
	}
	if w != nil && w.bucket != c.client.bucket {
		return Errorf("keys of another database are watched: UNWATCH first")
	}
	var names [][]byte
	for _, name := range c.Args[1:] {
		if !w.hasKey(name) { // which counts since the first time
			names = append(names, bytes.Clone(name))
		}
	}
	if len(names) == 0 {
		c.WriteOK()
		return nil
	}
	return c.withAdmission(func() error { return c.watchKeys(names) })
}

// watchKeys begins to watch keys beside those that are watched.
func (c *call) watchKeys(names [][]byte) error {
	if !c.HasHomes() {
		return c.noHomesError("WATCH needs")
	}
	site, err := c.client.commonHomeKey(names)
	w := c.client.watched
	if w == nil {
		w = &watchSet{bucket: c.client.bucket, index: map[string]bool{}}
	} else if err == nil { // the earlier keys are one group already, so one of them represents all
		_, err = c.client.commonHomeKey([][]byte{w.names[0], names[0]})
	}
	if err != nil {
		return err
	}
	size := 2*TotalLength(names) + watchOverhead*len(names)
	if err := c.server.reserveMemory(size); err != nil {
		return err
	}
	states, err := c.RunAtHome(site, append([][]byte{[]byte(ProcWatch)}, names...)...)
	if err != nil {
		c.server.releaseMemory(size)
		return err
	}
	w.addKeys(names, states)
	w.reserved += size
	c.client.watched = w
	c.WriteOK()
	return nil
}

func handleUnwatch(c *call) error {
	c.client.stopWatching()
	c.WriteOK()
	return nil
}

// readsWatched reports whether the command only reads a watched key. Its home does that: other
// owners may show what turns out never to have been written.
func (c *call) readsWatched() bool {
	w := c.client.watched
	if w == nil || w.bucket != c.client.bucket {
		return false
	}
	cmd, key := c.server.table.FindWithOneKey(c.Args)
	return key != nil && cmd.Flags&(Reads|NoScript) == Reads && w.hasKey(key)
}

// execInGroup does a transaction on keys that have one home. Commands that concern none, such as PUBLISH,
// are done once the others are.
func (c *call) execInGroup(site kv.Key, calls []call, w *watchSet) error {
	words := [][]byte{[]byte(ProcExec), nil}
	if w != nil {
		words[1] = Procedure{Args: append([][]byte{w.states}, w.names...)}.Encode()
	}
	size := 0
	for i := range calls {
		one := &calls[i]
		cmd, names := c.server.table.FindWithKeys(one.Args)
		if len(names) == 0 {
			continue
		}
		var script *lua.Script
		if one.err = one.authorizeCommand(cmd, site.Bucket); one.err == nil {
			one.Args, script, one.err = one.argsForHome(cmd)
			one.noteScript(script)
		}
		// Beyond the limit nothing is sent. Encoding on would copy the source of a script for every EVALSHA.
		if one.admitted = one.err == nil; one.admitted && size <= MaxValueBytes {
			words = append(words, Procedure{RESP3: c.RESP3, Args: one.Args}.Encode())
			size += len(words[len(words)-1])
			c.noteScript(script)
		}
	}
	if w == nil && len(words) == 2 { // all are refused: not even the bucket is made
		c.execSeparately(calls)
		return nil
	}
	return c.withAdmission(func() error {
		err := error(errTransactionTooLarge)
		if size <= MaxValueBytes && c.HasHomes() {
			err = c.execAtHome(calls, site, words)
		}
		if w == nil && errors.Is(err, errTransactionTooLarge) { // each for itself, as where keys have no homes
			c.execSeparately(calls)
			return nil
		}
		return err
	})
}

// execAtHome has the home of keys do in one step those of the commands that have entered.
func (c *call) execAtHome(calls []call, key kv.Key, words [][]byte) error {
	answer, err := c.RunAtHome(key, words...)
	if IsTooLarge(err) {
		return errTransactionTooLarge
	}
	if err != nil {
		return err
	}
	rd := wire.NewReader(answer)
	if !rd.Bool() { // the key has changed
		c.WriteNullArray()
		return nil
	}
	c.WriteArray(len(calls))
	for i := range calls {
		if !calls[i].admitted {
			calls[i].runAndReply()
			continue
		}
		c.server.commands.Add(1)
		c.Buf = append(c.Buf, rd.Bytes(MaxProcedureBytes)...)
	}
	return rd.Err()
}

// argsForHome returns the command's arguments in the form in which a home can run them. For EVALSHA they contain the
// script's source, which the home may not know. The script is nil unless the command is EVAL or one of its variants.
func (c *call) argsForHome(cmd *Spec) ([][]byte, *lua.Script, error) {
	if !strings.HasPrefix(cmd.Name, NameEval) {
		return c.Args, nil, nil
	}
	e, err := c.resolveScript()
	if err != nil {
		return c.Args, nil, err
	}
	return e.ArgsWithSource(), e.Script, nil
}

// keyStates returns what stands for each of the keys.
func (e *execution) keyStates(ctx context.Context, names [][]byte) (all []byte, err error) {
	for _, name := range names {
		t, err := e.txn.At(kv.Key{Bucket: e.bucket, Name: string(name)})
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

// runTransaction does the commands of a transaction. changed says that a key is not what was watched: nothing may
// be stored then.
func (e *execution) runTransaction(ctx context.Context, words [][]byte) (answer []byte, changed bool, err error) {
	answer = wire.AppendBool(nil, true)
	defer func() { e.replied = 0 }()
	for _, body := range words[1:] {
		p, err := DecodeProcedure(body)
		if err = cmp.Or(err, ctx.Err()); err != nil {
			return nil, false, err
		}
		sent := len(e.messages)
		one, _, err := e.runCommand(ctx, p)
		if err != nil {
			return nil, false, err
		}
		answer = wire.AppendBytes(answer, one)
		e.replied += len(one) + TotalLength(e.messages[sent:])
	}
	if len(words[0]) == 0 {
		return answer, false, nil
	}
	was, err := DecodeProcedure(words[0])
	if err != nil {
		return nil, false, err
	}
	// A key may have ended since the first command, so it is compared behind the last.
	if now, err := e.keyStates(ctx, was.Args[1:]); err != nil || !bytes.Equal(now, was.Args[0]) {
		return wire.AppendBool(nil, false), true, err
	}
	return answer, false, nil
}
