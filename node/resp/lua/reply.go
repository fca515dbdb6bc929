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
type replyDecoder struct {
	*execution

	b []byte
}

func (d *replyDecoder) readLine() (kind byte, rest string) {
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

func (d *replyDecoder) readBulk(length string) (string, bool) {
	n, err := strconv.Atoi(length)
	if err != nil || n < 0 || n+2 > len(d.b) {
		return "", false
	}
	d.chargeBytes(d.ls, n)
	s := string(d.b[:n])
	d.b = d.b[n+2:]
	return s, true
}

func (d *replyDecoder) readValue() glua.LValue {
	kind, rest := d.readLine()
	switch kind {
	case '+':
		return d.wrapInTable("ok", glua.LString(rest))
	case '-':
		return d.wrapInTable("err", glua.LString(rest))
	case ':':
		n, _ := strconv.ParseInt(rest, 10, 64)
		return glua.LNumber(n)
	case '$':
		if s, ok := d.readBulk(rest); ok {
			return glua.LString(s)
		}
		return glua.LFalse
	case '*':
		return d.readArray(rest)
	case '_':
		return glua.LNil
	case '#':
		return glua.LBool(rest == "t")
	case ',':
		f, _ := strconv.ParseFloat(rest, 64)
		return d.wrapInTable("double", glua.LNumber(f))
	case '(':
		return d.wrapInTable("big_number", glua.LString(rest))
	case '=':
		s, _ := d.readBulk(rest)
		v := d.ls.NewTable()
		v.RawSetString("format", glua.LString(s[:min(3, len(s))]))
		v.RawSetString("string", glua.LString(s[min(4, len(s)):]))
		return d.wrapInTable("verbatim_string", v)
	case '~', '%':
		return d.readCollection(kind, rest)
	}
	return glua.LFalse
}

func (d *replyDecoder) wrapInTable(name string, v glua.LValue) glua.LValue {
	d.chargeBytes(d.ls, tableBytes+fieldBytes)
	t := d.ls.NewTable()
	t.RawSetString(name, v)
	return t
}

func (d *replyDecoder) readArray(length string) glua.LValue {
	n, err := strconv.Atoi(length)
	if err != nil || n < 0 {
		return glua.LFalse
	}
	d.chargeBytes(d.ls, tableBytes+n*entryBytes)
	d.chargeSteps(d.ls, n)
	t := d.ls.CreateTable(n, 0)
	for i := range n {
		t.RawSetInt(i+1, d.readValue())
	}
	return t
}

// readCollection reads a RESP3 set or map.
func (d *replyDecoder) readCollection(kind byte, length string) glua.LValue {
	n, _ := strconv.Atoi(length)
	d.chargeBytes(d.ls, tableBytes+n*fieldBytes)
	d.chargeSteps(d.ls, n)
	t := d.ls.CreateTable(0, n)
	for range n {
		key, v := d.readValue(), glua.LValue(glua.LTrue)
		if kind == '%' {
			v = d.readValue()
		}
		t.RawSet(key, v)
	}
	if kind == '%' {
		return d.wrapInTable("map", t)
	}
	return d.wrapInTable("set", t)
}

// replyEncoder encodes a script's return value as the RESP reply to the client.
type replyEncoder struct {
	*execution

	clientRESP3 bool // whether the client uses RESP3
	b           []byte
}

func (e *replyEncoder) writeHeader(kind byte, n int64) {
	e.b = append(strconv.AppendInt(append(e.b, kind), n, 10), '\r', '\n')
}

// chargeReply charges the script for n more bytes of the reply, and reports whether the script is still
// within its limits.
func (e *replyEncoder) chargeReply(n int) bool {
	if e.bytes -= int64(n); e.bytes < 0 {
		e.abortOverMemory()
	}
	return e.err == nil
}

func (e *replyEncoder) writeLine(kind byte, s string) {
	if !e.chargeReply(len(s)) {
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

func (e *replyEncoder) writeBulk(s string) {
	if !e.chargeReply(len(s)) {
		return
	}
	e.writeHeader('$', int64(len(s)))
	e.b = append(append(e.b, s...), '\r', '\n')
}

func (e *replyEncoder) writeNull() {
	if e.clientRESP3 {
		e.writeLine('_', "")
		return
	}
	e.writeLine('$', "-1")
}

func (e *replyEncoder) writeValue(v glua.LValue, level int) {
	if e.timedOut.Load() {
		e.checkLimits()
	}
	if !e.chargeReply(8) {
		return
	}
	switch v := v.(type) {
	case glua.LString:
		e.writeBulk(string(v))
	case glua.LNumber:
		e.writeHeader(':', truncateToInt(float64(v)))
	case glua.LBool:
		e.writeBool(bool(v))
	case *glua.LTable:
		if level >= maxNested {
			e.writeLine('-', "ERR reached lua stack limit")
			return
		}
		e.writeTable(v, level)
	default:
		e.writeNull()
	}
}

// truncateToInt drops the fractional part of f. As in Redis, an out-of-range value becomes the smallest
// int64.
func truncateToInt(f float64) int64 {
	if f > math.MinInt64 && f < math.MaxInt64 {
		return int64(f)
	}
	return math.MinInt64
}

func (e *replyEncoder) writeBool(b bool) {
	switch {
	case e.resp3 && e.clientRESP3 && b:
		e.writeLine('#', "t")
	case e.resp3 && e.clientRESP3:
		e.writeLine('#', "f")
	case b:
		e.writeHeader(':', 1)
	case e.resp3:
		e.writeHeader(':', 0)
	default:
		e.writeNull()
	}
}

func (e *replyEncoder) writeTable(t *glua.LTable, level int) {
	if s, ok := t.RawGetString("err").(glua.LString); ok {
		e.writeLine('-', string(s))
		return
	}
	if s, ok := t.RawGetString("ok").(glua.LString); ok {
		e.writeLine('+', string(s))
		return
	}
	if f, ok := t.RawGetString("double").(glua.LNumber); ok {
		if e.clientRESP3 {
			e.writeLine(',', formatNumber(float64(f), 17))
		} else {
			e.writeBulk(formatNumber(float64(f), 17))
		}
		return
	}
	if s, ok := t.RawGetString("big_number").(glua.LString); ok {
		if e.clientRESP3 {
			e.writeLine('(', string(s))
		} else {
			e.writeBulk(string(s))
		}
		return
	}
	if v, ok := t.RawGetString("verbatim_string").(*glua.LTable); ok {
		format, s := stringOf(v.RawGetString("format")), stringOf(v.RawGetString("string"))
		if e.clientRESP3 {
			e.writeVerbatim(format, s)
		} else {
			e.writeBulk(s)
		}
		return
	}
	if m, ok := t.RawGetString("map").(*glua.LTable); ok {
		e.writeCollection(m, '%', level)
		return
	}
	if m, ok := t.RawGetString("set").(*glua.LTable); ok {
		e.writeCollection(m, '~', level)
		return
	}
	n := 0
	for t.RawGetInt(n+1) != glua.LNil {
		n++
	}
	e.writeHeader('*', int64(n))
	for i := range n {
		e.writeValue(t.RawGetInt(i+1), level+1)
	}
}

func (e *replyEncoder) writeVerbatim(format, s string) {
	if !e.chargeReply(len(format) + len(s)) {
		return
	}
	e.writeHeader('=', int64(len(format)+1+len(s)))
	e.b = append(append(append(append(e.b, format...), ':'), s...), '\r', '\n')
}

// writeCollection encodes t as a RESP3 map or set, or as a flat array for a RESP2 client.
func (e *replyEncoder) writeCollection(t *glua.LTable, kind byte, level int) {
	n := int64(0)
	t.ForEach(func(glua.LValue, glua.LValue) { n++ })
	switch {
	case e.clientRESP3:
		e.writeHeader(kind, n)
	case kind == '%':
		e.writeHeader('*', 2*n)
	default:
		e.writeHeader('*', n)
	}
	t.ForEach(func(key, v glua.LValue) {
		e.writeValue(key, level+1)
		if kind == '%' {
			e.writeValue(v, level+1)
		}
	})
}
