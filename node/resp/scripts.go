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
	nameEval, nameEvalRO = "eval", "eval_ro"
	evalSyntax           = "script numkeys [key [key ...]] [arg [arg ...]]"
	evalDiffers          = "The keys must belong to one group: see [below](#scripts)."
)

var scriptCommands = []command{
	{
		name: nameEval, syntax: evalSyntax, arity: -3, flags: writes | noScript, keys: scriptKey, run: (*Call).Eval,
		summary: "Runs a Lua script.", differs: evalDiffers,
	},
	{
		name: "evalsha", syntax: "sha1 numkeys [key [key ...]] [arg [arg ...]]", arity: -3, flags: writes | noScript,
		keys: scriptKey, run: (*Call).Eval, summary: "Runs a script that was loaded.",
	},
	{
		name: nameEvalRO, syntax: evalSyntax, arity: -3, flags: reads | noScript, keys: scriptKey, run: (*Call).Eval,
		summary: "Runs a script that only reads.",
	},
	{
		name: "evalsha_ro", syntax: "sha1 numkeys [key [key ...]] [arg [arg ...]]", arity: -3, flags: reads | noScript,
		keys: scriptKey, run: (*Call).Eval, summary: "Runs a script that was loaded and only reads.",
	},
	{
		name: "script", syntax: "subcommand", arity: -2, flags: noScript, summary: "Keeps scripts, for EVALSHA.",
		subs: []command{
			{
				name: "load", syntax: "script", arity: 3, flags: noScript | asReader, run: onConnection(scriptLoad),
				summary: "Keeps a script at all nodes, and returns the name by which EVALSHA runs it.",
			},
			{
				name: "exists", syntax: "sha1 [sha1 ...]", arity: -3, flags: noScript | asReader, run: onConnection(scriptExists),
				summary: "Says which scripts a live node knows.",
			},
			{
				name: "flush", syntax: "[ASYNC | SYNC]", arity: -2, flags: noScript | everywhere, run: onConnection(scriptFlush),
				summary: "Has all nodes forget their scripts.",
			},
			{
				name: "kill", arity: 2, flags: noScript, run: scriptKill, summary: "There is nothing to end.",
				differs: "Scripts end by themselves: their time is bounded.",
			},
		},
	},
}

// scriptKey is where scripts have their key.
var scriptKey = keys{counted: 2}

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

// evaluation is what EVAL and its kin are asked.
type evaluation struct {
	script    *lua.Script
	keys      [][]byte
	args      [][]byte
	readsOnly bool
}

// Eval implements [Session]. It forwards the script to the home of its keys.
func (c *call) Eval() error {
	e, err := c.evaluation()
	switch {
	case err != nil:
		return err
	case len(e.keys) == 0:
		return c.evalWithoutKey(e)
	}
	return c.evalAtOwner(e, e.keys)
}

// ParseEval parses the arguments of EVAL or one of its variants. The caller must fill in the script.
func ParseEval(c *Call) (e evaluation, err error) {
	name := lower(c.args[0])
	e.readsOnly = name == nameEvalRO || name == "evalsha_ro"
	n, err := c.integer(2)
	switch {
	case err != nil:
		return e, err
	case n < 0:
		return e, failf("Number of keys can't be negative")
	case n > int64(len(c.args)-3):
		return e, failf("Number of keys can't be greater than number of args")
	}
	e.keys, e.args = c.args[3:3+n], c.args[3+n:]
	return e, nil
}

// evaluation parses EVAL or one of its variants, and compiles or looks up the script.
func (c *call) evaluation() (evaluation, error) {
	e, err := ParseEval(&c.Call)
	if err != nil {
		return e, err
	}
	if name := lower(c.args[0]); name == nameEval || name == nameEvalRO {
		e.script, err = c.server.Scripts.Keep(c.word(1))
	} else {
		c.strand.leave() // other nodes may be asked for it
		e.script = c.server.Scripts.Find(c.ctx, c.word(1))
		if e.script == nil {
			return e, failure("NOSCRIPT No matching script. Please use EVAL.")
		}
	}
	if err != nil {
		return e, failf("Error compiling script: %v", err)
	}
	return e, nil
}

// evalAtOwner sends the script to an owner of the keys. It may use others of their group, too.
func (c *call) evalAtOwner(e evaluation, names [][]byte) error {
	site, err := c.wide(names)
	if err != nil {
		return err
	}
	c.args = e.words()
	c.noteScripts(e.script)
	return c.atOwner(site)
}

// words are the command as an owner does it, which may not know the script.
func (e *evaluation) words() [][]byte {
	name := nameEval
	if e.readsOnly {
		name = nameEvalRO
	}
	args := [][]byte{[]byte(name), []byte(e.script.Source), strconv.AppendInt(nil, int64(len(e.keys)), 10)}
	return slices.Concat(args, e.keys, e.args)
}

func (c *call) runAtOwner(key kv.Key, args ...[]byte) (answer []byte, err error) {
	if err := c.client.checkOverdraft(); err != nil {
		return nil, err
	}
	c.strand.leave()
	p := program{resp3: c.resp3, args: args}
	err = c.inTurn(key, func() (err error) {
		answer, err = c.server.sender.send(p.encode(), c.scripts, func(body []byte) ([]byte, error) {
			return c.server.Programs.Run(c.ctx, coordinator.Program{Options: c.options(), Key: key, Body: body})
		})
		return err
	})
	if err != nil {
		return nil, err
	}
	text, acked, sends, err := opened(answer)
	if !c.client.holdReply(text) {
		if cmd := c.server.table.find(args); cmd != nil && cmd.flags&writes == 0 {
			return nil, errFull
		}
	}
	if acked > 0 {
		c.client.confirmed.Store(int32(acked))
	}
	c.publishReturned(sends)
	return text, err
}

