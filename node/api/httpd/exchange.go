package httpd

import (
	"bufio"
	"context"
	"errors"
	"io"
	"net/http"
	"net/http/httputil"
	"strconv"
	"sync"
	"time"

	"github.com/valyala/fasthttp"
	"github.com/valyala/fasthttp/fasthttpadaptor"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

var _ coordinator.Room = (*Exchange)(nil)

// An Exchange is one request and its answer. Handlers may not keep it, nor
// anything that points into it: it is used again for the next request.
type Exchange struct {
	server      *Server
	conn        *conn
	Header      fasthttp.RequestHeader
	requestHead requestHead
	Began       time.Time

	Path  []byte // of the target, after the path of the route
	Query []byte // of the target, raw

	// bodyConsumed says that the body has been read to its end: the next byte belongs
	// to the next request.
	bodyConsumed bool
	largeHead    bool // the head was large, and so are the buffers of request now
	hungUp       bool // the client hung up
	// Attempted says that the request went to the coordinator, which alone
	// knows from then on what became of it.
	Attempted   bool
	isPostWrite bool // it is a POST that changes keys
	WriteID     kv.WriteID
	heldBytes   int            // bytes held, given back at the end
	reserved    int            // of these, for values of the answer
	shared      []*sharedValue // values of the answer, released at the end
	AuditDetail string         // what the audit line says beside the target

	code        int    // the status of the answer
	contentType string // of its body; empty: there is none
	headers     []byte // its other header fields, as they are sent

	// The body of the answer is value or, if set, what body writes: bodyLength
	// bytes, or an unknown number if that is ChunkedLength. An error cuts the
	// connection.
	value      []byte
	body       func(w io.Writer) error
	bodyLength int
	Flush      func() error // sends what body has written so far
}

var exchanges = sync.Pool{New: func() any {
	x := new(Exchange)
	x.resetResponse()
	return x
}}

func (s *Server) newExchange(c *conn) *Exchange {
	x, _ := exchanges.Get().(*Exchange)
	x.server, x.conn, x.Began = s, c, time.Now()
	return x
}

// release gives back what the exchange holds. Large buffers go to the garbage
// collector, so that one large request does not make all later ones large.
func (x *Exchange) release() {
	x.server.memory.release(int64(max(0, x.heldBytes-unbudgetedBytes)))
	for _, v := range x.shared {
		x.server.shared.release(v)
	}
	x.shared = nil
	if x.largeHead {
		return
	}
	x.Header.Reset()
	x.resetResponse()
	x.server, x.conn = nil, nil
	x.Path, x.Query = nil, nil
	x.requestHead, x.WriteID = requestHead{}, kv.WriteID{}
	x.bodyConsumed, x.hungUp, x.Attempted, x.isPostWrite, x.AuditDetail = false, false, false, false, ""
	x.heldBytes, x.reserved = 0, 0
	exchanges.Put(x)
}

// The request.

func (x *Exchange) Method() []byte { return x.Header.Method() }

func (x *Exchange) Target() []byte { return x.Header.RequestURI() }

func (x *Exchange) IsHead() bool { return x.Header.IsHead() }

func (x *Exchange) IsWrite() bool { return x.Header.IsPut() || x.Header.IsDelete() || x.isPostWrite }

// isSafe reports whether the method changes nothing.
func (x *Exchange) isSafe() bool { return x.Header.IsGet() || x.Header.IsHead() }

// writeOutcome is what became of a write that failed, as far as this package knows.
func (x *Exchange) writeOutcome() kv.Outcome {
	if x.Attempted {
		return kv.Unknown
	}
	return kv.NotApplied
}

// WithTimeout returns the context in which the node is asked about itself.
func (x *Exchange) WithTimeout(timeout time.Duration) (context.Context, context.CancelFunc) {
	return context.WithTimeout(x.server.base, timeout)
}

// skipBody passes over a body that nobody read, if all of it has come, and
// reports whether the next byte belongs to the next request.
func (x *Exchange) skipBody() bool {
	n := x.requestHead.length
	if !x.bodyConsumed && n > 0 && n <= int64(x.conn.in.Buffered()) {
		_, err := x.conn.in.Discard(int(n))
		x.bodyConsumed = err == nil
	}
	return x.bodyConsumed
}

// The answer.

func (x *Exchange) SetStatus(status int) { x.code = status }

func (x *Exchange) status() int { return x.code }

// AddHeader adds a field in the form in which it is sent, which has no line breaks.
// Type and length of the body are not added but set.
func (x *Exchange) AddHeader(name, value string) { x.headers = appendField(x.headers, name, value) }

func (x *Exchange) AddHeaderBytes(name string, value []byte) {
	x.headers = appendField(x.headers, name, value)
}

func appendField[T string | []byte](dst []byte, name string, value T) []byte {
	return append(append(append(append(dst, name...), ": "...), value...), crlf...)
}

// resetResponse forgets what was answered so far. Whatever the answer will be, no
// cache on the way may give it again without asking: it would undo r + w > n.
func (x *Exchange) resetResponse() {
	x.code, x.contentType = fasthttp.StatusOK, ""
	x.headers = appendField(x.headers[:0], fasthttp.HeaderCacheControl, "no-cache")
	x.value, x.body, x.bodyLength, x.Flush = nil, nil, 0, nil
}

// RespondBytes answers with b, which must not change until it is sent.
func (x *Exchange) RespondBytes(status int, contentType string, b []byte) {
	x.RespondStream(status, contentType, len(b), nil)
	x.value = b
}

const TypeJSON = "application/json"

func (x *Exchange) RespondJSON(status int, v any) {
	x.RespondBytes(status, TypeJSON, AppendJSON(nil, v))
}

// RespondStream answers with the length bytes that write will write.
func (x *Exchange) RespondStream(status int, contentType string, length int, write func(w io.Writer) error) {
	x.code, x.contentType = status, contentType
	x.body, x.bodyLength = write, length
}

// writeResponse sends status, header fields and body.
func (x *Exchange) writeResponse(w *bufio.Writer) error {
	// A body of unknown length ends with the connection if the client does not
	// know chunks.
	chunked := x.bodyLength == ChunkedLength && !x.requestHead.http10
	if _, err := w.Write(append(append(x.appendHead(w.AvailableBuffer(), chunked), x.headers...), crlf...)); err != nil {
		return err
	}
	if !x.IsHead() {
		if err := x.writeBody(w, chunked); err != nil {
			return err
		}
	}
	return w.Flush()
}

// appendHead appends the status and the fields that most answers have. fasthttp could write
// them, but starts a goroutine for the date that never ends.
func (x *Exchange) appendHead(dst []byte, chunked bool) []byte {
	dst = append(strconv.AppendInt(append(dst, "HTTP/1.1 "...), int64(x.code), 10), ' ')
	dst = append(append(dst, fasthttp.StatusMessage(x.code)...), crlf...)
	dst = x.conn.appendDate(dst, x.Began)
	if x.contentType != "" {
		dst = appendField(dst, fasthttp.HeaderContentType, x.contentType)
	}
	switch {
	case chunked:
		dst = appendField(dst, fasthttp.HeaderTransferEncoding, "chunked")
	case x.bodyLength != ChunkedLength && x.code != fasthttp.StatusNoContent && x.code != fasthttp.StatusNotModified:
		dst = append(strconv.AppendInt(append(dst, "Content-Length: "...), int64(x.bodyLength), 10), crlf...)
	}
	return dst
}

func (x *Exchange) writeBody(w *bufio.Writer, chunked bool) error {
	if x.body == nil {
		_, err := w.Write(x.value)
		return err
	}
	x.Flush = w.Flush
	if !chunked {
		return x.body(w)
	}
	chunks := httputil.NewChunkedWriter(w)
	buffered := bufio.NewWriterSize(chunks, writeBufferSize)
	x.Flush = func() error { return errors.Join(buffered.Flush(), w.Flush()) }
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

// RespondWithHandler lets a handler of net/http answer. Its context ends with the server.
func (x *Exchange) RespondWithHandler(h http.Handler) {
	base := x.server.base
	var ctx fasthttp.RequestCtx
	ctx.Init2(x.conn, fasthttpLogger{x.server.log}, false)
	x.Header.CopyTo(&ctx.Request.Header)
	fasthttpadaptor.NewFastHTTPHandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		h.ServeHTTP(w, r.WithContext(base))
	})(&ctx)
	response := &ctx.Response
	x.RespondBytes(response.StatusCode(), string(response.Header.ContentType()), response.Body())
	for name, value := range response.Header.All() {
		if n := string(name); n != fasthttp.HeaderContentType && n != fasthttp.HeaderContentLength {
			x.AddHeaderBytes(n, value)
		}
	}
}

// fasthttpLogger lets fasthttp log.
type fasthttpLogger struct{ *zap.Logger }

func (l fasthttpLogger) Printf(format string, args ...any) { l.Sugar().Infof(format, args...) }
