package lua

import (
	"math"
	"strconv"

	glua "github.com/yuin/gopher-lua"
)

// maxNested limits the nesting of tables in a script's reply and in MessagePack data.
const maxNested = 100

// replyDecoder converts a command's RESP reply to Lua values by the rules of Redis: a null bulk string
// becomes false, a status becomes a table with the field ok, and an error becomes a table with the field err.
type decoder struct {
	*run

	b []byte
}

func (d *decoder) line() (kind byte, rest string) {
	for i := 0; i+1 < len(d.b); i++ {
		if d.b[i] == '\r' && d.b[i+1] == '\n' {
			kind, rest = d.b[0], string(d.b[1:i])
			d.b = d.b[i+2:]
			return kind, rest
		}
	}
	d.b = nil
	return 0, ""
}

func (d *decoder) text(length string) (string, bool) {
	n, err := strconv.Atoi(length)
	if err != nil || n < 0 || n+2 > len(d.b) {
		return "", false
	}
	d.take(d.ls, n)
	s := string(d.b[:n])
	d.b = d.b[n+2:]
	return s, true
}

func (d *decoder) value() glua.LValue {
	kind, rest := d.line()
	switch kind {
	case '+':
		return d.with("ok", glua.LString(rest))
	case '-':
		return d.with("err", glua.LString(rest))
	case ':':
		n, _ := strconv.ParseInt(rest, 10, 64)
		return glua.LNumber(n)
	case '$':
		if s, ok := d.text(rest); ok {
			return glua.LString(s)
		}
		return glua.LFalse
	case '*':
		return d.array(rest)
	case '_':
		return glua.LNil
	case '#':
		return glua.LBool(rest == "t")
	case ',':
		f, _ := strconv.ParseFloat(rest, 64)
		return d.with("double", glua.LNumber(f))
	case '(':
		return d.with("big_number", glua.LString(rest))
	case '=':
		s, _ := d.text(rest)
		v := d.ls.NewTable()
		v.RawSetString("format", glua.LString(s[:min(3, len(s))]))
		v.RawSetString("string", glua.LString(s[min(4, len(s)):]))
		return d.with("verbatim_string", v)
	case '~', '%':
		return d.collection(kind, rest)
	}
	return glua.LFalse
}

func (d *decoder) with(name string, v glua.LValue) glua.LValue {
	d.take(d.ls, tableBytes+fieldBytes)
	t := d.ls.NewTable()
	t.RawSetString(name, v)
	return t
}

func (d *decoder) array(length string) glua.LValue {
	n, err := strconv.Atoi(length)
	if err != nil || n < 0 {
		return glua.LFalse
	}
	d.take(d.ls, tableBytes+n*entryBytes)
	d.spend(d.ls, n)
	t := d.ls.CreateTable(n, 0)
	for i := range n {
		t.RawSetInt(i+1, d.value())
	}
	return t
}

// readCollection reads a RESP3 set or map.
func (d *decoder) collection(kind byte, length string) glua.LValue {
	n, _ := strconv.Atoi(length)
	d.take(d.ls, tableBytes+n*fieldBytes)
	d.spend(d.ls, n)
	t := d.ls.CreateTable(0, n)
	for range n {
		key, v := d.value(), glua.LValue(glua.LTrue)
		if kind == '%' {
			v = d.value()
		}
		t.RawSet(key, v)
	}
	if kind == '%' {
		return d.with("map", t)
	}
	return d.with("set", t)
}

// replyEncoder encodes a script's return value as the RESP reply to the client.
type encoder struct {
	*run

	toClient bool // whether the client uses RESP3
	b        []byte
}

func (e *encoder) head(kind byte, n int64) {
	e.b = append(strconv.AppendInt(append(e.b, kind), n, 10), '\r', '\n')
}

// chargeReply charges the script for n more bytes of the reply, and reports whether the script is still
// within its limits.
func (e *encoder) fits(n int) bool {
	if e.bytes -= int64(n); e.bytes < 0 {
		e.passed()
	}
	return e.err == nil
}

