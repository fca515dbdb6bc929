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

// programWait is the program of such a command: a [claim] and the command follow.
const programWait = "\x00wait"

// claim is the right of a client to be served in its turn.
type claim struct {
	waitqueue.Ticket

	since kv.HLC // when it began to wait, as its first home tells; 0: it has not yet
}

func (c claim) encode() []byte {
	return binary.AppendUvarint(binary.AppendUvarint(binary.AppendUvarint(nil, uint64(c.Node)), c.Number), uint64(c.since))
}

func decodeClaim(b []byte) (c claim, err error) {
	rd := wire.NewReader(b)
	c.Node, c.Number, c.since = kv.NodeID(rd.Uvarint()), rd.Uvarint(), kv.HLC(rd.Uvarint())
	return c, rd.Close()
}

// stand is where a client waits: a home answers it in the place of a command's answer. No answer of
// a command begins with its first byte.
type stand struct {
	home         kv.NodeID
	visit, since kv.HLC
	last         string // the ID behind which the client waits for entries of a stream
}

func (s stand) encode() []byte {
	b := binary.AppendUvarint([]byte{0}, uint64(s.home))
	return wire.AppendString(binary.AppendUvarint(binary.AppendUvarint(b, uint64(s.visit)), uint64(s.since)), s.last)
}

// decodeStand returns ok false for the answer of a command.
func decodeStand(b []byte) (s stand, ok bool) {
	if len(b) == 0 || b[0] != 0 {
		return s, false
	}
	rd := wire.NewReader(b[1:])
	s.home, s.visit, s.since = kv.NodeID(rd.Uvarint()), kv.HLC(rd.Uvarint()), kv.HLC(rd.Uvarint())
	s.last = rd.String(kv.MaxKeyBytes)
	return s, rd.Close() == nil
}

const errManyStand = failure("TRYAGAIN too many clients wait at the home of the key")

// serve does a command, or has the client wait in line if there is nothing for it. Nobody else changes
// the key meanwhile. If it failed, nothing may be stored.
func (e *execution) serve(ctx context.Context, p program) (answer []byte, failed bool, err error) {
	who, err := decodeClaim(p.args[1])
	if err != nil {
		return nil, true, err
	}
	p.args = p.args[2:]
	cmd := e.env.Table.find(p.args)
	at := kv.Key{Bucket: e.bucket, Name: string(p.args[cmd.keys.in(p.args)[0]]), Kind: cmd.wait.kind}
	look := e.take
	if at.Kind == kv.ItemStream {
		look = e.read
		if group := readOption(p.args, "group"); group > 0 { // each consumer group has its own line
			look, at.Item = e.consume, groupPrefix(string(p.args[group+1]))
		}
	}
	waited := who.since != 0
	before, ok := e.lines.enter(&who, at)
	if !ok {
		return said(errManyStand), true, nil
	}
	got, err := look(ctx, at, p, before, waited)
	if err == nil && got.rests {
		return e.lines.rest(who, at, got), true, nil
	}
	failed = err != nil || got.failed
	e.lines.do(func(all *waitqueue.Lines) {
		if failed {
			all.Leave(who.Ticket)
		} else {
			all.Serve(who.Ticket, got.left)
		}
	})
	return got.answer, failed, err
}

// outcome is what a client comes to that looks for something.
type outcome struct {
	answer []byte
	failed bool   // the answer says why
	rests  bool   // there is nothing for it
	left   bool   // something is there for others
	last   string // see [stand]
}

// take does a command that takes items, if there are more than those have a right to who are before
// the client.
func (e *execution) take(ctx context.Context, at kv.Key, p program, before int, waited bool) (o outcome, err error) {
	if before > 0 || waited {
		there, err := e.count(ctx, at)
		if err != nil || there <= before && (there > 0 || waited) { // another kind counts as nothing
			return outcome{rests: true, left: there > 0}, err
		}
	}
	o.answer, o.failed, err = e.do(ctx, p)
	o.rests = !o.failed && isNothing(o.answer)
	if err != nil || o.failed || o.rests {
		return o, err
	}
	there, err := e.count(ctx, at)
	o.left = there > 0
	return o, err
}

// read does a command that reads a stream.
func (e *execution) read(ctx context.Context, at kv.Key, p program, _ int, waited bool) (o outcome, err error) {
	o.answer, o.failed, err = e.do(ctx, p)
	o.rests = isNothing(o.answer) || waited && isWrongType(o.answer)
	if err == nil && o.rests && string(p.args[len(p.args)-1]) == "$" {
		o.last, err = LastStreamID(e.call(ctx, p), at.Own())
	}
	return o, err
}

// consume does XREADGROUP.
func (e *execution) consume(ctx context.Context, at kv.Key, p program, _ int, waited bool) (o outcome, err error) {
	o.answer, o.failed, err = e.do(ctx, p)
	if o.rests = isNothing(o.answer); err != nil || o.rests || o.failed && !waited {
		return o, err
	}
	o.left, err = HasUndelivered(e.call(ctx, p), at.Own(), string(p.args[readOption(p.args, "group")+1]))
	if errors.Is(err, ErrStreamGone) || errors.Is(err, ErrGroupGone) {
		return outcome{answer: said(err), failed: true}, nil
	}
	return o, err
}

// counting are the commands that count what clients wait for.
var counting = map[kv.ItemKind]string{kv.ItemZSet: "zcard", kv.ItemList: "llen"}

// count returns how many items there are to take; none, if the key holds another kind.
func (e *execution) count(ctx context.Context, at kv.Key) (int, error) {
	answer, _, err := e.do(ctx, program{args: [][]byte{[]byte(counting[at.Kind]), []byte(at.Name)}})
	n, _ := strconv.Atoi(strings.Trim(string(answer), ":\r\n"))
	return n, err
}

// said is the answer of a command that fails.
func said(err error) []byte {
	one := new(reply)
	one.fail(err)
	return one.b
}

// isWrongType reports whether a command has failed because its key holds another type.
func isWrongType(answer []byte) bool { return bytes.HasPrefix(answer, []byte("-WRONGTYPE")) }

// isNothing reports whether a command has answered that there is nothing.
func isNothing(answer []byte) bool {
	return slices.Contains([]string{"*-1\r\n", "$-1\r\n", "_\r\n"}, string(answer))
}
