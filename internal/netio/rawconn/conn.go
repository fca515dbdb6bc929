//go:build unix

package rawconn

import (
	"errors"
	"io"
	"net"
	"os"
	"sync"
	"syscall"
)

// mostBytes bounds one system call, since the garbage collector cannot stop a thread that is in one.
const mostBytes = 256 << 10

// conn behaves as its TCP connection does: deadlines, Close and errors are the same.
type conn struct {
	*net.TCPConn

	raw syscall.RawConn
}

// Conn returns a connection that replaces c. Any other connection than one of TCP is returned as it is.
func Conn(c net.Conn) net.Conn {
	tcp, ok := c.(*net.TCPConn)
	if !ok {
		return c
	}
	raw, err := tcp.SyscallConn()
	if err != nil {
		return c
	}
	return &conn{tcp, raw}
}

// Read implements [io.Reader].
func (c *conn) Read(b []byte) (int, error) {
	if len(b) == 0 {
		return c.TCPConn.Read(b)
	}
	t := begin(b)
	n, err := t.end(c, "read", c.raw.Read(t.reads))
	if n == 0 && err == nil {
		return 0, io.EOF
	}
	return n, err
}

// Write implements [io.Writer].
func (c *conn) Write(b []byte) (int, error) {
	t := begin(b)
	return t.end(c, "write", c.raw.Write(t.writes))
}

// transfer is one Read or Write. Transfers are pooled with their callbacks, which each call would otherwise allocate.
type transfer struct {
	bytes []byte
	done  int
	err   error

	reads, writes func(fd uintptr) (ended bool)
}

var transfers = sync.Pool{New: func() any {
	t := new(transfer)
	t.reads, t.writes = t.read, t.write
	return t
}}

func begin(b []byte) *transfer {
	t, _ := transfers.Get().(*transfer) // the pool makes nothing else
	t.bytes = b
	return t
}

func (t *transfer) read(fd uintptr) (ended bool) {
	t.step(read, fd)
	return !errors.Is(t.err, syscall.EAGAIN)
}

func (t *transfer) write(fd uintptr) (ended bool) {
	for t.err = nil; t.done < len(t.bytes) && t.err == nil; {
		t.step(write, fd)
	}
	return !errors.Is(t.err, syscall.EAGAIN)
}

// step makes one system call, and repeats the call if a signal interrupts it.
func (t *transfer) step(call func(fd int, b []byte) (int, error), fd uintptr) {
	rest := t.bytes[t.done:]
	for {
		var n int
		if n, t.err = call(int(fd), rest[:min(len(rest), mostBytes)]); t.err == nil {
			t.done += n
		}
		if !errors.Is(t.err, syscall.EINTR) {
			return
		}
	}
}

// end returns the result in the words of package net. waited is the error of the wait for the socket.
func (t *transfer) end(c *conn, op string, waited error) (int, error) {
	n, err := t.done, t.err
	t.bytes, t.done, t.err = nil, 0, nil
	transfers.Put(t)
	switch {
	case waited != nil:
		err = errors.Unwrap(waited)
	case err != nil:
		err = os.NewSyscallError(op, err)
	default:
		return n, nil
	}
	return n, &net.OpError{Op: op, Net: c.LocalAddr().Network(), Source: c.LocalAddr(), Addr: c.RemoteAddr(), Err: err}
}
