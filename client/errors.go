package client

import (
	"errors"
	"fmt"
	"net"
	"net/http"
	"strings"

	"github.com/starling-kv/starling/kv"
)

// Error reports that a request failed, after all its attempts. The methods of [Client] return it directly,
// without wrapping it.
type Error struct {
	Op       string // the operation, such as "get", "put", "list", "get bucket" or "counter add"
	Key      kv.Key // the key; only Bucket is set for an operation on a bucket
	Attempts int    // number of attempts; 0 if the request was invalid or its context was already done
	Endpoint string // endpoint of the last attempt
	// Outcome tells whether a write may have been applied, considering all its attempts. It is [kv.Unknown]
	// if any attempt may have been applied, and empty for a read.
	Outcome kv.Outcome
	// WriteID is the id of the write. Pass it as [Write.WriteID] to retry the write safely. It is zero if the
	// client failed before it had generated one.
	WriteID kv.WriteID
	// Err is the error of the last attempt. It is a [*kv.Error] if a node responded.
	Err error
}

// Error describes the failure on one line.
func (e *Error) Error() string {
	of := " " + e.Key.String()
	if e.Key.Name == "" {
		of = strings.TrimRight(" "+e.Key.Bucket, " ")
	}
	parts := []string{fmt.Sprintf("%s%s: %v", e.Op, of, e.Err)}
	if e.Outcome != "" && kvError(e.Err) == nil {
		parts = append(parts, "outcome "+string(e.Outcome))
	}
	if e.Attempts > 1 {
		parts = append(parts, fmt.Sprintf("after %d attempts, the last at %s", e.Attempts, e.Endpoint))
	}
	if e.Outcome == kv.Unknown && !e.WriteID.IsZero() && CodeOf(e.Err) != kv.CodeWrongKind { // a retry would leave the same collections
		parts = append(parts, "retry it with write id "+e.WriteID.String())
	}
	return strings.Join(parts, "; ")
}

// setOutcome changes the outcome of e, and of the node's error in it.
func (e *Error) setOutcome(outcome kv.Outcome) {
	e.Outcome = outcome
	if nodeErr := kvError(e.Err); nodeErr != nil {
		nodeErr.Outcome = outcome
	}
}

// Unwrap returns Err.
func (e *Error) Unwrap() error { return e.Err }

// IsNotFound reports whether err means that the requested key, item or bucket does not exist.
func IsNotFound(err error) bool { return CodeOf(err) == kv.CodeNotFound }

// CodeOf returns the error code that a node responded with, or "" if err contains no response from a node.
func CodeOf(err error) kv.Code {
	if e := kvError(err); e != nil {
		return e.Code
	}
	return ""
}

// OutcomeOf tells whether the write that failed with err may have been applied. It returns [kv.NotApplied] if
// err does not come from a write that was sent.
func OutcomeOf(err error) kv.Outcome {
	if e, ok := errors.AsType[*Error](err); ok && e.Outcome != "" {
		return e.Outcome
	}
	return kv.NotApplied
}

// ContextOf returns the causal context that a node sent with the error, or "". A not-found error carries the
// context of the missing key, for use in the write that creates it.
func ContextOf(err error) string {
	if e := kvError(err); e != nil {
		return e.Context
	}
	return ""
}

func kvError(err error) *kv.Error {
	e, _ := errors.AsType[*kv.Error](err)
	return e
}

// opDial is the Op of a [net.OpError] for a connection that could not be established.
const opDial = "dial"

// isDialError reports whether err means that no usable connection was established, so that the request was
// never sent.
func isDialError(err error) bool {
	if _, ok := errors.AsType[unsentError](err); ok {
		return true
	}
	op, ok := errors.AsType[*net.OpError](err)
	return ok && op.Op == opDial
}

// attemptOutcome tells from the status and error of one failed attempt at a write whether the write may have
// been applied.
func attemptOutcome(status int, err error) kv.Outcome {
	e := kvError(err)
	switch {
	case isDialError(err):
		return kv.NotApplied
	case e == nil:
		return kv.Unknown
	case e.Outcome != "":
		return e.Outcome
	case status >= http.StatusInternalServerError:
		return kv.Unknown
	}
	return kv.NotApplied
}

// isRetryable reports whether another attempt may succeed. Writes are as safe to retry as reads, because all
// attempts carry the same write id, by which the cluster recognizes a retry.
func isRetryable(write bool, status int, err error) bool {
	switch {
	case kvError(err) == nil:
		return true
	case status == http.StatusTooManyRequests:
		return true
	case status == http.StatusBadGateway, status == http.StatusServiceUnavailable, status == http.StatusGatewayTimeout:
		return true
	case status >= http.StatusInternalServerError:
		return !write || attemptOutcome(status, err) == kv.Unknown
	}
	return false
}
