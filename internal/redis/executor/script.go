package executor

import (
	"errors"
	"runtime/debug"
	"slices"
	"strconv"
	"sync"

	"github.com/starling-kv/starling/coordinator/txn"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/lua"
	"github.com/starling-kv/starling/internal/redis/proto"
	"github.com/starling-kv/starling/kv"
)

// Names of the commands that carry the source of a script.
const (
	NameEval   = "eval"
	NameEvalRO = "eval_ro"
)

// EvalRequest holds the arguments of EVAL or one of its variants.
type EvalRequest struct {
	Script   *lua.Script
	Keys     [][]byte
	args     [][]byte
	readOnly bool
}

// ArgsWithSource returns the request as EVAL or EVAL_RO with the script's source, because the node that will
// run it may not know the SHA.
func (e *EvalRequest) ArgsWithSource() [][]byte {
	name := NameEval
	if e.readOnly {
		name = NameEvalRO
	}
	args := [][]byte{[]byte(name), []byte(e.Script.Source), strconv.AppendInt(nil, int64(len(e.Keys)), 10)}
	return slices.Concat(args, e.Keys, e.args)
}

// ParseEval parses the arguments of EVAL or one of its variants. The caller must fill in the script.
func ParseEval(c *command.Call) (e EvalRequest, err error) {
	name := command.Lower(c.Args[0])
	e.readOnly = name == NameEvalRO || name == "evalsha_ro"
	n, err := c.Int(2)
	switch {
	case err != nil:
		return e, err
	case n < 0:
		return e, proto.Errorf("Number of keys can't be negative")
	case n > int64(len(c.Args)-3):
		return e, proto.Errorf("Number of keys can't be greater than number of args")
	}
	e.Keys, e.args = c.Args[3:3+n], c.Args[3+n:]
	return e, nil
}

// EvalWithoutKeys runs a script on the client's node, without access to any data, and returns the messages
// that the script published. If the script uses a key, it is aborted and that key is returned. The caller can
// then run the script again at the replica that orders the key's writes.
func EvalWithoutKeys(c *command.Call, e EvalRequest) (key kv.Key, messages [][]byte, err error) {
	probe := new(command.KeyProbe)
	exec := &execution{Runner: &Runner{env: c.Env}, bucket: c.Bucket(), buffer: probe}
	err = exec.runScript(c, e)
	return probe.Key, exec.messages, err
}

// runScript runs a script against the execution's write buffer and appends the script's reply to that of c.
func (e *execution) runScript(c *command.Call, eval EvalRequest) error {
	host := &scriptHost{call: c, exec: e, readOnly: eval.readOnly}
	in := lua.Input{Commands: host, RESP3: c.RESP3, Limits: lua.DefaultLimits, Memory: scriptMemory()}
	for _, k := range eval.Keys {
		in.Keys = append(in.Keys, string(k))
	}
	for _, a := range eval.args {
		in.Args = append(in.Args, string(a))
	}
	e.isScriptExempt = declaresAllowOOM(eval.Script.Source)
	reply, err := eval.Script.Run(c.Ctx, in)
	e.isScriptExempt = false
	// A limit promises that the script has written nothing, and a transaction cannot undo a single command.
	_, isLimit := errors.AsType[*lua.LimitError](err)
	if (isLimit || errors.Is(err, lua.ErrMemory)) && host.mayHaveWritten && e.inTransaction {
		e.abortProcedure(err)
	}
	if _, ok := errors.AsType[lua.RunError](err); ok {
		return proto.Error(err.Error())
	}
	if errors.Is(err, lua.ErrMemory) {
		return proto.Error("TRYAGAIN " + err.Error())
	}
	c.Buf = append(c.Buf, reply...)
	return err
}

// scriptMemory limits the total memory of all scripts that run in this process, to half of its heap limit. One script always fits.
var scriptMemory = sync.OnceValue(func() *lua.Memory {
	const least, most = 64 << 20, 256 << 20
	return lua.NewMemory(min(max(debug.SetMemoryLimit(-1)/2, least), most))
})

// scriptHost runs the Redis commands that a script calls.
type scriptHost struct {
	call *command.Call
	exec *execution

	readOnly       bool
	mayHaveWritten bool
}

// Call runs a command for redis.call or redis.pcall, and returns the encoded reply.
func (c *scriptHost) Call(args [][]byte, resp3 bool) ([]byte, error) {
	refuse := func(format string, args ...any) ([]byte, error) {
		r := new(proto.Reply)
		r.WriteError(proto.Errorf(format, args...))
		return r.Buf, nil
	}
	cmd := c.call.Env.Table.Find(args)
	switch {
	case cmd == nil:
		return refuse("Unknown Redis command called from script")
	case !cmd.AcceptsArgCount(len(args)):
		return refuse("Wrong number of args calling Redis command from script")
	}
	if why := c.rejectionReason(cmd); why != "" {
		return refuse("%s", why)
	}
	if _, waits := cmd.Blocking.TimeoutPosition(args); waits {
		return refuse("%s command is not allowed with BLOCK option from scripts", args[0])
	}
	c.mayHaveWritten = c.mayHaveWritten || cmd.Flags&command.Writes != 0
	c.exec.isScriptExempt = c.exec.isScriptExempt || (cmd.Flags&command.Writes != 0 && !cmd.NeedsSpace())
	reply, _, err := c.exec.runCommand(c.call.Ctx, Procedure{RESP3: resp3, Args: args})
	return reply, err
}

// Allows reports whether a command exists and whether the script may call it.
func (c *scriptHost) Allows(args [][]byte) (known, allowed bool) {
	cmd := c.call.Env.Table.Find(args)
	return cmd != nil, cmd != nil && c.rejectionReason(cmd) == ""
}

// rejectionReason returns why the script may not call a command, or the empty string if it may.
func (c *scriptHost) rejectionReason(cmd *command.Spec) string {
	switch {
	case cmd.Flags&(command.NoScript|command.ChangesSession) != 0,
		cmd.Flags&(command.Reads|command.Writes) == 0 && !slices.Contains(keylessScriptCommands, cmd.Name):
		return "This Redis command is not allowed from script"
	case cmd.Flags&command.Writes != 0 && c.readOnly:
		return "Write commands are not allowed from read-only scripts."
	case cmd.Flags&command.ScansKeys != 0 && !kv.IsOneGroup(c.exec.bucket):
		return "a script can list keys only if they are all one group: " + txn.OneGroupAdvice
	}
	return ""
}

// keylessScriptCommands are the only commands without keys that scripts may call.
var keylessScriptCommands = []string{"ping", "echo", "time", "publish", "spublish"}
