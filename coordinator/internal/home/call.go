package home

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

// homeCall sends a request to the one replica that is to execute it, and fails over to the next. All nodes
// try the replicas in the same order. They move on if a replica refuses, is disconnected, or stays silent.
//
// A silent replica may still have executed the request. To prevent a second execution, each replica stores
// its reply with the changes, under the request's id, and the next replica first looks for that reply.
type homeCall[T any] struct {
	*Sequencer

	id      kv.WriteID // request id of all attempts; outside linearizable buckets, zero until a second node is tried
	delay   func(context.Context) time.Duration
	isFirst bool // the client chose the request id, and says that it has not sent the request before
	homed   bool // the bucket is linearizable: one replica, the home, orders each key's writes
	// send starts an attempt at a replica. It blocks only if the replica is this node.
	send func(ctx context.Context, pl quorum.Plan, to kv.NodeID, id kv.WriteID, t message.RetryInfo, done func(T, error))
	// sendNow starts an attempt at this node if that is possible without blocking, and reports whether it did. It may
	// be nil.
	sendNow func(ctx context.Context, pl quorum.Plan, id kv.WriteID, t message.RetryInfo, done func(T, error)) bool

	started  bool        // sendFirst has sent the first attempt, and run has not been called yet
	view     uint64      // the digest of the cluster view under which the attempts are made
	issued   bool        // this node chose the request id, not the client
	owners   []kv.NodeID // replicas not yet tried in the current pass over all replicas
	attempts []attemptState[T]
	calls    *fanout.Calls[int, T]
	latest   int   // the index of the attempt that the request waits for
	first    int   // index of the first attempt of the current pass over all replicas
	rounds   int   // number of completed passes over all replicas
	inDoubt  bool  // a replica may have executed the request, or may yet do so
	lastErr  error // the error of the latest failed attempt

	monitor *fanout.Monitor // checks the replica of the latest attempt for failure while its reply is overdue
	arrival uint64          // the request's arrival number, which keeps the simulation deterministic
}

// attemptState is the state of the request at one replica.
type attemptState[T any] struct {
	owner kv.NodeID
	begun time.Time
	state attemptPhase
	reply T
	err   error
}

type attemptPhase uint8

const (
	attemptOpen    attemptPhase = iota
	attemptNotRun               // the replica did nothing
	attemptInDoubt              // the replica may have executed the request
	attemptReplied
)

// findFinalReply returns the index of the attempt whose reply goes to the client, or -1 if there is none yet.
// In a linearizable bucket (homed), only the last attempt that may have run counts, because a deposed leader
// may have replied with a result that its successor never saw.
func findFinalReply[T any](attempts []attemptState[T], homed bool) int {
	for i := range slices.Backward(attempts) {
		switch {
		case attempts[i].state == attemptReplied:
			return i
		case homed && attempts[i].state != attemptNotRun:
			return -1
		}
	}
	return -1
}

// sendFirst sends the first attempt.
func (c *homeCall[T]) sendFirst(ctx context.Context, pl quorum.Plan) {
	c.inDoubt = c.inDoubt || c.openAttempts() > 0 // attempts made under an older cluster view may still take effect
	if c.OnResume != nil {
		c.arrival = c.homes.arrivals.Add(1)
	}
	c.owners, c.attempts, c.lastErr, c.view = c.homeOrder(pl), nil, quorum.ErrTakenDown, pl.View.Digest()
	c.calls, c.first = fanout.NewCalls[int, T](c.Pool, len(c.owners)), 0
	c.tryNext(ctx, pl)
}

