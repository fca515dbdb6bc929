package api

import (
	"bufio"
	"context"
	"errors"
	"io"
	"net/http/httputil"
	"strconv"
	"sync"
	"time"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

var _ coordinator.Room = (*exchange)(nil)

// An exchange is one request and its answer. Handlers may not keep it, nor
// anything that points into it: it is used again for the next request.
type exchange struct {
	server      *Server
	conn        *conn
	request     fasthttp.RequestHeader
	requestHead requestHead
	began       time.Time

	path  []byte // of the target, after the path of the route
	query []byte // of the target, raw

	// synced says that the body has been read to its end: the next byte belongs
	// to the next request.
	synced bool
	large  bool // the head was large, and so are the buffers of request now
	gone   bool // the client hung up
	// attempted says that the request went to the coordinator, which alone
	// knows from then on what became of it.
	attempted bool
	edits     bool // it is a POST that changes keys
	writeID   kv.WriteID
	taken     int            // bytes held, given back at the end
	reserved  int            // of these, for values of the answer
	shared    []*sharedValue // values of the answer, released at the end
	noted     string         // what the audit line says beside the target

	code        int    // the status of the answer
	contentType string // of its body; empty: there is none
	fields      []byte // its other header fields, as they are sent

	// The body of the answer is value or, if set, what body writes: bodyLength
	// bytes, or an unknown number if that is chunkedLength. An error cuts the
	// connection.
	value      []byte
	body       func(w io.Writer) error
	bodyLength int
	flush      func() error // sends what body has written so far
}

var exchanges = sync.Pool{New: func() any {
	x := new(exchange)
	x.resetAnswer()
	return x
}}

func (s *Server) newExchange(c *conn) *exchange {
	x, _ := exchanges.Get().(*exchange)
	x.server, x.conn, x.began = s, c, time.Now()
	return x
}

// recycle gives back what the exchange holds. Large buffers go to the garbage
// collector, so that one large request does not make all later ones large.
func (x *exchange) recycle() {
	x.server.held.give(int64(max(0, x.taken-freeBytes)))
	for _, v := range x.shared {
		x.server.shared.release(v)
	}
	x.shared = nil
	if x.large {
		return
	}
	x.request.Reset()
	x.resetAnswer()
	x.server, x.conn = nil, nil
	x.path, x.query = nil, nil
	x.requestHead, x.writeID = requestHead{}, kv.WriteID{}
	x.synced, x.gone, x.attempted, x.edits, x.noted = false, false, false, false, ""
	x.taken, x.reserved = 0, 0
	exchanges.Put(x)
}

// freeBytes is what every exchange may hold without asking: small requests must
// get through while large ones fill the budget. It is bounded by the number of
// connections.
const freeBytes = 8 << 10

// hold counts n more bytes of bodies as held until the end of the exchange.
func (x *exchange) hold(n int) error {
	more := max(0, x.taken+n-freeBytes) - max(0, x.taken-freeBytes)
	if more > 0 && !x.server.held.take(int64(more)) {
		x.server.metrics.shed("bytes")
		return overloaded("the bodies on their way fill the memory set aside for them")
	}
	x.taken += n
	return nil
}

// Reserve implements [coordinator.Room].
func (x *exchange) Reserve(n int) error {
	if n <= x.reserved {
		return nil
	}
	if err := x.hold(n - x.reserved); err != nil {
		return err
	}
	x.reserved = n
	return nil
}

// The request.

func (x *exchange) method() []byte { return x.request.Method() }

func (x *exchange) target() []byte { return x.request.RequestURI() }

func (x *exchange) isHead() bool { return x.request.IsHead() }

func (x *exchange) isWrite() bool { return x.request.IsPut() || x.request.IsDelete() || x.edits }

// isSafe reports whether the method changes nothing.
func (x *exchange) isSafe() bool { return x.request.IsGet() || x.request.IsHead() }

// outcome is what became of a write that failed, as far as this package knows.
func (x *exchange) outcome() kv.Outcome {
	if x.attempted {
		return kv.Unknown
	}
	return kv.NotApplied
}

// context returns the context in which the node is asked about itself.
func (x *exchange) context(timeout time.Duration) (context.Context, context.CancelFunc) {
	return context.WithTimeout(x.server.base, timeout)
}

// skipBody passes over a body that nobody read, if all of it has come, and
// reports whether the next byte belongs to the next request.
func (x *exchange) skipBody() bool {
	n := x.requestHead.length
	if !x.synced && n > 0 && n <= int64(x.conn.in.Buffered()) {
		_, err := x.conn.in.Discard(int(n))
		x.synced = err == nil
	}
	return x.synced
}

// The answer.

func (x *exchange) setStatus(status int) { x.code = status }

func (x *exchange) status() int { return x.code }

// addHeader adds a field in the form in which it is sent, which has no line breaks.
// Type and length of the body are not added but set.
func (x *exchange) addHeader(name, value string) { x.fields = appendField(x.fields, name, value) }

func (x *exchange) addHeaderBytes(name string, value []byte) {
	x.fields = appendField(x.fields, name, value)
}

func appendField[T string | []byte](dst []byte, name string, value T) []byte {
	return append(append(append(append(dst, name...), ": "...), value...), crlf...)
}

// resetAnswer forgets what was answered so far. Whatever the answer will be, no
// cache on the way may give it again without asking: it would undo r + w > n.
func (x *exchange) resetAnswer() {
	x.code, x.contentType = fasthttp.StatusOK, ""
	x.fields = appendField(x.fields[:0], fasthttp.HeaderCacheControl, "no-cache")
	x.value, x.body, x.bodyLength, x.flush = nil, nil, 0, nil
}

// answerBytes answers with b, which must not change until it is sent.
func (x *exchange) answerBytes(status int, contentType string, b []byte) {
	x.answerWith(status, contentType, len(b), nil)
	x.value = b
}

const typeJSON = "application/json"

func (x *exchange) answerJSON(status int, v any) {
	x.answerBytes(status, typeJSON, appendJSON(nil, v))
}

// answerWith answers with the length bytes that write will write.
func (x *exchange) answerWith(status int, contentType string, length int, write func(w io.Writer) error) {
	x.code, x.contentType = status, contentType
	x.body, x.bodyLength = write, length
}

// writeAnswer sends status, header fields and body.
func (x *exchange) writeAnswer(w *bufio.Writer) error {
	// A body of unknown length ends with the connection if the client does not
	// know chunks.
	chunked := x.bodyLength == chunkedLength && !x.requestHead.old
	if _, err := w.Write(append(append(x.appendHead(w.AvailableBuffer(), chunked), x.fields...), crlf...)); err != nil {
		return err
	}
	if !x.isHead() {
		if err := x.writeBody(w, chunked); err != nil {
			return err
		}
	}
	return w.Flush()
}

// appendHead appends the status and the fields that most answers have. fasthttp could write
// them, but starts a goroutine for the date that never ends.
func (x *exchange) appendHead(dst []byte, chunked bool) []byte {
	dst = append(strconv.AppendInt(append(dst, "HTTP/1.1 "...), int64(x.code), 10), ' ')
	dst = append(append(dst, fasthttp.StatusMessage(x.code)...), crlf...)
	dst = x.conn.appendDate(dst, x.began)
	if x.contentType != "" {
		dst = appendField(dst, fasthttp.HeaderContentType, x.contentType)
	}
	switch {
	case chunked:
		dst = appendField(dst, fasthttp.HeaderTransferEncoding, "chunked")
	case x.bodyLength != chunkedLength && x.code != fasthttp.StatusNoContent && x.code != fasthttp.StatusNotModified:
		dst = append(strconv.AppendInt(append(dst, "Content-Length: "...), int64(x.bodyLength), 10), crlf...)
	}
	return dst
}

func (x *exchange) writeBody(w *bufio.Writer, chunked bool) error {
	if x.body == nil {
		_, err := w.Write(x.value)
		return err
	}
	x.flush = w.Flush
	if !chunked {
		return x.body(w)
	}
	chunks := httputil.NewChunkedWriter(w)
	buffered := bufio.NewWriterSize(chunks, writeBuffer)
	x.flush = func() error { return errors.Join(buffered.Flush(), w.Flush()) }
	if err := x.body(buffered); err != nil {
		return err
	}
	if err := buffered.Flush(); err != nil {
		return err
	}
	if err := chunks.Close(); err != nil {
		return err
	}
	_, err := w.Write(crlf)
	return err
}

func itoa(n int) string { return strconv.Itoa(n) }
