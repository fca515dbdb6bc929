package executor

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/command"
)

// keyStates returns an 8-byte digest of the state of each named key.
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

// runTransaction runs the commands of a transaction. If changed is true, a watched key has changed and the
// writes must be discarded.
func (e *execution) runTransaction(ctx context.Context, args [][]byte) (reply []byte, changed bool, err error) {
	reply = wire.AppendBool(nil, true)
	e.inTransaction = true
	defer func() { e.replied, e.inTransaction = 0, false }()
	for _, body := range args[1:] {
		p, err := DecodeProcedure(body)
		if err = cmp.Or(err, ctx.Err()); err != nil {
			return nil, false, err
		}
		sent := len(e.messages)
		one, _, err := e.runCommand(ctx, p)
		if err != nil {
			return nil, false, err
		}
		reply = wire.AppendBytes(reply, one)
		e.replied += len(one) + command.TotalLength(e.messages[sent:])
	}
	if len(args[0]) == 0 {
		return reply, false, nil
	}
	was, err := DecodeProcedure(args[0])
	if err != nil {
		return nil, false, err
	}
	// Compare the watched keys after running the commands rather than before, because a key may expire while
	// they run.
	if now, err := e.keyStates(ctx, was.Args[1:]); err != nil || !bytes.Equal(now, was.Args[0]) {
		return wire.AppendBool(nil, false), true, err
	}
	return reply, false, nil
}
