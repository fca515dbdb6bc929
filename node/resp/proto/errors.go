package proto

import (
	"context"
	"errors"
	"fmt"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/kv"
)

// Error is an error in the words of Redis. Clients go by the first word.
type Error string

func (f Error) Error() string { return string(f) }

// Errorf is an error that only people read.
func Errorf(format string, args ...any) error { return Error("ERR " + fmt.Sprintf(format, args...)) }

// The errors that all families have.
const (
	ErrWrongType   = Error("WRONGTYPE Operation against a key holding the wrong kind of value")
	ErrSyntax      = Error("ERR syntax error")
	ErrNotInteger  = Error("ERR value is not an integer or out of range")
	ErrNotFloat    = Error("ERR value is not a valid float")
	ErrInfinite    = Error("ERR increment would produce NaN or Infinity")
	ErrOutOfMemory = Error("OOM the node holds as much for clients of Redis as redis-memory allows: try again in a moment")
	ErrOverflow    = Error("ERR increment or decrement would overflow: numbers go to 2^59 either way")
)

// errorText returns what a client is told of an error.
func errorText(err error) string {
	if f, ok := errors.AsType[Error](err); ok {
		return string(f)
	}
	if text, refused := accessErrorText(err); refused {
		return text
	}
	if HasCode(err, kv.CodeWrongKind) {
		return string(ErrWrongType)
	}
	if e, ok := errors.AsType[*kv.Error](err); ok {
		return ErrorPrefix(e) + " " + e.Message
	}
	if errors.Is(err, context.Canceled) {
		return "LOADING the node is shutting down: ask another"
	}
	if errors.Is(err, context.DeadlineExceeded) {
		return ErrorPrefix(&kv.Error{Outcome: kv.Unknown}) + " the command was not finished in time"
	}
	return "ERR " + err.Error()
}

// ErrorPrefix is the first word of what a client is told. Clients of Redis repeat commands
// by themselves after LOADING and TRYAGAIN.
func ErrorPrefix(e *kv.Error) string {
	if e.Outcome == kv.Unknown {
		return "TIMEOUT the outcome is unknown, it may have been done:"
	}
	switch e.Code {
	case kv.CodeQuorumUnreached:
		return "NOREPLICAS"
	case kv.CodeTimeout, kv.CodeStale:
		return "TIMEOUT"
	case kv.CodeDiskFull:
		return "OOM"
	case kv.CodeNotReady:
		return "LOADING"
	case kv.CodeOverloaded:
		return "TRYAGAIN"
	default:
		return "ERR"
	}
}

// HasCode reports whether err is one of the cluster with a code.
func HasCode(err error, code kv.Code) bool {
	e, ok := errors.AsType[*kv.Error](err)
	return ok && e.Code == code
}

// This file answers XINFO.

const ErrNoSuchKey = Error("ERR no such key")

// WrongArity is the error for too few or too many words.
func WrongArity(name string) error {
	return Error(fmt.Sprintf("ERR wrong number of arguments for '%s' command", name))
}

// accessErrorPrefix is the first word of what a client is told who is refused.
func accessErrorPrefix(r *access.RefusedError) string {
	switch r.Why {
	case access.Lacks:
		return "NOPERM"
	case access.NotHeard:
		return "LOADING"
	case access.TooMany:
		return "ERR"
	case access.ShowsNone, access.Unknown, access.Expired:
	}
	return "NOAUTH"
}

// accessErrorText returns what a client is told whom the gate refuses.
func accessErrorText(err error) (text string, ok bool) {
	r, ok := errors.AsType[*access.RefusedError](err)
	if !ok {
		return "", false
	}
	return accessErrorPrefix(r) + " " + r.Error(), true
}
