package proto

import (
	"bytes"
	"math"
	"slices"
	"strconv"
)

// A Reply is what a command answers, in the client's protocol. Families of commands call
// one method for each value, and first say how many follow: array(2), text("a"), int(1).
type Reply struct {
	Buf   []byte
	RESP3 bool
}

func (r *Reply) writeLine(kind byte, s string) {
	r.Buf = append(append(append(r.Buf, kind), s...), '\r', '\n')
}

func (r *Reply) writeNumber(kind byte, n int64) {
	r.Buf = append(strconv.AppendInt(append(r.Buf, kind), n, 10), '\r', '\n')
}

// WriteOK answers that all is done.
func (r *Reply) WriteOK() { r.writeLine('+', "OK") }

// WriteStatus answers a word that is no data, such as PONG.
func (r *Reply) WriteStatus(s string) { r.writeLine('+', s) }

func (r *Reply) WriteInt(n int64) { r.writeNumber(':', n) }

// WriteBool answers 1 or 0, which nearly all commands do in place of true and false.
func (r *Reply) WriteBool(b bool) {
	if b {
		r.WriteInt(1)
		return
	}
	r.WriteInt(0)
}

func (r *Reply) WriteBulk(b []byte) {
	r.writeNumber('$', int64(len(b)))
	r.Buf = append(append(r.Buf, b...), '\r', '\n')
}

func (r *Reply) WriteText(s string) {
	r.writeNumber('$', int64(len(s)))
	r.Buf = append(append(r.Buf, s...), '\r', '\n')
}

func (r *Reply) WriteBulks(all [][]byte) {
	r.WriteArray(len(all))
	for _, b := range all {
		r.WriteBulk(b)
	}
}

func (r *Reply) WriteTexts(all []string) {
	r.WriteArray(len(all))
	for _, s := range all {
		r.WriteText(s)
	}
}

// WriteNull answers that there is no value.
func (r *Reply) WriteNull() {
	if r.RESP3 {
		r.writeLine('_', "")
		return
	}
	r.writeLine('$', "-1")
}

// WriteNullArray answers that there is none where an array would be.
func (r *Reply) WriteNullArray() {
	if r.RESP3 {
		r.writeLine('_', "")
		return
	}
	r.writeLine('*', "-1")
}

// WriteDouble answers a score. It is text in RESP2.
func (r *Reply) WriteDouble(f float64) {
	if r.RESP3 {
		r.writeLine(',', FormatDouble(f))
		return
	}
	r.WriteText(FormatDouble(f))
}

// FormatDouble writes a score as C does by %.17g.
func FormatDouble(f float64) string {
	switch {
	case math.IsInf(f, 1):
		return "inf"
	case math.IsInf(f, -1):
		return "-inf"
	}
	return strconv.FormatFloat(f, 'g', 17, 64)
}

// WriteVerbatim answers a text for people.
func (r *Reply) WriteVerbatim(s string) {
	if r.RESP3 {
		r.writeNumber('=', int64(len(s)+4))
		r.Buf = append(append(append(r.Buf, "txt:"...), s...), '\r', '\n')
		return
	}
	r.WriteText(s)
}

// WriteArray says that n values follow.
func (r *Reply) WriteArray(n int) { r.writeNumber('*', int64(n)) }

// WriteSet says that n values follow whose order means nothing.
func (r *Reply) WriteSet(n int) {
	if r.RESP3 {
		r.writeNumber('~', int64(n))
		return
	}
	r.WriteArray(n)
}

// WriteMap says that n names follow, each with its value.
func (r *Reply) WriteMap(n int) {
	if r.RESP3 {
		r.writeNumber('%', int64(n))
		return
	}
	r.WriteArray(2 * n)
}

// WritePairs answers n names, each with its value, in an order that means something.
func (r *Reply) WritePairs(n int, show func(i int)) {
	if !r.RESP3 {
		r.WriteArray(2 * n)
	} else {
		r.WriteArray(n)
	}
	for i := range n {
		if r.RESP3 {
			r.WriteArray(2)
		}
		show(i)
	}
}

// WritePush says that n values follow for which the client has not asked.
func (r *Reply) WritePush(n int) {
	if r.RESP3 {
		r.writeNumber('>', int64(n))
		return
	}
	r.WriteArray(n)
}

// WriteError answers an error, in one line.
func (r *Reply) WriteError(err error) {
	r.Buf = append(r.Buf, '-')
	text := errorText(err)
	for i := range len(text) {
		if c := text[i]; c == '\r' || c == '\n' {
			r.Buf = append(r.Buf, ' ')
		} else {
			r.Buf = append(r.Buf, c)
		}
	}
	r.Buf = append(r.Buf, '\r', '\n')
}

// EncodeError is the answer of a command that fails.
func EncodeError(err error) []byte {
	one := new(Reply)
	one.WriteError(err)
	return one.Buf
}

// IsError reports whether a reply is an error.
func IsError(answer []byte) bool { return bytes.HasPrefix(answer, []byte("-")) }

// IsWrongType reports whether a command has failed because its key holds another type.
func IsWrongType(answer []byte) bool { return bytes.HasPrefix(answer, []byte("-WRONGTYPE")) }

// IsNull reports whether a command has answered that there is nothing.
func IsNull(answer []byte) bool {
	return slices.Contains([]string{"*-1\r\n", "$-1\r\n", "_\r\n"}, string(answer))
}
