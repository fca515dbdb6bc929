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

// A series is a run of pipelined commands on one key or group that is sent to the home as one procedure and
// committed together. Sent one at a time, each command would wait for the disks of a quorum.

const (
	// procSeries is followed by one encoded procedure per command. Its reply holds the replies of the leading
	// commands that the home ran.
	procSeries = "\x00series"
	// seriesTimeLimit ends a series early, so that slow scripts do not use up a deadline that each would have
	// had to itself.
	seriesTimeLimit = 500 * time.Millisecond
)

// EncodeSeries returns the arguments of the procedure that runs the commands as a series. A command's first
// argument is omitted if it equals that of the previous command, because the scripts of job queues such as
// BullMQ are far longer than their jobs.
func EncodeSeries(commands []Procedure) [][]byte {
	args := append(make([][]byte, 0, 1+len(commands)), []byte(procSeries))
	for i, p := range commands {
		repeats := i > 0 && bytes.Equal(p.Args[1], commands[i-1].Args[1])
		if repeats {
			p.Args = slices.Concat(p.Args[:1], [][]byte{nil}, p.Args[2:])
		}
		args = append(args, wire.AppendBool(p.Encode(), repeats))
	}
	return args
}

func decodeInSeries(arg, previous []byte) (Procedure, error) {
	p, err := DecodeProcedure(arg)
	if err != nil || len(p.Args) < 2 {
		return p, wire.ErrBadValue
	}
	if repeats := arg[len(arg)-1] != 0; repeats {
		p.Args[1] = previous
	}
	return p, nil
}

// errNextStep defers a series to the next batch of procedures.
var errNextStep = errors.New("the series does not fit into the current commit")

// runSeries runs as many commands as fit into the current commit. It stops before a command that fails. The
// client's node then runs that command on its own, in several writes if it is too large for one.
func (e *execution) runSeries(ctx context.Context, commands [][]byte) (replies []byte, err error) {
	var second []byte
	for i, body := range commands {
		p, err := decodeInSeries(body, second)
		if err != nil {
			return nil, err
		}
		second = p.Args[1]
		sent := len(e.messages)
		reply, failed, err := e.runSeriesCommand(ctx, p, len(replies))
		if i == 0 && err != nil {
			return nil, err
		}
		if failed {
			e.buffer.Rollback()
			e.messages = e.messages[:sent]
			break
		}
		e.changed = e.buffer.Savepoint() || e.changed
		replies = wire.AppendBytes(replies, reply)
	}
	return replies, nil
}

// runSeriesCommand runs one command of a series. The argument before is the size of the series' replies so
// far.
func (e *execution) runSeriesCommand(ctx context.Context, p Procedure, before int) (reply []byte, failed bool, err error) {
	if reply, failed, err = e.runCommand(ctx, p); failed || err != nil {
		return nil, true, err
	}
	// A longer reply would not be stored for a retry at the next home, and the client's node does not account
	// for its memory.
	if before+len(reply) >= kv.MaxAnswerBytes/2 && (before > 0 || e.env.Table.Find(p.Args).Flags&command.Writes == 0) {
		return nil, true, nil
	}
	if leads := before == 0 && len(e.results) == 0; !leads && (!e.hasRoom() || time.Since(e.started) > seriesTimeLimit) {
		return nil, true, errNextStep
	}
	return reply, false, nil
}
