package resp

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
)

// Scripts on one group that a client has pipelined go to the home as one program, a series, and are stored in one step.
// BullMQ sends all its jobs so over one connection. One at a time, each script would wait for the disks of a quorum twice.

const (
	// programSeries is followed by each script as a program. It answers those that the home has run, from the first on.
	programSeries = "\x00series"
	// longestSeries and mostSeriesBytes bound what is sent again when the home runs only the first scripts.
	longestSeries   = 16
	mostSeriesBytes = 1 << 20
	// seriesTime keeps slow scripts from using up the deadline that each would have had alone.
	seriesTime = 500 * time.Millisecond
)

// series returns how many of the next commands are scripts on one group, and the key of that group.
func (c *client) series(batch []asked) (n int, group kv.Key) {
	if !c.pipelines(batch) || !kv.Grouped(c.bucket) {
		return 0, group
	}
	of, size := call{client: c}, 0
	for _, a := range batch[:min(len(batch), longestSeries)] {
		if a.err != nil {
			break
		}
		cmd, names := c.server.table.onKeys(a.args)
		if len(names) == 0 || !strings.HasPrefix(cmd.name, nameEval) {
			break
		}
		for _, word := range a.args {
			size += len(word)
		}
		site, err := of.common(names)
		site, grouped := site.Group()
		if err != nil || !grouped || n > 0 && site != group || size > mostSeriesBytes {
			break
		}
		n, group = n+1, site
	}
	if n > 1 {
		if known, _ := c.server.suits(c.bucket); !known { // the first command may choose another bucket
			return 0, group
		}
	}
	return n, group
}

// answerSeries answers scripts on one group, in their order.
func (c *client) answerSeries(batch []asked, group kv.Key) {
	var scripts []program
	for _, a := range batch {
		one := call{reply: &c.reply, ctx: c.server.base, kv: c.server.KV, args: a.args, server: c.server, client: c}
		cmd := c.server.table.find(a.args)
		if one.failed = one.may(cmd, c.bucket); one.failed == nil {
			one.failed = one.guarded(func() error { return one.forOwner(cmd) })
		}
		if one.failed == nil {
			scripts = append(scripts, program{resp3: c.reply.resp3, args: one.args})
			continue
		}
		c.sendSeries(scripts, group)
		scripts = nil
		one.answer()
	}
	c.sendSeries(scripts, group)
}

// sendSeries sends scripts to the home until all are answered.
func (c *client) sendSeries(scripts []program, group kv.Key) {
	c.server.commands.Add(int64(len(scripts)))
	for len(scripts) > 0 && c.goesOn() {
		words := seriesWords(scripts)
		one := call{reply: &c.reply, ctx: c.server.base, kv: c.server.KV, args: words, server: c.server, client: c}
		var answers []byte
		err := one.admitted(func() (err error) {
			answers, err = one.runAtOwner(group, words...)
			return err
		})
		if err == nil {
			for rd := wire.NewReader(answers); rd.Len() > 0 && len(scripts) > 0; scripts = scripts[1:] {
				c.reply.b = append(c.reply.b, rd.Bytes(maxProgramBytes)...)
			}
			continue
		}
		failed := len(scripts)
		if e, ours := errors.AsType[*kv.Error](err); ours && e.Outcome == kv.NotApplied {
			failed = 1 // nothing was stored, so the other scripts get their own attempt
		}
		for range failed {
			c.reply.fail(err)
		}
		scripts = scripts[failed:]
	}
}

// seriesWords returns the program of a series. A script that repeats the source of the previous script leaves it out: the
// scripts of BullMQ are far longer than their jobs.
func seriesWords(scripts []program) [][]byte {
	words := append(make([][]byte, 0, 1+len(scripts)), []byte(programSeries))
	for i, p := range scripts {
		repeats := i > 0 && bytes.Equal(p.args[1], scripts[i-1].args[1])
		if repeats {
			p.args = slices.Concat(p.args[:1], [][]byte{nil}, p.args[2:])
		}
		words = append(words, wire.AppendBool(p.encode(), repeats))
	}
	return words
}

func decodeScript(word, previous []byte) (program, error) {
	p, err := decodeProgram(word)
	if err != nil || len(p.args) < 2 {
		return p, wire.ErrBadValue
	}
	if repeats := word[len(word)-1] != 0; repeats {
		p.args[1] = previous
	}
	return p, nil
}

// series runs as many scripts as fit into one step, and at least the first. A script that fails changes nothing.
func (e *execution) series(ctx context.Context, scripts [][]byte) (answers []byte, err error) {
	begun := time.Now()
	var source []byte
	for i, body := range scripts {
		p, err := decodeScript(body, source)
		if err != nil {
			return nil, err
		}
		source = p.args[1]
		sent := len(e.sends)
		answer, failed, err := e.do(ctx, p)
		if i == 0 && err != nil {
			return nil, err
		}
		// A longer answer would not be kept for the next home.
		fits := i == 0 || err == nil && e.hasRoom() && len(answers)+len(answer) < kv.MaxAnswerBytes/2
		if failed || !fits {
			e.kv.Undo()
			e.sends = e.sends[:sent]
		}
		if !fits {
			break
		}
		e.changed = e.kv.Keep() || e.changed
		if answers = wire.AppendBytes(answers, answer); time.Since(begun) > seriesTime {
			break
		}
	}
	return answers, nil
}