// run tries the replicas one after the other until it has a final reply.
func (c *homeCall[T]) run(ctx context.Context, pl quorum.Plan) (none T, err error) {
	delay, waited := c.delay(ctx), time.Duration(0)
	begun := c.started && c.view == pl.View.Digest() && len(c.attempts) > 0
	if c.started = false; begun {
		waited = time.Since(c.attempts[0].begun)
	} else {
		c.sendFirst(ctx, pl)
	}
	timer := c.AcquireTimer(delay - waited)
	defer c.ReleaseTimer(timer)
	defer c.stopWatching(false)
	for c.isWaiting() || c.tryAnother(ctx, pl, timer, delay) || c.openAttempts() > 0 {
		select {
		case a := <-c.calls.Results:
			c.calls.Open--
			if stale := message.NewerView(pl, a.Err); stale != nil {
				return none, stale
			}
			c.handleResult(pl, a)
			if i := findFinalReply(c.attempts, c.homed); i >= 0 {
				return c.attempts[i].reply, c.attempts[i].err
			}
		case <-timer.C:
			c.handleDelay(ctx, pl, timer, delay)
		case <-c.monitor.Failure():
			c.noteResume()
			if c.stopWatching(false); len(c.calls.Results) == 0 {
				c.tryNext(ctx, pl)
			}
			timer.Reset(delay)
		}
	}
	return none, c.exhaustedError(ctx)
}

// noteResume lets the simulation order the requests that fail over to another replica at the same instant.
func (c *homeCall[T]) noteResume() {
	if c.OnResume != nil {
		c.OnResume(c.arrival)
	}
}

// isWaiting reports whether an outstanding reply can still be used. In a linearizable bucket, only the reply
// to the latest attempt can.
func (c *homeCall[T]) isWaiting() bool {
	return c.openAttempts() > 0 && (!c.homed || c.attempts[c.latest].state == attemptOpen)
}

// handleDelay is called when the replica that was tried last has not replied in time. In a linearizable
// bucket, a monitor then decides whether that replica has failed. Otherwise the next replica is tried
// concurrently.
func (c *homeCall[T]) handleDelay(ctx context.Context, pl quorum.Plan, timer *time.Timer, delay time.Duration) {
	latest := &c.attempts[c.latest]
	if c.homed {
		if latest.state == attemptOpen && latest.owner != c.Self && c.monitor == nil {
			c.monitor = c.Watch(ctx, latest.owner)
		}
		return
	}
	if len(c.calls.Results) == 0 && !c.id.IsZero() {
		c.Avoid(latest.owner)
		c.tryNext(ctx, pl)
	}
	timer.Reset(delay)
}

func (c *homeCall[T]) stopWatching(served bool) {
	c.Unwatch(c.monitor, served)
	c.monitor = nil
}

// tryAnother tries the next replica, and starts over with the first if all were tried. It returns false if
// the request must give up.
func (c *homeCall[T]) tryAnother(ctx context.Context, pl quorum.Plan, timer *time.Timer, delay time.Duration) bool {
	if c.tryNext(ctx, pl); !c.isWaiting() && !c.beginRound(ctx, pl) {
		return false
	}
	timer.Reset(delay) // the timer may have fired meanwhile, which would make the new attempt overdue immediately
	return true
}

// exhaustedError returns the error for a request that no replica has executed.
func (c *homeCall[T]) exhaustedError(ctx context.Context) error {
	if kvErr, ok := errors.AsType[*kv.Error](c.lastErr); ok {
		return kvErr
	}
	return &kv.Error{
		Code: message.ShortfallCode(ctx), Outcome: kv.NotApplied, RetryAfter: time.Second,
		Message: "no replica of the key could execute the request: " + quorum.Describe(c.lastErr) +
			"; `starling status` shows which nodes are down",
	}
}

const (
	// maxRounds is how many passes a request makes over all replicas, with a pause between passes. One is not
	// enough, because the key's leader may change during it. A request that may already have run retries
	// until its deadline instead, because an unknown outcome makes the client of a job queue lose a job or
	// run it twice.
	maxRounds  = 4
	roundPause = 50 * time.Millisecond
)

// beginRound pauses and then starts again at the first replica. It returns false if the request must give up instead.
func (c *homeCall[T]) beginRound(ctx context.Context, pl quorum.Plan) bool {
	reachable := len(slices.DeleteFunc(pl.Owners(pl.N), c.IsUnreachable))
	if c.rounds++; !c.homed || c.rounds >= maxRounds && !c.inDoubt || reachable < quorum.Quorum.Of(pl.N) {
		return false
	}
	// Retry without a pause in the first passes if the request may have run at a leader that was then
	// deposed. The retry must find the stored reply, and a busy key keeps only the last [kv.MaxAnswers]
	// replies.
	hurries := c.inDoubt && c.rounds < maxRounds && metRival(c.lastErr)
	if !hurries && c.Sleep(ctx, roundPause<<min(c.rounds, maxRounds-1)) != nil {
		return false
	}
	c.noteResume()
	c.owners = c.homeOrder(pl)
	c.tryNext(ctx, pl)
	return c.isWaiting()
}

