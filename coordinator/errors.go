package coordinator

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
	"github.com/starling-kv/starling/vclock"
)

// This file says what errors mean: first those between nodes, then what a client
// is told of the outcome of its write.

// notRunError marks errors after which the asked node has certainly done nothing.
type notRunError struct{ error }

func (e notRunError) Unwrap() error { return e.error }

// MarkNotRun wraps err so that [NotRun] holds for it.
func MarkNotRun(err error) error { return notRunError{err} }

// NotRun reports whether err promises that the asked node did nothing.
func NotRun(err error) bool {
	_, ok := errors.AsType[notRunError](err)
	return ok
}

// ErrNotOwner is the refusal of a node that was sent a record it does not own.
var ErrNotOwner = errors.New("the node does not own the key")

// ErrOutdated is matched by the error of a call that the other node's release does not
// know.
var ErrOutdated = errors.New("the node runs a release that does not know this")

// ErrOverloaded is matched by the error of a call that did not run because too many calls to the node are under way.
var ErrOverloaded = errors.New("the node is overloaded")

// StaleViewError is the refusal of a replica whose view differs from the request's:
// nothing was done. View is the replica's.
type StaleViewError struct{ View ring.View }

// Error says that the views differ.
func (e *StaleViewError) Error() string { return "the replica knows another set of layouts" }

// MissingBlobsError is the refusal of a replica, or of the local record, to hold a
// sibling whose external value it was not given: nothing was done.
type MissingBlobsError struct{ Dots []vclock.Dot }

// Error says how many values are missing.
func (e *MissingBlobsError) Error() string {
	return fmt.Sprintf("%d values were not sent along", len(e.Dots))
}

// StaleReapError is the refusal of a replica that knows a higher reap number of
// the key's partition than the one under which the record was read: nothing was
// done. The record may hold what was reaped since; it must be read again, by
// somebody who has learnt Number before.
type StaleReapError struct{ Number uint64 }

// Error names the number that the replica knows.
func (e *StaleReapError) Error() string {
	return fmt.Sprintf("the record was read before reap round %d", e.Number)
}

// StaleHomeError is the refusal of a replica that has heard of a later home of the key's
// partition: nothing was done.
type StaleHomeError struct{ Number uint64 }

// Error says so.
func (e *StaleHomeError) Error() string { return "another node has become the home of the key" }

// NewerView returns the refusal of a node that knows layouts which the plan lacks,
// nil for any other error: the request must learn them and begin again.
func NewerView(p Plan, err error) *StaleViewError {
	if stale, ok := errors.AsType[*StaleViewError](err); ok && !p.View.Contains(stale.View) {
		return stale
	}
	return nil
}

// FullFence returns the fence for a second call to a node that lacks some of the
// plan's view: it carries all of the view, so that nobody waits for a node that is
// behind or cannot learn. It returns false where err is no reason for another call.
func FullFence(p Plan, err error) (Fence, bool) {
	stale, ok := errors.AsType[*StaleViewError](err)
	if !ok || !p.View.Contains(stale.View) {
		return Fence{}, false
	}
	return Fence{Digest: p.View.Digest(), Full: p.View.Append(nil)}, true
}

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
