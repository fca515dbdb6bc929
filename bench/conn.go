package bench

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"net"
	"time"
)

// Conn is a connection to the system under test, used by one goroutine. Every call has its own deadline.
// After any error other than a [*StatusError], the caller closes and replaces the connection.
type Conn interface {
	// Get reads a key. A missing key is not an error.
	Get(key []byte) (Reply, error)
	// Put writes a key. The context token, which may be nil, identifies the versions that the write replaces.
	Put(key, value, token []byte) (Reply, error)
	// Close closes the connection. It returns an error if writes that Put had buffered are lost.
	Close() error
}

// Dial opens the i-th connection of a benchmark run. It must return soon after ctx is done.
type Dial func(ctx context.Context, i int) (Conn, error)

// Reply is a system's response to a request.
type Reply struct {
	Found    bool   // whether a read found a value
	Siblings int    // number of concurrent values that the key has
	Token    []byte // causal context token, or nil; valid until the next call on the connection
	Value    []byte // body of an HTTP response, or text of a Redis reply; valid until the next call on the connection
}

const (
	clientBuffer = 16 << 10
	maxResponse  = 64 << 20
)

// socket is a network connection with its buffers, shared by the HTTP and Redis clients.
type socket struct {
	conn     net.Conn
	in       *bufio.Reader
	out      []byte // the request that is being built
	timeout  time.Duration
	deadline time.Time
}

func newSocket(conn net.Conn, timeout time.Duration) socket {
	return socket{conn: conn, in: bufio.NewReaderSize(conn, clientBuffer), timeout: timeout}
}

func (s *socket) Close() error { return s.conn.Close() }

// send writes the request. It moves the connection's deadline forward only occasionally, because doing so for
// every request would reset a timer each time. The effective timeout of a request is therefore between one
// and two times the configured one.
func (s *socket) send() error {
	if now := time.Now(); s.deadline.Sub(now) <= s.timeout {
		s.deadline = now.Add(2 * s.timeout)
		if err := s.conn.SetDeadline(s.deadline); err != nil {
			return err
		}
	}
	_, err := s.conn.Write(s.out)
	return err
}

// StatusError is an error response from the server. The connection remains usable.
type StatusError struct {
	Status string // for example "503 overloaded"

	maybeApplied bool // the write failed with an unknown outcome
}

func (e *StatusError) Error() string { return "the server responded with " + e.Status }

// errorKind returns the category under which an error is counted.
func errorKind(err error) string {
	if s, ok := errors.AsType[*StatusError](err); ok {
		return s.Status
	}
	if timeout, ok := errors.AsType[interface {
		error
		Timeout() bool
	}](err); ok && timeout.Timeout() {
		return "no answer in time"
	}
	return fmt.Sprintf("connection: %v", rootCause(err))
}

// rootCause returns the innermost error, which omits details such as addresses that differ between
// connections.
func rootCause(err error) error {
	for {
		inner := errors.Unwrap(err)
		if inner == nil {
			return err
		}
		err = inner
	}
}
