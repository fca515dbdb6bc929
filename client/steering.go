package client

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"sync"
	"time"

	"github.com/starling-kv/starling/kv"
)

// This file keeps a silent node from delaying the client's callers, by the rules under "Silent nodes" in docs/retries.md.

const (
	minLateDelay   = 20 * time.Millisecond
	firstLateDelay = time.Second // applies until a request of the kind has been measured
	// minRetryDelay must not be shorter than the age from which a coordinator asks the other replicas about a write ID. Otherwise a
	// paused node could apply the first attempt after a busy key has forgotten the second, and a replaced value would return.
	minRetryDelay = time.Second
	// recheckInterval is how often a late attempt looks again for another endpoint, or for room in the budget.
	recheckInterval = 100 * time.Millisecond

	requestsPerHedge = 20
	maxHedgeDebt     = 100 * requestsPerHedge

	probeInterval     = time.Second
	maxProbeDoublings = 4
)

var errSilent = errors.New("the node is silent")

// requestKind groups the requests whose latencies are comparable.
type requestKind struct{ isWrite, isBulk bool }

// classify returns the kind of r. It reports false for a watch, which waits on purpose, and for a change of settings, which has no
// write ID to make an early retry safe.
func (r *request) classify() (kind requestKind, ok bool) {
	isRead := r.method == http.MethodGet || r.method == http.MethodHead || r.path == batchPath || r.path == derivePath
	kind = requestKind{isWrite: r.isWrite(), isBulk: r.path == batchPath || r.op == opList || len(r.body) > largeBody}
	return kind, r.op != opWatch && (isRead || kind.isWrite)
}

// latency is a moving estimate, like that of TCP's retransmission timer (RFC 6298).
type latency struct {
	mean, deviation time.Duration
	isMeasured      bool
}

// computeLateDelay returns after which time a request is late. A new TLS connection triples the latency of a healthy node.
func (l latency) computeLateDelay() time.Duration {
	if !l.isMeasured {
		return firstLateDelay
	}
	return max(minLateDelay, 3*l.mean+4*l.deviation)
}

// addSample returns the estimate after one more response. It limits an outlier, so that one pause does not hide the next.
func (l latency) addSample(took time.Duration) latency {
	if !l.isMeasured {
		return latency{mean: took, deviation: took / 2, isMeasured: true}
	}
	difference := min(took, l.computeLateDelay()) - l.mean
	l.mean += difference / 8
	l.deviation += (difference.Abs() - l.deviation) / 4
	return l
}

// silence records since when an endpoint has failed to serve requests. The pool's mutex guards it.
type silence struct {
	from      time.Time // when the first unserved request becomes late; zero if there is none
	lastHeard time.Time // the last response of any status, or the last part of a large one

	probeDue     time.Time
	isProbing    bool
	passedProbes int // since the endpoint last served a request
}

func (s *silence) hasBegun(now time.Time) bool { return !s.from.IsZero() && !now.Before(s.from) }

// measure returns for how long the endpoint has been silent.
func (s *silence) measure(now time.Time) time.Duration {
	if !s.hasBegun(now) {
		return 0
	}
	return now.Sub(s.from)
}

// flight is an attempt that awaits its response. A nil flight stands for an attempt to which the rules do not apply.
type flight struct {
	pool      *pool
	endpoint  *endpoint
	now       func() time.Time
	kind      requestKind
	lateDelay time.Duration
	sent      time.Time
	// isLong marks a write with many steps, such as deleting a collection. It is slow on a healthy node too, and a retry would not count
	// the items that are gone. So it stays until its node has failed a probe.
	isLong   bool
	mayHedge bool // guarded by the pool's mutex
}

func (f *flight) computeRetryDelay() time.Duration { return max(minRetryDelay, 2*f.lateDelay) }

// computeBackupDelay returns after which time the attempt may first get a backup.
func (f *flight) computeBackupDelay() time.Duration {
	if f.mayHedge {
		return f.lateDelay
	}
	return f.computeRetryDelay()
}

