package linear

import (
	"bufio"
	"fmt"
	"io"
	"strconv"
	"strings"
)

// Conn is a minimal Redis client. It never retries, because a history must record every command that a server has received.
type Conn struct {
	out io.Writer
	in  *bufio.Reader
}

// NewConn returns a client on an open connection. The caller sets its deadlines and closes it.
func NewConn(conn io.ReadWriter) Conn { return Conn{conn, bufio.NewReader(conn)} }

// Call sends a command. It returns the elements of the reply, with nested arrays flattened and "nil" for a null.
// An error reply is a single element: see [IsError].
func (c Conn) Call(args ...string) ([]string, error) {
	replies, err := c.Pipeline(args)
	if err != nil {
		return nil, err
	}
	return replies[0].Flatten(), nil
}

// Pipeline sends the commands together, and returns their replies.
func (c Conn) Pipeline(commands ...[]string) ([]Reply, error) {
	var request []byte
	for _, args := range commands {
		request = fmt.Appendf(request, "*%d\r\n", len(args))
		for _, arg := range args {
			request = fmt.Appendf(request, "$%d\r\n%s\r\n", len(arg), arg)
		}
	}
	if _, err := c.out.Write(request); err != nil {
		return nil, err
	}
	return readReplies(c.in, len(commands))
}

// ReplyKind is the type of a reply. Except for Null, it is the reply's first byte.
type ReplyKind byte

// The types of replies in RESP2.
const (
	Null    ReplyKind = 0
	Status  ReplyKind = '+'
	Error   ReplyKind = '-'
	Integer ReplyKind = ':'
	Bulk    ReplyKind = '$'
	Array   ReplyKind = '*'
)

// Reply is a reply of a Redis server.
type Reply struct {
	Kind     ReplyKind
	Text     string  // for an error, this includes the leading "-"
	Elements []Reply // only for an array
}

// Flatten returns the texts in r and its nested arrays, with "nil" for a null.
func (r Reply) Flatten() []string {
	if r.Kind != Array {
		return []string{r.String()}
	}
	var texts []string
	for _, e := range r.Elements {
		texts = append(texts, e.Flatten()...)
	}
	return texts
}

// String returns the reply as reports show it.
func (r Reply) String() string {
	if r.Kind == Null {
		return redisNil
	}
	if r.Kind == Array {
		return fmt.Sprint(r.Elements)
	}
	return r.Text
}

// Outcome returns what the reply says about the effect of its command.
func (r Reply) Outcome() Outcome {
	if r.Kind == Error {
		return classifyError(r.Text)
	}
	return OK
}

func readReplies(in *bufio.Reader, count int) ([]Reply, error) {
	var replies []Reply
	for range count {
		r, err := readReply(in)
		if err != nil {
			return nil, err
		}
		replies = append(replies, r)
	}
	return replies, nil
}

func readReply(in *bufio.Reader) (Reply, error) {
	line, err := in.ReadString('\n')
	if err != nil {
		return Reply{}, err
	}
	kind := ReplyKind(line[0])
	line = strings.TrimSuffix(line, "\r\n")
	if kind == Error {
		return Reply{Kind: kind, Text: line}, nil
	}
	if kind == Status || kind == Integer {
		return Reply{Kind: kind, Text: line[1:]}, nil
	}
	size, err := strconv.Atoi(line[1:])
	if err != nil || size < 0 {
		return Reply{}, err
	}
	if kind == Bulk {
		data := make([]byte, size+len("\r\n"))
		_, err := io.ReadFull(in, data)
		return Reply{Kind: kind, Text: string(data[:size])}, err
	}
	elements, err := readReplies(in, size)
	return Reply{Kind: kind, Elements: elements}, err
}

const redisNil = "nil"

// IsError reports whether the elements are an error reply. Errors start with "-" and a letter, unlike
// negative numbers.
func IsError(elements []string) bool {
	return len(elements) == 1 && len(elements[0]) > 1 && elements[0][0] == '-' && elements[0][1] > '9'
}
