package executor

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/command"
)

// Commands of one lane go to the home as one program, a series, and are stored in one step. One at a time, each command
// would wait for the disks of a quorum.

const (
	// procSeries is followed by each command as a program. It answers those that the home has done, from the first on.
	procSeries = "\x00series"
	// seriesTimeLimit keeps slow scripts from using up the deadline that each would have had alone.
	seriesTimeLimit = 500 * time.Millisecond
)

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
	if before+len(answer) >= kv.MaxAnswerBytes/2 && (before > 0 || e.env.Table.Find(p.Args).Flags&command.Writes == 0) {
		return nil, true, nil
	}
	if leads := before == 0 && len(e.results) == 0; !leads && (!e.hasRoom() || time.Since(e.started) > seriesTimeLimit) {
		return nil, true, errNextStep
	}
	return answer, false, nil
}
