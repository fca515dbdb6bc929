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
	request := fmt.Appendf(nil, "*%d\r\n", len(args))
	for _, arg := range args {
		request = fmt.Appendf(request, "$%d\r\n%s\r\n", len(arg), arg)
	}
	if _, err := c.out.Write(request); err != nil {
		return nil, err
	}
	return readReply(c.in, nil)
}

// readReply reads one RESP2 reply and appends its elements.
func readReply(in *bufio.Reader, elements []string) ([]string, error) {
	line, err := in.ReadString('\n')
	if err != nil {
		return nil, err
	}
	line = strings.TrimSuffix(line, "\r\n")
	switch line[0] {
	case '-':
		return append(elements, line), nil
	case '+', ':':
		return append(elements, line[1:]), nil
	}
	size, err := strconv.Atoi(line[1:])
	switch {
	case err != nil:
		return nil, err
	case size < 0:
		return append(elements, redisNil), nil
	case line[0] == '$':
		data := make([]byte, size+len("\r\n"))
		_, err := io.ReadFull(in, data)
		return append(elements, string(data[:size])), err
	}
	for ; size > 0 && err == nil; size-- {
		elements, err = readReply(in, elements)
	}
	return elements, err
}

const redisNil = "nil"

// IsError reports whether the elements are an error reply. Errors start with "-" and a letter, unlike
// negative numbers.
func IsError(elements []string) bool {
	return len(elements) == 1 && len(elements[0]) > 1 && elements[0][0] == '-' && elements[0][1] > '9'
}
