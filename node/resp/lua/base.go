package lua

import (
	glua "github.com/yuin/gopher-lua"
)

// baseFunctions holds the global functions, which belong to no library table.
var baseFunctions map[string]function

func init() { //nolint:gochecknoinits // the functions refer to one another
	baseFunctions = map[string]function{
		"assert": luaAssert, "error": luaError, "ipairs": ipairs, "next": next, "pairs": pairs, "pcall": pcall, "xpcall": xpcall,
		"select": selectArgs, "tonumber": toNumber, "tostring": toString, "type": typeOf, nameUnpack: unpack,
		"rawget": rawGet, "rawset": rawSet, "rawequal": rawEqual, "getmetatable": getMetatable, "setmetatable": setMetatable,
		"collectgarbage": func(_ *run, ls *glua.LState) int { ls.Push(glua.LNumber(0)); return 1 },
	}
}

// stringOf converts a value to a string as Lua does, with 14 significant digits for numbers.
func text(v glua.LValue) string {
	switch v := v.(type) {
	case glua.LString:
		return string(v)
	case glua.LNumber:
		return formatNumber(float64(v), 14)
	}
	return v.String()
}

// checkString returns the i-th argument, which must be a string or a number.
func (r *run) str(ls *glua.LState, i int) string {
	v := ls.Get(i)
	if !joins(v) {
		ls.TypeError(i, glua.LTString)
	}
	return text(v)
}

func luaAssert(_ *run, ls *glua.LState) int {
	if ls.GetTop() == 0 {
		ls.ArgError(1, "value expected")
	}
	if glua.LVAsBool(ls.Get(1)) {
		return ls.GetTop()
	}
	if ls.GetTop() > 1 {
		ls.Error(ls.Get(2), 0)
	}
	ls.RaiseError("assertion failed!")
	return 0
}

func luaError(_ *run, ls *glua.LState) int {
	v := ls.Get(1)
	if joins(v) {
		v = glua.LString(text(v))
	}
	ls.Error(v, optInt(ls, 2, 1))
	return 0
}

func ipairs(r *run, ls *glua.LState) int {
	t := ls.CheckTable(1)
	ls.Push(r.bind(func(_ *run, ls *glua.LState) int {
		i := checkInt(ls, 2) + 1
		v := ls.CheckTable(1).RawGetInt(i)
		if v == glua.LNil {
			ls.Push(glua.LNil)
			return 1
		}
		ls.Push(glua.LNumber(i))
		ls.Push(v)
		return 2
	}))
	ls.Push(t)
	ls.Push(glua.LNumber(0))
	return 3
}

func next(_ *run, ls *glua.LState) int {
	key, v := ls.CheckTable(1).Next(ls.Get(2))
	if key == glua.LNil {
		ls.Push(glua.LNil)
		return 1
	}
	ls.Push(key)
	ls.Push(v)
	return 2
}

func pairs(r *run, ls *glua.LState) int {
	t := ls.CheckTable(1)
	ls.Push(r.bind(next))
	ls.Push(t)
	ls.Push(glua.LNil)
	return 3
}

func pcall(r *run, ls *glua.LState) int { return r.protected(ls, ls.GetTop()-1, nil) }

func xpcall(r *run, ls *glua.LState) int {
	handler := ls.CheckFunction(2)
	ls.SetTop(1)
	return r.protected(ls, 0, handler)
}

// The instructions and bytes that a script is charged for each error that it catches. Errors are expensive
// because the interpreter builds a stack trace for each.
const (
	stepsOfError = 1000
	bytesOfError = 8 << 10
)

// callProtected implements pcall and xpcall. The stack holds the function to call, followed by args
// arguments.
func (r *run) protected(ls *glua.LState, args int, handler *glua.LFunction) int {
	ls.CheckAny(1)
	err := ls.PCall(args, glua.MultRet, handler)
	r.check(ls) // a script cannot catch an exceeded limit
	if err == nil {
		ls.Insert(glua.LTrue, 1)
		return ls.GetTop()
	}
	r.take(ls, bytesOfError)
	r.spend(ls, stepsOfError)
	ls.Push(glua.LFalse)
	if api, ok := err.(*glua.ApiError); ok { //nolint:errorlint // the interpreter returns no other
		ls.Push(caught(api.Object))
	} else {
		ls.Push(glua.LString(err.Error()))
	}
	r.takeMessage(ls)
	return 2
}

