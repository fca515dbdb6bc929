package httpd

import (
	"bufio"
	"errors"
	"io"
	"net"
	"time"

	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
)

// A call is one request on a shared connection. It has a conn of its own, whose read buffer holds the whole request, so the checks
// and handlers of ordinary requests apply to it unchanged.
type call struct {
	conn

	number   uint32
	x        *Exchange
	source   io.LimitedReader
	response []byte // a buffer for small responses
}

// detachedConn has the addresses of a shared connection, and no access to its socket.
type detachedConn struct{ net.Conn }

func (detachedConn) Read([]byte) (int, error)        { return 0, io.EOF }
func (detachedConn) Write([]byte) (int, error)       { return 0, net.ErrClosed }
func (detachedConn) SetReadDeadline(time.Time) error { return nil }

func (m *multiplexer) newCall(number uint32) *call {
	c, ok := m.idleCalls.Get().(*call)
	if !ok {
		parent, s := m.conn, m.conn.server
		c = &call{conn: conn{
			Conn: detachedConn{parent.raw}, mux: m, server: s, port: parent.port, forwarded: parent.forwarded, isLocal: parent.isLocal,
			address: parent.address, memory: parent.memory, visitor: s.gate.NewSession(), recording: s.newRecording(new(trace.Recorder)),
		}}
	}
	c.number, c.authorized, c.x = number, m.hasPlace.Load(), m.conn.server.newExchange(&c.conn)
	c.retryAt, c.impatientUntil = time.Time{}, time.Time{} // they belong to another caller
	return c
}

// readMessage copies the request into the call's read buffer. It skips the request if the server has no memory for it.
func (c *call) readMessage(from *bufio.Reader, length int) (isKept bool, err error) {
	c.source = io.LimitedReader{R: from, N: int64(length)}
	switch {
	case length <= initialReadBuffer:
		c.in = newPooledReader(&c.source)
	case c.acquireMemory(length - initialReadBuffer):
		c.in = bufio.NewReaderSize(&c.source, length)
	default:
		_, err = from.Discard(length)
		return false, err
	}
	_, err = c.in.Peek(length)
	return err == nil, err
}

// isRead reports whether the request seems to be a GET or a HEAD.
func (c *call) isRead() bool {
	start, _ := c.in.Peek(min(len("HEAD"), c.in.Buffered()))
	return string(start) == "GET " || string(start) == "HEAD"
}

// begin parses and authorizes the request, without blocking. It returns false if the call has ended.
func (c *call) begin() bool {
	if err := c.parseMessage(); err != nil {
		c.server.refuseMalformed(c.x, err)
		c.finish(c.encodeResponse())
		return false
	}
	err := c.server.beginRequest(c.x)
	if err != nil {
		c.end(err)
	}
	return err == nil
}

var errNotOneRequest = framingError("a frame must hold exactly one request, with the Content-Length of its body")

func (c *call) parseMessage() error {
	var scan headScanner
	message, _ := c.in.Peek(c.in.Buffered())
	end, err := scan.findEnd(message)
	switch {
	case err != nil:
		return err
	case end == 0:
		return errNotOneRequest
	}
	c.x.largeHead = end > initialReadBuffer
	if err := c.consumeHead(c.x, message[:end]); err != nil {
		return err
	}
	if c.x.requestHead.length != int64(len(message)-end) {
		return errNotOneRequest
	}
	return nil
}

// serveAlone serves the call, and writes its response.
func (c *call) serveAlone() {
	if m := c.mux; c.begin() {
		c.runAlone(runHandler)
	} else {
		m.flush()
	}
}

// runAlone serves a call that has begun with h, and writes its response.
func (c *call) runAlone(h Handler) {
	m := c.mux
	c.end(c.x.runStep(h))
	m.flush()
}

// end queues the response of a call whose handler has returned err. The caller must then flush, and must not use the call again.
func (c *call) end(err error) {
	x := c.x
	if err == nil {
		err = c.bufferBody()
	}
	c.server.endRequest(x, err)
	c.finish(c.encodeResponse())
}

// bufferBody runs the function that streams the body, if there is one. It declines a read whose body cannot fit into a frame.
func (c *call) bufferBody() (err error) {
	x := c.x
	if x.body != nil && !x.IsHead() {
		var body frameBuffer
		err = x.runStep(func(x *Exchange) error { return x.body(&body) })
		x.value, x.body, x.bodyLength = body.bytes, nil, len(body.bytes)
	}
	if x.isSafe() && (errors.Is(err, errFrameFull) || len(x.value)+len(x.headers) > maxFrameBytes) {
		return x.Decline()
	}
	return err
}

var errResponseTooLarge = &kv.Error{
	Code: kv.CodeTooLarge, Message: "the response is too large for a shared connection: send a smaller request",
}

// encodeResponse returns the message for the call's frame, or nil if the call is declined.
func (c *call) encodeResponse() []byte {
	x := c.x
	if x.isDeclined {
		return nil
	}
	message := x.appendWholeHead(c.response[:0], false)
	if !x.IsHead() {
		message = append(message, x.value...)
	}
	if cap(message) <= initialReadBuffer {
		c.response = message
	}
	switch {
	case len(message) <= maxFrameBytes:
		return message
	case x.isSafe():
		return nil
	}
	c.server.respondError(x, errResponseTooLarge) // a write cannot be declined after it has run
	return c.encodeResponse()
}

// finish queues the call's frame, and releases the call.
func (c *call) finish(message []byte) {
	m, x := c.mux, c.x
	c.countBytes(len(x.Target()) + len(x.Header.RawHeaders()) + len(message))
	held := max(0, len(message)-unbudgetedBytes) // the handler has reserved about as much, which x now releases
	c.server.memory.Add(c.memory, held)
	m.queueFrame(c.number, message, backlog{calls: 1, held: held})
	x.release()
	switch {
	case c.in == nil:
	case c.in.Size() > initialReadBuffer:
		c.server.memory.Release(c.memory, c.in.Size()-initialReadBuffer)
	default:
		c.in.Reset(nil)
		readers.Put(c.in)
	}
	c.x, c.in, c.isMetered = nil, nil, false
	m.idleCalls.Put(c)
}

// IsTooLargeForCall reports whether the request is a call on a shared connection, and a response of the given size would not fit.
func (x *Exchange) IsTooLargeForCall(size int) bool { return x.conn.mux != nil && size > maxFrameBytes }

// Decline makes the client of a call send its request over an ordinary connection. It returns the error that ends the handler, which
// must have changed nothing.
func (x *Exchange) Decline() error {
	x.isDeclined = true
	return errResponseTooLarge
}

var errFrameFull = errors.New("the response does not fit into a frame")

// A frameBuffer collects at most maxFrameBytes.
type frameBuffer struct{ bytes []byte }

// Write implements [io.Writer].
func (b *frameBuffer) Write(p []byte) (int, error) {
	if len(b.bytes)+len(p) > maxFrameBytes {
		return 0, errFrameFull
	}
	b.bytes = append(b.bytes, p...)
	return len(p), nil
}