func (c *homeCall[T]) openAttempts() int {
	if c.calls == nil {
		return 0
	}
	return c.calls.Open
}

// recordOutcome classifies the result of an attempt.
func (c *homeCall[T]) recordOutcome(pl quorum.Plan, a fanout.Outcome[int, T]) {
	t := &c.attempts[a.From]
	t.reply, t.err = a.Value, a.Err
	kvErr, isKV := errors.AsType[*kv.Error](a.Err)
	busy := c.homed && isKV && isBusyHome(kvErr)
	switch {
	case a.Err == nil, message.IsRefusal(a.Err) && !busy:
		t.state = attemptReplied
	case message.ConsequenceOf(a.Err) == message.Harmless, message.IsRefusal(a.Err):
		t.state, c.lastErr = attemptNotRun, pl.WithNodeName(t.owner, a.Err)
		if isKV && kvErr.Code == kv.CodeOverloaded && !busy {
			c.Avoid(t.owner)
		}
	// this error is final: no other replica could tell whether the request has run
	case c.id.IsZero(), c.homed && isKV && kvErr.Code == kv.CodeWriteIDExpired:
		t.state = attemptReplied
	default:
		t.state, c.inDoubt, c.lastErr = attemptInDoubt, true, pl.WithNodeName(t.owner, a.Err)
	}
}

// handleResult records the result of an attempt. If the key's home (leader replica) is only busy, or was
// deposed by another node, the request does not fail over to the next replica.
func (c *homeCall[T]) handleResult(pl quorum.Plan, a fanout.Outcome[int, T]) {
	if c.homed {
		a.Err = asBusy(a.Err)
	}
	c.recordOutcome(pl, a)
	if a.From == c.latest {
		c.stopWatching(a.Err == nil)
		if kvErr, isKV := errors.AsType[*kv.Error](a.Err); c.homed && isKV && isBusyHome(kvErr) {
			c.endRound()
		}
	}
	c.yieldToRival(pl, a.Err)
}

// endRound skips the remaining replicas, so that the request returns to the first one after a pause. Trying
// the next replica would make it the key's leader, and depose the current one.
func (c *homeCall[T]) endRound() { c.owners, c.first = nil, len(c.attempts) }

// yieldToRival stops the failover if err says that another node has taken over as the key's home (leader).
// Trying a further replica would depose that node in turn, and under load the replicas would keep deposing
// each other.
func (c *homeCall[T]) yieldToRival(pl quorum.Plan, err error) {
	if !metRival(err) {
		return
	}
	c.endRound()
	for _, id := range pl.Owners(pl.N) {
		if id != c.Self || !c.IsDiskHung() {
			c.StopAvoiding(id)
		}
	}
}

// metRival reports whether err comes from a home (leader replica) that another node deposed during the
// request.
func metRival(err error) bool {
	e, isKV := errors.AsType[*kv.Error](err)
	return isKV && strings.HasPrefix(e.Message, rivalsPrefix)
}

// markInDoubt changes the outcome of err to unknown if a replica may have executed the request.
func (c *homeCall[T]) markInDoubt(err error) error {
	kvErr, isKV := errors.AsType[*kv.Error](err)
	if !isKV || kvErr.Outcome != kv.NotApplied || !c.inDoubt && c.openAttempts() == 0 {
		return err
	}
	unknown := *kvErr
	unknown.Outcome = kv.Unknown
	unknown.Message += "; a replica that did not reply may have executed the request: read the key"
	return &unknown
}

