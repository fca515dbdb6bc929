package lua

import (
	"math"
	"strconv"

	glua "github.com/yuin/gopher-lua"
)

// jsonSettings holds the settings of one instance of the cjson library.
type jsonSettings struct {
	encodeDepth, decodeDepth int
	precision                int  // significant digits of encoded numbers
	keepBuffer               bool // accepted for compatibility; has no effect
	decodeInvalid            bool // whether to decode numbers that are not valid JSON, such as 0x10
	encodeInvalid            string

	// An array is sparse if its highest index exceeds both safe and ratio times the number of values. A
	// sparse array is encoded as an object if convert is set, and is an error otherwise.
	convert     bool
	ratio, safe int
}

// These values of jsonSettings.encodeInvalid select how NaN and infinities are encoded.
const (
	invalidRefused = ""
	invalidWritten = "true"
	invalidNull    = "null"
)

// maxJSONDepth caps the nesting limit that a script can set, because each level uses Go stack space.
const maxJSONDepth = 10_000

// jsonLibraryBytes is the approximate size of one instance of the cjson library.
const jsonLibraryBytes = 3 << 10

// jsonLibrary builds the cjson library.
func jsonLibrary(r *execution) *glua.LTable {
	j := &jsonSettings{encodeDepth: 1000, decodeDepth: 1000, precision: 14, keepBuffer: true, decodeInvalid: true, ratio: 2, safe: 10}
	t := r.newLibrary(map[string]libFunction{
		"encode": func(r *execution, ls *glua.LState) int { return jsonEncode(r, ls, j) },
		"decode": func(r *execution, ls *glua.LState) int { return jsonDecode(r, ls, j) },
		"new": func(r *execution, ls *glua.LState) int {
			r.chargeBytes(ls, jsonLibraryBytes)
			ls.Push(jsonLibrary(r))
			return 1
		},

		"encode_max_depth":        depthSetting(&j.encodeDepth),
		"decode_max_depth":        depthSetting(&j.decodeDepth),
		"encode_number_precision": numberSetting(&j.precision, 1, 14),
		"encode_keep_buffer":      boolSetting(&j.keepBuffer),
		"decode_invalid_numbers":  boolSetting(&j.decodeInvalid),
		"encode_invalid_numbers":  func(_ *execution, ls *glua.LState) int { return j.setEncodeInvalid(ls) },
		"encode_sparse_array":     func(_ *execution, ls *glua.LState) int { return j.setSparse(ls) },
	})
	t.RawSetString("null", r.jsonNull())
	t.RawSetString("_NAME", glua.LString("cjson"))
	t.RawSetString("_VERSION", glua.LString("2.1.0"))
	return t
}

// checkIntRange returns the i-th argument, which must be a number between low and high, inclusive.
func checkIntRange(ls *glua.LState, i, low, high int) int {
	n := checkInt(ls, i)
	if n < low || n > high {
		ls.ArgError(i, "expected integer between "+strconv.Itoa(low)+" and "+strconv.Itoa(high))
	}
	return n
}

// numberSetting returns a Lua function that sets *to if it is given an argument, and then returns the current
// value.
func numberSetting(to *int, low, high int) libFunction {
	return func(_ *execution, ls *glua.LState) int {
		if ls.Get(1) != glua.LNil {
			*to = checkIntRange(ls, 1, low, high)
		}
		ls.Push(glua.LNumber(*to))
		return 1
	}
}

func depthSetting(to *int) libFunction {
	set := numberSetting(to, 1, math.MaxInt32)
	return func(r *execution, ls *glua.LState) int {
		n := set(r, ls)
		*to = min(*to, maxJSONDepth)
		return n
	}
}

func boolSetting(to *bool) libFunction {
	return func(_ *execution, ls *glua.LState) int {
		if ls.Get(1) != glua.LNil {
			*to = ls.CheckBool(1)
		}
		ls.Push(glua.LBool(*to))
		return 1
	}
}

func (j *jsonSettings) setSparse(ls *glua.LState) int {
	switch top := ls.GetTop(); {
	case top > 2:
		j.safe = checkIntRange(ls, 3, 0, math.MaxInt32)
		fallthrough
	case top > 1:
		j.ratio = checkIntRange(ls, 2, 0, math.MaxInt32)
		fallthrough
	case top > 0:
		j.convert = ls.CheckBool(1)
	}
	ls.Push(glua.LBool(j.convert))
	ls.Push(glua.LNumber(j.ratio))
	ls.Push(glua.LNumber(j.safe))
	return 3
}

func (j *jsonSettings) setEncodeInvalid(ls *glua.LState) int {
	switch v := ls.Get(1); v {
	case glua.LNil:
	case glua.LTrue:
		j.encodeInvalid = invalidWritten
	case glua.LFalse:
		j.encodeInvalid = invalidRefused
	case glua.LString(invalidNull):
		j.encodeInvalid = invalidNull
	default:
		ls.ArgError(1, "invalid option '"+stringOf(v)+"'")
	}
	if j.encodeInvalid == invalidNull {
		ls.Push(glua.LString(invalidNull))
		return 1
	}
	ls.Push(glua.LBool(j.encodeInvalid == invalidWritten))
	return 1
}