// startFlight records that an attempt at req is about to go to e. Only a response that serves a request undoes that, so an attempt that
// the caller cancels counts against e too.
func (c *Client) startFlight(e *endpoint, req *request, run *attemptLog) *flight {
	kind, ok := req.classify()
	if !ok || c.cfg.DisableSteering {
		return nil
	}
	f := &flight{pool: c.pool, endpoint: e, now: c.cfg.Now, kind: kind, sent: c.cfg.Now()}
	f.isLong = kind.isWrite && req.timeout >= attemptTimeout(longTimeout)
	f.mayHedge = !kind.isWrite && run.attempts == 0 && req.query.Get("hedge") != "off"
	c.pool.mu.Lock()
	defer c.pool.mu.Unlock()
	c.pool.hedgeDebt = max(0, c.pool.hedgeDebt-1)
	f.lateDelay = c.pool.latencies[kind].computeLateDelay()
	if s, late := &e.silence, f.sent.Add(f.lateDelay); s.from.IsZero() || late.Before(s.from) {
		// A node that is cut off from its peers may pass probes for a while, and each pass costs some caller a wait.
		s.from, s.probeDue = late, late.Add(f.computeRetryDelay()<<min(s.passedProbes, maxProbeDoublings))
	}
	return f
}

// noteResponse records the status with which the attempt has ended.
func (f *flight) noteResponse(status int, now time.Time) {
	if f == nil {
		return
	}
	f.pool.mu.Lock()
	defer f.pool.mu.Unlock()
	s := &f.endpoint.silence
	s.lastHeard = now
	if status < http.StatusInternalServerError {
		s.from, s.passedProbes = time.Time{}, 0
		f.pool.latencies[f.kind] = f.pool.latencies[f.kind].addSample(now.Sub(f.sent))
	}
}

// noteProgress records that a large response is arriving. A hedge would only compete with it for bandwidth.
func (f *flight) noteProgress() {
	if f == nil {
		return
	}
	f.pool.mu.Lock()
	defer f.pool.mu.Unlock()
	f.mayHedge, f.endpoint.silence.lastHeard = false, f.now()
}

// claimBackup returns how much longer the attempt must be awaited alone. If that is zero, the request may go to another endpoint too,
// and isHedge says whether that was charged to the budget.
func (f *flight) claimBackup(tried visits) (wait time.Duration, isHedge bool) {
	now, p := f.now(), f.pool
	p.mu.Lock()
	defer p.mu.Unlock()
	quiet := min(now.Sub(f.sent), now.Sub(f.endpoint.silence.lastHeard))
	isHedge = quiet < f.computeRetryDelay()
	switch {
	case isHedge && !f.mayHedge:
		return f.computeRetryDelay() - quiet, false
	case quiet < f.lateDelay:
		return f.lateDelay - quiet, false
	case f.isLong && f.endpoint.failures == 0:
		return recheckInterval, false
	case !p.hasUntriedLocked(now, tried, f.endpoint), isHedge && p.hedgeDebt+requestsPerHedge > maxHedgeDebt:
		return recheckInterval, false
	case isHedge:
		p.hedgeDebt += requestsPerHedge
	}
	return 0, isHedge
}

// result is how an attempt or a whole request has ended.
type result struct {
	res response
	err error
}

// isConclusive reports whether the request's other attempt no longer matters. The refusal of a write decides nothing, because that
// attempt may still be applied, unless the refusal is final.
func (r result) isConclusive(req *request) bool {
	if r.err == nil {
		return req.encodeBody == nil || !refusesAnyWrite(r.res)
	}
	if nodeErr := kvError(r.err); nodeErr != nil && nodeErr.Final {
		return true
	}
	isRefused := r.res.status >= http.StatusBadRequest && r.res.status < http.StatusInternalServerError
	return !req.isWrite() && isRefused && r.res.status != http.StatusTooManyRequests
}

