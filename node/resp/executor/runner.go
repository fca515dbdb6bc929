package executor

import (
	"context"
	"errors"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/txn"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/command"
	"github.com/starling-kv/starling/node/resp/lua"
	"github.com/starling-kv/starling/node/resp/proto"
	"github.com/starling-kv/starling/node/resp/queues"
)

// Runner does commands at an owner of their key, as programs: alone, and all that they
// change in one step. All nodes have one, whether they have a port for clients or not.
type Runner struct {
	env     *command.Env
	scripts *lua.Cache
	queues  *Lines  // the clients that are blocked on this node's keys
	outbox  *outbox // nil: the nodes of the clients send the messages
}

var _ coordinator.Runner = (*Runner)(nil)

// MaxValueBytes is what a program may make of a value, whatever the node of the client takes.
const MaxValueBytes = 16 << 20

// New returns a Runner for the commands in table. It keeps compiled scripts in the given cache.
func New(commands *command.Table, scripts *lua.Cache, lines *Lines, clock *kv.Clock, log *zap.Logger) *Runner {
	return &Runner{env: &command.Env{Table: commands, MaxValue: MaxValueBytes, Clock: clock, Log: log}, scripts: scripts, queues: lines}
}

// Connect has the runner send the messages of scripts itself, in order. It must be called before any program runs.
func (r *Runner) Connect(hub LocalSubscribers, others RemoteSubscribers) {
	r.outbox = &outbox{local: hub, remote: others, sending: make(chan struct{}, 1)}
}

// Run implements [coordinator.Runner].
func (r *Runner) Run(ctx context.Context, t *coordinator.Turn, bodies [][]byte) ([][]byte, error) {
	e := &execution{Runner: r, txn: t, bucket: t.Key.Bucket, buffer: newWriteBuffer(t), started: time.Now()}
	for i, body := range bodies {
		p, err := DecodeProcedure(body)
		if err == nil {
			p, err = r.restoreSources(p)
		}
		if err != nil {
			return nil, &kv.Error{Code: kv.CodeInternal, Outcome: kv.NotApplied, Message: err.Error()}
		}
		if goesOn, err := e.runNext(ctx, p, i == 0); err != nil {
			return nil, err
		} else if !goesOn {
			break
		}
	}
	err := e.buffer.Commit(ctx)
	answers := make([][]byte, len(e.results))
	for i, d := range e.results {
		answers[i] = d.encode(t.Acked)
	}
	return answers, err
}

// runNext does a program after others, and reports whether it could be done with them. The first always
// can.
func (e *execution) runNext(ctx context.Context, p Procedure, first bool) (fits bool, err error) {
	if !first && e.needsStoredState(p) {
		return false, nil
	}
	e.messages, e.changed = nil, false
	answer, failed, err := e.runProcedure(ctx, p)
	if first && err != nil {
		return false, err
	}
	// Undo cannot take back what a series has kept; the series has seen to the room itself.
	if fits = err == nil && (first || failed || e.changed || e.hasRoom()); !fits {
		e.buffer.Undo()
		return fits, nil // it will be the first next time, and its error counts
	}
	if failed { // nothing may be stored, or announced
		e.buffer.Undo()
		e.messages = nil
	}
	if p.restored {
		answer = slices.Concat([]byte{scriptsFound}, answer)
	}
	e.recordResult(result{reply: answer, messages: e.messages})
	return true, nil
}

// recordResult keeps the changes of a program, and notes its reply and its messages.
func (e *execution) recordResult(one result) {
	var effect coordinator.Effect
	if len(one.messages) > 0 && e.outbox != nil && e.txn.AtHome() {
		one.batchID = max(1, e.txn.Random())
		effect = e.outbox.newEffect(Batch{ID: one.batchID, Bucket: e.bucket, Parts: one.messages})
	}
	var kept []byte
	if e.buffer.Keep() || e.changed || effect != nil || e.txn.IsRetry(len(e.results)) {
		kept = one.encode(0)
	}
	if effect != nil {
		one.messages = nil
		e.txn.Effects = append(append(e.txn.Effects, make([]coordinator.Effect, len(e.results)-len(e.txn.Effects))...), effect)
	}
	e.results, e.txn.Answers = append(e.results, one), append(e.txn.Answers, kept)
}

// maxBatchOps is after how many changes no other program is taken along.
const maxBatchOps = coordinator.MaxOps / 4

// hasRoom reports whether the changes so far are few enough to be stored with those of other programs.
func (e *execution) hasRoom() bool {
	ops, size := e.buffer.Pending()
	return ops <= maxBatchOps && size <= coordinator.MaxEditBytes/2
}