// evalWithoutKey runs a script that declares no key. If it turns out to use one all the
// same, it is run there.
func (c *call) evalWithoutKey(e evaluation) error {
	if err := c.client.checkOverdraft(); err != nil {
		return err
	}
	begun := len(c.b)
	key, messages, err := EvalWithoutKeys(&c.Call, e)
	if key == (kv.Key{}) {
		c.client.holdReply(c.b[begun:])
		c.publish(messages)
		return err
	}
	return c.evalAtOwner(e, [][]byte{[]byte(key.Name)})
}

// EvalWithoutKeys runs a script on the client's node, without access to any data, and returns the messages that the
// script published. If the script uses a key, it is aborted and that key is returned, so that the caller can run the
// script again at the key's home.
func EvalWithoutKeys(c *Call, e evaluation) (key kv.Key, messages [][]byte, err error) {
	probe := new(unnamed)
	exec := &execution{Runner: &Runner{env: c.Env}, bucket: c.Bucket(), kv: probe}
	err = exec.evaluate(c, e)
	return probe.key, exec.sends, err
}

// evaluate runs a script against the execution's write buffer and appends the script's reply to that of c.
func (e *execution) evaluate(c *Call, eval evaluation) error {
	host := &commands{call: c, exec: e, readsOnly: eval.readsOnly}
	in := lua.Input{Commands: host, RESP3: c.resp3, Limits: lua.DefaultLimits, Memory: memory}
	for _, k := range eval.keys {
		in.Keys = append(in.Keys, string(k))
	}
	for _, a := range eval.args {
		in.Args = append(in.Args, string(a))
	}
	answer, err := eval.script.Run(c.ctx, in)
	if _, ok := errors.AsType[lua.RunError](err); ok {
		return failure(err.Error())
	}
	if errors.Is(err, lua.ErrMemory) {
		return failure("TRYAGAIN " + err.Error())
	}
	c.b = append(c.b, answer...)
	return err
}

// memory is what all scripts of the process take together at most.
var memory = lua.NewMemory(256 << 20)

// commands are those that a script calls.
type commands struct {
	call *Call
	exec *execution

	readsOnly bool
}

// harmless are commands that scripts may call though they concern no key.
var harmless = []string{"ping", "echo", "time", "publish"}

// Call implements [script.Commands].
func (c *commands) Call(args [][]byte, resp3 bool) ([]byte, error) {
	refuse := func(format string, args ...any) ([]byte, error) {
		r := new(reply)
		r.fail(failf(format, args...))
		return r.b, nil
	}
	cmd := c.call.Env.Table.find(args)
	switch {
	case cmd == nil:
		return refuse("Unknown Redis command called from script")
	case !cmd.takes(len(args)):
		return refuse("Wrong number of args calling Redis command from script")
	}
	if why := c.refuses(cmd); why != "" {
		return refuse("%s", why)
	}
	if _, waits := cmd.wait.place(args); waits {
		return refuse("%s command is not allowed with BLOCK option from scripts", args[0])
	}
	answer, _, err := c.exec.do(c.call.ctx, program{resp3: resp3, args: args})
	return answer, err
}

// Allows implements [script.Commands].
func (c *commands) Allows(args [][]byte) (known, allowed bool) {
	cmd := c.call.Env.Table.find(args)
	return cmd != nil, cmd != nil && c.refuses(cmd) == ""
}

// refuses says why a script may not call a command, if it may not.
func (c *commands) refuses(cmd *command) string {
	switch {
	case cmd.flags&(noScript|session) != 0 || cmd.flags&(reads|writes) == 0 && !slices.Contains(harmless, cmd.name):
		return "This Redis command is not allowed from script"
	case cmd.flags&writes != 0 && c.readsOnly:
		return "Write commands are not allowed from read-only scripts."
	case cmd.flags&scans != 0 && !kv.IsOneGroup(c.exec.bucket):
		return "a script can list keys only if they are all one group: use a database from 8 on (redis://HOST:PORT/8)"
	}
	return ""
}

func scriptLoad(c *call) error {
	s, err := c.server.Scripts.Load(c.ctx, c.word(2))
	if err != nil {
		return failf("Error compiling script: %v", err)
	}
	c.text(s.SHA)
	return nil
}

func scriptExists(c *call) error {
	shas := make([]string, len(c.args)-2)
	for i := range shas {
		shas[i] = strings.ToLower(c.word(i + 2))
	}
	c.array(len(shas))
	for _, known := range c.server.Scripts.Known(c.ctx, shas) {
		c.yes(known)
	}
	return nil
}

func scriptFlush(c *call) error {
	if len(c.args) > 3 || len(c.args) == 3 && !c.is(2, "ASYNC") && !c.is(2, "SYNC") {
		return failf("SCRIPT FLUSH only support SYNC|ASYNC option")
	}
	if err := c.server.Scripts.Flush(c.ctx); err != nil {
		return fmt.Errorf("not all nodes have forgotten their scripts: %w", err)
	}
	c.ok()
	return nil
}

func scriptKill(*Call) error {
	return failure("NOTBUSY No scripts in execution right now.")
}
