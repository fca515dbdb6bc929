package resp

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/lua"
)

const (
	NameEval, NameEvalRO = "eval", "eval_ro"
	evalSyntax           = "script numkeys [key [key ...]] [arg [arg ...]]"
	evalDiffers          = "The keys must belong to one group: see [below](#scripts)."
)

var scriptCommands = []Spec{
	{
		Name: NameEval, Syntax: evalSyntax, Arity: -3, Flags: Writes | NoScript, Keys: scriptKeys, Run: (*Call).Eval,
		Summary: "Runs a Lua script.", Differs: evalDiffers,
	},
	{
		Name: "evalsha", Syntax: "sha1 numkeys [key [key ...]] [arg [arg ...]]", Arity: -3, Flags: Writes | NoScript,
		Keys: scriptKeys, Run: (*Call).Eval, Summary: "Runs a script that was loaded.",
	},
	{
		Name: NameEvalRO, Syntax: evalSyntax, Arity: -3, Flags: Reads | NoScript, Keys: scriptKeys, Run: (*Call).Eval,
		Summary: "Runs a script that only reads.",
	},
	{
		Name: "evalsha_ro", Syntax: "sha1 numkeys [key [key ...]] [arg [arg ...]]", Arity: -3, Flags: Reads | NoScript,
		Keys: scriptKeys, Run: (*Call).Eval, Summary: "Runs a script that was loaded and only reads.",
	},
	{
		Name: "script", Syntax: "subcommand", Arity: -2, Flags: NoScript, Summary: "Keeps scripts, for EVALSHA.",
		Subcommands: []Spec{
			{
				Name: "load", Syntax: "script", Arity: 3, Flags: NoScript | NeedsRead, Run: onConnection(handleScriptLoad),
				Summary: "Keeps a script at all nodes, and returns the name by which EVALSHA runs it.",
			},
			{
				Name: "exists", Syntax: "sha1 [sha1 ...]", Arity: -3, Flags: NoScript | NeedsRead, Run: onConnection(handleScriptExists),
				Summary: "Says which scripts a live node knows.",
			},
			{
				Name: "flush", Syntax: "[ASYNC | SYNC]", Arity: -2, Flags: NoScript | NeedsWriteAll, Run: onConnection(handleScriptFlush),
				Summary: "Has all nodes forget their scripts.",
			},
			{
				Name: "kill", Arity: 2, Flags: NoScript, Run: handleScriptKill, Summary: "There is nothing to end.",
				Differs: "Scripts end by themselves: their time is bounded.",
			},
		},
	},
}

// scriptKeys is where scripts have their key.
var scriptKeys = KeySpec{CountAt: 2}

// Scripts keeps scripts at all nodes. Its methods are safe for concurrent use.
type Scripts interface {
	// Keep keeps a script at this node, Load at all that are alive.
	Keep(source string) (*lua.Script, error)
	Load(ctx context.Context, source string) (*lua.Script, error)
	// Find returns a script that any live node knows, nil if there is none.
	Find(ctx context.Context, sha string) *lua.Script
	// Known says which scripts any live node knows.
	Known(ctx context.Context, shas []string) []bool
	// Flush has all nodes forget their scripts.
	Flush(ctx context.Context) error
}

// Programs has an owner of a key run a program: a [coordinator.Coordinator].
type Programs interface {
	Run(ctx context.Context, p coordinator.Program) (answer []byte, err error)
	// ProgramsPerKey returns how many programs on one key should be in flight.
	ProgramsPerKey() int
}

// EvalRequest is what EVAL and its kin are asked.
type EvalRequest struct {
	Script   *lua.Script
	Keys     [][]byte
	args     [][]byte
	readOnly bool
}

// Eval implements [Session]. It forwards the script to the home of its keys.
func (c *call) Eval() error {
	e, err := c.resolveScript()
	switch {
	case err != nil:
		return err
	case len(e.Keys) == 0:
		return c.evalWithoutKey(e)
	}
	return c.evalAtHome(e, e.Keys)
}

