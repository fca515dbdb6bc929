package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"slices"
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

// apiPrefix starts the path of every request.
const apiPrefix = "/v1"

// request is a request that may be sent several times.
type request struct {
	op          string
	method      string
	key         kv.Key
	kind        string // data type in the URL path, such as "set"; empty for the key's value
	path        string // URL path after apiPrefix, for a request that does not address a key
	rawPath     string // the encoded form of path, if it is not the default one
	query       url.Values
	header      header
	body        []byte
	timeout     time.Duration // time limit for one attempt
	writeID     kv.WriteID    // identifies a write across its retries; zero in a read, and until it is generated
	sendAttempt bool          // whether to send the attempt number in a header
	hasOwnID    bool          // whether the client generates writeID
	hasFallback bool          // whether the caller has another way if the condition fails or too few replicas reply
	feature     *feature      // set if nodes of release 0.8 refuse the request
	timer       *time.Timer   // ends the current attempt
	flight      *flight       // the current attempt, if the rules for silent nodes apply to it
	backup      *backup       // set if other attempts may start beside the current one
	retries     *retryLog     // set in the attempts that start before the result of a first attempt has been reported
	call        *Call         // set for a request of [Client.Call]

	// encodeBody is set if the write ID goes into the body instead of a header.
	encodeBody func(kv.WriteID) ([]byte, error)
}

func (r *request) validate() error {
	switch {
	case r.call != nil:
		if !strings.HasPrefix(r.path, "/") {
			return errors.New("the path must begin with a slash, as in /buckets")
		}
	case r.path == "":
		return errors.Join(r.key.Validate(), r.header.validate())
	case strings.HasPrefix(r.path, "/kv/"), strings.HasPrefix(r.path, "/buckets/"):
		return kv.Key{Bucket: r.key.Bucket, Name: "-"}.Validate() // only the bucket name matters here
	}
	return nil
}

// targetURL returns the URL of the request at the endpoint base.
func (r *request) targetURL(base *url.URL) *url.URL {
	query := r.query.Encode()
	if r.path == "" {
		return keyURL(base, cmp.Or(r.kind, kindValue), r.key, query)
	}
	u := *base
	u.Path, u.RawQuery = base.Path+apiPrefix+r.path, query
	if r.rawPath != "" {
		u.RawPath = base.EscapedPath() + apiPrefix + r.rawPath
	}
	return &u
}

// clone returns a copy of r for attempts that run beside the current one.
func (r *request) clone() *request {
	c := *r
	c.header, c.backup = slices.Clone(r.header), nil
	return &c
}

func (r *request) isWrite() bool { return r.hasOwnID || !r.writeID.IsZero() }

// hasOutcome reports whether the request changes keys. A delete by prefix does that without a write ID.
func (r *request) hasOutcome() bool { return r.isWrite() || r.op == opDeletePrefix }

// isFirstAttempt reports whether the current attempt tells the node that it repeats nothing.
func (r *request) isFirstAttempt() bool { return r.header.get(headerAttempt) == "1" }

// attemptLog records the failed attempts of one request.
type attemptLog struct {
	attempts int
	sent     int // the attempts that may have reached a node
	tried    visits
	outcome  kv.Outcome // of the attempts that have ended
	last     error
	endpoint string // the endpoint of the last attempt

	needsNewID    bool // whether the next attempt generates a write ID
	isOverlapping bool // whether an earlier attempt at the write is still open
	isFinal       bool // whether a node has refused all attempts: see [kv.Error.Final]
}

// sumOutcome returns the outcome of all attempts so far.
func (r *attemptLog) sumOutcome() kv.Outcome {
	switch {
	case r.isFinal:
		return kv.NotApplied
	case r.isOverlapping:
		return kv.Unknown
	}
	return r.outcome
}

// allowsFallback reports whether the caller should take its other way now, which more attempts would only delay.
func (r *attemptLog) allowsFallback(req *request) bool {
	return req.hasFallback && isShortfall(r.last) && r.sumOutcome() == kv.NotApplied
}

func (r *attemptLog) clone() attemptLog {
	c := *r
	c.tried = maps.Clone(r.tried)
	return c
}

// do sends req until an attempt succeeds, an error is not retryable, the attempts are used up, or ctx is
// done.
func (c *Client) do(ctx context.Context, req request) (response, error) {
	run := attemptLog{needsNewID: req.hasOwnID}
	if err := req.validate(); err != nil {
		return response{}, run.toError(&req, err)
	}
	req.pinSessionToken(ctx)
	return c.makeAttempts(ctx, &req, &run)
}

