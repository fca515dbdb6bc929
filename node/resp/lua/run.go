package lua

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"time"

	glua "github.com/yuin/gopher-lua"
)

// Commands carries out the commands that a script calls. Call returns the answer as it is
// sent to clients, in RESP2 or RESP3. Its error ends the script, whatever that catches.
type Commands interface {
	Call(args [][]byte, resp3 bool) (answer []byte, err error)
	// Allows says whether there is such a command, and whether the script may call it.
	Allows(args [][]byte) (known, allowed bool)
}

// Input is what a script is run with.
type Input struct {
	Commands Commands
	Keys     []string
	Args     []string
	RESP3    bool // the client takes answers of RESP3
	Limits   Limits
	Memory   *Memory // that all scripts share; nil: there is no bound
}

// RunError is an error of the script, in the words of Redis. Any other error that
// [Script.Run] returns is that of a bound, or of [Commands].
type RunError string

// Error returns what the client is told.
func (e RunError) Error() string { return string(e) }

// run is one run of a script.
type run struct {
	*bounds

	in     Input
	ls     *glua.LState
	script *Script
	resp3  bool // answers of commands are those of RESP3
	chance *rand.Rand
	null   *glua.LUserData // of JSON
}

// Run runs the script, and returns what it answers, as it is sent to the client.
func (s *Script) Run(ctx context.Context, in Input) (answer []byte, err error) {
	r := &run{bounds: newBounds(ctx, in.Limits), in: in, script: s}
	r.memory = in.Memory
	defer r.release()
	r.timer = time.AfterFunc(in.Limits.Time, func() { r.late.Store(true) })
	defer r.timer.Stop()
	r.ls = glua.NewState(glua.Options{
		SkipOpenLibs: true, MinimizeStackMemory: true, CallStackSize: in.Limits.Depth,
		RegistrySize: 256, RegistryGrowStep: 1024, RegistryMaxSize: maxRegistry,
	})
	defer r.ls.Close()
	defer func() {
		if p := recover(); p != nil { // of the interpreter itself
			answer, err = nil, RunError(fmt.Sprintf("ERR the script failed: %v", p))
		}
	}()
	r.ls.SetContext(r.bounds) //nolint:contextcheck // it has the one of the request
	r.openLibraries()
	r.ls.Push(r.ls.NewFunctionFromProto(s.proto))
	guards := r.guards(r.ls)
	for _, g := range guards {
		r.ls.Push(g)
	}
	err = r.ls.PCall(len(guards), 1, nil)
	if r.err != nil {
		return nil, r.err
	}
	if err != nil {
		return nil, r.failure(err)
	}
	out := &encoder{run: r, toClient: in.RESP3}
	out.value(r.ls.Get(-1), 0)
	return out.b, r.err
}

// maxRegistry bounds the values that all functions under way have at once.
const maxRegistry = 64 << 10

// failure words what ended the script.
func (r *run) failure(err error) error {
	var text string
	api, ok := errors.AsType[*glua.ApiError](err)
	switch {
	case !ok:
		text = err.Error()
	case api.Object.Type() == glua.LTTable:
		text = errorOf(api.Object)
	default:
		text = "ERR " + api.Object.String()
	}
	return RunError(fmt.Sprintf("%s script: %s, on @%s.", strings.TrimSuffix(text, "."), r.script.SHA, chunkName))
}

// errorOf returns the text of an error as commands give it: a table with the field err.
func errorOf(v glua.LValue) string {
	if t, ok := v.(*glua.LTable); ok {
		if s, ok := t.RawGetString("err").(glua.LString); ok {
			return string(s)
		}
	}
	return "ERR unknown error"
}

// withCode gives an error of one word another one before it, by which clients can go.
func withCode(text string) string {
	text = strings.TrimPrefix(text, "-")
	if !strings.Contains(text, " ") {
		return "ERR " + text
	}
	return text
}

// library makes the functions of a table that scripts know by a name.
type library func(*run) *glua.LTable

var libraries = map[string]library{
	"redis": redisLibrary, "string": stringLibrary, "table": tableLibrary, "math": mathLibrary,
	"cjson": jsonLibrary, "cmsgpack": msgpackLibrary, "bit": bitLibrary, "struct": structLibrary,
	"coroutine": coroutineLibrary,
}

// openLibraries makes known what scripts may use. A library is made when it is asked for:
// most scripts need one.
func (r *run) openLibraries() {
	global := r.ls.G.Global
	global.RawSetString("KEYS", r.list(r.in.Keys))
	global.RawSetString("ARGV", r.list(r.in.Args))
	global.RawSetString("_G", global)
	global.RawSetString("_VERSION", glua.LString("Lua 5.1"))
	missing := func(ls *glua.LState) int {
		name := ls.ToString(2)
		v := r.global(name)
		if v == nil {
			ls.RaiseError("Script attempted to access nonexistent global variable '%s'", name)
		}
		global.RawSetString(name, v)
		ls.Push(v)
		return 1
	}
	fixed := func(ls *glua.LState) int {
		ls.RaiseError("Attempt to modify a readonly table: declare '%s' as local", ls.ToString(2))
		return 0
	}
	meta := r.ls.NewTable()
	meta.RawSetString("__index", r.ls.NewFunction(missing))
	meta.RawSetString("__newindex", r.ls.NewFunction(fixed))
	meta.RawSetString("__metatable", glua.LFalse)
	global.Metatable = meta
	ofStrings := r.ls.NewTable()
	ofStrings.RawSetString("__index", r.ls.NewFunction(func(ls *glua.LState) int {
		strings, _ := ls.GetField(global, "string").(*glua.LTable)
		ls.Push(strings.RawGet(ls.Get(2)))
		return 1
	}))
	r.ls.SetMetatable(glua.LString(""), ofStrings)
}

// global returns what a name stands for that was not asked for before.
func (r *run) global(name string) glua.LValue {
	if open, ok := libraries[name]; ok {
		return open(r)
	}
	if fn, ok := baseFunctions[name]; ok {
		return r.bind(fn)
	}
	return nil
}

// function is one of a library.
type function func(*run, *glua.LState) int

func (r *run) bind(fn function) *glua.LFunction {
	return r.ls.NewFunction(func(ls *glua.LState) int { return fn(r, ls) })
}

func (r *run) functions(all map[string]function) *glua.LTable {
	t := r.ls.CreateTable(0, len(all))
	for name, fn := range all {
		t.RawSetString(name, r.bind(fn))
	}
	return t
}

func (r *run) list(all []string) *glua.LTable {
	t := r.ls.CreateTable(len(all), 0)
	for _, s := range all {
		t.Append(glua.LString(s))
	}
	return t
}
