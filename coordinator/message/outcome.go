package message

import (
	"context"
	"errors"
	"time"

	"github.com/starling-kv/starling/kv"
)

// ErrReadAgain marks errors that another look may mend: what is missing may be on
// its way, or was replaced since.
var ErrReadAgain = errors.New("read again")

// ShortfallCode tells a count that ran out of owners from one that ran out of
// time: at the deadline the calls still under way fail, too.
func ShortfallCode(ctx context.Context) kv.Code {
	if deadline, ok := ctx.Deadline(); ctx.Err() != nil || ok && time.Until(deadline) <= 0 {
		return kv.CodeTimeout
	}
	return kv.CodeQuorumUnreached
}

// Consequence is what the error of a node that was to coordinate a write means for
// the write.
type Consequence uint8

const (
	Final    Consequence = iota // it is the answer: no other node would say otherwise
	Harmless                    // the node did nothing, and another may do better
	Doubtful                    // the write may have been applied, or may be yet
)

func ConsequenceOf(err error) Consequence {
	e, ours := errors.AsType[*kv.Error](err)
	switch {
	case NotRun(err) || ours && e.Outcome == kv.NotApplied && blamesNode(e.Code):
		return Harmless
	case ours:
		return Final
	}
	return Doubtful
}

// blamesNode reports whether a refusal blames the node or what it can reach, not
// the request.
func blamesNode(code kv.Code) bool {
	switch code {
	case kv.CodeOverloaded, kv.CodeDiskFull, kv.CodeNotReady, kv.CodeInternal, kv.CodeWriteIDExpired, kv.CodeQuorumUnreached:
		return true
	default:
		return false
	}
}

// IsRefusal reports whether err is the answer to a request that must not be done.
func IsRefusal(err error) bool {
	e, ours := errors.AsType[*kv.Error](err)
	return ours && e.Outcome == kv.NotApplied && !blamesNode(e.Code)
}

// WithOutcome returns err with another outcome, if it is a [kv.Error].
func WithOutcome(err error, o kv.Outcome) error {
	e, ok := errors.AsType[*kv.Error](err)
	if !ok || e.Outcome == o {
		return err
	}
	changed := *e
	changed.Outcome = o
	return &changed
}

// WithoutOutcome takes the outcome out of an error: only writes have one.
func WithoutOutcome(err error) error { return WithOutcome(err, "") }

// NotStarted is the error of a read without which a write is not begun.
func NotStarted(err error) error {
	if _, ok := errors.AsType[*kv.Error](err); ok {
		return WithOutcome(err, kv.NotApplied)
	}
	return MarkNotRun(err)
}

// NotAssigned is the error of an update that was not given a dot. A [kv.Error] says
// itself what became of the write: another attempt may have been applied.
func NotAssigned(err error) error {
	if _, ok := errors.AsType[*kv.Error](err); ok {
		return err
	}
	return MarkNotRun(err)
}

// MarkInDoubt returns the error of a write of which an attempt may have been applied,
// if doubt is true: its outcome is unknown. So it is where nobody remembers earlier
// attempts under the write id any more.
func MarkInDoubt(err error, doubt bool) error {
	e, ok := errors.AsType[*kv.Error](err)
	if !ok || e.Outcome != kv.NotApplied || !doubt && e.Code != kv.CodeWriteIDExpired {
		return err
	}
	unknown := *e
	unknown.Outcome = kv.Unknown
	if doubt {
		unknown.Message += "; an attempt may have been applied: repeat the write under the same write id, or read the key"
	}
	return &unknown
}

// FinishError makes sure that an error names its write and claims no more than is
// known: an error of unknown origin leaves the outcome unknown. need is how many
// answers the write had to have, zero where that was never known.
func FinishError(err error, p Put, need int) error {
	if _, stale := errors.AsType[*StaleViewError](err); err == nil || stale || errors.Is(err, ErrNotOwner) {
		return err
	}
	e := new(kv.Error)
	if ours, ok := errors.AsType[*kv.Error](err); ok {
		*e = *ours
	} else {
		*e = kv.Error{Code: kv.CodeInternal, Message: err.Error()}
		if errors.Is(err, context.DeadlineExceeded) {
			e.Code, e.Message = kv.CodeTimeout, "the request was not finished in time"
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
	return e
}

// IsStaleView reports whether an owner knows other layouts. The request then starts again, and does not fail.
func IsStaleView(err error) bool {
	_, stale := errors.AsType[*StaleViewError](err)
	return stale
}