// makeAttempts makes the attempts at req that follow those in run.
func (c *Client) makeAttempts(ctx context.Context, req *request, run *attemptLog) (response, error) {
	for {
		now := c.cfg.Now()
		c.probeSilentEndpoints(now)
		e, wait := c.pool.pick(now, run.tried)
		if err := c.sleep(ctx, max(wait, c.backoffDelay(run))); err != nil {
			return response{}, run.toError(req, run.abortError(err))
		}
		r, isFinal := c.makeAttempt(ctx, e, req, run)
		res, err := r.res, r.err
		if isFinal {
			return res, err
		}
		if err == nil {
			res.inDoubt, res.writeID = res.inDoubt || run.sumOutcome() == kv.Unknown, req.writeID
			res.isFirstAttempt = req.isFirstAttempt()
			return res, nil
		}
		run.recordFailure(req, e, res.status, err, c.cfg.Now())
		if req.sendAttempt && c.noteRefusedID(req.writeID, req.isFirstAttempt(), err) && run.sumOutcome() == kv.NotApplied {
			run.needsNewID = true
		}
		mayRetry := run.needsNewID || (isRetryable(req.isWrite(), res.status, err) && !run.allowsFallback(req))
		if ctx.Err() != nil || run.attempts >= c.cfg.Attempts || !mayRetry {
			if res, err = c.explainHeadFailure(ctx, e, *req, err); err != nil {
				return response{status: r.res.status}, run.toError(req, err)
			}
			return res, nil
		}
		c.cfg.OnRetry(err)
	}
}

// makeAttempt sets the parts of a request that depend on its earlier attempts, and sends it with [Client.tryWithBackup].
func (c *Client) makeAttempt(ctx context.Context, e *endpoint, req *request, run *attemptLog) (r result, isFinal bool) {
	if req.call != nil {
		return c.attemptCall(ctx, e, *req), false
	}
	if run.needsNewID { // a backup must find the ID, or the two would write under different ones
		if err := c.assignWriteID(ctx, e, req, run); err != nil {
			return result{err: unsentError{err}}, false
		}
		run.needsNewID, run.sent = false, 0
	}
	if req.sendAttempt {
		req.header.set(headerAttempt, strconv.Itoa(run.sent+1))
	}
	attempt := *req
	attempt.flight = c.startFlight(e, req, run)
	if run.attempts > 0 {
		attempt.timeout += req.estimateUploadTime()
	}
	return c.tryWithBackup(ctx, e, &attempt, run)
}

// explainHeadFailure repeats a failed HEAD as a GET at e, because a HEAD response has no body that could
// explain the error. If the GET succeeds, its response also serves for the HEAD. For other requests it
// returns the given error unchanged.
func (c *Client) explainHeadFailure(ctx context.Context, e *endpoint, req request, failed error) (response, error) {
	nodeErr := kvError(failed)
	if req.method != http.MethodHead || nodeErr == nil {
		return response{}, failed
	}
	if nodeErr.Code == kv.CodeNotFound {
		nodeErr.Message = "the key has no value"
		return response{}, failed
	}
	req.method = http.MethodGet
	res, err := c.tryEndpoint(ctx, e, &req)
	if err != nil && kvError(err) == nil {
		err = failed
	}
	return res, err
}

// tryEndpoint sends req to e once, and records the attempt in req.retries if that is set.
func (c *Client) tryEndpoint(ctx context.Context, e *endpoint, req *request) (response, error) {
	if req.retries == nil {
		return c.sendAndUpdateHealth(ctx, e, req)
	}
	return req.retries.track(req, func() (response, error) { return c.sendAndUpdateHealth(ctx, e, req) })
}

// sendAndUpdateHealth sends req to e once, and updates the health of e from the result.
func (c *Client) sendAndUpdateHealth(ctx context.Context, e *endpoint, req *request) (response, error) {
	res, err := c.sendIfPathIsKept(ctx, e, req)
	if err != nil {
		return response{status: res.status}, c.noteUnreachable(req.backup.findContext(ctx), e, err)
	}
	now := c.cfg.Now()
	req.flight.noteResponse(res.status, now)
	failure := cmp.Or(res.refusal, res.checkOrigin(req), res.toError())
	if failure == nil {
		c.pool.markResponded(e, now, 0)
		return res, nil
	}
	req.feature.explainRefusal(failure)
	switch {
	// After a failed key listing, or an error about one key or index, the node can still serve other requests.
	case req.op == opList, req.feature == featureIndexes, failure.Code != kv.CodeOverloaded && failure.Code != kv.CodeNotReady:
		c.pool.markResponded(e, now, 0)
	case failure.Code == kv.CodeOverloaded:
		c.pool.markResponded(e, now, failure.RetryAfter)
	case c.pool.markNotReady(e, now, failure.RetryAfter): // the node has just stopped serving requests, so look for a replacement
		c.onEndpointDown()
	}
	return res, failure
}

// noteUnreachable records that e has not responded, and adds its address to err.
func (c *Client) noteUnreachable(ctx context.Context, e *endpoint, err error) error {
	if ctx.Err() == nil && c.pool.markFailed(e, c.cfg.Now()) {
		c.onEndpointDown()
	}
	return e.annotate(err)
}