// backup holds the attempts that may start beside a first one, if its node stays silent. A nil backup allows none.
//
// Watching for silence takes contexts and a timer, so it begins only with [backup.arm]. A call on a shared connection puts that off until
// it is late, and so most calls never need it.
type backup struct {
	*armedBackup // nil until the backup is armed

	client *Client
	req    *request    // the first attempt
	run    *attemptLog // the attempts before that one
}

type armedBackup struct {
	firstCtx, ctx context.Context // for the first attempt, and for those of the backup
	endFirst, end context.CancelFunc
	finish        func() // prevents the backup, or waits for it to end

	retries retryLog
	log     attemptLog
	result  *result // nil unless the backup has run
}

// arm starts to watch the first attempt, unless it does so already. It returns the context under which that attempt must continue.
func (b *backup) arm(ctx context.Context) context.Context {
	if b == nil || b.armedBackup != nil {
		return b.findContext(ctx)
	}
	b.armedBackup = new(armedBackup)
	b.firstCtx, b.endFirst = context.WithCancel(ctx)
	b.ctx, b.end = context.WithCancel(ctx)
	b.retries.cancel = b.end
	b.finish = b.client.runWhenSilent(b.req.flight, b.run.tried, b.makeAttempts)
	return b.firstCtx
}

// findContext returns the context of the first attempt, which began under ctx.
func (b *backup) findContext(ctx context.Context) context.Context {
	if b == nil || b.armedBackup == nil {
		return ctx
	}
	return b.firstCtx
}

// makeAttempts continues the request as if its first attempt had timed out.
func (b *backup) makeAttempts(isHedge bool) {
	c, req, e := b.client, b.req.clone(), b.req.flight.endpoint
	if req.isFirstAttempt() {
		req.retries = &b.retries
	}
	b.log = b.run.clone()
	b.log.recordFailure(req, e, 0, errSilent, c.cfg.Now())
	if !isHedge {
		c.cfg.OnRetry(e.annotate(errSilent))
	}
	res, err := c.makeAttempts(b.ctx, req, &b.log)
	if b.result = (&result{res, err}); b.result.isConclusive(req) || (req.hasFallback && CodeOf(err) == kv.CodePrecondition) {
		b.endFirst()
	}
}

// tryWithBackup sends req to e. If e stays silent, the request's remaining attempts start beside this one, as its backup. isFinal then
// says that the result is that of the whole request.
//
// The first attempt stays open. After a short pause it may succeed where the retry is refused, or show that nothing was applied.
// Its success counts only once no retry is in doubt: see confirm.go.
func (c *Client) tryWithBackup(ctx context.Context, e *endpoint, req *request, run *attemptLog) (r result, isFinal bool) {
	if c.mayBackUp(ctx, req, run) {
		req.backup = &backup{client: c, req: req, run: run}
	}
	r.res, r.err = c.tryEndpoint(ctx, e, req)
	b := req.backup
	if b == nil || b.armedBackup == nil {
		return r, false
	}
	defer b.endFirst()
	defer b.end()
	isDecided := r.err == nil || r.isConclusive(req)
	awaitsRetries := r.err == nil && req.isFirstAttempt()
	if awaitsRetries {
		c.confirmWrite(b.ctx, e, req, r.res, &b.retries) //nolint:contextcheck // b.ctx derives from ctx
	} else if isDecided {
		b.end()
	}
	b.finish()
	if awaitsRetries && !b.retries.isSettled { // the request continues as if the response had been lost
		backups := len(b.retries.retries) - 1 // the confirmation does not count as an attempt
		run.attempts, run.sent = run.attempts+backups, run.sent+backups
		return result{err: cmp.Or(ctx.Err(), errUnconfirmed)}, false
	}
	if b.result == nil || isDecided {
		r.res.inDoubt = b.result != nil && req.isWrite()
		return r, false
	}
	if req.isWrite() {
		run.settleOverlap(r, b.log.outcome, b.result.err)
	}
	return *b.result, true
}

