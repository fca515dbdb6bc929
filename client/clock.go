package client

import (
	"context"
	"net/http"
	"time"

	"github.com/starling-kv/starling/kv"
)

const (
	writeIDLifetime     = 2 * time.Minute
	secondSampleTimeout = time.Second
)

// assignWriteID gives req a new ID with the cluster's time. It learns that time beforehand, because an ID cannot be replaced once an
// attempt has got no response. It fails if it needs the time from e, and e does not respond.
func (c *Client) assignWriteID(ctx context.Context, e *endpoint, req *request, run *attemptLog) error {
	if c.clock.NeedsSample(e.base.Host) {
		timeout, f := req.timeout, c.startFlight(e, req, run)
		if f != nil && run.attempts+1 < c.cfg.Attempts && c.pool.hasUntried(c.cfg.Now(), run.tried, e) {
			timeout = min(timeout, f.computeRetryDelay())
		}
		if err := c.sampleClock(ctx, e, timeout); err != nil {
			return err
		}
	}
	if other := c.pool.findOtherHealthy(e, c.cfg.Now()); other != nil && c.clock.NeedsSample(other.base.Host) {
		_ = c.sampleClock(ctx, other, secondSampleTimeout) // the write needs only one endpoint
	}
	return setWriteID(req, kv.NewWriteID(c.clock.Now(), c.cfg.Random))
}

// sampleClock requests the time from e. The status of the response does not matter.
func (c *Client) sampleClock(ctx context.Context, e *endpoint, timeout time.Duration) error {
	probe := &request{method: http.MethodGet, path: "/livez", timeout: min(timeout, attemptTimeout(0))}
	if _, err := c.sendWithTimeout(ctx, e, probe); err != nil {
		return c.noteUnreachable(ctx, e, err)
	}
	return nil
}

func setWriteID(r *request, id kv.WriteID) (err error) {
	r.writeID = id
	if r.encodeBody == nil {
		r.header.set(headerWriteID, id.String())
		return nil
	}
	r.body, err = r.encodeBody(id)
	return err
}

// noteRefusedID reports whether err refuses the write ID. Only a first attempt, whose ID the client has generated, casts doubt on the
// clock, because a busy key also refuses retries whose time is right.
func (c *Client) noteRefusedID(id kv.WriteID, isFirstAttempt bool, err error) bool {
	if CodeOf(err) != kv.CodeWriteIDExpired {
		return false
	}
	if isFirstAttempt {
		c.clock.NoteRefusal(id.Issued())
	}
	return true
}
