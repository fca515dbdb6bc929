package proto

import (
	"bytes"
	"fmt"
	"math"
	"slices"
	"strconv"
)

// Parser finds commands in a buffer that the caller owns and fills. It keeps its position within a partial
// command, so it does not parse complete arguments twice, and it allocates no memory for lengths that a
// client merely announces. Call [Parser.StartCommand] before the first use.
type Parser struct {
	Limits

	start     int    // offset at which the current command begins
	Pos       int    // offset of the next unparsed byte
	ArgsLeft  int    // number of arguments still to come; 0 between commands
	argLength int    // length of the next argument, or unknownLength before its header is read
	size      int    // total bytes of the arguments parsed so far
	Spans     []Span // positions of the arguments parsed so far
	Rejection error  // why the command exceeds the limits; its remaining bytes are skipped
}

// Limits bounds the size of a command. The server uses lower limits for unauthenticated clients.
type Limits struct {
	Args         int // maximum number of arguments
	ArgBytes     int // maximum bytes of one argument
	CommandBytes int // maximum bytes of all arguments together
}

// Span is the position of an argument in the buffer.
type Span struct{ From, To int }

const (
	unknownLength = math.MinInt
	// maxLine limits the length of header lines and inline commands.
	maxLine = 16 << 10
	// maxSkipped is the length of the longest oversized argument that the parser rejects by skipping it. As
	// in Redis, a longer one is a protocol error.
	maxSkipped = 512 << 20
	// maxArgs is the number of arguments beyond which a command is a protocol error.
	maxArgs = 1 << 20
	// maxKeptSpans limits the capacity of [Parser.Spans] that is reused for the next command.
	maxKeptSpans = 1 << 14
)

// protocolError is an error after which the start of the next command is unknown, so the connection must be
// closed.
type protocolError string

func (e protocolError) Error() string { return "Protocol error: " + string(e) }

// Next continues parsing b at p.Pos, and returns true when a command is complete. The command's arguments are
// then in p.Spans, unless p.Rejection is set. The caller must call [Parser.StartCommand] before it parses the
// next command. Next decodes an inline command in place, so it may change the bytes that it has parsed.
func (p *Parser) Next(b []byte) (bool, error) {
	for p.ArgsLeft == 0 {
		if ok, err := p.readCommandHeader(b); !ok || err != nil {
			return false, err
		}
		if len(p.Spans) > 0 { // an inline command is already complete
			return true, nil
		}
	}
	for p.ArgsLeft > 0 {
		if ok, err := p.readArgument(b); !ok || err != nil {
			return false, err
		}
	}
	return true, nil
}

// readCommandHeader reads the array header of a command, or a whole inline command. An empty command leaves
// p.ArgsLeft at 0 and p.Spans empty.
func (p *Parser) readCommandHeader(b []byte) (bool, error) {
	if p.Pos == len(b) {
		return false, nil
	}
	if b[p.Pos] != '*' {
		ok, err := p.readInlineCommand(b)
		if ok && len(p.Spans) == 0 {
			p.StartCommand()
		}
		return ok, err
	}
	n, ok, err := p.readLengthLine(b, "multibulk")
	switch {
	case !ok || err != nil:
		return false, err
	case n <= 0:
		p.StartCommand()
		return true, nil
	case n > maxArgs:
		return false, protocolError("invalid multibulk length")
	}
	p.ArgsLeft, p.argLength = n, unknownLength
	if n > p.Limits.Args {
		p.rejectf("too many arguments: at most %d are allowed, but the command has %d", p.Limits.Args, n)
	}
	return true, nil
}

// StartCommand resets the parser for a new command at the current position.
func (p *Parser) StartCommand() {
	if cap(p.Spans) > maxKeptSpans { // the command that they belong to needs the memory while it runs
		p.Spans = nil
	}
	p.start, p.ArgsLeft, p.argLength, p.size, p.Spans, p.Rejection = p.Pos, 0, unknownLength, 0, p.Spans[:0], nil
}