// ParseEval parses the arguments of EVAL or one of its variants. The caller must fill in the script.
func ParseEval(c *Call) (e EvalRequest, err error) {
	name := Lower(c.Args[0])
	e.readOnly = name == NameEvalRO || name == "evalsha_ro"
	n, err := c.Int(2)
	switch {
	case err != nil:
		return e, err
	case n < 0:
		return e, Errorf("Number of keys can't be negative")
	case n > int64(len(c.Args)-3):
		return e, Errorf("Number of keys can't be greater than number of args")
	}
	e.Keys, e.args = c.Args[3:3+n], c.Args[3+n:]
	return e, nil
}

// resolveScript parses EVAL or one of its variants, and compiles or looks up the script.
func (c *call) resolveScript() (EvalRequest, error) {
	e, err := ParseEval(&c.Call)
	if err != nil {
		return e, err
	}
	if name := Lower(c.Args[0]); name == NameEval || name == NameEvalRO {
		e.Script, err = c.server.Scripts.Keep(c.Text(1))
	} else {
		c.coroutine.Detach() // other nodes may be asked for it
		e.Script = c.server.Scripts.Find(c.Ctx, c.Text(1))
		if e.Script == nil {
			return e, Error("NOSCRIPT No matching script. Please use EVAL.")
		}
	}
	if err != nil {
		return e, Errorf("Error compiling script: %v", err)
	}
	return e, nil
}

// evalAtHome sends the script to an owner of the keys. It may use others of their group, too.
func (c *call) evalAtHome(e EvalRequest, names [][]byte) error {
	site, err := c.groupHomeKey(names)
	if err != nil {
		return err
	}
	c.Args = e.ArgsWithSource()
	c.noteScript(e.Script)
	return c.ForwardToHome(site)
}

// ArgsWithSource are the command as an owner does it, which may not know the script.
func (e *EvalRequest) ArgsWithSource() [][]byte {
	name := NameEval
	if e.readOnly {
		name = NameEvalRO
	}
	args := [][]byte{[]byte(name), []byte(e.Script.Source), strconv.AppendInt(nil, int64(len(e.Keys)), 10)}
	return slices.Concat(args, e.Keys, e.args)
}

func (c *call) RunAtHome(key kv.Key, args ...[]byte) (answer []byte, err error) {
	if err := c.client.checkOverdraft(); err != nil {
		return nil, err
	}
	c.coroutine.Detach()
	p := Procedure{RESP3: c.RESP3, Args: args}
	err = c.withKeyPermit(key, func() (err error) {
		answer, err = c.server.sender.Send(p.Encode(), c.scripts, func(body []byte) ([]byte, error) {
			return c.server.Programs.Run(c.Ctx, coordinator.Program{Options: c.Options(), Key: key, Body: body})
		})
		return err
	})
	if err != nil {
		return nil, err
	}
	text, acked, sends, err := DecodeResult(answer)
	if !c.client.reserveReply(text) {
		if cmd := c.server.table.Find(args); cmd != nil && cmd.Flags&Writes == 0 {
			return nil, ErrOutOfMemory
		}
	}
	if acked > 0 {
		c.client.lastAcks.Store(int32(acked))
	}
	c.publishReturned(sends)
	return text, err
}

// evalWithoutKey runs a script that declares no key. If it turns out to use one all the
// same, it is run there.
func (c *call) evalWithoutKey(e EvalRequest) error {
	if err := c.client.checkOverdraft(); err != nil {
		return err
	}
	begun := len(c.Buf)
	key, messages, err := EvalWithoutKeys(&c.Call, e)
	if key == (kv.Key{}) {
		c.client.reserveReply(c.Buf[begun:])
		c.Publish(messages)
		return err
	}
	return c.evalAtHome(e, [][]byte{[]byte(key.Name)})
}

// EvalWithoutKeys runs a script on the client's node, without access to any data, and returns the messages that the
// script published. If the script uses a key, it is aborted and that key is returned, so that the caller can run the
// script again at the key's home.
func EvalWithoutKeys(c *Call, e EvalRequest) (key kv.Key, messages [][]byte, err error) {
	probe := new(KeyProbe)
	exec := &execution{Runner: &Runner{env: c.Env}, bucket: c.Bucket(), buffer: probe}
	err = exec.runScript(c, e)
	return probe.Key, exec.messages, err
}

