package lua

import (
	"strconv"
	"strings"
	"unicode/utf16"
	"unicode/utf8"

	glua "github.com/yuin/gopher-lua"
)

// jsonReader parses JSON as the cjson library does: strings may contain any bytes, and numbers follow the
// syntax of C.
type jsonReader struct {
	*execution
	*jsonSettings

	ls    *glua.LState
	s     string
	pos   int
	found token
}

// token is one lexical unit of the JSON input. Its kind is also its name in error messages.
type token struct {
	kind string
	from int
	v    glua.LValue // the value of a string, number, boolean or null token
}

const (
	tokenString = "T_STRING"
	tokenComma  = "T_COMMA"
	tokenColon  = "T_COLON"
	tokenEnd    = "T_END"

	tokenObject, tokenObjectEnd = "T_OBJ_BEGIN", "T_OBJ_END" //nolint:gosec // no secrets
	tokenArray, tokenArrayEnd   = "T_ARR_BEGIN", "T_ARR_END" //nolint:gosec // no secrets
)

var punctuation = map[byte]string{
	'{': tokenObject, '}': tokenObjectEnd, '[': tokenArray, ']': tokenArrayEnd, ',': tokenComma, ':': tokenColon,
}

func jsonDecode(r *execution, ls *glua.LState, j *jsonSettings) int {
	if ls.GetTop() != 1 {
		ls.ArgError(1, "expected 1 argument")
	}
	d := &jsonReader{execution: r, jsonSettings: j, ls: ls, s: r.checkString(ls, 1)}
	r.chargeSteps(ls, len(d.s))
	d.nextToken()
	v := d.readValue(0)
	if d.nextToken(); d.found.kind != tokenEnd {
		d.raiseUnexpected("the end")
	}
	ls.Push(v)
	return 1
}

// raiseUnexpected raises an error that says which token was expected and which was found.
func (d *jsonReader) raiseUnexpected(expected string) {
	d.ls.RaiseError("Expected %s but found %s at character %d", expected, d.found.kind, d.found.from+1)
}

// nextToken reads the next token into d.found. If the input is invalid, the token's kind describes the fault.
func (d *jsonReader) nextToken() {
	for d.pos < len(d.s) && strings.IndexByte(" \t\r\n", d.s[d.pos]) >= 0 {
		d.pos++
	}
	d.found = token{kind: tokenEnd, from: d.pos}
	if d.pos == len(d.s) {
		return
	}
	rest := d.s[d.pos:]
	if kind, is := punctuation[rest[0]]; is {
		d.found.kind = kind
		d.pos++
		return
	}
	if rest[0] == '"' {
		d.readString()
		return
	}
	for _, w := range []struct {
		name, kind string
		v          glua.LValue
	}{{"true", "T_BOOLEAN", glua.LTrue}, {"false", "T_BOOLEAN", glua.LFalse}, {"null", "T_NULL", d.jsonNull()}} {
		if strings.HasPrefix(rest, w.name) {
			d.found.kind, d.found.v = w.kind, w.v
			d.pos += len(w.name)
			return
		}
	}
	d.readNumber(rest)
}

func (d *jsonReader) readNumber(rest string) {
	plain := rest[0] == '-' || isDigit(rest[0])
	switch nonJSON := isNonJSONNumber(rest); {
	case !plain && (!nonJSON || !d.decodeInvalid):
		d.found.kind = "invalid token"
		return
	case plain && nonJSON && !d.decodeInvalid:
		d.found.kind = "invalid number"
		return
	}
	f, n := readFloat(rest)
	if n == 0 {
		d.found.kind = "invalid number"
		return
	}
	d.found.kind, d.found.v = "T_NUMBER", glua.LNumber(f)
	d.pos += n
}

// isNonJSONNumber reports whether s starts with a form of number that C accepts but JSON does not.
func isNonJSONNumber(s string) bool {
	if s[0] == '+' {
		return true
	}
	s = strings.ToLower(strings.TrimPrefix(s[:min(len(s), 4)], "-"))
	return len(s) > 1 && s[0] == '0' && (s[1] == 'x' || isDigit(s[1])) || strings.HasPrefix(s, "inf") || strings.HasPrefix(s, "nan")
}