// chargeMessage charges the script for the error message on top of the stack. The message is a new string,
// and may quote a long string from the script.
func (r *run) takeMessage(ls *glua.LState) {
	if message, is := ls.Get(-1).(glua.LString); is {
		r.take(ls, len(message))
	}
}

// caughtValue returns the error value that pcall passes to the script. The error of a Redis command is a
// table, of which the script receives only the message.
func caught(v glua.LValue) glua.LValue {
	if t, ok := v.(*glua.LTable); ok {
		if s, ok := t.RawGetString("err").(glua.LString); ok {
			return s
		}
	}
	return v
}

func selectArgs(_ *run, ls *glua.LState) int {
	if s, ok := ls.Get(1).(glua.LString); ok && s == "#" {
		ls.Push(glua.LNumber(ls.GetTop() - 1))
		return 1
	}
	n := checkInt(ls, 1)
	if n < 0 {
		n += ls.GetTop()
	}
	if n < 1 {
		ls.ArgError(1, "index out of range")
	}
	return max(0, ls.GetTop()-n)
}

func toString(r *run, ls *glua.LState) int {
	ls.CheckAny(1)
	v := ls.Get(1)
	if op := ls.GetMetaField(v, "__tostring"); op != glua.LNil {
		ls.Push(op)
		ls.Push(v)
		ls.Call(1, 1)
		return 1
	}
	s := text(v)
	if v.Type() != glua.LTString {
		r.take(ls, len(s))
	}
	ls.Push(glua.LString(s))
	return 1
}

func typeOf(_ *run, ls *glua.LState) int {
	ls.CheckAny(1)
	ls.Push(glua.LString(ls.Get(1).Type().String()))
	return 1
}

// maxUnpacked limits the number of values that one library call may return.
const maxUnpacked = 8000

// nameUnpack is a function name that several libraries use.
const nameUnpack = "unpack"

func unpack(r *run, ls *glua.LState) int {
	t := ls.CheckTable(1)
	from := optInt(ls, 2, 1)
	to := t.Len()
	if ls.Get(3) != glua.LNil {
		to = checkInt(ls, 3)
	}
	if to < from {
		return 0
	}
	if to-from >= maxUnpacked || to-from < 0 {
		ls.RaiseError("too many results to unpack")
	}
	r.spend(ls, to-from)
	for i := from; i <= to; i++ {
		ls.Push(t.RawGetInt(i))
	}
	return to - from + 1
}

func rawGet(_ *run, ls *glua.LState) int {
	ls.Push(ls.CheckTable(1).RawGet(ls.Get(2)))
	return 1
}

func rawSet(r *run, ls *glua.LState) int {
	t := ls.CheckTable(1)
	if t == ls.G.Global {
		ls.RaiseError("Attempt to modify a readonly table")
	}
	r.storeRaw(ls, t, ls.Get(2), ls.Get(3))
	ls.SetTop(1)
	return 1
}

func rawEqual(_ *run, ls *glua.LState) int {
	ls.Push(glua.LBool(ls.RawEqual(ls.Get(1), ls.Get(2))))
	return 1
}

func getMetatable(_ *run, ls *glua.LState) int {
	v := ls.Get(1)
	if _, is := v.(*glua.LTable); !is {
		ls.Push(glua.LNil) // the metatables of other types are shared, so scripts must not reach them
		return 1
	}
	if shown := ls.GetMetaField(v, "__metatable"); shown != glua.LNil {
		ls.Push(shown)
		return 1
	}
	ls.Push(ls.GetMetatable(v))
	return 1
}

func setMetatable(_ *run, ls *glua.LState) int {
	t := ls.CheckTable(1)
	if ls.GetMetaField(t, "__metatable") != glua.LNil {
		ls.RaiseError("cannot change a protected metatable")
	}
	ls.CheckTypes(2, glua.LTTable, glua.LTNil)
	ls.SetMetatable(t, ls.Get(2))
	ls.SetTop(1)
	return 1
}

// checkInt returns the i-th argument as an integer. The argument must be a number or a numeric string.
func checkInt(ls *glua.LState, i int) int { return int(whole(float64(ls.CheckNumber(i)))) }

// optInt is like checkInt, but returns fallback if the argument is missing or nil.
func optInt(ls *glua.LState, i, otherwise int) int {
	if ls.Get(i) == glua.LNil {
		return otherwise
	}
	return checkInt(ls, i)
}