// backoffDelay returns the delay before the next attempt. There is none before the first attempt, and none
// after a failed dial or a silent node if a healthy endpoint is still untried.
func (c *Client) backoffDelay(run *attemptLog) time.Duration {
	if run.attempts == 0 {
		return 0
	}
	if isUnreached := isDialError(run.last) || errors.Is(run.last, errSilent); isUnreached && c.pool.hasUntried(c.cfg.Now(), run.tried, nil) {
		return 0
	}
	return c.addJitter(min(maxWait, firstWait<<min(run.attempts-1, 10)))
}

// addJitter shortens wait by a random amount of up to half.
func (c *Client) addJitter(wait time.Duration) time.Duration {
	return wait - time.Duration(c.cfg.Random()%uint64(wait/2))
}

// sleep waits for the given duration or until ctx is done. It returns an error immediately if the deadline of
// ctx would pass first.
func (c *Client) sleep(ctx context.Context, wait time.Duration) error {
	if wait <= 0 {
		return ctx.Err()
	}
	if deadline, ok := ctx.Deadline(); ok && time.Until(deadline) < wait {
		return context.DeadlineExceeded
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
// stays unknown, unless a node reports a final refusal.
func (r *attemptLog) recordFailure(req *request, e *endpoint, status int, err error, now time.Time) {
	r.attempts++
	if !isDialError(err) {
		r.sent++
	}
	v := visit{count: r.tried[e].count + 1}
	if nodeErr := kvError(err); nodeErr != nil && req.op != opList {
		v.notBefore = now.Add(nodeErr.RetryAfter)
	}
	if r.tried == nil {
		r.tried = visits{}
	}
	r.tried[e] = v
	r.last, r.endpoint = err, e.base.String()
	if !req.hasOutcome() {
		return
	}
	if errors.Is(err, errSilent) {
		r.isOverlapping = true
		return
	}
	r.addOutcome(attemptOutcome(status, err), err)
}

// addOutcome counts the outcome of an attempt that has ended, and makes the node's error in err report that of all attempts.
func (r *attemptLog) addOutcome(outcome kv.Outcome, err error) {
	if r.outcome != kv.Unknown {
		r.outcome = outcome
	}
	if nodeErr := kvError(err); nodeErr != nil {
		r.isFinal = r.isFinal || nodeErr.Final
		nodeErr.Outcome = r.sumOutcome()
	}
}

// abortError returns the error for a request that its context has ended. It combines the context error err
// with the error of the last attempt, if there was one.
func (r *attemptLog) abortError(err error) error {
	if r.last == nil {
		return err
	}
	return fmt.Errorf("%w; no time for another attempt: %w", r.last, err)
}

func (r *attemptLog) toError(req *request, err error) error {
	if req.hasOutcome() && r.outcome == "" {
		r.outcome = kv.NotApplied
	}
	return &Error{
		Op: req.op, Key: req.key, Attempts: r.attempts, Endpoint: r.endpoint,
		Outcome: r.sumOutcome(), WriteID: req.writeID, Err: err,
	}
}

// Escape percent-encodes a key name for use in a URL path. It encodes all bytes except '/' and the unreserved
// characters of RFC 3986. If a segment is empty, "." or "..", a proxy might normalize it away, so Escape then
// encodes dots and slashes too.
func Escape(name string) string { return kv.EscapeName(name) }

// keyURL returns the URL for the data of the given kind under key, at the endpoint base. It sets Path and
// RawPath consistently, so that net/http sends RawPath unchanged.
func keyURL(base *url.URL, kind string, key kv.Key, query string) *url.URL {
	prefix := apiPrefix + "/" + kind + "/" + key.Bucket + "/"
	u := *base
	u.Path = base.Path + prefix + key.Name
	u.RawPath = base.EscapedPath() + prefix + Escape(key.Name)
	u.RawQuery = query
	return &u
}

// ParseEndpoint parses a node address of the form host:port, http://host:port or https://host:port. The
// returned URL has only a scheme and a host.
func ParseEndpoint(s string) (*url.URL, error) {
	text := s
	if !strings.Contains(s, "://") {
		text = "http://" + s
	}
	u, err := url.Parse(text)
	switch {
	case err != nil || u.Scheme != "http" && u.Scheme != "https" || u.Hostname() == "" || text != s && u.Port() == "":
		return nil, fmt.Errorf("endpoint %q: write it as host:port or http://host:port", s)
	case u.Path != "" && u.Path != "/" || u.RawQuery != "" || u.Fragment != "" || u.User != nil:
		return nil, fmt.Errorf("endpoint %q: remove the path, query or user name, and write only host:port or http://host:port", s)
	}
	return &url.URL{Scheme: u.Scheme, Host: u.Host}, nil
}
