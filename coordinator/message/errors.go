package message

import (
	"cmp"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
	"github.com/starling-kv/starling/vclock"
)

// notRunError marks an error after which the called node has certainly done nothing.
type notRunError struct{ error }

func (e notRunError) Unwrap() error { return e.error }

// MarkNotRun wraps err so that [NotRun] returns true for it.
func MarkNotRun(err error) error { return notRunError{err} }

// NotRun reports whether err guarantees that the called node did not execute the request.
func NotRun(err error) bool {
	_, ok := errors.AsType[notRunError](err)
	return ok
}

// ErrNotOwner is returned by a node that was sent a key of which it is not a replica.
var ErrNotOwner = errors.New("the node is not a replica of the key")

// ErrOutdated matches the error of a call that the other node's release does not support.
var ErrOutdated = errors.New("the node runs an older release that does not support this request")

// ErrOverloaded matches the error of a call that did not run because too many calls to the node are in
// flight.
var ErrOverloaded = errors.New("the node is overloaded")

// StaleViewError is returned by a replica whose view of the cluster differs from the view in the request. The
// request was not executed. View is the replica's view.
type StaleViewError struct{ View ring.View }

// Error implements the error interface.
func (e *StaleViewError) Error() string { return "the replica has a different view of the cluster" }

// MissingBlobsError is returned by a replica, remote or local, that would have to store a sibling without its
// external value (a large value that is kept outside the record). Nothing was stored.
type MissingBlobsError struct{ Dots []vclock.Dot }

// Error implements the error interface.
func (e *MissingBlobsError) Error() string {
	return fmt.Sprintf("the request lacks %d external values", len(e.Dots))
}

// StaleReapError is returned by a replica that has garbage-collected tombstones since the sender read the
// record. Nothing was stored, because the record could bring back deleted data. Number identifies that
// collection. The sender must catch up with it, and then read the record again.
type StaleReapError struct{ Number uint64 }

// Error implements the error interface.
func (e *StaleReapError) Error() string {
	return fmt.Sprintf("the record was read before garbage collection round %d", e.Number)
}

// StaleHomeError refuses a request from a deposed leader in a linearizable bucket. The replica knows of a
// newer leader, whose term number is Epoch. The request was not executed.
type StaleHomeError struct{ Epoch uint64 }

// Error implements the error interface.
func (e *StaleHomeError) Error() string { return "another node has become the home of the key" }

// SiblingError is a replica's reply to a set-if-absent write or an overwrite when the replica also holds a concurrent
// writer's value. It reports a conflict, not a failure: the replica has stored the write.
type SiblingError struct {
	Oldest bool // this write has the earliest timestamp; among concurrent set-if-absent writes, the first wins
}

// BadRequest returns the error for an invalid request.
func BadRequest(format string, args ...any) *kv.Error {
	return &kv.Error{Code: kv.CodeBadRequest, Outcome: kv.NotApplied, Message: fmt.Sprintf(format, args...)}
}

// The first byte of an encoded error identifies its type.
const (
	errorStale    = 1 // payload: the replica's cluster view
	errorNotOwner = 2
	errorClient   = 3 // payload: the retry delay in ms, and a kv.Error as JSON
	errorOther    = 4 // payload: the error text
	errorBlobs    = 5 // payload: the dots (versions) of the large values that the replica lacks
	errorReap     = 6 // payload: the replica's current round of tombstone garbage collection
	errorSibling  = 7 // payload: SiblingError.Oldest
	errorHome     = 8 // payload: the epoch (term number) of the key's newer leader
)

// AppendError appends the encoding of an error in a reply.
func AppendError(dst []byte, err error) []byte {
	var stale *StaleViewError
	var client *kv.Error
	var missing *MissingBlobsError
	var reap *StaleReapError
	var sibling *SiblingError
	var home *StaleHomeError
	switch {
	case errors.As(err, &home):
		return binary.AppendUvarint(append(dst, errorHome), home.Epoch)
	case errors.As(err, &reap):
		return binary.AppendUvarint(append(dst, errorReap), reap.Number)
	case errors.As(err, &missing):
		dst = append(dst, errorBlobs)
		for _, d := range missing.Dots {
			dst = vclock.AppendDot(dst, d)
		}
		return dst
	case errors.As(err, &stale):
		return stale.View.Append(append(dst, errorStale))
	case errors.Is(err, ErrNotOwner):
		return append(dst, errorNotOwner)
	case errors.As(err, &sibling):
		return wire.AppendBool(append(dst, errorSibling), sibling.Oldest)
	case errors.As(err, &client):
		text, jsonErr := json.Marshal(client)
		if jsonErr == nil {
			dst = binary.AppendUvarint(append(dst, errorClient), uint64(max(0, client.RetryAfter.Milliseconds())))
			return append(dst, text...)
		}
	}
	return append(append(dst, errorOther), err.Error()...)
}

// DecodeError reads what [AppendError] writes. If the type of the error guarantees that the request was not
// executed, [NotRun] returns true for the result.
func DecodeError(b []byte) error {
	rd := wire.NewReader(b)
	switch kind := rd.Byte(); kind {
	case errorStale:
		v, err := ring.DecodeView(rd.Rest())
		if err != nil {
			return fmt.Errorf("decode the replica's view: %w", err)
		}
		return MarkNotRun(&StaleViewError{View: v})
	case errorNotOwner:
		return MarkNotRun(ErrNotOwner)
	case errorSibling:
		return &SiblingError{Oldest: rd.Bool()}
	case errorHome:
		home := &StaleHomeError{Epoch: rd.Uvarint()}
		if err := rd.Close(); err != nil {
			return fmt.Errorf("decode the epoch of a later home: %w", err)
		}
		return MarkNotRun(home)
	case errorReap:
		reap := &StaleReapError{Number: rd.Uvarint()}
		if err := rd.Close(); err != nil {
			return fmt.Errorf("decode the replica's reap number: %w", err)
		}
		return MarkNotRun(reap)
	case errorBlobs:
		missing := new(MissingBlobsError)
		for rd.Len() > 0 && len(missing.Dots) < maxBlobs {
			missing.Dots = append(missing.Dots, vclock.ReadDot(rd))
		}
		if err := rd.Close(); err != nil {
			return fmt.Errorf("decode the list of missing values: %w", err)
		}
		return MarkNotRun(missing)
	case errorClient:
		return decodeClientError(rd)
	default:
		return errors.New(string(rd.Rest()))
	}
}

func decodeClientError(rd *wire.Reader) error {
	pause := rd.Uvarint()
	e := new(kv.Error)
	if err := cmp.Or(rd.Err(), json.Unmarshal(rd.Rest(), e)); err != nil {
		return fmt.Errorf("decode the error of a peer: %w", err)
	}
	e.RetryAfter = time.Duration(min(pause, uint64(MaxTimeout/time.Millisecond))) * time.Millisecond
	return AttachCause(e)
}

// Error implements the error interface.
func (e *SiblingError) Error() string { return "the value has a concurrent sibling" }