// needsStoredState reports whether a program must see what is stored, and others have changed something.
func (e *execution) needsStoredState(p Procedure) bool {
	name := string(p.Args[0])
	ops, _ := e.buffer.Pending()
	return ops > 0 && (name == ProcWatch || name == ProcExec && len(p.Args[1]) > 0)
}

// writeBuffer is what a program works on: one key, or a group of them.
type writeBuffer interface {
	command.Store
	// Keep, Undo and Pending are those of a [txn.Draft].
	Keep() (changed bool)
	Undo()
	Pending() (ops, size int)
	// Commit makes all changes, in one step.
	Commit(ctx context.Context) error
}

func newWriteBuffer(t *coordinator.Turn) writeBuffer {
	if group, ok := t.Key.Group(); ok && group == t.Key {
		return txn.NewGroup(t)
	}
	return txn.New(t, t.Key, t.Clock)
}

// execution is programs under way.
type execution struct {
	*Runner

	txn      *coordinator.Turn
	started  time.Time
	bucket   string
	buffer   writeBuffer
	results  []result
	messages [][]byte              // of the present program: see [done]
	replied  int                   // bytes of replies and messages so far in the current transaction; they count towards MaxProcedureMemory
	changed  bool                  // it is a series, and has kept changes
	reserved int                   // bytes that the current command has reserved, plus those of earlier replies in its transaction
	clearing *queues.ClearProgress // non-nil while a DEL may remove a long list or stream in several rounds
}

// runProcedure does a program. If it failed, nothing may be stored.
func (e *execution) runProcedure(ctx context.Context, p Procedure) (answer []byte, failed bool, err error) {
	switch string(p.Args[0]) {
	case procBySHA: // restoreSources has not found the scripts
		return []byte{scriptsMissing}, true, nil
	case ProcWatch:
		answer, err = e.keyStates(ctx, p.Args[1:])
		return answer, false, err
	case ProcExec:
		return e.runTransaction(ctx, p.Args[1:])
	case procSeries:
		answer, err = e.runSeries(ctx, p.Args[1:])
		return answer, err != nil, err
	case ProcWait:
		return e.runBlocking(ctx, p)
	case command.ProcClear:
		return e.runClear(ctx, p.Args[1])
	case procRead:
		answer, err = e.runRead(ctx, p.Args[1:])
		return answer, err != nil, err
	case procWrite:
		answer, err = e.runWrite(ctx, p.Args[1:])
		return answer, err != nil, err
	}
	return e.runCommand(ctx, p)
}

// newCall returns the Call for one command of a procedure.
func (e *execution) newCall(ctx context.Context, p Procedure) *command.Call {
	e.reserved = e.replied
	s := &procedureSession{exec: e}
	s.call = command.Call{Reply: &proto.Reply{RESP3: p.RESP3}, Session: s, Env: e.env, Ctx: ctx, Args: p.Args, InProcedure: true}
	return &s.call
}

// runCommand does one command. If it failed, the answer says why; an error is returned
// only if that is the cluster's fault.
func (e *execution) runCommand(ctx context.Context, p Procedure) (answer []byte, failed bool, err error) {
	c := e.newCall(ctx, p)
	cmd, err := c.Lookup()
	if err == nil {
		err = c.Guard(func() error { return cmd.Run(c) })
	}
	if err == nil {
		return c.Buf, false, nil
	}
	if isClusterError(err) {
		return nil, true, err
	}
	c.Buf = c.Buf[:0]
	c.WriteError(err)
	return c.Buf, true, nil
}

// isClusterError reports whether an error says that something could not be done, not that it
// must not.
func isClusterError(err error) bool {
	if errors.Is(err, coordinator.ErrChanged) || errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded) {
		return true
	}
	e, ours := errors.AsType[*kv.Error](err)
	return ours && !slices.Contains(RequestErrorCodes, e.Code)
}

// RequestErrorCodes are the codes that blame the command.
var RequestErrorCodes = []kv.Code{kv.CodeBadRequest, kv.CodePrecondition, kv.CodeTooLarge, kv.CodeNotNumber, kv.CodeNotFound, kv.CodeWrongKind}

// runClear does a step of [call.clearAtHome].
func (e *execution) runClear(ctx context.Context, name []byte) (answer []byte, failed bool, err error) {
	e.clearing = &queues.ClearProgress{}
	defer func() { e.clearing = nil }()
	answer, failed, err = e.runCommand(ctx, Procedure{Args: [][]byte{[]byte("del"), name}})
	if err == nil && !failed && e.clearing.Unfinished {
		answer = []byte(command.ClearAgain)
	}
	return answer, failed, err
}
