package executor

import (
	"context"
	"encoding/binary"
	"errors"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/chunklist"
	"github.com/starling-kv/starling/node/resp/command"
	"github.com/starling-kv/starling/node/resp/proto"
	"github.com/starling-kv/starling/node/resp/queues"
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

const errTooManyBlocked = proto.Error("TRYAGAIN too many clients wait at the home of the key")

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
		if group := command.StreamOptionPosition(p.Args, "group"); group > 0 { // each consumer group has its own line
			look, at.Item = e.tryReadGroup, queues.GroupPrefix(string(p.Args[group+1]))
		}
	}
	waited := who.Since != 0
	before, ok := e.queues.beginAttempt(&who, at)
	if !ok {
		return proto.EncodeError(errTooManyBlocked), true, nil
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
	o.mustWait = !o.failed && proto.IsNull(o.reply)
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
	o.mustWait = proto.IsNull(o.reply) || waited && proto.IsWrongType(o.reply)
	if err == nil && o.mustWait && string(p.Args[len(p.Args)-1]) == "$" {
		o.lastID, err = queues.LastStreamID(e.newCall(ctx, p), at.Own())
	}
	return o, err
}

// tryReadGroup does XREADGROUP.
func (e *execution) tryReadGroup(ctx context.Context, at kv.Key, p Procedure, _ int, waited bool) (o attemptResult, err error) {
	o.reply, o.failed, err = e.runCommand(ctx, p)
	if o.mustWait = proto.IsNull(o.reply); err != nil || o.mustWait || o.failed && !waited {
		return o, err
	}
	o.itemsLeft, err = queues.HasUndelivered(e.newCall(ctx, p), at.Own(), string(p.Args[command.StreamOptionPosition(p.Args, "group")+1]))
	if errors.Is(err, queues.ErrStreamGone) || errors.Is(err, queues.ErrGroupGone) {
		return attemptResult{reply: proto.EncodeError(err), failed: true}, nil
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

// Lines are the clients of all nodes that wait at this one, the home of the keys for which they wait.
// It is safe for concurrent use.
type Lines struct {
	Self  kv.NodeID
	Clock *kv.Clock
	// Wake has the node of a ticket call its client. It returns at once, and done is called with the
	// answer.
	Wake func(t waitqueue.Ticket, done func(error))

	nonEmpty atomic.Bool // there are tickets: asked for each record that is stored
	mu       sync.Mutex
	queues   waitqueue.Lines
	waking   bool // somebody makes the calls
}

// Stored is called with each record of this node that changes.
func (l *Lines) Stored(key kv.Key, r kv.Record) {
	if !l.nonEmpty.Load() || key.Kind == 0 || key.Kind != kv.ItemStream && !r.Shows(0) { // the end of a stream unblocks consumers
		return
	}
	at := key
	at.Item = ""
	switch {
	case key.Kind == kv.ItemZSet:
		l.updateAndWake(func(all *waitqueue.Lines) { all.Stored(at) })
	case key.Item != queues.HeadName:
	case key.Kind == kv.ItemStream:
		l.updateAndWake(func(all *waitqueue.Lines) { all.Concerns(at) })
	default:
		l.updateAndWake(func(all *waitqueue.Lines) { all.Holds(at, listLength(r)) })
	}
}

// listLength returns how many elements there are under the head of a chain; many, if that must be read
// elsewhere.
func listLength(head kv.Record) int {
	v, _ := head.Latest(0)
	if v.Value.External {
		return waitqueue.Most
	}
	return chunklist.Length(v.Value.Inline)
}

// Visited implements the part of a home in [Waits].
func (l *Lines) Visited(from kv.NodeID, visit kv.HLC, gone []uint64) (known bool) {
	l.updateAndWake(func(all *waitqueue.Lines) {
		for _, number := range gone {
			all.Leave(waitqueue.Ticket{Node: from, Number: number})
		}
		known = all.Visit(from) == visit
	})
	return known
}

// Len returns how many clients wait at this node, each as often as it has named keys.
func (l *Lines) Len() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.queues.Len()
}

// updateAndWake changes the lines, and has those called whose turn that makes it.
func (l *Lines) updateAndWake(change func(*waitqueue.Lines)) {
	l.mu.Lock()
	defer l.mu.Unlock()
	change(&l.queues)
	l.nonEmpty.Store(l.queues.Len() > 0)
	if l.waking {
		return
	}
	l.waking = true
	for calls := l.queues.Calls(); len(calls) > 0; calls = l.queues.Calls() {
		l.mu.Unlock()
		for _, c := range calls {
			l.Wake(c.Ticket, func(err error) { l.finishWake(c, err) })
		}
		l.mu.Lock()
	}
	l.waking = false
}

// finishWake ends a call. A node that cannot be called finds out that its clients wait here no more.
func (l *Lines) finishWake(c waitqueue.Call, err error) {
	l.updateAndWake(func(all *waitqueue.Lines) {
		if err != nil {
			all.Forget(c.Node)
		} else {
			all.Answered(c)
		}
	})
}

// beginAttempt has a client begin to look for something: see [waiting.Lines.Look].
func (l *Lines) beginAttempt(who *Claim, at kv.Key) (before int, ok bool) {
	now := l.Clock.Stamp()
	if who.Since == 0 {
		who.Since = now
	}
	l.updateAndWake(func(all *waitqueue.Lines) { before, ok = all.Look(who.Ticket, at, who.Since, now) })
	return before, ok
}

// parkClient has a client wait, and returns what its node is answered.
func (l *Lines) parkClient(who Claim, at kv.Key, o attemptResult) []byte {
	s := WaitStatus{Home: l.Self, Since: who.Since, LastID: o.lastID}
	now := l.Clock.Stamp()
	l.updateAndWake(func(all *waitqueue.Lines) {
		all.Look(who.Ticket, at, who.Since, now) // its node may have been forgotten meanwhile
		all.Rest(who.Ticket, o.itemsLeft)
		s.Visit = all.Visit(who.Node)
	})
	return s.encode()
}
