package proto

import (
	"bytes"
	"fmt"
	"math"
	"strconv"
)

// A Parser finds commands in what has come in. It remembers how far it is with the one
// that has begun, so that no byte is looked at twice, and takes no memory for what a
// client only announces. It is pure: a connection hands it its buffer.
type Parser struct {
	Limits

	start     int    // where the present command begins
	Pos       int    // where the next unread byte is
	ArgsLeft  int    // arguments still to come; 0: no command has begun
	argLength int    // of the next argument; unknown: its head comes first
	size      int    // bytes of the arguments so far
	Spans     []Span // those that are here
	Rejection error  // why the command is refused; the rest of it is read past
}

// Limits are what a command may have. They are lower before the client has said who it is.
type Limits struct {
	Args         int // how many
	ArgBytes     int // bytes of one
	CommandBytes int // bytes of all
}

// Span is where an argument is in the buffer.
type Span struct{ From, To int }

const (
	unknownLength = math.MinInt
	// maxLine bounds the lines that are no arguments: lengths, and commands typed by hand.
	maxLine = 16 << 10
	// maxSkipped is the longest argument that is read past. A client that announces more
	// is cut off, as a Redis does.
	maxSkipped = 512 << 20
	// maxArgs is the same for the number of arguments.
	maxArgs = 1 << 20
)

// protocolError ends a connection: where the next command begins is not known.
type protocolError string

func (e protocolError) Error() string { return "Protocol error: " + string(e) }

// Next goes on in b, of which it has seen all up to p.at before. It returns true once a
// command is complete, whose arguments are p.args. Then begin must be called.
func (p *Parser) Next(b []byte) (bool, error) {
	for p.ArgsLeft == 0 {
		if ok, err := p.readCommandHeader(b); !ok || err != nil {
			return false, err
		}
		if len(p.Spans) > 0 { // it was a line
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

// readCommandHeader reads what a command begins with, or a whole one that is a line. It leaves p.left
// and p.args as they are if nothing was asked.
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
		p.rejectf("a command has at most %d arguments here, this one has %d", p.Limits.Args, n)
	}
	return true, nil
}

// StartCommand makes ready for the next command.
func (p *Parser) StartCommand() {
	p.start, p.ArgsLeft, p.argLength, p.size, p.Spans, p.Rejection = p.Pos, 0, unknownLength, 0, p.Spans[:0], nil
}

// readArgument reads the next one.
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
			p.rejectf("an argument has at most %d bytes here, and a command %d: part the value over several keys",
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
		return false, protocolError("an argument is longer than its length")
	}
	p.Spans = append(p.Spans, Span{p.Pos, end})
	p.Pos, p.size = end+2, p.size+p.argLength
	p.ArgsLeft, p.argLength = p.ArgsLeft-1, unknownLength
	return true, nil
}

// rejectf has the rest of the command read past, and answered by an error.
func (p *Parser) rejectf(format string, args ...any) {
	if p.Rejection == nil {
		p.Rejection, p.Spans = Errorf(format, args...), p.Spans[:0] // otherwise moved would adjust them after every read
	}
}

// skipArgument reads past an argument and its end, as much of them as is there: then its length is
// -2.
func (p *Parser) skipArgument(b []byte) (bool, error) {
	n := min(len(b)-p.Pos, p.argLength+2)
	p.Pos += n
	if p.argLength -= n; p.argLength > -2 {
		return false, nil
	}
	p.ArgsLeft, p.argLength = p.ArgsLeft-1, unknownLength
	return true, nil
}

// Consumed is where the bytes begin that are still needed.
func (p *Parser) Consumed() int {
	if p.Rejection != nil {
		return p.Pos
	}
	return p.start
}

// Shift is told that the buffer has lost its first n bytes.
func (p *Parser) Shift(n int) {
	p.start, p.Pos = max(0, p.start-n), p.Pos-n
	for i := range p.Spans {
		p.Spans[i].From -= n
		p.Spans[i].To -= n
	}
}

// readLengthLine reads a line that is a number behind its first byte.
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

// readLine returns the next one without its end.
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

// parseLength reads a number that no length reaches beyond.
func parseLength(b []byte) (int, bool) {
	if len(b) == 0 || len(b) > 20 {
		return 0, false
	}
	n, err := strconv.ParseInt(string(b), 10, 32) // does not allocate
	return int(n), err == nil
}

// readInlineCommand reads a line that somebody types: words, which may stand in quotes, or none.
func (p *Parser) readInlineCommand(b []byte) (bool, error) {
	start := p.Pos
	line, ok, err := p.readLine(b)
	if !ok || err != nil {
		return false, err
	}
	for i := 0; i < len(line); i++ {
		stop := " \t"
		if line[i] == '"' || line[i] == '\'' {
			i, stop = i+1, string(line[i])
		}
		end := bytes.IndexAny(line[i:], stop)
		if end < 0 && len(stop) == 1 {
			return false, protocolError("unbalanced quotes in request")
		}
		if end < 0 {
			end = len(line) - i
		}
		if end > 0 || len(stop) == 1 {
			p.Spans = append(p.Spans, Span{start + i, start + i + end})
		}
		i += end
	}
	return true, nil
}
