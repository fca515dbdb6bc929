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

// A series is a sequence of pipelined commands on one key, or one atomic group of keys. It is sent as one
// request to the replica that orders the keys' writes, and committed together. Sent one at a time, each
// command would wait for the disks of a quorum.

const (
	// procSeries names the internal request that runs several pipelined commands in one commit. Each argument
	// is an encoded command. The receiver may stop early, and returns the replies of the commands that it
	// ran.
	procSeries = "\x00series"
	// seriesTimeLimit ends a series of pipelined commands early. They share one request deadline, so slow
	// scripts could otherwise time out together although each would succeed separately.
	seriesTimeLimit = 500 * time.Millisecond
)

// EncodeSeries returns the arguments of a request that runs pipelined commands in one commit. A command's
// first argument is omitted if it equals that of the previous command. This avoids repeating the long scripts
// of job queues such as BullMQ.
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

// errNextStep defers pipelined commands to the next commit, because the current one is full or has taken too
// long.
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

// runSeriesCommand runs one of a series of pipelined commands. The argument before is the total size of the
// earlier replies, in bytes.
func (e *execution) runSeriesCommand(ctx context.Context, p Procedure, before int) (reply []byte, failed bool, err error) {
	if reply, failed, err = e.runCommand(ctx, p); failed || err != nil {
		return nil, true, err
	}
	// Stop the series if its replies grow too long. Long replies cannot be stored to answer a retry after a
	// failover, and the client's node has reserved no memory for them.
	if before+len(reply) >= kv.MaxAnswerBytes/2 && (before > 0 || e.env.Table.Find(p.Args).Flags&command.Writes == 0) {
		return nil, true, nil
	}
	if leads := before == 0 && len(e.results) == 0; !leads && (!e.hasRoom() || time.Since(e.started) > seriesTimeLimit) {
		return nil, true, errNextStep
	}
	return reply, false, nil
}
