package executor

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/txn"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/lua"
	"github.com/starling-kv/starling/internal/redis/proto"
	"github.com/starling-kv/starling/kv"
)

// Runner runs commands at their key's home, the replica that orders its writes. Each command has exclusive
// access to the key, and its changes are stored atomically. Every node has a Runner, even if it has no Redis
// port.
type Runner struct {
	env     *command.Env
	scripts *lua.Cache
	queues  *WaitQueues // clients that are blocked on keys whose writes this node orders
	outbox  *outbox     // sends the pub/sub messages of scripts; if nil, the client's node sends them

	pacer  readPacer
	parked parkedReplies
}

var _ coordinator.Runner = (*Runner)(nil)

// New returns a Runner for the commands in table. It keeps compiled scripts in the given cache. maxValue is the size
// limit of a value, in bytes.
func New(commands *command.Table, scripts *lua.Cache, lines *WaitQueues, clock *kv.Clock, maxValue int, log *zap.Logger) *Runner {
	return &Runner{
		env:     &command.Env{Table: commands, MaxValue: maxValue, Clock: clock, Log: log},
		scripts: scripts, queues: lines,
	}
}

// Connect gives the runner access to the pub/sub subscribers on this node (hub) and on other nodes. The
// runner then publishes scripts' messages itself, in the order in which the scripts ran. An unconnected
// runner returns the messages for the client's node to publish. Connect must be called before [Runner.Run].
func (r *Runner) Connect(hub LocalSubscribers, others RemoteSubscribers) {
	r.outbox = &outbox{local: hub, remote: others, sending: make(chan struct{}, 1)}
}

// Run runs a batch of encoded procedures (commands, scripts or transactions) on one key or one atomic group
// of keys. It commits their changes together and returns their results. It may stop before the end of the
// batch. The coordinator calls it at the replica that orders the keys' writes.
func (r *Runner) Run(ctx context.Context, t *coordinator.Txn, bodies [][]byte) ([][]byte, error) {
	e := &execution{Runner: r, txn: t, now: t.Options.At, bucket: t.Key.Bucket, buffer: newWriteBuffer(t), started: time.Now()}
	for i, body := range bodies {
		p, err := DecodeProcedure(body)
		if err == nil {
			p, err = r.restoreSources(p)
		}
		if err != nil {
			return nil, &kv.Error{Code: kv.CodeInternal, Outcome: kv.NotApplied, Message: err.Error()}
		}
		if fits, err := e.runNext(ctx, p, i == 0); err != nil {
			return nil, err
		} else if !fits || e.keptBytes > maxBatchReplyBytes || time.Since(e.started) > seriesTimeLimit || t.UsesMuchMemory() {
			break
		}
	}
	t.Drains = !e.needsSpace
	err := e.buffer.Commit(ctx)
	replies := make([][]byte, len(e.results))
	for i, d := range e.results {
		replies[i] = d.encode(t.Acked)
	}
	return replies, err
}

// runNext runs one procedure (a command, script or transaction) of a batch, and reports whether it fits into
// the same commit as the earlier ones. If not, its changes are rolled back. The first procedure always fits.
func (e *execution) runNext(ctx context.Context, p Procedure, first bool) (fits bool, err error) {
	if !first && e.needsStoredState(p) {
		return false, nil
	}
	e.messages, e.changed, e.abort = nil, false, nil
	reply, failed, err := e.runProcedure(ctx, p)
	if first && err != nil {
		return false, err
	}
	// Keep p's writes if they fit into this commit. If e.changed is set, they must be kept: p is a series of
	// pipelined commands, some of which can no longer be rolled back. Such a series checks its own size.
	if fits = err == nil && (first || failed || e.changed || e.hasRoom()); !fits {
		e.buffer.Rollback()
		return fits, nil // p failed or did not fit; it is retried first in the next batch, which reports any error
	}
	if failed { // a failed command or script stores and publishes nothing
		e.buffer.Rollback()
		e.messages = nil
	}
	if p.restored {
		reply = slices.Concat([]byte{scriptsFound}, reply)
	}
	e.recordResult(result{reply: reply, messages: e.messages})
	return true, nil
}

