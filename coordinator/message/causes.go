package message

import (
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

// ErrUnconfirmedExpiry matches the refusal of a write that depends on an expiry which too few replicas have confirmed.
var ErrUnconfirmedExpiry = errors.New("the key seems to have expired, but a replica that did not reply may have extended its TTL")

// ErrTooManyRetries matches the refusal of a retry for which a key has no room to keep evidence.
var ErrTooManyRetries = errors.New("too many retried writes to the key await an unreachable replica")

// ErrBusyHome matches the error of a home that is healthy, but cannot serve a request now. The sender does not fail over
// to another replica. It does fail over after other overload errors, which may mean that the home's disk hangs.
var ErrBusyHome = errors.New("the home of the key is busy")

// ErrHomeAtCapacity is the error for a request that a home has refused, because it serves too many others.
var ErrHomeAtCapacity = AttachCause(&kv.Error{
	Code: kv.CodeOverloaded, Outcome: kv.NotApplied, RetryAfter: time.Second,
	Message: ErrBusyHome.Error() + ", and nothing was done: try again, or send fewer requests concurrently",
})

// ErrRivalHomes matches the error of a home that another node has deposed during a request.
var ErrRivalHomes = errors.New("several nodes take themselves for the home of the key")

// causes lists the conditions that nodes must tell apart although they share an error code. On the wire, the text of the
// cause starts the error's message, so these texts must never change.
var causes = []error{ErrUnconfirmedExpiry, ErrTooManyRetries, ErrBusyHome, ErrRivalHomes}

// causedError is a client's error that also matches one of the causes.
type causedError struct {
	err   *kv.Error
	cause error
}

func (e causedError) Error() string { return e.err.Error() }

func (e causedError) Unwrap() error { return e.err }

func (e causedError) Is(target error) bool { return errors.Is(e.cause, target) }

// AttachCause returns e as an error that also matches the cause with which its message starts, if there is one. Call it
// where such an error is created or copied. [DecodeError] calls it for the errors of other nodes.
func AttachCause(e *kv.Error) error {
	for _, cause := range causes {
		if strings.HasPrefix(e.Message, cause.Error()) {
			return causedError{err: e, cause: cause}
		}
	}
	return e
}

// WithCause returns a copy of e that matches cause, here and on the nodes that receive it.
func WithCause(cause error, e *kv.Error) error {
	marked := *e
	marked.Message = cause.Error() + ": " + e.Message
	return causedError{err: &marked, cause: cause}
}

// HasCode reports whether e, or the error of a replica that e lists as failed, has the code. A replica's code travels at
// the start of [kv.Failure.Reason], followed by a colon.
func HasCode(e *kv.Error, code kv.Code) bool {
	return e.Code == code || slices.ContainsFunc(e.Failed, func(f kv.Failure) bool { return parseCause(f) == string(code) })
}

// IsOverload reports whether err suggests that the nodes are too slow for the requests in flight: a refusal by
// a full queue, a timeout, or a quorum that was missed for such a reason.
func IsOverload(err error) bool {
	e, ok := errors.AsType[*kv.Error](err)
	return ok && (e.Code == kv.CodeOverloaded || e.Code == kv.CodeTimeout ||
		(e.Code == kv.CodeQuorumUnreached && slices.ContainsFunc(e.Failed, isSlow)))
}

// IsUnavailable reports whether a failure shows that its node is down, cut off or unable to serve. A node that
// is merely slow is not, and neither is one that has missed a quorum of others.
func IsUnavailable(f kv.Failure) bool {
	return !isSlow(f) && parseCause(f) != string(kv.CodeQuorumUnreached)
}

func isSlow(f kv.Failure) bool {
	return slices.Contains(slowCauses, parseCause(f))
}

var slowCauses = []string{string(kv.CodeOverloaded), string(kv.CodeTimeout), ErrOverloaded.Error(), quorum.ErrNoReply.Error()}

// parseCause returns the start of a failure's reason, which is the code of the error if it has one.
func parseCause(f kv.Failure) string {
	first, _, _ := strings.Cut(f.Reason, ":")
	return first
}
