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

// waits says how a command waits. Its handler answers nothing if there is nothing to take.
type waits struct {
	kind kv.ItemKind // of what it takes
	// patience is the place of the word that says how long it waits; negative: counted from the last.
	// 0: the word follows BLOCK, without which the command does not wait, and has milliseconds.
	patience int
	moves    bool // from its first key to the second
}

// place returns where the word is that says how long a command waits. It does not wait without.
func (w *waits) place(args [][]byte) (at int, asked bool) {
	switch {
	case w == nil:
		return 0, false
	case w.patience < 0:
		return len(args) + w.patience, true
	case w.patience > 0:
		return w.patience, true
	}
	at = readOption(args, "block")
	return at + 1, at > 0
}

func endAfter(ms float64, err error, number string) (end time.Time, _ error) {
	switch {
	case err != nil:
		return end, failf("timeout is not %s or out of range", number)
	case ms < 0, ms >= math.MaxInt64: // a Redis takes it for that
		return end, failf("timeout is negative")
	case ms == 0, ms > 1e12: // that is 30 years
		return end, nil
	}
	return time.Now().Add(time.Duration(ms) * time.Millisecond), nil
}

// part is a command as it concerns the one key under which it takes something then.
type part struct {
	key  kv.Key
	site kv.Key // at whose home it is done
	args [][]byte
}

// parts splits a command into one command for each key. A repeated key counts once, except in a read of streams, where
// each occurrence has its own ID.
func (c *call) parts(cmd *command) (all []part, err error) {
	if cmd.wait.moves {
		site, err := c.client.common(c.keyNames(cmd))
		return []part{{c.key(1), site, c.args}}, err
	}
	at := cmd.keys.in(c.args)
	before, behind := slices.Clone(c.args[:at[0]]), c.args[at[len(at)-1]+1:]
	if cmd.keys.counted > 0 {
		before[cmd.keys.counted] = []byte("1")
	}
	if cmd.keys.streams {
		if before, err = ReadCommandPrefix(&c.Call); err != nil {
			return nil, err
		}
	}
	seen, size := make(map[kv.Key]bool), 0
	for i, position := range at {
		key, after := c.key(position), behind
		if cmd.keys.streams {
			after = behind[i : i+1]
		} else if seen[key] {
			continue
		}
		seen[key] = true
		all = append(all, part{key, key, slices.Concat(before, c.args[position:position+1], after)})
		size += totalLength(all[len(all)-1].args)
	}
	if len(all) == 1 {
		return all, nil
	}
	// Every part is sent with all options, and an option may be long.
	return all, c.client.hold(size)
}

func totalLength(words [][]byte) (n int) {
	for _, word := range words {
		n += len(word)
	}
	return n
}

// understood returns what is wrong with the words of a command.
func (c *call) understood(cmd *command) error {
	var one call
	one.copyFrom(c)
	one.reply, one.kv, one.strand = new(reply), new(unnamed), nil
	if err := cmd.run(&one.Call); !errors.Is(err, errUnnamed) { // it would ask for a key
		return err
	}
	return nil
}

// takeNow does a command that would wait, but may not: it answers nothing if it finds nothing.
func (c *call) takeNow(cmd *command) error {
	if err := c.understood(cmd); err != nil {
		return err
	}
	if site, err := c.client.common(c.keyNames(cmd)); err == nil {
		return c.atOwner(site)
	}
	all, err := c.parts(cmd)
	if err != nil {
		return err
	}
	if refused, err := c.checkConsumerGroups(all); refused || err != nil {
		return err
	}
	var got answers
	for _, p := range all {
		answer, err := c.runAtOwner(p.site, p.args...)
		if err != nil && len(got) == 0 {
			return err
		}
		if err != nil || got.add(answer, cmd.wait.kind) {
			break
		}
	}
	if len(got) == 0 {
		c.nullArray()
	}
	c.combine(got)
	return nil
}

// checkConsumerGroups tries each part of an XREADGROUP on streams of several groups with an ID that delivers nothing. If
// a part fails, it replies with that error, before another part has delivered entries.
func (c *call) checkConsumerGroups(all []part) (refused bool, err error) {
	if len(all) < 2 || !c.is(0, "XREADGROUP") {
		return false, nil
	}
	for _, p := range all {
		words := slices.Clone(p.args)
		words[len(words)-1] = ProbeID(words[len(words)-1])
		answer, err := c.runAtOwner(p.site, words...)
		if err != nil {
			return false, err
		}
		if isError(answer) {
			c.b = append(c.b, answer...)
			return true, nil
		}
	}
	return false, nil
}

// answers are those of the parts of a command that have found something.
type answers [][]byte

// add reports whether no other is needed: only of several streams all news are wanted.
func (a *answers) add(answer []byte, kind kv.ItemKind) (enough bool) {
	if isNothing(answer) {
		return false
	}
	if kind == kv.ItemStream && answer[0] != '-' {
		*a = append(*a, answer)
		return false
	}
	if len(*a) == 0 { // an error must not replace entries that XREADGROUP has delivered
		*a = answers{answer}
	}
	return true
}

// combine answers what the parts have found. The answers of several streams each begin with a header for one
// stream.
func (c *call) combine(all answers) {
	if len(all) == 1 {
		c.b = append(c.b, all[0]...)
		return
	}
	header := len("*1\r\n")
	for i, one := range all {
		if i == 0 {
			c.b = append(append(c.b, one[0]), strconv.Itoa(len(all))+"\r\n"...)
		}
		c.b = append(c.b, one[header:]...)
	}
}
