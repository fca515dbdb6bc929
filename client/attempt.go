package client

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"

	"github.com/starling-kv/starling/kv"
)

// The delay between attempts doubles from firstWait up to maxWait, and jitter shortens each delay by up to
// half. The delay that a node requests with Retry-After is capped at maxRetryAfter.
const (
	firstWait     = 50 * time.Millisecond
	maxWait       = 2 * time.Second
	maxRetryAfter = 30 * time.Second
)

// maxResponseBytes limits the size of a response body. It is far above the encoded size of the largest
// object.
const maxAnswer = 64 << 20

// request is a request that may be sent several times.
type request struct {
	op       string
	method   string
	key      kv.Key
	kind     string // data type in the URL path, such as "set"; empty for the key's value
	path     string // URL path of a request that does not address a key
	query    url.Values
	header   http.Header
	body     []byte
	deadline time.Duration // time limit for one attempt
	write    kv.WriteID    // zero if the request is a read
	counted  bool          // whether to send the attempt number in a header
}

func (r request) validate() error {
	if r.path != "" {
		return nil
	}
	return errors.Join(r.key.Validate(), validHeader(r.header))
}

// targetURL returns the URL of the request at the endpoint base.
func (r request) target(base *url.URL) *url.URL {
	query := strings.ReplaceAll(r.query.Encode(), "+", "%20") // nodes read a plus sign literally, not as a space
	if r.path == "" {
		return target(base, cmp.Or(r.kind, "kv"), r.key, query)
	}
	u := *base
	u.Path, u.RawQuery = r.path, query
	return &u
}

func (r request) isWrite() bool { return !r.write.IsZero() }

// attemptLog records the failed attempts of one request.
type course struct {
	attempts int
	tried    map[*endpoint]int
	outcome  kv.Outcome
	last     error
	at       string // the endpoint of the last attempt
}

// do sends req until an attempt succeeds, an error is not retryable, the attempts are used up, or ctx is
// done.
func (c *Client) do(ctx context.Context, req request) (answer, error) {
	run := course{tried: map[*endpoint]int{}}
	if err := req.validate(); err != nil {
		return answer{}, run.failure(req, err)
	}
	for {
		e, wait := c.pool.pick(c.cfg.Now(), run.tried)
		if err := c.sleep(ctx, max(wait, c.backoff(run))); err != nil {
			return answer{}, run.failure(req, run.abandoned(err))
		}
		if req.counted {
			req.header.Set(headerAttempt, strconv.Itoa(run.attempts+1))
		}
		ans, err := c.attempt(ctx, e, req)
		if err == nil {
			return ans, nil
		}
		run.note(req, e, ans.status, err)
		if ctx.Err() != nil || run.attempts >= c.cfg.Attempts || !repeatable(req.isWrite(), ans.status, err) {
			if ans, err = c.explain(ctx, e, req, err); err != nil {
				return answer{}, run.failure(req, err)
			}
			return ans, nil
		}
		c.cfg.OnRetry(err)
	}
}

// explainHeadFailure repeats a failed HEAD as a GET at e, because a HEAD response has no body that could
// explain the error. If the GET succeeds, its response also serves for the HEAD. For other requests it
// returns the error failed unchanged.
func (c *Client) explain(ctx context.Context, e *endpoint, req request, failed error) (answer, error) {
	answered := kvError(failed)
	if req.method != http.MethodHead || answered == nil {
		return answer{}, failed
	}
	if answered.Code == kv.CodeNotFound {
		answered.Message = "the key has no value"
		return answer{}, failed
	}
	req.method = http.MethodGet
	ans, err := c.attempt(ctx, e, req)
	if err != nil && kvError(err) == nil {
		err = failed
	}
	return ans, err
}

// tryEndpoint sends req to e once, and updates the health of e from the result.
func (c *Client) attempt(ctx context.Context, e *endpoint, req request) (answer, error) {
	ans, err := c.exchange(ctx, e, req)
	if err != nil {
		if ctx.Err() == nil && c.pool.failed(e, c.cfg.Now()) {
			c.lost()
		}
		return answer{}, fmt.Errorf("%s: %w", e.base.Host, err)
	}
	failure := ans.failure()
	if failure == nil {
		c.pool.answered(e, c.cfg.Now(), 0)
		return ans, nil
	}
	peace := min(failure.RetryAfter, maxRetryAfter)
	switch {
	case req.op == opList: // a node that cannot list its keys yet still serves all other requests
		c.pool.answered(e, c.cfg.Now(), 0)
	case failure.Code != kv.CodeNotReady:
		c.pool.answered(e, c.cfg.Now(), peace)
	case c.pool.turnedAway(e, c.cfg.Now(), peace): // the node is shutting down, has left the cluster, or has not joined one
		c.lost()
	}
	return ans, failure
}

