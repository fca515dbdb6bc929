package httpd

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"slices"
	"strconv"
	"time"

	"github.com/valyala/fasthttp"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// Error codes of the HTTP layer, in addition to the codes of package kv.
const (
	codeBadRequest          = kv.CodeBadRequest
	codeMethod      kv.Code = "method_not_allowed" // the route does not support the method
	codeTooSlow     kv.Code = "too_slow"           // the client sends its request too slowly
	codeNoLength    kv.Code = "length_required"    // a write seems to have a body, but no Content-Length or Transfer-Encoding
	codeForeignPage kv.Code = "foreign_page"       // a browser sent the request for an untrusted web page
)

// Error is an error with an explicit HTTP status. For a [kv.Error], the status follows from the code.
type Error struct {
	Status  int
	Code    kv.Code
	Message string
	allow   string // value of the Allow header, for status 405
}

// Error returns the code and the message.
func (e *Error) Error() string { return string(e.Code) + ": " + e.Message }

// BadRequest returns an error with status 400 and the given message.
func BadRequest(message string) error { return &kv.Error{Code: kv.CodeBadRequest, Message: message} }

// framingError returns a 400 error for a request whose body length cannot be determined safely. The
// connection is closed after the response.
func framingError(message string) error {
	return &Error{Status: fasthttp.StatusBadRequest, Code: codeBadRequest, Message: message}
}

func headTooLarge(message string) error {
	return &Error{
		Status: fasthttp.StatusRequestHeaderFieldsTooLarge, Code: kv.CodeTooLarge,
		Message: "the request headers are too large: " + message,
	}
}

// TooLarge returns an error with status 413 and the given message.
func TooLarge(message string) error { return &kv.Error{Code: kv.CodeTooLarge, Message: message} }

// NotReady returns an error with status 503 for a node that cannot serve the request yet. The client may
// retry after a second.
func NotReady(message string) error {
	return &kv.Error{Code: kv.CodeNotReady, Message: message, RetryAfter: time.Second}
}

// Overloaded returns an error with status 503 for a request that exceeds a limit. It appends the advice to
// try again later.
func Overloaded(message string) error {
	return &kv.Error{Code: kv.CodeOverloaded, Message: message + ": try again later", RetryAfter: retryAfter}
}

// retryAfter is how long an overloaded node asks clients to wait before they try again.
const retryAfter = time.Second

var errTooSlow = &Error{
	Status: fasthttp.StatusRequestTimeout, Code: codeTooSlow, Message: "the request arrived too slowly: send it again without pauses",
}

// errNoLength refuses a write that seems to have a body but gives no length for it. The server would
// otherwise ignore the body and store an empty value. A deliberately empty write, such as a bare "curl -X
// PUT", is still accepted. [Exchange.RequireLength] distinguishes the two cases.
var errNoLength = &Error{
	Status: fasthttp.StatusLengthRequired, Code: codeNoLength,
	Message: "the length of the value is missing: send Content-Length (0 for an empty value), or use chunked encoding",
}

// statuses maps error codes to HTTP status codes.
var statuses = map[kv.Code]int{
	kv.CodeBadRequest:      fasthttp.StatusBadRequest,
	kv.CodeBadContext:      fasthttp.StatusBadRequest,
	kv.CodeContextExpired:  fasthttp.StatusBadRequest,
	kv.CodeBadSession:      fasthttp.StatusBadRequest,
	kv.CodeNotFound:        fasthttp.StatusNotFound,
	kv.CodePrecondition:    fasthttp.StatusPreconditionFailed,
	kv.CodeNotNumber:       fasthttp.StatusConflict,
	kv.CodeWrongKind:       fasthttp.StatusConflict,
	kv.CodeTaken:           fasthttp.StatusConflict,
	kv.CodeContextRequired: fasthttp.StatusPreconditionRequired,
	kv.CodeTooLarge:        fasthttp.StatusRequestEntityTooLarge,
	kv.CodeTooManySiblings: fasthttp.StatusConflict,
	kv.CodeWriteIDExpired:  fasthttp.StatusConflict,
	kv.CodeWriteIDReused:   fasthttp.StatusConflict,
	kv.CodeOverloaded:      fasthttp.StatusServiceUnavailable,
	kv.CodeQuorumUnreached: fasthttp.StatusServiceUnavailable,
	kv.CodeNotReady:        fasthttp.StatusServiceUnavailable,
	kv.CodeTimeout:         fasthttp.StatusGatewayTimeout,
	kv.CodeStale:           fasthttp.StatusGatewayTimeout,
	kv.CodeOverQuota:       fasthttp.StatusInsufficientStorage,
	kv.CodeLinkedBucket:    fasthttp.StatusConflict,
	kv.CodeDiskFull:        fasthttp.StatusInsufficientStorage,
	kv.CodeNoAccess:        fasthttp.StatusUnauthorized,
	kv.CodeLacksRole:       fasthttp.StatusForbidden,
	kv.CodeOverRate:        fasthttp.StatusTooManyRequests,
	kv.CodeInternal:        fasthttp.StatusInternalServerError,
}