func (e *encoder) line(kind byte, s string) {
	if !e.fits(len(s)) {
		return
	}
	e.b = append(e.b, kind)
	for i := range len(s) {
		if s[i] == '\r' || s[i] == '\n' {
			e.b = append(e.b, ' ')
			continue
		}
		e.b = append(e.b, s[i])
	}
	e.b = append(e.b, '\r', '\n')
}

func (e *encoder) text(s string) {
	if !e.fits(len(s)) {
		return
	}
	e.head('$', int64(len(s)))
	e.b = append(append(e.b, s...), '\r', '\n')
}

func (e *encoder) null() {
	if e.toClient {
		e.line('_', "")
		return
	}
	e.line('$', "-1")
}

func (e *encoder) value(v glua.LValue, level int) {
	if e.late.Load() {
		e.look()
	}
	if !e.fits(8) {
		return
	}
	switch v := v.(type) {
	case glua.LString:
		e.text(string(v))
	case glua.LNumber:
		e.head(':', whole(float64(v)))
	case glua.LBool:
		e.truth(bool(v))
	case *glua.LTable:
		if level >= maxNested {
			e.line('-', "ERR reached lua stack limit")
			return
		}
		e.table(v, level)
	default:
		e.null()
	}
}

// truncateToInt drops the fractional part of f. As in Redis, an out-of-range value becomes the smallest
// int64.
func whole(f float64) int64 {
	if f > math.MinInt64 && f < math.MaxInt64 {
		return int64(f)
	}
	return math.MinInt64
}

func (e *encoder) truth(b bool) {
	switch {
	case e.resp3 && e.toClient && b:
		e.line('#', "t")
	case e.resp3 && e.toClient:
		e.line('#', "f")
	case b:
		e.head(':', 1)
	case e.resp3:
		e.head(':', 0)
	default:
		e.null()
	}
}

func (e *encoder) table(t *glua.LTable, level int) {
	if s, ok := t.RawGetString("err").(glua.LString); ok {
		e.line('-', string(s))
		return
	}
	if s, ok := t.RawGetString("ok").(glua.LString); ok {
		e.line('+', string(s))
		return
	}
	if f, ok := t.RawGetString("double").(glua.LNumber); ok {
		if e.toClient {
			e.line(',', formatNumber(float64(f), 17))
		} else {
			e.text(formatNumber(float64(f), 17))
		}
		return
	}
	if s, ok := t.RawGetString("big_number").(glua.LString); ok {
		if e.toClient {
			e.line('(', string(s))
		} else {
			e.text(string(s))
		}
		return
	}
	if v, ok := t.RawGetString("verbatim_string").(*glua.LTable); ok {
		format, s := text(v.RawGetString("format")), text(v.RawGetString("string"))
		if e.toClient {
			e.verbatim(format, s)
		} else {
			e.text(s)
		}
		return
	}
	if m, ok := t.RawGetString("map").(*glua.LTable); ok {
		e.fields(m, '%', level)
		return
	}
	if m, ok := t.RawGetString("set").(*glua.LTable); ok {
		e.fields(m, '~', level)
		return
	}
	n := 0
	for t.RawGetInt(n+1) != glua.LNil {
		n++
	}
	e.head('*', int64(n))
	for i := range n {
		e.value(t.RawGetInt(i+1), level+1)
	}
}

func (e *encoder) verbatim(format, s string) {
	if !e.fits(len(format) + len(s)) {
		return
	}
	e.head('=', int64(len(format)+1+len(s)))
	e.b = append(append(append(append(e.b, format...), ':'), s...), '\r', '\n')
}

// writeCollection encodes t as a RESP3 map or set, or as a flat array for a RESP2 client.
func (e *encoder) fields(t *glua.LTable, kind byte, level int) {
	n := int64(0)
	t.ForEach(func(glua.LValue, glua.LValue) { n++ })
	switch {
	case e.toClient:
		e.head(kind, n)
	case kind == '%':
		e.head('*', 2*n)
	default:
		e.head('*', n)
	}
	t.ForEach(func(key, v glua.LValue) {
		e.value(key, level+1)
		if kind == '%' {
			e.value(v, level+1)
		}
	})
}
