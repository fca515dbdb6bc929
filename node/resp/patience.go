package resp

import (
	"errors"
	"math"
	"slices"
	"strconv"
	"time"

	"github.com/starling-kv/starling/kv"
)

// This file reads commands that may wait. One that names several keys looks at each by itself, at the
// home of that key.

// Blocking says how a command waits. Its handler answers nothing if there is nothing to take.
type Blocking struct {
	Kind kv.ItemKind // of what it takes
	// TimeoutAt is the place of the word that says how long it waits; negative: counted from the last.
	// 0: the word follows BLOCK, without which the command does not wait, and has milliseconds.
	TimeoutAt int
	Moves     bool // from its first key to the second
}

// TimeoutPosition returns where the word is that says how long a command waits. It does not wait without.
func (w *Blocking) TimeoutPosition(args [][]byte) (at int, asked bool) {
	switch {
	case w == nil:
		return 0, false
	case w.TimeoutAt < 0:
		return len(args) + w.TimeoutAt, true
	case w.TimeoutAt > 0:
		return w.TimeoutAt, true
	}
	at = StreamOptionPosition(args, "block")
	return at + 1, at > 0
}

func deadlineAfter(ms float64, err error, number string) (end time.Time, _ error) {
	switch {
	case err != nil:
		return end, Errorf("timeout is not %s or out of range", number)
	case ms < 0, ms >= math.MaxInt64: // a Redis takes it for that
		return end, Errorf("timeout is negative")
	case ms == 0, ms > 1e12: // that is 30 years
		return end, nil
	}
	return time.Now().Add(time.Duration(ms) * time.Millisecond), nil
}

// keyCommand is a command as it concerns the one key under which it takes something then.
type keyCommand struct {
	key     kv.Key
	homeKey kv.Key // at whose home it is done
	args    [][]byte
}

// splitByKey splits a command into one command for each key. A repeated key counts once, except in a read of streams, where
// each occurrence has its own ID.
func (c *call) splitByKey(cmd *Spec) (all []keyCommand, err error) {
	if cmd.Blocking.Moves {
		site, err := c.client.commonHomeKey(c.keyNames(cmd))
		return []keyCommand{{c.Key(1), site, c.Args}}, err
	}
	at := cmd.Keys.Positions(c.Args)
	before, behind := slices.Clone(c.Args[:at[0]]), c.Args[at[len(at)-1]+1:]
	if cmd.Keys.CountAt > 0 {
		before[cmd.Keys.CountAt] = []byte("1")
	}
	if cmd.Keys.Streams {
		if before, err = ReadCommandPrefix(&c.Call); err != nil {
			return nil, err
		}
	}
	seen, size := make(map[kv.Key]bool), 0
	for i, position := range at {
		key, after := c.Key(position), behind
		if cmd.Keys.Streams {
			after = behind[i : i+1]
		} else if seen[key] {
			continue
		}
		seen[key] = true
		all = append(all, keyCommand{key, key, slices.Concat(before, c.Args[position:position+1], after)})
		size += TotalLength(all[len(all)-1].args)
	}
	if len(all) == 1 {
		return all, nil
	}
	// Every part is sent with all options, and an option may be long.
	return all, c.client.reserveMemory(size)
}

func TotalLength(words [][]byte) (n int) {
	for _, word := range words {
		n += len(word)
	}
	return n
}

// validateArgs returns what is wrong with the words of a command.
func (c *call) validateArgs(cmd *Spec) error {
	var one call
	one.copyFrom(c)
	one.Reply, one.store, one.coroutine = new(Reply), new(KeyProbe), nil
	if err := cmd.Run(&one.Call); !errors.Is(err, ErrKeyNeeded) { // it would ask for a key
		return err
	}
	return nil
}

// runWithoutBlocking does a command that would wait, but may not: it answers nothing if it finds nothing.
func (c *call) runWithoutBlocking(cmd *Spec) error {
	if err := c.validateArgs(cmd); err != nil {
		return err
	}
	if site, err := c.client.commonHomeKey(c.keyNames(cmd)); err == nil {
		return c.ForwardToHome(site)
	}
	all, err := c.splitByKey(cmd)
	if err != nil {
		return err
	}
	if refused, err := c.checkConsumerGroups(all); refused || err != nil {
		return err
	}
	var got partialReplies
	for _, p := range all {
		answer, err := c.RunAtHome(p.homeKey, p.args...)
		if err != nil && len(got) == 0 {
			return err
		}
		if err != nil || got.addReply(answer, cmd.Blocking.Kind) {
			break
		}
	}
	if len(got) == 0 {
		c.WriteNullArray()
	}
	c.writeCombined(got)
	return nil
}

// checkConsumerGroups tries each part of an XREADGROUP on streams of several groups with an ID that delivers nothing. If
// a part fails, it replies with that error, before another part has delivered entries.
func (c *call) checkConsumerGroups(all []keyCommand) (refused bool, err error) {
	if len(all) < 2 || !c.IsOption(0, "XREADGROUP") {
		return false, nil
	}
	for _, p := range all {
		words := slices.Clone(p.args)
		words[len(words)-1] = ProbeID(words[len(words)-1])
		answer, err := c.RunAtHome(p.homeKey, words...)
		if err != nil {
			return false, err
		}
		if IsError(answer) {
			c.Buf = append(c.Buf, answer...)
			return true, nil
		}
	}
	return false, nil
}

// partialReplies are those of the parts of a command that have found something.
type partialReplies [][]byte

// addReply reports whether no other is needed: only of several streams all news are wanted.
func (a *partialReplies) addReply(answer []byte, kind kv.ItemKind) (enough bool) {
	if IsNull(answer) {
		return false
	}
	if kind == kv.ItemStream && answer[0] != '-' {
		*a = append(*a, answer)
		return false
	}
	if len(*a) == 0 { // an error must not replace entries that XREADGROUP has delivered
		*a = partialReplies{answer}
	}
	return true
}

// writeCombined answers what the parts have found. The answers of several streams each begin with a header for one
// stream.
func (c *call) writeCombined(all partialReplies) {
	if len(all) == 1 {
		c.Buf = append(c.Buf, all[0]...)
		return
	}
	header := len("*1\r\n")
	for i, one := range all {
		if i == 0 {
			c.Buf = append(append(c.Buf, one[0]), strconv.Itoa(len(all))+"\r\n"...)
		}
		c.Buf = append(c.Buf, one[header:]...)
	}
}
