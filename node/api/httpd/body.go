package httpd

import (
	"errors"
	"fmt"
	"io"
	"net/http/httputil"
	"os"
	"time"

	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/internal/bufpool"
)

// ReadBody reads the whole request body, and fails if it is longer than limit bytes. The caller owns the
// returned memory.
func (x *Exchange) ReadBody(limit int) ([]byte, error) {
	length := x.requestHead.length
	if length > int64(limit) {
		return nil, ValueTooLarge(limit)
	}
	if err := x.admitBody(int(max(0, length))); err != nil {
		return nil, err
	}
	if err := x.sendContinue(); err != nil {
		return nil, err
	}
	if !x.IsBodyBuffered() {
		defer x.recording.recorder.EndWait(trace.StageUpload, 0, time.Now())
	}
	if length == ChunkedLength {
		return x.readChunks(limit)
	}
	// Size the buffer by the bytes that have already arrived, not by Content-Length. A client that announces
	// a large body and sends little must not cost much memory.
	first := min(length, max(unbudgetedBytes, int64(x.conn.in.Buffered())))
	if length > int64(x.server.limits.HeldBytes) { // the budget can grant that only in one piece: see [conn.acquireMemory]
		first = length
	}
	b, err := x.readLimited(x.conn.in, int(first), int(length))
	if err == nil && int64(len(b)) < length {
		err = errHangup
	}
	x.bodyConsumed = err == nil
	return b, err
}

// readEmptyBody returns an error unless the request body is empty. Some clients send an empty body in chunked
// encoding, which must be consumed.
func (x *Exchange) readEmptyBody() error {
	if x.requestHead.length != ChunkedLength {
		return BadRequest("unexpected request body: send this " + string(x.Method()) + " without a body")
	}
	_, err := x.ReadBody(0)
	if e := (*kv.Error)(nil); errors.As(err, &e) && e.Code == kv.CodeTooLarge {
		return BadRequest("unexpected request body: send this " + string(x.Method()) + " without a body")
	}
	return err
}

// IsBodyBuffered reports whether the whole request body has already been received.
func (x *Exchange) IsBodyBuffered() bool {
	return x.requestHead.length >= 0 && x.requestHead.length <= int64(x.conn.in.Buffered())
}

// sendContinue sends "100 Continue" if the client is waiting for that before it sends the body.
func (x *Exchange) sendContinue() error {
	if !x.requestHead.expectsContinue || x.conn.in.Buffered() > 0 {
		return nil
	}
	if _, err := io.WriteString(x.conn, "HTTP/1.1 100 Continue\r\n\r\n"); err != nil {
		return errHangup
	}
	return nil
}

// readChunks reads a body in chunked encoding. It refuses trailers, which no route uses.
func (x *Exchange) readChunks(limit int) ([]byte, error) {
	b, err := x.readLimited(httputil.NewChunkedReader(x.conn.in), min(unbudgetedBytes, limit+1), limit+1)
	if err != nil {
		return nil, err
	}
	if len(b) > limit {
		x.conn.countBytes(len(b))
		return nil, ValueTooLarge(limit)
	}
	var end [2]byte
	if _, err := io.ReadFull(x.conn.in, end[:]); err != nil {
		return nil, readError(err)
	}
	if string(end[:]) != "\r\n" {
		return nil, framingError("trailers are not supported: send all headers before the body")
	}
	x.bodyConsumed = true
	return b, x.admitBody(len(b))
}

// ReadSlowBody is like [Exchange.ReadBody], but limits only the pauses in the body, and not its rate. It is for callers that
// have shown a token, and would otherwise send the same body again.
func (x *Exchange) ReadSlowBody(limit int) ([]byte, error) {
	x.allowsSlowBody = true
	defer func() { x.allowsSlowBody = false }()
	return x.ReadBody(limit)
}

// readLimited reads from r until EOF or until it has maxBytes bytes. The argument first is the initial size
// of the buffer, which counts against the memory budget. The client must send at least [Limits.MinRate] bytes
// per second.
func (x *Exchange) readLimited(r io.Reader, first, maxBytes int) ([]byte, error) {
	if err := x.reserveMore(first); err != nil {
		return nil, err
	}
	b := newBodyBuffer(first, maxBytes)
	began := time.Now()
	for len(b) < maxBytes {
		if len(b) == cap(b) {
			grown := min(2*cap(b), maxBytes)
			if err := x.reserveMore(grown - cap(b)); err != nil {
				return nil, err
			}
			outgrown := b
			b = append(newBodyBuffer(grown, maxBytes), outgrown...)
			bufpool.Put(outgrown)
		}
		if x.conn.in.Buffered() < cap(b)-len(b) {
			now := time.Now()
			if x.allowsSlowBody {
				began = now
			}
			if err := x.conn.SetReadDeadline(now.Add(x.server.limits.findReadTimeout(len(b), now.Sub(began)))); err != nil {
				return nil, errHangup
			}
		}
		n, err := r.Read(b[len(b):min(cap(b), maxBytes)])
		b = b[:len(b)+n]
		switch {
		case errors.Is(err, io.EOF):
			return b, nil
		case err != nil:
			return nil, readError(err)
		}
	}
	return b, nil
}

// newBodyBuffer returns an empty buffer with capacity n, for a request body of at most maxBytes bytes. If n
// is less than maxBytes, the buffer may soon be replaced by a larger one, so it is borrowed from the pool.
func newBodyBuffer(n, maxBytes int) []byte {
	if n == maxBytes {
		return make([]byte, 0, n)
	}
	return bufpool.Get(n)[:0:n]
}

// errHangup means that the client has closed the connection, so no response can be sent.
var errHangup = errors.New("the client hung up")

// readError classifies an error from reading a body: the client is too slow, has hung up, or has sent
// malformed chunks.
func readError(err error) error {
	var netErr interface{ Timeout() bool }
	switch {
	case errors.Is(err, os.ErrDeadlineExceeded):
		return errTooSlow
	case errors.Is(err, io.EOF), errors.Is(err, io.ErrUnexpectedEOF), errors.As(err, &netErr):
		return errHangup
	}
	return framingError("the chunked body is malformed: " + err.Error())
}

// ValueTooLarge returns the error for a value above the node's limit.
func ValueTooLarge(limit int) error {
	return TooLarge(fmt.Sprintf("the value is larger than %d bytes: split it over several keys, or raise --max-value on the nodes", limit))
}

// RequireLength returns an error if the request seems to have a body of unknown length. The length is unknown
// if both Content-Length and Transfer-Encoding are missing. A body is assumed for every HTTP/1.0 request, and
// if describesBody is true. Callers set describesBody if the request has a Content-Type or Content-Encoding.
func (x *Exchange) RequireLength(describesBody bool) error {
	if !x.requestHead.hasFraming && (x.requestHead.http10 || describesBody) {
		x.bodyConsumed = false // any bytes that follow may be the body, so they must not be parsed as the next request
		return errNoLength
	}
	return nil
}

// ContentLength returns the announced length of the request body in bytes, or [ChunkedLength].
func (x *Exchange) ContentLength() int64 { return x.requestHead.length }
