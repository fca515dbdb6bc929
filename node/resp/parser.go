package resp

import (
	"bytes"
	"fmt"
	"math"
	"strconv"
)

// A parser finds commands in what has come in. It remembers how far it is with the one
// that has begun, so that no byte is looked at twice, and takes no memory for what a
// client only announces. It is pure: a connection hands it its buffer.
type parser struct {
	bounds

	from   int    // where the present command begins
	at     int    // where the next unread byte is
	left   int    // arguments still to come; 0: no command has begun
	length int    // of the next argument; unknown: its head comes first
	size   int    // bytes of the arguments so far
	args   []span // those that are here
	excess error  // why the command is refused; the rest of it is read past
}

// bounds are what a command may have. They are lower before the client has said who it is.
type bounds struct {
	args     int // how many
	argument int // bytes of one
	command  int // bytes of all
}

// span is where an argument is in the buffer.
type span struct{ from, to int }

const (
	unknown = math.MinInt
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

// next goes on in b, of which it has seen all up to p.at before. It returns true once a
// command is complete, whose arguments are p.args. Then begin must be called.
func (p *parser) next(b []byte) (bool, error) {
	for p.left == 0 {
		if ok, err := p.command(b); !ok || err != nil {
			return false, err
		}
		if len(p.args) > 0 { // it was a line
			return true, nil
		}
	}
	for p.left > 0 {
		if ok, err := p.argument(b); !ok || err != nil {
			return false, err
		}
	}
	return true, nil
}

// command reads what a command begins with, or a whole one that is a line. It leaves p.left
// and p.args as they are if nothing was asked.
func (p *parser) command(b []byte) (bool, error) {
	if p.at == len(b) {
		return false, nil
	}
	if b[p.at] != '*' {
		ok, err := p.inline(b)
		if ok && len(p.args) == 0 {
			p.begin()
		}
		return ok, err
	}
	n, ok, err := p.head(b, "multibulk")
	switch {
	case !ok || err != nil:
		return false, err
	case n <= 0:
		p.begin()
		return true, nil
	case n > maxArgs:
		return false, protocolError("invalid multibulk length")
	}
	p.left, p.length = n, unknown
	if n > p.bounds.args {
		p.refusef("a command has at most %d arguments here, this one has %d", p.bounds.args, n)
	}
	return true, nil
}

// begin makes ready for the next command.
func (p *parser) begin() {
	p.from, p.left, p.length, p.size, p.args, p.excess = p.at, 0, unknown, 0, p.args[:0], nil
}

// argument reads the next one.
func (p *parser) argument(b []byte) (bool, error) {
	if p.length == unknown {
		if p.at < len(b) && b[p.at] != '$' {
			return false, protocolError(fmt.Sprintf("expected '$', got '%c'", b[p.at]))
		}
		n, ok, err := p.head(b, "bulk")
		if !ok || err != nil {
			return false, err
		}
		if n < 0 || n > maxSkipped {
			return false, protocolError("invalid bulk length")
		}
		if p.length = n; n > p.bounds.argument || p.size+n > p.bounds.command {
			p.refusef("an argument has at most %d bytes here, and a command %d: part the value over several keys",
				p.bounds.argument, p.bounds.command)
		}
	}
	if p.excess != nil {
		return p.skip(b)
	}
	end := p.at + p.length
	if len(b) < end+2 {
		return false, nil
	}
	if b[end] != '\r' || b[end+1] != '\n' {
		return false, protocolError("an argument is longer than its length")
	}
	p.args = append(p.args, span{p.at, end})
	p.at, p.size = end+2, p.size+p.length
	p.left, p.length = p.left-1, unknown
	return true, nil
}

// refusef has the rest of the command read past, and answered by an error.
func (p *parser) refusef(format string, args ...any) {
	if p.excess == nil {
		p.excess, p.args = failf(format, args...), p.args[:0] // otherwise moved would adjust them after every read
	}
}

// skip reads past an argument and its end, as much of them as is there: then its length is
// -2.
func (p *parser) skip(b []byte) (bool, error) {
	n := min(len(b)-p.at, p.length+2)
	p.at += n
	if p.length -= n; p.length > -2 {
		return false, nil
	}
	p.left, p.length = p.left-1, unknown
	return true, nil
}

// kept is where the bytes begin that are still needed.
func (p *parser) kept() int {
	if p.excess != nil {
		return p.at
	}
	return p.from
}

// moved is told that the buffer has lost its first n bytes.
func (p *parser) moved(n int) {
	p.from, p.at = max(0, p.from-n), p.at-n
	for i := range p.args {
		p.args[i].from -= n
		p.args[i].to -= n
	}
}

// head reads a line that is a number behind its first byte.
func (p *parser) head(b []byte, what string) (n int, ok bool, err error) {
	line, ok, err := p.line(b)
	if !ok || err != nil {
		return 0, false, err
	}
	n, good := parseLength(line[1:])
	if !good {
		return 0, false, protocolError("invalid " + what + " length")
	}
	return n, true, nil
}

// line returns the next one without its end.
func (p *parser) line(b []byte) ([]byte, bool, error) {
	rest := b[p.at:]
	end := bytes.IndexByte(rest, '\n')
	if end < 0 && len(rest) <= maxLine {
		return nil, false, nil
	}
	if end < 0 || end > maxLine {
		return nil, false, protocolError("too big a request line")
	}
	p.at += end + 1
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

// inline reads a line that somebody types: words, which may stand in quotes, or none.
func (p *parser) inline(b []byte) (bool, error) {
	start := p.at
	line, ok, err := p.line(b)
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
			p.args = append(p.args, span{start + i, start + i + end})
		}
		i += end
	}
	return true, nil
}
