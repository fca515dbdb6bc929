package resp

import (
	"context"
	"encoding/binary"
	"errors"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/txn"
	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/lua"
)

// Runner does commands at an owner of their key, as programs: alone, and all that they
// change in one step. All nodes have one, whether they have a port for clients or not.
type Runner struct {
	env     *Env
	scripts *lua.Cache
	lines   *Lines  // the clients that are blocked on this node's keys
	outbox  *outbox // nil: the nodes of the clients send the messages
}

var _ coordinator.Runner = (*Runner)(nil)

// longestValue is what a program may make of a value, whatever the node of the client takes.
const longestValue = 16 << 20

// NewRunner returns the executor of a node's procedures. It keeps compiled scripts in the given cache.
func NewRunner(scripts *lua.Cache, lines *Lines, clock *kv.Clock, log *zap.Logger) *Runner {
	return NewExecutor(newTable(families()), scripts, lines, clock, log)
}

// NewExecutor returns a Runner for the commands in table. It keeps compiled scripts in the given cache.
func NewExecutor(commands *table, scripts *lua.Cache, lines *Lines, clock *kv.Clock, log *zap.Logger) *Runner {
	return &Runner{env: &Env{Table: commands, MaxValue: longestValue, Clock: clock, Log: log}, scripts: scripts, lines: lines}
}

// Connect has the runner send the messages of scripts itself, in order. It must be called before any program runs.
func (r *Runner) Connect(hub LocalSubscribers, others RemoteSubscribers) {
	r.outbox = &outbox{hub: hub, messages: others, sending: make(chan struct{}, 1)}
}

// program is a command that is sent to an owner of its key.
type program struct {
	resp3 bool // the client takes answers of RESP3
	args  [][]byte

	restored bool // it arrived as a programBySHA
}

func (p program) encode() []byte {
	size := 2 + binary.MaxVarintLen32
	for _, a := range p.args {
		size += len(a) + binary.MaxVarintLen32
	}
	b := binary.AppendUvarint(wire.AppendBool(make([]byte, 0, size), p.resp3), uint64(len(p.args)))
	for _, a := range p.args {
		b = wire.AppendBytes(b, a)
	}
	return b
}

const (
	maxProgramArgs  = 1 << 20
	maxProgramBytes = 1 << 28
)

func decodeProgram(b []byte) (program, error) {
	rd := wire.NewReader(b)
	p := readProgram(rd)
	return p, rd.Err()
}

func readProgram(rd *wire.Reader) (p program) {
	p.resp3 = rd.Bool()
	for range rd.Count(1, maxProgramArgs) {
		p.args = append(p.args, rd.Bytes(maxProgramBytes))
	}
	if len(p.args) == 0 {
		rd.Fail(wire.ErrBadValue)
	}
	return p
}

// Run implements [coordinator.Runner].
func (r *Runner) Run(ctx context.Context, t *coordinator.Turn, bodies [][]byte) ([][]byte, error) {
	e := &execution{Runner: r, turn: t, bucket: t.Key.Bucket, kv: draftOf(t), begun: time.Now()}
	for i, body := range bodies {
		p, err := decodeProgram(body)
		if err == nil {
			p, err = r.restoreSources(p)
		}
		if err != nil {
			return nil, &kv.Error{Code: kv.CodeInternal, Outcome: kv.NotApplied, Message: err.Error()}
		}
		if goesOn, err := e.next(ctx, p, i == 0); err != nil {
			return nil, err
		} else if !goesOn {
			break
		}
	}
	err := e.kv.Commit(ctx)
	answers := make([][]byte, len(e.done))
	for i, d := range e.done {
		answers[i] = d.closed(t.Acked)
	}
	return answers, err
}

// next does a program after others, and reports whether it could be done with them. The first always
// can.
func (e *execution) next(ctx context.Context, p program, first bool) (fits bool, err error) {
	if !first && e.compares(p) {
		return false, nil
	}
	e.sends, e.changed = nil, false
	answer, failed, err := e.carryOut(ctx, p)
	if first && err != nil {
		return false, err
	}
	// Undo cannot take back what a series has kept; the series has seen to the room itself.
	if fits = err == nil && (first || failed || e.changed || e.hasRoom()); !fits {
		e.kv.Undo()
		return fits, nil // it will be the first next time, and its error counts
	}
	if failed { // nothing may be stored, or announced
		e.kv.Undo()
		e.sends = nil
	}
	if p.restored {
		answer = slices.Concat([]byte{scriptsFound}, answer)
	}
	e.record(done{answer: answer, sends: e.sends})
	return true, nil
}

// record keeps the changes of a program, and notes its reply and its messages.
func (e *execution) record(one done) {
	var effect coordinator.Effect
	if len(one.sends) > 0 && e.outbox != nil && e.turn.AtHome() {
		one.batch = max(1, e.turn.Random())
		effect = e.outbox.effect(Batch{ID: one.batch, Bucket: e.bucket, Parts: one.sends})
	}
	var kept []byte
	if e.kv.Keep() || e.changed || effect != nil || e.turn.IsRetry(len(e.done)) {
		kept = one.closed(0)
	}
	if effect != nil {
		one.sends = nil
		e.turn.Effects = append(append(e.turn.Effects, make([]coordinator.Effect, len(e.done)-len(e.turn.Effects))...), effect)
	}
	e.done, e.turn.Answers = append(e.done, one), append(e.turn.Answers, kept)
}

// mostTogether is after how many changes no other program is taken along.
const mostTogether = coordinator.MaxOps / 4

