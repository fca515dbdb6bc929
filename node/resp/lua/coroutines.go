package lua

import (
	"sync"

	glua "github.com/yuin/gopher-lua"
)

// builtinCoroutines returns the interpreter's own coroutine functions, by name.
var builtinCoroutines = sync.OnceValue(func() map[string]glua.LGFunction {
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
const coroutineBytes = 16 << 10

func coroutineLibrary(r *execution) *glua.LTable {
	t := r.ls.NewTable()
	for name, fn := range builtinCoroutines() {
		switch name {
		case "create", "wrap":
			t.RawSetString(name, r.bindFunction(func(r *execution, ls *glua.LState) int { return r.createCoroutine(ls, fn) }))
		case "resume":
			t.RawSetString(name, r.ls.NewFunction(func(ls *glua.LState) int {
				results := fn(ls)
				if results == 2 && ls.Get(-2) == glua.LFalse {
					r.chargeMessage(ls)
				}
				return results
			}))
		case "yield":
			t.RawSetString(name, r.ls.NewFunction(func(ls *glua.LState) int { return yieldCoroutine(ls, fn) }))
		default:
			t.RawSetString(name, r.ls.NewFunction(fn))
		}
	}
	return t
}

// yieldCoroutine implements coroutine.yield. It raises an error if a Go function, such as pcall, is on the
// call stack, because the interpreter could not resume that function.
func yieldCoroutine(ls *glua.LState, builtin glua.LGFunction) int {
	for level := 1; ; level++ {
		caller, ok := ls.GetStack(level)
		if !ok {
			return builtin(ls)
		}
		fn, err := ls.GetInfo("f", caller, glua.LNil)
		if f, is := fn.(*glua.LFunction); err == nil && is && f.IsG {
			ls.RaiseError("attempt to yield across metamethod/C-call boundary")
		}
	}
}

// createCoroutine calls create, and makes the new coroutine share the script's budget. By default, the
// interpreter gives each coroutine a separate context.
func (r *execution) createCoroutine(ls *glua.LState, create glua.LGFunction) int {
	r.chargeBytes(ls, coroutineBytes)
	n := create(ls)
	switch created := ls.Get(-1).(type) {
	case *glua.LState:
		created.SetContext(r.budget)
	case *glua.LFunction: // coroutine.wrap returns a function that resumes the coroutine
		if co, is := created.Upvalues[0].Value().(*glua.LState); is {
			co.SetContext(r.budget)
		}
	}
	return n
}