// readArgument reads the next argument, and reports whether it was complete.
func (p *Parser) readArgument(b []byte) (bool, error) {
	if p.argLength == unknownLength {
		if p.Pos < len(b) && b[p.Pos] != '$' {
			return false, protocolError(fmt.Sprintf("expected '$', got '%c'", b[p.Pos]))
		}
		n, ok, err := p.readLengthLine(b, "bulk")
		if !ok || err != nil {
			return false, err
		}
		if n < 0 || n > maxSkipped {
			return false, protocolError("invalid bulk length")
		}
		if p.argLength = n; n > p.Limits.ArgBytes || p.size+n > p.Limits.CommandBytes {
			p.rejectf("an argument may have at most %d bytes, and a command %d: split the value over several keys, "+
				"or raise max-value or redis-memory",
				p.Limits.ArgBytes, p.Limits.CommandBytes)
		}
	}
	if p.Rejection != nil {
		return p.skipArgument(b)
	}
	end := p.Pos + p.argLength
	if len(b) < end+2 {
		return false, nil
	}
	if b[end] != '\r' || b[end+1] != '\n' {
		return false, protocolError("an argument is longer than its declared length")
	}
	// Grow by doubling, but never by the declared number of arguments alone, which costs a client nothing.
	if len(p.Spans) == cap(p.Spans) {
		p.Spans = slices.Grow(p.Spans, min(len(p.Spans), p.ArgsLeft))
	}
	p.Spans = append(p.Spans, Span{p.Pos, end})
	p.Pos, p.size = end+2, p.size+p.argLength
	p.ArgsLeft, p.argLength = p.ArgsLeft-1, unknownLength
	return true, nil
}

// rejectf records why the current command is rejected. The parser then skips the rest of the command.
func (p *Parser) rejectf(format string, args ...any) {
	if p.Rejection == nil {
		// A rejected command never runs, so drop its argument positions. Shift then need not update them.
		p.Rejection, p.Spans = Errorf(format, args...), p.Spans[:0]
	}
}

// skipArgument discards the buffered part of the current argument, and reports whether the whole argument is
// now skipped. It counts argLength down past 0 to -2, because a two-byte CRLF follows the argument.
func (p *Parser) skipArgument(b []byte) (bool, error) {
	n := min(len(b)-p.Pos, p.argLength+2)
	p.Pos += n
	if p.argLength -= n; p.argLength > -2 {
		return false, nil
	}
	p.ArgsLeft, p.argLength = p.ArgsLeft-1, unknownLength
	return true, nil
}

// Consumed returns the number of leading bytes of the buffer that the parser does not need anymore.
func (p *Parser) Consumed() int {
	if p.Rejection != nil {
		return p.Pos
	}
	return p.start
}

// Shift adjusts the parser's offsets after the caller has removed the first n bytes of the buffer.
func (p *Parser) Shift(n int) {
	p.start, p.Pos = max(0, p.start-n), p.Pos-n
	for i := range p.Spans {
		p.Spans[i].From -= n
		p.Spans[i].To -= n
	}
}

// readLengthLine reads a line that consists of a type byte and a number.
func (p *Parser) readLengthLine(b []byte, what string) (n int, ok bool, err error) {
	line, ok, err := p.readLine(b)
	if !ok || err != nil {
		return 0, false, err
	}
	n, good := parseLength(line[1:])
	if !good {
		return 0, false, protocolError("invalid " + what + " length")
	}
	return n, true, nil
}

// readLine returns the next line without its terminator, or false if the line is incomplete.
func (p *Parser) readLine(b []byte) ([]byte, bool, error) {
	rest := b[p.Pos:]
	end := bytes.IndexByte(rest, '\n')
	if end < 0 && len(rest) <= maxLine {
		return nil, false, nil
	}
	if end < 0 || end > maxLine {
		return nil, false, protocolError("too big a request line")
	}
	p.Pos += end + 1
	return bytes.TrimSuffix(rest[:end], []byte("\r")), true, nil
}

// parseLength parses a decimal length that fits into 32 bits.
func parseLength(b []byte) (int, bool) {
	if len(b) == 0 || len(b) > 20 {
		return 0, false
	}
	n, err := strconv.ParseInt(string(b), 10, 32) // the conversion to string does not allocate
	return int(n), err == nil
}
