package resp

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/lua"
)

// Commands of one lane go to the home as one program, a series, and are stored in one step. One at a time, each command
// would wait for the disks of a quorum.

const (
	// programSeries is followed by each command as a program. It answers those that the home has done, from the first on.
	programSeries = "\x00series"
	// longestSeries and mostSeriesBytes bound what is sent again when the home does only the first commands.
	longestSeries   = 32
	mostSeriesBytes = 1 << 20
	// seriesTime keeps slow scripts from using up the deadline that each would have had alone.
	seriesTime = 500 * time.Millisecond
)

// series returns the first commands of the lane as the home can do them together; none unless several are, and one
// writes. Reads that may take long are left out: all writes of the key would wait for them.
func (l lane) series() (all []program) {
	if len(l.calls) < 2 || !l.calls[0].homed() {
		return nil
	}
	size, changes := 0, false
	for _, c := range l.calls[:min(len(l.calls), longestSeries)] {
		var args [][]byte
		var script *lua.Script
		cmd := c.server.table.find(c.args)
		prepare := func() (err error) {
			args, script, err = c.forOwner(cmd)
			return err
		}
		if c.failed != nil || cmd.flags&(writes|fast) == 0 || c.guarded(prepare) != nil {
			break
		}
		if size += totalLength(c.args); size > mostSeriesBytes {
			break
		}
		all, changes = append(all, program{resp3: c.resp3, args: args}), changes || cmd.flags&writes != 0
		l.calls[0].noteScripts(script)
	}
	if len(all) < 2 || !changes {
		return nil
	}
	return all
}

// answerSeries answers the first commands of the lane by a series, and returns how many; 0: the first is to go alone.
func (l lane) answerSeries() (n int) {
	commands := l.series()
	if commands == nil {
		return 0
	}
	first := l.calls[0]
	var answers []byte
	err := first.guarded(func() (err error) {
		answers, err = first.runAtOwner(l.site, seriesWords(commands)...)
		return err
	})
	if err != nil {
		n = failedBy(err, len(commands))
		for _, c := range l.calls[:n] {
			c.failed = err
			c.answer()
		}
		return n
	}
	for rd := wire.NewReader(answers); rd.Len() > 0 && n < len(commands); n++ {
		l.calls[n].b = rd.Bytes(maxProgramBytes)
	}
	first.server.commands.Add(int64(n))
	return n
}

// failedBy returns how many commands of a series have its error. If nothing was stored, the other commands get their own
// attempt. So does the first where a program is refused and a plain command may not be.
func failedBy(err error, commands int) int {
	switch e, ours := errors.AsType[*kv.Error](err); {
	case !ours || e.Outcome != kv.NotApplied:
		return commands
	case isTooMuch(err) || e.Code == kv.CodeOverloaded:
		return 0
	}
	return 1
}

// seriesWords returns the program of a series. A command leaves out its second word if the previous command has
// the same: the scripts of BullMQ are far longer than their jobs.
func seriesWords(commands []program) [][]byte {
	words := append(make([][]byte, 0, 1+len(commands)), []byte(programSeries))
	for i, p := range commands {
		repeats := i > 0 && bytes.Equal(p.args[1], commands[i-1].args[1])
		if repeats {
			p.args = slices.Concat(p.args[:1], [][]byte{nil}, p.args[2:])
		}
		words = append(words, wire.AppendBool(p.encode(), repeats))
	}
	return words
}

func decodeInSeries(word, previous []byte) (program, error) {
	p, err := decodeProgram(word)
	if err != nil || len(p.args) < 2 {
		return p, wire.ErrBadValue
	}
	if repeats := word[len(word)-1] != 0; repeats {
		p.args[1] = previous
	}
	return p, nil
}

// errNextStep has a series wait for the next step.
var errNextStep = errors.New("the step has no room for the series")

// series does as many commands as fit into the step. It ends before a command that fails: the client's node does that
// command alone, in several steps if it is too large for one.
func (e *execution) series(ctx context.Context, commands [][]byte) (answers []byte, err error) {
	var second []byte
	for i, body := range commands {
		p, err := decodeInSeries(body, second)
		if err != nil {
			return nil, err
		}
		second = p.args[1]
		sent := len(e.sends)
		answer, failed, err := e.inSeries(ctx, p, len(answers))
		if i == 0 && err != nil {
			return nil, err
		}
		if failed {
			e.kv.Undo()
			e.sends = e.sends[:sent]
			break
		}
		e.changed = e.kv.Keep() || e.changed
		answers = wire.AppendBytes(answers, answer)
	}
	return answers, nil
}

// inSeries does a command of a series, behind answers of so many bytes.
func (e *execution) inSeries(ctx context.Context, p program, before int) (answer []byte, failed bool, err error) {
	if answer, failed, err = e.do(ctx, p); failed || err != nil {
		return nil, true, err
	}
	// A longer answer would not be kept for the next home, nor does the client's node count its memory.
	if before+len(answer) >= kv.MaxAnswerBytes/2 && (before > 0 || e.env.Table.find(p.args).flags&writes == 0) {
		return nil, true, nil
	}
	if leads := before == 0 && len(e.done) == 0; !leads && (!e.hasRoom() || time.Since(e.begun) > seriesTime) {
		return nil, true, errNextStep
	}
	return answer, false, nil
}
