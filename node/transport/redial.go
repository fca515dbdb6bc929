package transport

import (
	"errors"
	"fmt"
	"syscall"
	"time"
)

const (
	// refusalMemory is how long Reachable reuses the result of a refused connection instead of dialing again.
	refusalMemory = 100 * time.Millisecond
	// maxRefusedBackoff caps the redial delay while the peer's host responds. Such attempts are cheap, and
	// the node is likely to be back soon.
	maxRefusedBackoff = 500 * time.Millisecond
)

// backoff decides when a node may be dialed again. It is used by value, and the zero value allows an attempt.
type backoff struct {
	failures int // number of consecutive failed attempts
	err      error
	addr     string // address of the last failed attempt
	failed   time.Time
	wait     time.Duration // delay between the last failure and the next attempt
}

// afterFailure returns the state after a failed attempt to dial addr. The delay doubles with each failure,
// from minWait up to maxWait. jitter, in [0, 1), picks a point in the upper half of the delay, so that nodes
// do not redial in lockstep.
func (r backoff) afterFailure(now time.Time, addr string, err error, jitter float64, minWait, maxWait time.Duration) backoff {
	if peerResponded(err) {
		maxWait = min(maxWait, maxRefusedBackoff)
	}
	wait := minWait
	for i := 0; i < r.failures && wait < maxWait; i++ {
		wait *= 2
	}
	wait = min(wait, maxWait)
	wait = wait/2 + time.Duration(jitter*float64(wait/2))
	return backoff{failures: r.failures + 1, err: err, addr: addr, failed: now, wait: wait}
}

// checkDelay returns the last error while the backoff delay for addr is running, and nil if a new attempt is
// allowed.
func (r backoff) checkDelay(now time.Time, addr string) error {
	if r.err == nil || r.addr != addr || now.Sub(r.failed) >= r.wait {
		return nil
	}
	return r.err
}

// checkRefused replaces checkDelay for callers that need a current answer. It returns the last error only if
// addr refused a connection within refusalMemory.
func (r backoff) checkRefused(now time.Time, addr string) error {
	if !errors.Is(r.err, ErrRefused) || r.addr != addr || now.Sub(r.failed) >= refusalMemory {
		return nil
	}
	return r.err
}

// checkSilent returns the last error if the host at addr did not respond at all. In that case the next
// attempt will probably also take until its timeout.
func (r backoff) checkSilent(addr string) error {
	if r.err == nil || r.addr != addr || peerResponded(r.err) {
		return nil
	}
	return r.err
}

// backoffAfterSilence returns the state after a link to addr has ended because the peer stopped responding.
// It allows a new attempt immediately.
func backoffAfterSilence(now time.Time, addr string, cause error) backoff {
	return backoff{err: fmt.Errorf("%w: %w", ErrUnreachable, cause), addr: addr, failed: now}
}

// peerResponded reports whether a connection attempt was actively rejected, as opposed to getting no
// response.
func peerResponded(err error) bool {
	if refused, ok := errors.AsType[*HandshakeError](err); ok {
		return refused.Reason != ReasonTimeout
	}
	return errors.Is(err, ErrRefused) || errors.Is(err, syscall.ECONNRESET)
}