// respondError replaces any response set so far with the response for err.
func (s *Server) respondError(x *Exchange, err error) {
	status, e := s.DescribeError(x, err)
	x.resetResponse()
	x.recording.errorCode = e.Code
	if x.respondRetryStream(status, &e) {
		return
	}
	if h := (*Error)(nil); errors.As(err, &h) && h.allow != "" {
		x.AddHeader(fasthttp.HeaderAllow, h.allow)
	}
	if status == fasthttp.StatusUnauthorized {
		x.AddHeader(fasthttp.HeaderWWWAuthenticate, "Bearer")
	}
	if e.Context != "" {
		x.AddHeader(schema.HeaderContext, e.Context)
	}
	if e.WriteID != "" {
		x.AddHeader(schema.HeaderWriteID, e.WriteID)
	}
	if status == fasthttp.StatusServiceUnavailable && e.RetryAfter == 0 {
		e.RetryAfter = time.Second
	}
	if e.RetryAfter > 0 {
		x.AddHeader(fasthttp.HeaderRetryAfter, strconv.Itoa(int(math.Ceil(e.RetryAfter.Seconds()))))
	}
	x.RespondJSON(status, e)
}

// DescribeError converts any error to an HTTP status and the error body for the client. The body is a copy
// that the caller may change. An error of unknown type is logged and reported as internal.
func (s *Server) DescribeError(x *Exchange, err error) (int, kv.Error) {
	var e kv.Error
	var status int
	known, protocol := (*kv.Error)(nil), (*Error)(nil)
	switch {
	case errors.As(err, &known):
		e, status = *known, statuses[known.Code]
	case errors.As(err, &protocol):
		e, status = kv.Error{Code: protocol.Code, Message: protocol.Message}, protocol.Status
	case errors.Is(err, context.DeadlineExceeded):
		e = kv.Error{Code: kv.CodeTimeout, Message: "the request timed out"}
	case errors.Is(err, context.Canceled):
		e = kv.Error{Code: kv.CodeNotReady, Message: "the node is shutting down: try another node"}
	default:
		e = kv.Error{Code: kv.CodeInternal, Message: "internal error: see the node's log for request " + s.logInternalError(x, err)}
	}
	if status == 0 {
		status = statuses[e.Code]
	}
	if status == 0 {
		status = fasthttp.StatusInternalServerError
	}
	if slices.Contains([]kv.Code{kv.CodeTimeout, kv.CodeStale, kv.CodeQuorumUnreached, kv.CodeOverloaded}, e.Code) {
		e.Message += timeoutUnitHint(x.Query)
	}
	if x.IsWrite() && e.Outcome == "" {
		e.Outcome = x.writeOutcome()
	}
	if e.WriteID == "" && !x.WriteID.IsZero() {
		e.WriteID = x.WriteID.String()
	}
	return status, e
}

// timeoutUnitHint returns a note for the error message of a request that may have timed out. The note points
// out that a timeout without a unit is in milliseconds, in case the user meant seconds.
func timeoutUnitHint(query []byte) string {
	for piece := range bytes.SplitSeq(query, []byte("&")) {
		text, _ := bytes.CutPrefix(piece, []byte("timeout="))
		if n, err := strconv.Atoi(string(text)); err == nil && time.Duration(n)*time.Second <= coordinator.MaxTimeout && len(text) < len(piece) {
			return fmt.Sprintf("; the timeout was %d ms: write timeout=%ds for seconds", n, n)
		}
	}
	return ""
}

// logInternalError logs an unexpected error with a new serial number, and returns that number. The client's
// error message includes it, so that an operator can find the log line.
func (s *Server) logInternalError(x *Exchange, err error) string {
	id := strconv.FormatUint(s.internalErrors.Add(1), 10)
	s.log.Error("request failed",
		zap.String("request", id), zap.ByteString("method", x.Method()),
		zap.ByteString("target", x.Target()), zap.Error(err))
	return id
}

// AppendJSON appends v as one line of JSON. It panics if v cannot be encoded.
func AppendJSON(dst []byte, v any) []byte {
	b, err := json.Marshal(v)
	if err != nil {
		panic(err)
	}
	return append(append(dst, b...), '\n')
}

const (
	// TypeEventStream is the content type of server-sent events.
	TypeEventStream = "text/event-stream"
	// EventStreamRetry is the field of an event stream that tells a browser to reconnect after 1000 ms.
	EventStreamRetry = "retry: 1000\n\n"
)

// respondRetryStream replaces a temporary error with an empty event stream if the client is a browser's
// EventSource, and reports whether it did. An EventSource never reconnects after a status other than 200,
// such as the 503 of a node that has just started.
func (x *Exchange) respondRetryStream(status int, e *kv.Error) bool {
	transient := status >= fasthttp.StatusInternalServerError || status == fasthttp.StatusTooManyRequests
	if !transient || string(x.Header.Peek(fasthttp.HeaderAccept)) != TypeEventStream || x.Route != WatchPath {
		return false
	}
	x.RespondBytes(fasthttp.StatusOK, TypeEventStream, fmt.Appendf(nil, ": %s %q\n%s", e.Code, e.Message, EventStreamRetry))
	return true
}
