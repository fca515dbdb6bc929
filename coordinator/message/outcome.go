package message

import (
	"context"
	"errors"
	"time"

	"github.com/starling-kv/starling/kv"
)

// ErrReadAgain marks an error that repeating the read may fix, because the missing data may be in flight or
// may have been replaced.
var ErrReadAgain = errors.New("read again")

// ShortfallCode returns the error code for a missed quorum: a timeout if ctx has ended, since all outstanding calls
// fail then.
func ShortfallCode(ctx context.Context) kv.Code {
	if deadline, ok := ctx.Deadline(); ctx.Err() != nil || ok && time.Until(deadline) <= 0 {
		return kv.CodeTimeout
	}
	return kv.CodeQuorumUnreached
}

// Consequence classifies a failed attempt at a write, to decide whether another node should try.
type Consequence uint8

// The possible consequences of a failed attempt.
const (
	Final    Consequence = iota // every other node would return the same error
	Harmless                    // the node did nothing, so the write can be retried on another node
	InDoubt                     // the write may have been applied, or may still be applied later
)

// ConsequenceOf classifies the error of a node that was asked to coordinate a write.
func ConsequenceOf(err error) Consequence {
	e, isKV := errors.AsType[*kv.Error](err)
	switch {
	case NotRun(err) || isKV && e.Outcome == kv.NotApplied && blamesNode(e.Code):
		return Harmless
	case isKV:
		return Final
	}
	return InDoubt
}

// blamesNode reports whether an error code describes a problem of the node or its connectivity, rather than a
// problem of the request.
func blamesNode(code kv.Code) bool {
	switch code {
	case kv.CodeOverloaded, kv.CodeDiskFull, kv.CodeNotReady, kv.CodeInternal, kv.CodeWriteIDExpired, kv.CodeQuorumUnreached:
		return true
	default:
		return false
	}
}

// IsRefusal reports whether err rejects the request itself, so that nothing was applied and no other node would accept
// it.
func IsRefusal(err error) bool {
	e, isKV := errors.AsType[*kv.Error](err)
	return isKV && e.Outcome == kv.NotApplied && !blamesNode(e.Code)
}

// LacksSpace reports whether err says that a write was not applied because of a full disk or a bucket's quota.
func LacksSpace(err error) bool {
	e, isKV := errors.AsType[*kv.Error](err)
	return isKV && e.Outcome == kv.NotApplied && (e.Code == kv.CodeDiskFull || e.Code == kv.CodeOverQuota)
}

// WithOutcome returns a copy of err whose outcome (whether the write was applied) is o. It returns err itself
// if err is not a [kv.Error].
func WithOutcome(err error, o kv.Outcome) error {
	e, ok := errors.AsType[*kv.Error](err)
	if !ok || e.Outcome == o {
		return err
	}
	changed := *e
	changed.Outcome, changed.Final = o, false
	return AttachCause(&changed)
}

// WithoutOutcome clears the field of an error that says whether a write was applied. It is for the errors of
// reads, which have no such outcome.
func WithoutOutcome(err error) error { return WithOutcome(err, "") }

// NotStarted marks err as an error that occurred before the write began, such as that of a preceding read.
func NotStarted(err error) error {
	if _, ok := errors.AsType[*kv.Error](err); ok {
		return WithOutcome(err, kv.NotApplied)
	}
	return MarkNotRun(err)
}

// NotAssigned marks err as "not applied", for a write that failed before the local store accepted it.
//
// A [kv.Error] is returned unchanged, because it already states an outcome. That outcome may rightly be
// "unknown", if another attempt at the same write may have succeeded.
func NotAssigned(err error) error {
	if _, ok := errors.AsType[*kv.Error](err); ok {
		return err
	}
	return MarkNotRun(err)
}

// MarkInDoubt changes the outcome of err from not_applied to unknown if an earlier attempt of the write may
// have been applied. There are two such cases:
//
//   - The caller sets doubt.
//   - err reports an expired write ID. The replicas no longer remember the attempts that used that ID.
func MarkInDoubt(err error, doubt bool) error {
	e, ok := errors.AsType[*kv.Error](err)
	if !ok || e.Outcome != kv.NotApplied || !doubt && e.Code != kv.CodeWriteIDExpired {
		return err
	}
	unknown := *e
	unknown.Outcome = kv.Unknown
	if doubt {
		unknown.Message += "; an attempt may have been applied: retry the write with the same write id, or read the key"
	}
	return AttachCause(&unknown)
}

// FinishError completes the error of a write for the client. It adds the write id, n and w, and marks an
// unexpected error as one after which the write may have been applied. need is the number of replies that the
// write required, or zero if that is not known.
func FinishError(err error, p Put, need int) error {
	if _, stale := errors.AsType[*StaleViewError](err); err == nil || stale || errors.Is(err, ErrNotOwner) {
		return err
	}
	e := new(kv.Error)
	if isKV, ok := errors.AsType[*kv.Error](err); ok {
		*e = *isKV
	} else {
		*e = kv.Error{Code: kv.CodeInternal, Message: err.Error()}
		if errors.Is(err, context.DeadlineExceeded) {
			e.Code, e.Message = kv.CodeTimeout, "the request timed out"
		}
		if NotRun(err) {
			e.Outcome = kv.NotApplied
		}
	}
	if e.Outcome == "" {
		e.Outcome = kv.Unknown
	}
	if e.N == 0 {
		e.N, e.W = p.N, need
	}
	if !p.WriteID.IsZero() {
		e.WriteID = p.WriteID.String()
	}
	return AttachCause(e)
}

// IsStaleView reports whether a replica has refused a request because its cluster view differs from the
// sender's.
func IsStaleView(err error) bool {
	_, stale := errors.AsType[*StaleViewError](err)
	return stale
}
