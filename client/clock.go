package client

import (
	"net/http"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/kv"
)

const (
	writeIDLifetime = 2 * time.Minute
	dateResolution  = time.Second
)

// clockOffset bounds how far a node's clock was ahead of the local one.
type clockOffset struct {
	lowest, highest time.Duration
	measured        time.Time
}

// measureOffset evaluates the Date header. It returns nil if there is none.
func (a response) measureOffset() *clockOffset {
	date, err := http.ParseTime(a.header.Get("Date"))
	if err != nil {
		return nil
	}
	return &clockOffset{lowest: date.Sub(a.received), highest: date.Add(dateResolution).Sub(a.sent), measured: a.received}
}

// writeClock corrects the time in write IDs if the local clock is fast. It does so only after the cluster has refused an ID: a Date
// header may also come from the one node or proxy whose clock is wrong. The correction errs toward the future, because an
// overwrite spares data that is newer than its ID.
type writeClock struct {
	correction atomic.Pointer[clockOffset]
}

func (w *writeClock) correctTime(now time.Time) time.Time {
	o := w.correction.Load()
	if o == nil {
		return now
	}
	// The wall clock and the monotonic clock disagree once the local clock has been set, which voids the correction.
	if step := now.Round(0).Sub(o.measured) - now.Sub(o.measured); step.Abs() > dateResolution {
		return now
	}
	return now.Add(min(0, o.highest))
}

// noteFailure learns from the error of a write with a generated ID. If the outcome is unknown, the cause is a fast clock only if
// that clock is far off.
func (w *writeClock) noteFailure(id kv.WriteID, e *kv.Error, res response) {
	if e == nil || e.Code != kv.CodeWriteIDExpired {
		return
	}
	seen := res.measureOffset()
	if seen == nil {
		return
	}
	switch lead := id.Issued().Sub(res.sent) - seen.highest; {
	case lead > 0 && e.Outcome == kv.NotApplied, lead > writeIDLifetime-2*dateResolution:
		w.correction.Store(seen)
	case lead < -writeIDLifetime:
		w.correction.Store(nil)
	}
}

// refineCorrection narrows the correction with another response, or reduces it if the local clock has become more accurate.
func (w *writeClock) refineCorrection(res response) {
	o := w.correction.Load()
	if o == nil {
		return
	}
	switch seen := res.measureOffset(); {
	case seen == nil:
	case o.highest < seen.lowest:
		w.correction.CompareAndSwap(o, seen)
	case o.lowest <= seen.highest && seen.highest < o.highest:
		seen.lowest = o.lowest
		w.correction.CompareAndSwap(o, seen)
	}
}

func (c *Client) newWriteID() kv.WriteID {
	return kv.NewWriteID(c.clock.correctTime(c.cfg.Now()), c.cfg.Random)
}

// dropRefusedID handles a failed attempt, and reports whether the request may continue under a new write ID. That is so if the
// cluster has refused a generated ID, and it is certain that no attempt was applied.
func (c *Client) dropRefusedID(req request, run *attemptLog, res response) bool {
	if !req.hasOwnID || req.header.Get(headerWriteID) == "" {
		return false
	}
	c.clock.noteFailure(req.writeID, kvError(run.last), res)
	run.needsNewID = CodeOf(run.last) == kv.CodeWriteIDExpired && run.outcome == kv.NotApplied
	return run.needsNewID
}