// sendWithTimeout sends req to e and reads the whole response, within the time limit for one attempt.
func (c *Client) exchange(ctx context.Context, e *endpoint, req request) (answer, error) {
	late := fmt.Errorf("no answer within %s: %w", req.deadline, context.DeadlineExceeded)
	limited, cancel := context.WithTimeoutCause(e.context(ctx), req.deadline, late)
	defer cancel()
	ans, err := c.roundTrip(limited, req.target(e.base), req)
	if wrapped, ok := errors.AsType[*url.Error](err); ok { // unwrap it, because its text repeats the method and the URL
		err = wrapped.Err
	}
	if err != nil && limited.Err() != nil {
		err = context.Cause(limited)
		if ctx.Err() == nil { // the attempt timed out, and idle connections may lead to the same dead machine
			c.http.CloseIdleConnections()
		}
	}
	return ans, err
}

func (c *Client) roundTrip(ctx context.Context, u *url.URL, req request) (answer, error) {
	hr, err := http.NewRequestWithContext(ctx, req.method, u.Scheme+"://"+u.Host, bytes.NewReader(req.body))
	if err != nil {
		return answer{}, err
	}
	hr.URL, hr.Header = u, req.header.Clone()
	if hr.Header == nil {
		hr.Header = http.Header{}
	}
	resp, err := c.token.Do(c.http.Do, hr)
	if err != nil {
		return answer{}, err
	}
	defer resp.Body.Close() //nolint:errcheck // the body is fully read or abandoned
	body, err := io.ReadAll(io.LimitReader(resp.Body, maxAnswer+1))
	if err == nil && len(body) > maxAnswer {
		err = fmt.Errorf("the answer is longer than %d bytes", maxAnswer)
	}
	return answer{status: resp.StatusCode, header: resp.Header, length: resp.ContentLength, body: body}, err
}

// backoffDelay returns the delay before the next attempt. There is none before the first attempt, and none
// after a failed dial if a healthy endpoint is still untried.
func (c *Client) backoff(run course) time.Duration {
	if run.attempts == 0 || unsent(run.last) && c.pool.untried(c.cfg.Now(), run.tried) {
		return 0
	}
	return c.jitter(min(maxWait, firstWait<<min(run.attempts-1, 10)))
}

// addJitter shortens wait by a random amount of up to half.
func (c *Client) jitter(wait time.Duration) time.Duration {
	return wait - time.Duration(c.cfg.Random()%uint64(wait/2))
}

// sleep waits for the given duration or until ctx is done. It returns an error immediately if the deadline of
// ctx would pass first.
func (c *Client) sleep(ctx context.Context, wait time.Duration) error {
	if deadline, ok := ctx.Deadline(); ok && wait > 0 && deadline.Sub(c.cfg.Now()) < wait {
		return context.DeadlineExceeded
	}
	if wait <= 0 {
		return ctx.Err()
	}
	timer := time.NewTimer(wait)
	defer timer.Stop()
	select {
	case <-timer.C:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// recordFailure records a failed attempt. Once any attempt at a write may have been applied, the outcome
// stays unknown, whatever later attempts report.
func (r *course) note(req request, e *endpoint, status int, err error) {
	r.attempts++
	r.tried[e]++
	r.last, r.at = err, e.base.String()
	if !req.isWrite() {
		return
	}
	if r.outcome != kv.Unknown {
		r.outcome = attemptOutcome(status, err)
	}
	if answered := kvError(err); answered != nil {
		answered.Outcome = r.outcome
	}
}

// abortError returns the error for a request that cannot be retried because of the context error err.
func (r *course) abandoned(err error) error {
	if r.last == nil {
		return err
	}
	return fmt.Errorf("%w; no time for another attempt: %w", r.last, err)
}

func (r *course) failure(req request, err error) error {
	if req.isWrite() && r.outcome == "" {
		r.outcome = kv.NotApplied
	}
	return &Error{
		Op: req.op, Key: req.key, Attempts: r.attempts, Endpoint: r.at,
		Outcome: r.outcome, WriteID: req.write, Err: err,
	}
}
