package lua

import (
	"sync"

	glua "github.com/yuin/gopher-lua"
)

// builtinCoroutines returns the interpreter's own coroutine functions, by name.
var ofInterpreter = sync.OnceValue(func() map[string]glua.LGFunction {
	ls := glua.NewState(glua.Options{SkipOpenLibs: true})
	defer ls.Close()
	glua.OpenCoroutine(ls)
	all := map[string]glua.LGFunction{}
	ls.CheckTable(1).ForEach(func(name, fn glua.LValue) {
		if fn, is := fn.(*glua.LFunction); is {
			all[name.String()] = fn.GFunction
		}
	})
	return all
})

// coroutineBytes is the approximate size of a coroutine that has not started yet.
const bytesOfCoroutine = 16 << 10

func coroutineLibrary(r *run) *glua.LTable {
	t := r.ls.NewTable()
	for name, fn := range ofInterpreter() {
		switch name {
		case "create", "wrap":
			t.RawSetString(name, r.bind(func(r *run, ls *glua.LState) int { return r.begin(ls, fn) }))
		case "resume":
			t.RawSetString(name, r.ls.NewFunction(func(ls *glua.LState) int {
				results := fn(ls)
				if results == 2 && ls.Get(-2) == glua.LFalse {
					r.takeMessage(ls)
				}
				return results
			}))
		case "yield":
			t.RawSetString(name, r.ls.NewFunction(func(ls *glua.LState) int { return yield(ls, fn) }))
		default:
			t.RawSetString(name, r.ls.NewFunction(fn))
		}
	}
	return t
}

// yieldCoroutine implements coroutine.yield. It raises an error if a Go function, such as pcall, is on the
// call stack, because the interpreter could not resume that function.
func yield(ls *glua.LState, leave glua.LGFunction) int {
	for level := 1; ; level++ {
		caller, ok := ls.GetStack(level)
		if !ok {
			return leave(ls)
		}
		fn, err := ls.GetInfo("f", caller, glua.LNil)
		if f, is := fn.(*glua.LFunction); err == nil && is && f.IsG {
			ls.RaiseError("attempt to yield across metamethod/C-call boundary")
		}
	}
}

// createCoroutine calls create, and makes the new coroutine share the script's budget. By default, the
// interpreter gives each coroutine a separate context.
func (r *run) begin(ls *glua.LState, create glua.LGFunction) int {
	r.take(ls, bytesOfCoroutine)
	n := create(ls)
	switch made := ls.Get(-1).(type) {
	case *glua.LState:
		made.SetContext(r.bounds)
	case *glua.LFunction: // coroutine.wrap returns a function that resumes the coroutine
		if co, is := made.Upvalues[0].Value().(*glua.LState); is {
			co.SetContext(r.bounds)
		}
	}
	return n
}
