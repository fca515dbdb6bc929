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

var _ coordinator.MemoryBudget = (*Exchange)(nil)

// An Exchange is one request and its response. A handler reads the request from it and sets the response on
// it, which the server sends after the handler has returned. The server reuses exchanges, so nothing may keep
// an Exchange, or memory that it points to, after the response is sent.
type Exchange struct {
	server      *Server
	conn        *conn
	Header      fasthttp.RequestHeader
	requestHead requestHead
	Began       time.Time
	recording   recording

	route  *Route // nil if none matches
	method Method

	Route string // path of the route that matched
	Path  []byte // rest of the request path after the route's path, not decoded
	Query []byte // query string, not decoded

	// bodyConsumed is true once the body has been read completely, so that the next byte belongs to the next
	// request.
	bodyConsumed   bool
	allowsSlowBody bool // see ReadSlowBody
	largeHead      bool // the request's headers were large, so x.Header has grown its internal buffers
	hungUp         bool // the client closed the connection
	isDeclined     bool // the request is a call that must be sent over an ordinary connection instead
	// Attempted must be set by a handler before it starts a write. If the write then fails, the response says
	// that it may have been applied (outcome "unknown" instead of "not_applied"), unless the error itself
	// says otherwise.
	Attempted   bool
	isPostWrite bool // the request is a POST that changes keys
	WriteID     kv.WriteID
	heldBytes   int            // bytes of memory reserved until the exchange ends
	reserved    int            // the part of heldBytes that is reserved for the response
	shared      []*sharedValue // large values that this response shares with concurrent ones; released when the exchange ends
	AuditDetail string         // text that a handler adds to the request's line in the audit log

	// SessionToken, if a handler sets it, returns the session header for the response, even for an error.
	SessionToken func() string

	code        int    // status of the response
	contentType string // content type of the response; empty if it has no body
	headers     []byte // other response headers, in wire format

	// The response body has one of two forms:
	//
	//   - value holds the complete body.
	//   - body, if not nil, is a function that streams it. An error from that function closes the connection.
	//
	// bodyLength is the length in bytes, or ChunkedLength if unknown.
	value      []byte
	body       func(w io.Writer) error
	bodyLength int
	// Flush sends the output of a streamed response so far. It is set only while the function passed to
	// RespondStream runs.
	Flush func() error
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

// release returns the exchange's memory to the budget, and the exchange to its pool. An exchange with large
// buffers is not pooled, so that later requests do not keep that memory in use.
func (x *Exchange) release() {
	if x.heldBytes > unbudgetedBytes {
		x.server.memory.Release(x.conn.memory, x.heldBytes-unbudgetedBytes)
	}
	for _, v := range x.shared {
		x.server.shared.release(v)
	}
	x.shared = nil
	if x.largeHead {
		return
	}
	x.Header.Reset()
	x.resetResponse()
	x.server, x.conn, x.recording = nil, nil, recording{}
	x.route, x.method, x.isDeclined = nil, Method{}, false
	x.Route, x.Path, x.Query = "", nil, nil
	x.requestHead, x.WriteID = requestHead{}, kv.WriteID{}
	x.bodyConsumed, x.hungUp, x.Attempted, x.isPostWrite, x.AuditDetail = false, false, false, false, ""
	x.heldBytes, x.reserved = 0, 0
	x.SessionToken = nil
	exchanges.Put(x)
}

// Method returns the HTTP method of the request.
func (x *Exchange) Method() []byte { return x.Header.Method() }

// Target returns the raw request target, with path and query.
func (x *Exchange) Target() []byte { return x.Header.RequestURI() }

// IsHead reports whether the method is HEAD.
func (x *Exchange) IsHead() bool { return x.Header.IsHead() }

// IsWrite reports whether the request is a PUT, a PATCH, a DELETE, or a POST on a route of the data port.
// The error response to such a write says whether it may have been applied.
func (x *Exchange) IsWrite() bool {
	return x.Header.IsPut() || x.Header.IsPatch() || x.Header.IsDelete() || x.isPostWrite
}

// isSafe reports whether the method is GET or HEAD, which change nothing.
func (x *Exchange) isSafe() bool { return x.Header.IsGet() || x.Header.IsHead() }

// writeOutcome returns the outcome to report for a failed write whose error does not state one. The outcome
// is "unknown" if the handler had started the write, and "not applied" otherwise.
func (x *Exchange) writeOutcome() kv.Outcome {
	if x.Attempted {
		return kv.Unknown
	}
	return kv.NotApplied
}

// WithTimeout returns a context that ends after the timeout, or when the server closes.
func (x *Exchange) WithTimeout(timeout time.Duration) (context.Context, context.CancelFunc) {
	return context.WithTimeout(x.Context(), timeout)
}

// skipBody discards an unread body if all of it has arrived. It reports whether the next byte on the
// connection belongs to the next request.
func (x *Exchange) skipBody() bool {
	n := x.requestHead.length
	if !x.bodyConsumed && n > 0 && n <= int64(x.conn.in.Buffered()) {
		_, err := x.conn.in.Discard(int(n))
		x.bodyConsumed = err == nil
	}
	return x.bodyConsumed
}

// SetStatus sets the status of a response without a body.
func (x *Exchange) SetStatus(status int) { x.code = status }

func (x *Exchange) status() int { return x.code }

// AddHeader adds a response header. The value is sent verbatim, so it must not contain line breaks.
// Content-Type and Content-Length are set by the Respond methods instead.
func (x *Exchange) AddHeader(name, value string) { x.headers = appendField(x.headers, name, value) }

// AddHeaderBytes is like [Exchange.AddHeader] for a value in a byte slice, which it copies.
func (x *Exchange) AddHeaderBytes(name string, value []byte) {
	x.headers = appendField(x.headers, name, value)
}

func appendField[T string | []byte](dst []byte, name string, value T) []byte {
	return append(append(append(append(dst, name...), ": "...), value...), crlf...)
}

// resetResponse discards the response set so far. Every response gets "Cache-Control: no-cache", because a
// cache that served a stale response would break the guarantee of r + w > n.
func (x *Exchange) resetResponse() {
	x.code, x.contentType = fasthttp.StatusOK, ""
	x.headers = appendField(x.headers[:0], fasthttp.HeaderCacheControl, "no-cache")
	x.value, x.body, x.bodyLength, x.Flush = nil, nil, 0, nil
}

// RespondBytes sets the response to b, which must not change until it has been sent.
func (x *Exchange) RespondBytes(status int, contentType string, b []byte) {
	x.RespondStream(status, contentType, len(b), nil)
	x.value = b
}

// TypeJSON is the content type of JSON responses.
const TypeJSON = "application/json"

// RespondJSON sets the response to v, encoded as JSON.
func (x *Exchange) RespondJSON(status int, v any) {
	x.RespondBytes(status, TypeJSON, AppendJSON(nil, v))
}

// RespondStream sets a response whose body is produced by write after the handler has returned. length is the
// exact size of the body, or [ChunkedLength]. For a HEAD request, write is not called.
func (x *Exchange) RespondStream(status int, contentType string, length int, write func(w io.Writer) error) {
	x.code, x.contentType = status, contentType
	x.body, x.bodyLength = write, length
}

// appendWholeHead appends the status line, all headers and the empty line.
func (x *Exchange) appendWholeHead(dst []byte, chunked bool) []byte {
	return append(append(x.appendHead(dst, chunked), x.headers...), crlf...)
}

// writeResponse writes the status line, the headers and the body.
func (x *Exchange) writeResponse(w *bufio.Writer) error {
	// An HTTP/1.0 client does not understand chunks, so closing the connection marks the end of a body of
	// unknown length.
	chunked := x.bodyLength == ChunkedLength && !x.requestHead.http10
	if _, err := w.Write(x.appendWholeHead(w.AvailableBuffer(), chunked)); err != nil {
		return err
	}
	if !x.IsHead() {
		if err := x.writeBody(w, chunked); err != nil {
			return err
		}
	}
	return w.Flush()
}

// Date returns the time for the Date header. It is the cluster's time once the node knows it, because clients use it in write IDs.
func (x *Exchange) Date() time.Time {
	if clock := x.server.clock; clock != nil && clock.Runs() {
		return clock.Day()
	}
	return x.Began
}

// appendHead appends the response's status line and standard headers. It does not use fasthttp for this,
// because fasthttp would start a goroutine that updates the Date header and never exits.
func (x *Exchange) appendHead(dst []byte, chunked bool) []byte {
	dst = append(strconv.AppendInt(append(dst, "HTTP/1.1 "...), int64(x.code), 10), ' ')
	dst = append(append(dst, fasthttp.StatusMessage(x.code)...), crlf...)
	dst = x.conn.appendDate(dst, x.Date())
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

// RespondWithHandler runs a net/http handler and uses its output as the response. The handler's context is
// canceled when the server closes.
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

// fasthttpLogger adapts a zap logger to fasthttp's Logger interface.
type fasthttpLogger struct{ *zap.Logger }

func (l fasthttpLogger) Printf(format string, args ...any) { l.Sugar().Infof(format, args...) }
