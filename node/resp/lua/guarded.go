package lua

import (
	glua "github.com/yuin/gopher-lua"
)

// guardFunctions returns the guard functions, in the order of guardNames.
func (r *execution) guardFunctions(ls *glua.LState) []glua.LValue {
	return []glua.LValue{ls.NewFunction(r.guardConcat), ls.NewFunction(r.guardSet), ls.NewFunction(r.guardTable), ls.NewFunction(guardNumber)}
}

func guardNumber(ls *glua.LState) int {
	if !isStringOrNumber(ls.Get(1)) {
		ls.RaiseError("'for' limits must be numbers")
	}
	ls.Push(ls.CheckNumber(1))
	return 1
}

func (r *execution) guardConcat(ls *glua.LState) int {
	top := ls.GetTop()
	out, n := ls.Get(top), top-1
	for ; n > 0; n-- {
		next := ls.Get(n)
		if !isStringOrNumber(next) || !isStringOrNumber(out) {
			out = r.concatMeta(ls, next, out)
			continue
		}
		first := n // concatenate the whole run of preceding strings and numbers in one step
		for first > 1 && isStringOrNumber(ls.Get(first-1)) {
			first--
		}
		out = r.joinArgs(ls, first, n, out)
		n = first
	}
	ls.Push(out)
	return 1
}

func isStringOrNumber(v glua.LValue) bool {
	return v.Type() == glua.LTString || v.Type() == glua.LTNumber
}

// joinArgs concatenates the arguments from index first through last, followed by end.
func (r *execution) joinArgs(ls *glua.LState, first, last int, end glua.LValue) glua.LValue {
	parts, size := make([]string, 0, last-first+2), 0
	for i := first; i <= last; i++ {
		parts = append(parts, stringOf(ls.Get(i)))
	}
	for _, s := range append(parts, stringOf(end)) {
		size += len(s)
	}
	r.chargeBytes(ls, size)
	out := make([]byte, 0, size)
	for _, s := range append(parts, stringOf(end)) {
		out = append(out, s...)
	}
	return glua.LString(out)
}

func (r *execution) concatMeta(ls *glua.LState, a, b glua.LValue) glua.LValue {
	op := ls.GetMetaField(a, "__concat")
	if op == glua.LNil {
		op = ls.GetMetaField(b, "__concat")
	}
	if op == glua.LNil {
		if isStringOrNumber(a) {
			a = b
		}
		ls.RaiseError("attempt to concatenate a %s value", a.Type())
	}
	ls.Push(op)
	ls.Push(a)
	ls.Push(b)
	ls.Call(2, 1)
	out := ls.Get(-1)
	ls.Pop(1)
	return out
}

func (r *execution) guardSet(ls *glua.LState) int {
	r.storeField(ls, ls.Get(1), ls.Get(2), ls.Get(3))
	return 0
}

// These are the approximate memory costs of a table, in bytes.
const (
	tableBytes = 128
	entryBytes = 32  // per array entry, including the array's spare capacity
	fieldBytes = 256 // per entry in the hash part
)

// storeField performs the assignment to[key] = value, and honors the __newindex metamethod.
func (r *execution) storeField(ls *glua.LState, to, key, value glua.LValue) {
	for range glua.MaxTableGetLoop {
		t, isTable := to.(*glua.LTable)
		if isTable && (t.Metatable == glua.LNil || t.RawGet(key) != glua.LNil) {
			r.storeRaw(ls, t, key, value)
			return
		}
		next := ls.GetMetaField(to, "__newindex")
		switch {
		case next == glua.LNil && !isTable:
			ls.RaiseError("attempt to index a %s value", to.Type())
		case next == glua.LNil:
			r.storeRaw(ls, t, key, value)
			return
		case next.Type() == glua.LTFunction:
			for _, v := range []glua.LValue{next, to, key, value} {
				ls.Push(v)
			}
			ls.Call(3, 0)
			return
		}
		to = next
	}
	ls.RaiseError("too many tables behind one another in __newindex")
}

func (r *execution) storeRaw(ls *glua.LState, t *glua.LTable, key, value glua.LValue) {
	n, isNumber := key.(glua.LNumber)
	switch {
	case isNumber && n >= 1 && n < glua.LNumber(glua.MaxArrayIndex) && n == glua.LNumber(int(n)):
		if beyond := int(n) - t.MaxN(); beyond > 0 {
			r.chargeBytes(ls, beyond*entryBytes)
		}
	case t.RawGet(key) == glua.LNil:
		r.chargeBytes(ls, fieldBytes)
	}
	ls.RawSet(t, key, value)
}

func (r *execution) guardTable(ls *glua.LState) int {
	t := ls.CheckTable(1)
	r.chargeBytes(ls, tableBytes+checkInt(ls, 2)*fieldBytes+t.MaxN()*entryBytes)
	for i := 3; i < ls.GetTop(); i += 2 {
		r.storeRaw(ls, t, ls.Get(i), ls.Get(i+1))
	}
	ls.Push(t)
	return 1
}