// runScript runs a script against the execution's write buffer and appends the script's reply to that of c.
func (e *execution) runScript(c *Call, eval EvalRequest) error {
	host := &scriptHost{call: c, exec: e, readOnly: eval.readOnly}
	in := lua.Input{Commands: host, RESP3: c.RESP3, Limits: lua.DefaultLimits, Memory: scriptMemory}
	for _, k := range eval.Keys {
		in.Keys = append(in.Keys, string(k))
	}
	for _, a := range eval.args {
		in.Args = append(in.Args, string(a))
	}
	answer, err := eval.Script.Run(c.Ctx, in)
	if _, ok := errors.AsType[lua.RunError](err); ok {
		return Error(err.Error())
	}
	if errors.Is(err, lua.ErrMemory) {
		return Error("TRYAGAIN " + err.Error())
	}
	c.Buf = append(c.Buf, answer...)
	return err
}

// scriptMemory is what all scripts of the process take together at most.
var scriptMemory = lua.NewMemory(256 << 20)

// scriptHost are those that a script calls.
type scriptHost struct {
	call *Call
	exec *execution

	readOnly bool
}

// keylessScriptCommands are commands that scripts may call though they concern no key.
var keylessScriptCommands = []string{"ping", "echo", "time", "publish"}

// Call implements [script.Commands].
func (c *scriptHost) Call(args [][]byte, resp3 bool) ([]byte, error) {
	refuse := func(format string, args ...any) ([]byte, error) {
		r := new(Reply)
		r.WriteError(Errorf(format, args...))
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
	answer, _, err := c.exec.runCommand(c.call.Ctx, Procedure{RESP3: resp3, Args: args})
	return answer, err
}

// Allows implements [script.Commands].
func (c *scriptHost) Allows(args [][]byte) (known, allowed bool) {
	cmd := c.call.Env.Table.Find(args)
	return cmd != nil, cmd != nil && c.rejectionReason(cmd) == ""
}

// rejectionReason says why a script may not call a command, if it may not.
func (c *scriptHost) rejectionReason(cmd *Spec) string {
	switch {
	case cmd.Flags&(NoScript|ChangesSession) != 0 || cmd.Flags&(Reads|Writes) == 0 && !slices.Contains(keylessScriptCommands, cmd.Name):
		return "This Redis command is not allowed from script"
	case cmd.Flags&Writes != 0 && c.readOnly:
		return "Write commands are not allowed from read-only scripts."
	case cmd.Flags&ScansKeys != 0 && !kv.IsOneGroup(c.exec.bucket):
		return "a script can list keys only if they are all one group: use a database from 8 on (redis://HOST:PORT/8)"
	}
	return ""
}

func handleScriptLoad(c *call) error {
	s, err := c.server.Scripts.Load(c.Ctx, c.Text(2))
	if err != nil {
		return Errorf("Error compiling script: %v", err)
	}
	c.WriteText(s.SHA)
	return nil
}

func handleScriptExists(c *call) error {
	shas := make([]string, len(c.Args)-2)
	for i := range shas {
		shas[i] = strings.ToLower(c.Text(i + 2))
	}
	c.WriteArray(len(shas))
	for _, known := range c.server.Scripts.Known(c.Ctx, shas) {
		c.WriteBool(known)
	}
	return nil
}

func handleScriptFlush(c *call) error {
	if len(c.Args) > 3 || len(c.Args) == 3 && !c.IsOption(2, "ASYNC") && !c.IsOption(2, "SYNC") {
		return Errorf("SCRIPT FLUSH only support SYNC|ASYNC option")
	}
	if err := c.server.Scripts.Flush(c.Ctx); err != nil {
		return fmt.Errorf("not all nodes have forgotten their scripts: %w", err)
	}
	c.WriteOK()
	return nil
}

func handleScriptKill(*Call) error {
	return Error("NOTBUSY No scripts in execution right now.")
}
