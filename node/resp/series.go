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
	// procSeries is followed by each command as a program. It answers those that the home has done, from the first on.
	procSeries = "\x00series"
	// maxSeriesCommands and maxSeriesBytes bound what is sent again when the home does only the first commands.
	maxSeriesCommands = 32
	maxSeriesBytes    = 1 << 20
	// seriesTimeLimit keeps slow scripts from using up the deadline that each would have had alone.
	seriesTimeLimit = 500 * time.Millisecond
)

// buildSeries returns the first commands of the lane as the home can do them together; none unless several are, and one
// writes. Reads that may take long are left out: all writes of the key would wait for them.
func (l lane) buildSeries() (all []Procedure) {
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
		if c.err != nil || cmd.Flags&(Writes|Fast) == 0 || c.Guard(prepare) != nil {
			break
		}
		if size += TotalLength(c.Args); size > maxSeriesBytes {
			break
		}
		all, changes = append(all, Procedure{RESP3: c.RESP3, Args: args}), changes || cmd.Flags&Writes != 0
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
		answers, err = first.RunAtHome(l.homeKey, EncodeSeries(commands)...)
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
		l.calls[n].Buf = rd.Bytes(MaxProcedureBytes)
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
	case IsTooLarge(err) || e.Code == kv.CodeOverloaded:
		return 0
	}
	return 1
}

// EncodeSeries returns the program of a series. A command leaves out its second word if the previous command has
// the same: the scripts of BullMQ are far longer than their jobs.
func EncodeSeries(commands []Procedure) [][]byte {
	words := append(make([][]byte, 0, 1+len(commands)), []byte(procSeries))
	for i, p := range commands {
		repeats := i > 0 && bytes.Equal(p.Args[1], commands[i-1].Args[1])
		if repeats {
			p.Args = slices.Concat(p.Args[:1], [][]byte{nil}, p.Args[2:])
		}
		words = append(words, wire.AppendBool(p.Encode(), repeats))
	}
	return words
}

func decodeInSeries(word, previous []byte) (Procedure, error) {
	p, err := DecodeProcedure(word)
	if err != nil || len(p.Args) < 2 {
		return p, wire.ErrBadValue
	}
	if repeats := word[len(word)-1] != 0; repeats {
		p.Args[1] = previous
	}
	return p, nil
}

// errNextStep has a series wait for the next step.
var errNextStep = errors.New("the step has no room for the series")

// runSeries does as many commands as fit into the step. It ends before a command that fails: the client's node does that
// command alone, in several steps if it is too large for one.
func (e *execution) runSeries(ctx context.Context, commands [][]byte) (answers []byte, err error) {
	var second []byte
	for i, body := range commands {
		p, err := decodeInSeries(body, second)
		if err != nil {
			return nil, err
		}
		second = p.Args[1]
		sent := len(e.messages)
		answer, failed, err := e.runSeriesCommand(ctx, p, len(answers))
		if i == 0 && err != nil {
			return nil, err
		}
		if failed {
			e.buffer.Undo()
			e.messages = e.messages[:sent]
			break
		}
		e.changed = e.buffer.Keep() || e.changed
		answers = wire.AppendBytes(answers, answer)
	}
	return answers, nil
}

// runSeriesCommand does a command of a series, behind answers of so many bytes.
func (e *execution) runSeriesCommand(ctx context.Context, p Procedure, before int) (answer []byte, failed bool, err error) {
	if answer, failed, err = e.runCommand(ctx, p); failed || err != nil {
		return nil, true, err
	}
	// A longer answer would not be kept for the next home, nor does the client's node count its memory.
	if before+len(answer) >= kv.MaxAnswerBytes/2 && (before > 0 || e.env.Table.Find(p.Args).Flags&Writes == 0) {
		return nil, true, nil
	}
	if leads := before == 0 && len(e.results) == 0; !leads && (!e.hasRoom() || time.Since(e.started) > seriesTimeLimit) {
		return nil, true, errNextStep
	}
	return answer, false, nil
}