// settleOverlap corrects the outcome in the error of a write's backup, after the attempt that was silent has failed too.
func (r *attemptLog) settleOverlap(silent result, backupOutcome kv.Outcome, backupErr error) {
	if failed, ok := errors.AsType[*Error](backupErr); ok {
		r.addOutcome(backupOutcome, nil)
		r.addOutcome(attemptOutcome(silent.res.status, silent.err), failed)
		failed.Outcome = r.sumOutcome()
	}
}

// mayBackUp reports whether other attempts may overlap with this one. Those of a large upload would compete for bandwidth, and the
// callback of [WithTrace] expects one attempt at a time.
func (c *Client) mayBackUp(ctx context.Context, req *request, run *attemptLog) bool {
	return req.flight != nil && run.attempts+1 < c.cfg.Attempts && len(req.body) <= largeBody && ctx.Value(traceKey{}) == nil
}

// runWhenSilent calls act on another goroutine, once [flight.claimBackup] allows it. The returned function prevents that call, or waits
// for it to end.
func (c *Client) runWhenSilent(f *flight, tried visits, act func(isHedge bool)) (finish func()) {
	stop, done := make(chan struct{}), make(chan struct{})
	timer := time.AfterFunc(f.computeBackupDelay()-f.now().Sub(f.sent), func() {
		defer close(done)
		for {
			wait, isHedge := f.claimBackup(tried)
			if wait == 0 {
				act(isHedge)
				return
			}
			c.probeSilentEndpoints(f.now())
			select {
			case <-stop:
				return
			case <-time.After(wait):
			}
		}
	})
	return func() {
		if close(stop); !timer.Stop() {
			<-done
		}
	}
}

// prober owns the goroutines that test whether silent endpoints have recovered, so that no caller's request has to.
type prober struct {
	closing context.Context // ends with [Client.Close], which holds the pool's mutex to keep further probes from starting
	cancel  context.CancelFunc
	running sync.WaitGroup
}

// probeSilentEndpoints starts the probes that are due. Only requests call it, so an idle client sends none.
//
//nolint:contextcheck,nolintlint // a probe outlives the request that starts it
func (c *Client) probeSilentEndpoints(now time.Time) {
	c.pool.mu.Lock()
	defer c.pool.mu.Unlock()
	for _, e := range c.pool.endpoints {
		if s := &e.silence; s.hasBegun(now) && !s.isProbing && !now.Before(s.probeDue) && c.prober.closing.Err() == nil {
			s.isProbing, s.probeDue = true, now.Add(probeInterval)
			timeout := max(minRetryDelay, 2*c.pool.latencies[requestKind{}].computeLateDelay())
			c.prober.running.Go(func() { c.probeEndpoint(e, timeout) })
		}
	}
}

// probeEndpoint asks e whether it is ready. A node with a full disk passes, because it still serves reads and deletes.
func (c *Client) probeEndpoint(e *endpoint, timeout time.Duration) {
	ctx, cancel := context.WithTimeout(e.withExpectedNode(c.prober.closing), timeout)
	defer cancel()
	req := &request{method: http.MethodGet, path: "/readyz", header: header{{"Prefer", "allow-full"}}}
	res, err := c.roundTrip(ctx, req.targetURL(e.base), req)
	hasPassed := err == nil && res.status < http.StatusInternalServerError
	if !hasPassed {
		e.sharing.retire()
	}
	if !hasPassed && c.prober.closing.Err() == nil && c.pool.markFailed(e, c.cfg.Now()) {
		c.http.CloseIdleConnections() // each of those to a dead machine would fail another probe
		c.onEndpointDown()
	}
	c.pool.mu.Lock()
	defer c.pool.mu.Unlock()
	if e.silence.isProbing = false; hasPassed {
		e.failures, e.suspect, e.silence.from = 0, time.Time{}, time.Time{}
		e.silence.passedProbes++
	}
}

// stopProbes cancels the running probes, and waits for them.
func (c *Client) stopProbes() {
	c.pool.mu.Lock()
	c.prober.cancel()
	c.pool.mu.Unlock()
	c.prober.running.Wait()
}