// recordResult records the reply and pub/sub messages of a finished command or script. It also sets a
// savepoint, so that rolling back a later command of the batch does not undo this command's writes.
func (e *execution) recordResult(one result) {
	var effect coordinator.Effect
	if len(one.messages) > 0 && e.outbox != nil {
		one.batchID = max(1, e.txn.Random())
		effect = e.outbox.newEffect(Batch{ID: one.batchID, Bucket: e.bucket, Parts: one.messages})
	}
	var kept []byte
	if e.buffer.Savepoint() || e.changed || effect != nil || e.txn.IsRetry(len(e.results)) {
		kept = one.encode(0)
		e.keptBytes += len(kept)
	}
	if effect != nil {
		one.messages = nil
		e.txn.Effects = append(append(e.txn.Effects, make([]coordinator.Effect, len(e.results)-len(e.txn.Effects))...), effect)
	}
	e.results, e.txn.Replies = append(e.results, one), append(e.txn.Replies, kept)
}

// maxBatchOps is the number of buffered write operations beyond which no further command or script joins the
// commit.
const maxBatchOps = coordinator.MaxOps / 4

// maxBatchReplyBytes is the total size of replies beyond which no further command or script joins the commit.
// Long replies are sent to the clients' nodes before the commit, so many of them could use up its deadline.
const maxBatchReplyBytes = 256 << 10

// hasRoom reports whether the buffered changes are small enough to share a commit with those of another
// command or script.
func (e *execution) hasRoom() bool {
	ops, size := e.buffer.Pending()
	return ops <= maxBatchOps && size <= coordinator.MaxMutationBytes/2
}

// needsStoredState reports whether p must wait for the next commit. WATCH compares the committed state of
// keys, so a request that uses it must wait if earlier commands in the batch have uncommitted changes.
func (e *execution) needsStoredState(p Procedure) bool {
	name := string(p.Args[0])
	ops, _ := e.buffer.Pending()
	return ops > 0 && (name == ProcWatch || name == ProcExec && len(p.Args[1]) > 0)
}

// writeBuffer is the store of a command or script that runs atomically. It buffers the changes until they are
// committed together.
type writeBuffer interface {
	command.Store
	// Savepoint protects the changes so far from Rollback, and reports whether there were new ones. Rollback reverts
	// the changes since the last Savepoint. Pending returns the number and size of the uncommitted operations.
	Savepoint() (changed bool)
	Rollback()
	Pending() (ops, size int)
	// Commit stores all changes atomically.
	Commit(ctx context.Context) error
}

func newWriteBuffer(t *coordinator.Txn) writeBuffer {
	if group, ok := t.Key.Group(); ok && group == t.Key {
		return txn.NewGroup(t)
	}
	return txn.New(t, t.Key, t.Clock)
}

// execution is the state of one batch of procedures (commands, scripts or transactions) that are committed
// together.
type execution struct {
	*Runner

	txn          *coordinator.Txn
	now          kv.HLC // the time at which all procedures take effect
	started      time.Time
	bucket       string
	buffer       writeBuffer
	results      []result
	messages     [][]byte // channels and payloads that the current script or transaction has published
	replied      int      // bytes of the replies and messages so far in the current transaction
	changed      bool     // a forwarded pipeline of commands is running, and has made writes that Rollback cannot revert
	reserved     int      // memory reserved by the current command, and for earlier replies in its transaction
	peakReserved int      // the highest value of reserved in the batch
	memoryLimit  int      // raises the memory limit of the current command: see [ReadAtHome]

	needsSpace bool // a procedure of the batch may have added data
	// isScriptExempt lets the current script add data without space. As in Redis, it may do so once it has begun with a removal,
	// so that a worker can take a job and record that it has.
	isScriptExempt bool

	inTransaction bool
	abort         error // why the current script or transaction must fail as a whole, even if it ignores errors
	keptBytes     int   // total size of the replies that must be kept for retries
}

// runProcedure runs one command, script, transaction or internal request. If failed is true, its changes must
// be discarded.
func (e *execution) runProcedure(ctx context.Context, p Procedure) (reply []byte, failed bool, err error) {
	switch string(p.Args[0]) {
	case procBySHA: // still in SHA form, which means that one of the scripts is not in the cache
		return []byte{scriptsMissing}, true, nil
	case ProcWatch:
		reply, err = e.keyStates(ctx, p.Args[1:])
		return reply, false, err
	case ProcExec:
		return e.runTransaction(ctx, p.Args[1:])
	case procSeries:
		reply, err = e.runSeries(ctx, p.Args[1:])
		return reply, err != nil, err
	case ProcWait:
		return e.runBlocking(ctx, p)
	case procSnapshot:
		reply, err = e.runSnapshotRead(ctx, p)
		return reply, false, err
	case procReplyPart:
		return e.parked.takePart(p.Args[1]), false, nil
	case procExport, procImport:
		e.needsSpace = e.needsSpace || string(p.Args[0]) == procImport
		return e.runTransfer(ctx, p)
	}
	return e.runCommand(ctx, p)
}

