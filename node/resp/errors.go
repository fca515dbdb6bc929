package resp

import (
	"context"
	"errors"
	"fmt"

	"github.com/starling-kv/starling/kv"
)

// failure is an error in the words of Redis. Clients go by the first word.
type failure string

func (f failure) Error() string { return string(f) }

// failf is an error that only people read.
func failf(format string, args ...any) error { return failure("ERR " + fmt.Sprintf(format, args...)) }

// The errors that all families have.
const (
	errWrongType  = failure("WRONGTYPE Operation against a key holding the wrong kind of value")
	errSyntax     = failure("ERR syntax error")
	errNotInteger = failure("ERR value is not an integer or out of range")
	errNotFloat   = failure("ERR value is not a valid float")
	errInfinite   = failure("ERR increment would produce NaN or Infinity")
	errFull       = failure("OOM the node holds as much for clients of Redis as redis-memory allows: try again in a moment")
	errOverflow   = failure("ERR increment or decrement would overflow: numbers go to 2^59 either way")
)

// explain returns what a client is told of an error.
func explain(err error) string {
	if f, ok := errors.AsType[failure](err); ok {
		return string(f)
	}
	if text, refused := explainAccess(err); refused {
		return text
	}
	if hasCode(err, kv.CodeWrongKind) {
		return string(errWrongType)
	}
	if e, ok := errors.AsType[*kv.Error](err); ok {
		return prefixes(e) + " " + e.Message
	}
	if errors.Is(err, context.Canceled) {
		return "LOADING the node is shutting down: ask another"
	}
	if errors.Is(err, context.DeadlineExceeded) {
		return prefixes(&kv.Error{Outcome: kv.Unknown}) + " the command was not finished in time"
	}
	return "ERR " + err.Error()
}

// prefixes is the first word of what a client is told. Clients of Redis repeat commands
// by themselves after LOADING and TRYAGAIN.
func prefixes(e *kv.Error) string {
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

// hasCode reports whether err is one of the cluster with a code.
func hasCode(err error, code kv.Code) bool {
	e, ok := errors.AsType[*kv.Error](err)
	return ok && e.Code == code
}