// tryNext sends the request to the next replica, if one is left. If that replica still has an attempt from an earlier
// round, the request waits for that attempt instead.
func (c *homeCall[T]) tryNext(ctx context.Context, pl quorum.Plan) {
	if len(c.owners) == 0 || ctx.Err() != nil {
		return
	}
	to := c.owners[0]
	c.owners = c.owners[1:]
	c.latest = slices.IndexFunc(c.attempts, func(retry attemptState[T]) bool { return retry.owner == to && retry.state == attemptOpen })
	if c.latest >= 0 {
		return
	}
	clientRetry := !c.id.IsZero() && !c.issued && !c.isFirst // the client may have sent the request to other nodes before
	if (to != c.Self || c.homed) && c.id.IsZero() {
		c.id, c.issued = c.ids.issueID(c.Now()), true
	}
	retry := message.RetryInfo{
		MayHaveRun: clientRetry || c.inDoubt || c.openAttempts() > 0,
		NoRedirect: len(c.attempts) > c.first || c.AvoidsAnyOwner(pl), EndedBefore: c.ids.oldestOpen(),
	}
	c.latest, c.attempts = len(c.attempts), append(c.attempts, attemptState[T]{owner: to, begun: time.Now()})
	c.sendAttempt(ctx, pl, to, retry)
}

// sendAttempt sends the attempt that was added last.
func (c *homeCall[T]) sendAttempt(ctx context.Context, pl quorum.Plan, to kv.NodeID, retry message.RetryInfo) {
	// a request never fails over from this node as leader, so a local call may block this goroutine
	waits := c.homed && c.openAttempts() == 0 && !c.started
	id, do, done := c.id, c.send, c.calls.Expect(len(c.attempts)-1)
	switch {
	case to != c.Self || waits:
		do(ctx, pl, to, id, retry, done)
	case c.started && c.sendNow != nil && c.sendNow(ctx, pl, id, retry, done):
	case !c.Spawn(func() { do(ctx, pl, to, id, retry, done) }):
		var none T
		done(none, message.MarkNotRun(fanout.ErrClosed))
	}
}

// releaseID marks the request as ended, so that replicas may drop the reply that they store for its retries.
func (c *homeCall[T]) releaseID() {
	if c.issued {
		c.ids.endID(c.id)
	}
}

// chooseHome returns the node that is to execute a request which another node has sent here. It prefers a
// replica earlier in the preference list, if this node can reach one and the sender has not tried it.
// Otherwise it returns this node.
func (sq *Sequencer) chooseHome(pl quorum.Plan, retry *message.RetryInfo) kv.NodeID {
	if first := sq.homeOrder(pl); !retry.NoRedirect && len(first) > 0 {
		retry.NoRedirect = true
		return first[0]
	}
	return sq.Self
}

// homeOrder returns the replicas in the order in which they are tried as the key's home (leader). It follows
// the preference list, so that all nodes choose the same one, except that replicas which seem to be down come
// last.
func (sq *Sequencer) homeOrder(pl quorum.Plan) []kv.NodeID {
	owners := slices.DeleteFunc(pl.Owners(pl.N), pl.IsDown)
	last := func(id kv.NodeID) int {
		if sq.IsDownOrAvoided(id) {
			return 1
		}
		return 0
	}
	slices.SortStableFunc(owners, func(a, b kv.NodeID) int { return last(a) - last(b) })
	return owners
}

// reachesEarlierOwner reports whether this node can reach a replica that precedes it in the key's preference
// list.
func (sq *Sequencer) reachesEarlierOwner(pl quorum.Plan) bool {
	for _, id := range pl.Owners(pl.N) {
		if !pl.IsDown(id) && !sq.IsUnreachable(id) {
			return id != sq.Self
		}
	}
	return false
}

// HomeOf returns the replica that this node tries first as a key's home (the replica that orders its writes),
// or 0 if there is none.
func (sq *Sequencer) HomeOf(key kv.Key) kv.NodeID {
	b, err := sq.BucketOf(key)
	if err != nil {
		return 0
	}
	pl, err := quorum.NewPlan(sq.Cluster.View(), key, b.NOrDefault(sq.Defaults.N))
	if err != nil {
		return 0
	}
	if order := sq.homeOrder(pl); len(order) > 0 {
		return order[0]
	}
	return 0
}