// jsonNull returns the unique value cjson.null, which represents JSON's null.
func (r *execution) jsonNull() *glua.LUserData {
	if r.null == nil {
		r.null = r.ls.NewUserData()
	}
	return r.null
}

func jsonEncode(r *execution, ls *glua.LState, j *jsonSettings) int {
	if ls.GetTop() != 1 {
		ls.ArgError(1, "expected 1 argument")
	}
	e := &jsonWriter{execution: r, jsonSettings: j, ls: ls}
	e.writeValue(ls.Get(1), 0)
	ls.Push(glua.LString(e.b))
	return 1
}

type jsonWriter struct {
	*execution
	*jsonSettings

	ls *glua.LState
	b  []byte
}

func (e *jsonWriter) writeValue(v glua.LValue, level int) {
	before := len(e.b)
	e.chargeSteps(e.ls, 1)
	switch v := v.(type) {
	case glua.LString:
		e.b = appendJSONString(e.b, string(v))
	case glua.LNumber:
		e.writeNumber(float64(v))
	case glua.LBool:
		e.b = strconv.AppendBool(e.b, bool(v))
	case *glua.LTable:
		if level++; level > e.encodeDepth {
			e.ls.RaiseError("Cannot serialise, excessive nesting (%d)", level)
		}
		e.writeTable(v, level)
		return
	default:
		if v != glua.LNil && v != e.null {
			e.ls.RaiseError("Cannot serialise %s: type not supported", v.Type())
		}
		e.b = append(e.b, "null"...)
	}
	e.chargeBytes(e.ls, len(e.b)-before)
}

func (e *jsonWriter) writeNumber(f float64) {
	if math.IsNaN(f) || math.IsInf(f, 0) {
		switch e.encodeInvalid {
		case invalidRefused:
			e.ls.RaiseError("Cannot serialise number: must not be NaN or Inf")
		case invalidNull:
			e.b = append(e.b, "null"...)
			return
		}
		if math.IsNaN(f) {
			f = math.NaN() // drop the sign of a negative NaN
		}
	}
	e.b = append(e.b, formatNumber(f, e.precision)...)
}

// arrayLength returns the highest index of t, or 0 if t must be encoded as an object.
func (e *jsonWriter) arrayLength(t *glua.LTable) int {
	last, fields, isArray := 0, 0, true
	t.ForEach(func(key, _ glua.LValue) {
		n, is := key.(glua.LNumber)
		fields++
		isArray = isArray && is && n >= 1 && n == glua.LNumber(int(n))
		last = max(last, int(n))
	})
	switch {
	case !isArray:
		return 0
	case e.ratio == 0 || last <= e.safe || last <= e.ratio*fields:
		return last
	case !e.convert:
		e.ls.RaiseError("Cannot serialise table: excessively sparse array")
	}
	return 0
}

// writeTable encodes t as an array if all its keys are positive integers, and otherwise as an object.
func (e *jsonWriter) writeTable(t *glua.LTable, level int) {
	if n := e.arrayLength(t); n > 0 {
		e.b = append(e.b, '[')
		for i := range n {
			if i > 0 {
				e.b = append(e.b, ',')
			}
			e.writeValue(t.RawGetInt(i+1), level)
		}
		e.b = append(e.b, ']')
		return
	}
	e.b = append(e.b, '{')
	first := true
	t.ForEach(func(key, v glua.LValue) {
		if !isStringOrNumber(key) {
			e.ls.RaiseError("Cannot serialise %s: table key must be a number or string", key.Type())
		}
		if !first {
			e.b = append(e.b, ',')
		}
		first = false
		before := len(e.b)
		if n, is := key.(glua.LNumber); is {
			e.b = append(append(append(e.b, '"'), formatNumber(float64(n), e.precision)...), '"', ':')
		} else {
			e.b = append(appendJSONString(e.b, stringOf(key)), ':')
		}
		e.chargeBytes(e.ls, len(e.b)-before)
		e.writeValue(v, level)
	})
	e.b = append(e.b, '}')
}

// appendJSONString appends s as a JSON string. It copies non-ASCII bytes unchanged, even if they are not
// valid UTF-8.
func appendJSONString(b []byte, s string) []byte {
	const digits = "0123456789abcdef"
	b = append(b, '"')
	for i := range len(s) {
		switch c := s[i]; {
		case c == '"' || c == '\\' || c == '/':
			b = append(b, '\\', c)
		case c == '\n':
			b = append(b, `\n`...)
		case c == '\r':
			b = append(b, `\r`...)
		case c == '\t':
			b = append(b, `\t`...)
		case c == '\b':
			b = append(b, `\b`...)
		case c == '\f':
			b = append(b, `\f`...)
		case c < ' ' || c == 127:
			b = append(b, '\\', 'u', '0', '0', digits[c>>4], digits[c&15])
		default:
			b = append(b, c)
		}
	}
	return append(b, '"')
}