// hasRoom reports whether the changes so far are few enough to be stored with those of other programs.
func (e *execution) hasRoom() bool {
	ops, size := e.kv.Pending()
	return ops <= mostTogether && size <= coordinator.MaxEditBytes/2
}

// compares reports whether a program must see what is stored, and others have changed something.
func (e *execution) compares(p program) bool {
	name := string(p.args[0])
	ops, _ := e.kv.Pending()
	return ops > 0 && (name == programWatch || name == programExec && len(p.args[1]) > 0)
}

// changes is what a program works on: one key, or a group of them.
type changes interface {
	KV
	// Keep, Undo and Pending are those of a [txn.Draft].
	Keep() (changed bool)
	Undo()
	Pending() (ops, size int)
	// Commit makes all changes, in one step.
	Commit(ctx context.Context) error
}

func draftOf(t *coordinator.Turn) changes {
	if group, ok := t.Key.Group(); ok && group == t.Key {
		return txn.NewGroup(t)
	}
	return txn.New(t, t.Key, t.Clock)
}

// execution is programs under way.
type execution struct {
	*Runner

	turn     *coordinator.Turn
	begun    time.Time
	bucket   string
	kv       changes
	done     []done
	sends    [][]byte       // of the present program: see [done]
	replied  int            // bytes of replies and messages so far in the current transaction; they count towards heldByProgram
	changed  bool           // it is a series, and has kept changes
	reserved int            // bytes that the current command has reserved, plus those of earlier replies in its transaction
	clearing *ClearProgress // non-nil while a DEL may remove a long list or stream in several rounds
}

// done is what a program has come to.
type done struct {
	answer []byte
	sends  [][]byte // channels and messages: the client's node sends them once all is stored
	batch  uint64   // the [Batch.ID] under which the home has tried to send them; 0 if it has not
}

// hasMessages is set in the last byte of an answer if messages stand before that, and their length.
const hasMessages = 0x80

// closed returns the answer with what the client's node is told besides.
func (d done) closed(acked int) []byte {
	answer := slices.Clip(d.answer)
	if len(d.sends) == 0 {
		return append(answer, byte(acked))
	}
	messages := binary.AppendUvarint(program{args: d.sends}.encode(), d.batch) // release 0.3 ignores the id
	answer = binary.BigEndian.AppendUint32(append(answer, messages...), uint32(len(messages)))
	return append(answer, byte(acked)|hasMessages)
}

// opened is the answer that [done.closed] has closed. The batch has no bucket, and no ID unless a home has tried to send it.
func opened(answer []byte) (text []byte, acked byte, sends Batch, err error) {
	if len(answer) == 0 {
		return nil, 0, sends, nil
	}
	last := len(answer) - 1
	text, acked = answer[:last], answer[last]&^hasMessages
	if answer[last]&hasMessages == 0 {
		return text, acked, sends, nil
	}
	size := len(text) - 4
	if size >= 0 {
		size -= int(binary.BigEndian.Uint32(text[size:]))
	}
	if size < 0 {
		return nil, 0, sends, wire.ErrBadValue
	}
	rd := wire.NewReader(text[size : len(text)-4])
	if sends.Parts = readProgram(rd).args; rd.Len() > 0 {
		sends.ID = rd.Uvarint()
	}
	return text[:size], acked, sends, rd.Err()
}

// carryOut does a program. If it failed, nothing may be stored.
func (e *execution) carryOut(ctx context.Context, p program) (answer []byte, failed bool, err error) {
	switch string(p.args[0]) {
	case programBySHA: // restoreSources has not found the scripts
		return []byte{scriptsMissing}, true, nil
	case programWatch:
		answer, err = e.states(ctx, p.args[1:])
		return answer, false, err
	case programExec:
		return e.exec(ctx, p.args[1:])
	case programSeries:
		answer, err = e.series(ctx, p.args[1:])
		return answer, err != nil, err
	case programWait:
		return e.serve(ctx, p)
	case programClear:
		return e.clear(ctx, p.args[1])
	case programRead:
		answer, err = e.contents(ctx, p.args[1:])
		return answer, err != nil, err
	case programWrite:
		answer, err = e.write(ctx, p.args[1:])
		return answer, err != nil, err
	}
	return e.do(ctx, p)
}

// call returns the Call for one command of a procedure.
func (e *execution) call(ctx context.Context, p program) *Call {
	e.reserved = e.replied
	s := &procedureSession{exec: e}
	s.call = Call{reply: &reply{resp3: p.resp3}, Session: s, Env: e.env, ctx: ctx, args: p.args, InProcedure: true}
	return &s.call
}

// do does one command. If it failed, the answer says why; an error is returned
// only if that is the cluster's fault.
func (e *execution) do(ctx context.Context, p program) (answer []byte, failed bool, err error) {
	c := e.call(ctx, p)
	cmd, err := c.Lookup()
	if err == nil {
		err = c.guarded(func() error { return cmd.run(c) })
	}
	if err == nil {
		return c.b, false, nil
	}
	if ofCluster(err) {
		return nil, true, err
	}
	c.b = c.b[:0]
	c.fail(err)
	return c.b, true, nil
}

// ofCluster reports whether an error says that something could not be done, not that it
// must not.
func ofCluster(err error) bool {
	if errors.Is(err, coordinator.ErrChanged) || errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded) {
		return true
	}
	e, ours := errors.AsType[*kv.Error](err)
	return ours && !slices.Contains(ofRequest, e.Code)
}

// ofRequest are the codes that blame the command.
var ofRequest = []kv.Code{kv.CodeBadRequest, kv.CodePrecondition, kv.CodeTooLarge, kv.CodeNotNumber, kv.CodeNotFound, kv.CodeWrongKind}