var escapes = map[byte]byte{'"': '"', '\\': '\\', '/': '/', 'b': '\b', 'f': '\f', 'n': '\n', 'r': '\r', 't': '\t'}

// readString reads a string token, including its closing quote.
func (d *jsonReader) readString() {
	var out []byte
	fail := func(why string) { d.found = token{kind: why, from: d.pos} }
	for d.pos++; ; {
		plain := strings.IndexAny(d.s[d.pos:], "\"\\\x00")
		if plain < 0 {
			plain = len(d.s) - d.pos
		}
		d.chargeBytes(d.ls, plain)
		out = append(out, d.s[d.pos:d.pos+plain]...)
		d.pos += plain
		if d.pos == len(d.s) || d.s[d.pos] == 0 {
			fail("unexpected end of string")
			return
		}
		if d.s[d.pos] == '"' {
			d.pos++
			d.chargeBytes(d.ls, stringBytes)
			d.found.kind, d.found.v = tokenString, glua.LString(out)
			return
		}
		if d.pos+1 < len(d.s) && d.s[d.pos+1] == 'u' {
			char, n := readUnicode(d.s[d.pos:])
			if n == 0 {
				fail("invalid unicode escape code")
				return
			}
			out = utf8.AppendRune(out, char)
			d.pos += n
			continue
		}
		c, known := byte(0), false
		if d.pos+1 < len(d.s) {
			c, known = escapes[d.s[d.pos+1]]
		}
		if !known {
			fail("invalid escape code")
			return
		}
		out = append(out, c)
		d.pos += 2
	}
}

// readUnicode decodes an escape such as \u00e9, or a surrogate pair of two escapes. n is the number of bytes
// consumed, or 0 if the escape is invalid.
func readUnicode(s string) (char rune, n int) {
	first, ok := readUnit(s)
	if !ok {
		return 0, 0
	}
	if !utf16.IsSurrogate(first) {
		return first, unitLength
	}
	second, _ := readUnit(s[unitLength:])
	if char = utf16.DecodeRune(first, second); char == utf8.RuneError {
		return 0, 0
	}
	return char, 2 * unitLength
}

const unitLength = len(`\u00e9`)

func readUnit(s string) (rune, bool) {
	if len(s) < unitLength || s[:2] != `\u` {
		return 0, false
	}
	c, err := strconv.ParseUint(s[2:unitLength], 16, 16)
	return rune(c), err == nil
}

// readValue parses the JSON value that starts with the current token.
func (d *jsonReader) readValue(level int) glua.LValue {
	switch d.found.kind {
	case tokenObject, tokenArray:
		if level++; level > d.decodeDepth {
			d.ls.RaiseError("Found too many nested data structures (%d) at character %d", level, d.pos)
		}
		d.chargeBytes(d.ls, tableBytes)
		if d.found.kind == tokenArray {
			return d.readArray(level)
		}
		return d.readObject(level)
	}
	if d.found.v == nil {
		d.raiseUnexpected("value")
	}
	return d.found.v
}

func (d *jsonReader) readArray(level int) glua.LValue {
	t := d.ls.NewTable()
	if d.nextToken(); d.found.kind == tokenArrayEnd {
		return t
	}
	for n := 1; ; n++ {
		v := d.readValue(level)
		d.chargeBytes(d.ls, entryBytes)
		t.RawSetInt(n, v)
		switch d.nextToken(); d.found.kind {
		case tokenArrayEnd:
			return t
		case tokenComma:
			d.nextToken()
		default:
			d.raiseUnexpected("comma or array end")
		}
	}
}

func (d *jsonReader) readObject(level int) glua.LValue {
	t := d.ls.NewTable()
	if d.nextToken(); d.found.kind == tokenObjectEnd {
		return t
	}
	for {
		name, is := d.found.v.(glua.LString)
		if !is {
			d.raiseUnexpected("object key string")
		}
		if d.nextToken(); d.found.kind != tokenColon {
			d.raiseUnexpected("colon")
		}
		d.nextToken()
		v := d.readValue(level)
		d.chargeBytes(d.ls, fieldBytes)
		t.RawSetString(string(name), v)
		switch d.nextToken(); d.found.kind {
		case tokenObjectEnd:
			return t
		case tokenComma:
			d.nextToken()
		default:
			d.raiseUnexpected("comma or object end")
		}
	}
}