// newCall returns the state for running one Redis command at the key's leader. The command's writes are buffered.
func (e *execution) newCall(ctx context.Context, p Procedure) *command.Call {
	e.reserved = e.replied
	s := &procedureSession{exec: e}
	s.call = command.Call{Reply: &proto.Reply{RESP3: p.RESP3}, Session: s, Env: e.env, Ctx: ctx, Args: p.Args, InProcedure: true}
	s.call.SetNow(e.now)
	return &s.call
}

const (
	// argumentBytes is the memory of a parsed and a forwarded argument, apart from its text.
	argumentBytes = 48
	// namedKeyBytes is what a handler allocates for each of its keys before it opens the first.
	namedKeyBytes = 128
	// blockedKeyBytes is what a blocked client and the wait queue hold for each key, until the attempt at its timeout has ended.
	blockedKeyBytes = 1000
)

// reserveArguments reserves the memory that a command with many arguments needs before it reads anything.
func (e *execution) reserveArguments(c *command.Call, cmd *command.Spec) error {
	if cmd.Keys == command.OneKey || e.txn == nil {
		return c.Reserve(argumentBytes * len(c.Args))
	}
	keys, perKey, buffers := len(cmd.Keys.Positions(c.Args)), namedKeyBytes, 0
	if cmd.Blocking != nil && cmd.Blocking.Kind != kv.ItemStream {
		perKey += blockedKeyBytes
	}
	// Check that all buffers would fit, so that too many keys are refused before the first is opened. But a script may not use all
	// its keys, and an earlier command may have opened them.
	if cmd.Flags&command.NoScript == 0 && !e.txn.UsesMuchMemory() {
		buffers = keys * txn.KeyBytes
	}
	if err := e.txn.ReserveMemory(keys*perKey + buffers); err != nil {
		return err
	}
	return cmp.Or(e.txn.ReserveMemory(-buffers), c.Reserve(argumentBytes*len(c.Args)))
}

// runCommand runs one Redis command. If the command fails through its own fault, the reply holds the error. A
// Go error is returned only for a failure of the cluster.
func (e *execution) runCommand(ctx context.Context, p Procedure) (reply []byte, failed bool, err error) {
	c := e.newCall(ctx, p)
	cmd, err := c.Lookup()
	if err == nil {
		err = e.admitCommand(cmd)
	}
	if err == nil && len(p.Args) > command.ArgsPerPart {
		err = e.reserveArguments(c, cmd)
	}
	if err == nil {
		err = c.Guard(func() error { return cmd.Run(c) })
	}
	// As in Redis, a transaction goes on after a command that has failed through its own fault. But a limit of this server must not
	// leave a part of a command or of a transaction.
	s, _ := c.Session.(*procedureSession)
	isLimit := errors.Is(err, command.ErrProcedureMemory) || proto.HasCode(err, kv.CodeTooLarge)
	if (isLimit && e.inTransaction) || (s.hasWritten && (isLimit || command.IsTooLarge(err))) {
		e.abortProcedure(err)
	}
	if e.abort != nil {
		return nil, true, e.abort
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

// abortProcedure makes the current script or transaction fail as a whole, and store nothing.
func (e *execution) abortProcedure(err error) {
	e.abort = &kv.Error{Code: kv.CodePrecondition, Outcome: kv.NotApplied, Message: "nothing was done: " + err.Error()}
}

// isClusterError reports whether err is a failure of the cluster rather than a fault of the command.
func isClusterError(err error) bool {
	if errors.Is(err, coordinator.ErrChanged) || errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded) {
		return true
	}
	if e, ours := errors.AsType[*kv.Error](err); ours {
		return e.Code != kv.CodeOverQuota && !slices.Contains(RequestErrorCodes, e.Code)
	}
	// A listing reads other replicas, which may know a newer home or layout.
	_, isStaleView := errors.AsType[*message.StaleViewError](err)
	return isStaleView || message.NotRun(err)
}

// RequestErrorCodes are the error codes that blame the command rather than the cluster.
var RequestErrorCodes = []kv.Code{
	kv.CodeBadRequest, kv.CodePrecondition, kv.CodeTooLarge, kv.CodeNotNumber, kv.CodeNotFound, kv.CodeWrongKind, kv.CodeTaken,
}
