package resp

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"slices"
	"strconv"
	"strings"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/waitqueue"
)

// This file has a home do commands that wait if there is nothing to take.

// ProcWait is the program of such a command: a [claim] and the command follow.
const ProcWait = "\x00wait"

// Claim is the right of a client to be served in its turn.
type Claim struct {
	waitqueue.Ticket

	Since kv.HLC // when it began to wait, as its first home tells; 0: it has not yet
}

func (c Claim) Encode() []byte {
	return binary.AppendUvarint(binary.AppendUvarint(binary.AppendUvarint(nil, uint64(c.Node)), c.Number), uint64(c.Since))
}

func decodeClaim(b []byte) (c Claim, err error) {
	rd := wire.NewReader(b)
	c.Node, c.Number, c.Since = kv.NodeID(rd.Uvarint()), rd.Uvarint(), kv.HLC(rd.Uvarint())
	return c, rd.Close()
}

// WaitStatus is where a client waits: a home answers it in the place of a command's answer. No answer of
// a command begins with its first byte.
type WaitStatus struct {
	Home         kv.NodeID
	Visit, Since kv.HLC
	LastID       string // the ID behind which the client waits for entries of a stream
}

func (s WaitStatus) encode() []byte {
	b := binary.AppendUvarint([]byte{0}, uint64(s.Home))
	return wire.AppendString(binary.AppendUvarint(binary.AppendUvarint(b, uint64(s.Visit)), uint64(s.Since)), s.LastID)
}

// DecodeWaitStatus returns ok false for the answer of a command.
func DecodeWaitStatus(b []byte) (s WaitStatus, ok bool) {
	if len(b) == 0 || b[0] != 0 {
		return s, false
	}
	rd := wire.NewReader(b[1:])
	s.Home, s.Visit, s.Since = kv.NodeID(rd.Uvarint()), kv.HLC(rd.Uvarint()), kv.HLC(rd.Uvarint())
	s.LastID = rd.String(kv.MaxKeyBytes)
	return s, rd.Close() == nil
}

const errTooManyBlocked = Error("TRYAGAIN too many clients wait at the home of the key")

// runBlocking does a command, or has the client wait in line if there is nothing for it. Nobody else changes
// the key meanwhile. If it failed, nothing may be stored.
func (e *execution) runBlocking(ctx context.Context, p Procedure) (answer []byte, failed bool, err error) {
	who, err := decodeClaim(p.Args[1])
	if err != nil {
		return nil, true, err
	}
	p.Args = p.Args[2:]
	cmd := e.env.Table.Find(p.Args)
	at := kv.Key{Bucket: e.bucket, Name: string(p.Args[cmd.Keys.Positions(p.Args)[0]]), Kind: cmd.Blocking.Kind}
	look := e.tryPop
	if at.Kind == kv.ItemStream {
		look = e.tryReadStream
		if group := StreamOptionPosition(p.Args, "group"); group > 0 { // each consumer group has its own line
			look, at.Item = e.tryReadGroup, GroupPrefix(string(p.Args[group+1]))
		}
	}
	waited := who.Since != 0
	before, ok := e.queues.beginAttempt(&who, at)
	if !ok {
		return EncodeError(errTooManyBlocked), true, nil
	}
	got, err := look(ctx, at, p, before, waited)
	if err == nil && got.mustWait {
		return e.queues.parkClient(who, at, got), true, nil
	}
	failed = err != nil || got.failed
	e.queues.updateAndWake(func(all *waitqueue.Lines) {
		if failed {
			all.Leave(who.Ticket)
		} else {
			all.Serve(who.Ticket, got.itemsLeft)
		}
	})
	return got.reply, failed, err
}

// attemptResult is what a client comes to that looks for something.
type attemptResult struct {
	reply     []byte
	failed    bool   // the answer says why
	mustWait  bool   // there is nothing for it
	itemsLeft bool   // something is there for others
	lastID    string // see [WaitStatus]
}

// tryPop does a command that takes items, if there are more than those have a right to who are before
// the client.
func (e *execution) tryPop(ctx context.Context, at kv.Key, p Procedure, before int, waited bool) (o attemptResult, err error) {
	if before > 0 || waited {
		there, err := e.countItems(ctx, at)
		if err != nil || there <= before && (there > 0 || waited) { // another kind counts as nothing
			return attemptResult{mustWait: true, itemsLeft: there > 0}, err
		}
	}
	o.reply, o.failed, err = e.runCommand(ctx, p)
	o.mustWait = !o.failed && IsNull(o.reply)
	if err != nil || o.failed || o.mustWait {
		return o, err
	}
	there, err := e.countItems(ctx, at)
	o.itemsLeft = there > 0
	return o, err
}

// tryReadStream does a command that reads a stream.
func (e *execution) tryReadStream(ctx context.Context, at kv.Key, p Procedure, _ int, waited bool) (o attemptResult, err error) {
	o.reply, o.failed, err = e.runCommand(ctx, p)
	o.mustWait = IsNull(o.reply) || waited && IsWrongType(o.reply)
	if err == nil && o.mustWait && string(p.Args[len(p.Args)-1]) == "$" {
		o.lastID, err = LastStreamID(e.newCall(ctx, p), at.Own())
	}
	return o, err
}

// tryReadGroup does XREADGROUP.
func (e *execution) tryReadGroup(ctx context.Context, at kv.Key, p Procedure, _ int, waited bool) (o attemptResult, err error) {
	o.reply, o.failed, err = e.runCommand(ctx, p)
	if o.mustWait = IsNull(o.reply); err != nil || o.mustWait || o.failed && !waited {
		return o, err
	}
	o.itemsLeft, err = HasUndelivered(e.newCall(ctx, p), at.Own(), string(p.Args[StreamOptionPosition(p.Args, "group")+1]))
	if errors.Is(err, ErrStreamGone) || errors.Is(err, ErrGroupGone) {
		return attemptResult{reply: EncodeError(err), failed: true}, nil
	}
	return o, err
}

// countCommandByKind are the commands that count what clients wait for.
var countCommandByKind = map[kv.ItemKind]string{kv.ItemZSet: "zcard", kv.ItemList: "llen"}

// countItems returns how many items there are to take; none, if the key holds another kind.
func (e *execution) countItems(ctx context.Context, at kv.Key) (int, error) {
	answer, _, err := e.runCommand(ctx, Procedure{Args: [][]byte{[]byte(countCommandByKind[at.Kind]), []byte(at.Name)}})
	n, _ := strconv.Atoi(strings.Trim(string(answer), ":\r\n"))
	return n, err
}

// EncodeError is the answer of a command that fails.
func EncodeError(err error) []byte {
	one := new(Reply)
	one.WriteError(err)
	return one.Buf
}

// IsWrongType reports whether a command has failed because its key holds another type.
func IsWrongType(answer []byte) bool { return bytes.HasPrefix(answer, []byte("-WRONGTYPE")) }

// IsNull reports whether a command has answered that there is nothing.
func IsNull(answer []byte) bool {
	return slices.Contains([]string{"*-1\r\n", "$-1\r\n", "_\r\n"}, string(answer))
}
