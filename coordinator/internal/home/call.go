package home

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
)

// homeCall sends a request to the one replica that is to execute it, and fails over to the next. All nodes
// try the replicas in the same order. They move on if a replica refuses, is disconnected, or stays silent.
//
// A silent replica may still have executed the request. To prevent a second execution, each replica stores
// its reply with the changes, under the request's id, and the next replica first looks for that reply.
type homeCall[T any] struct {
	requestID // its id may be zero until the first attempt is sent

	sq *Sequencer

	isFirstAttempt bool // the client chose the request id, and says that it has not sent the request before
	// send starts an attempt at a replica. It blocks only if the replica is this node.
	send func(ctx context.Context, pl quorum.Plan, to kv.NodeID, id kv.WriteID, t message.RetryInfo, done func(T, error))

	started  bool        // adoptAttempt has been called, and run has not
	owners   []kv.NodeID // replicas not yet tried in the current pass over all replicas
	attempts []attemptState[T]
	calls    *fanout.Calls[int, T]
	latest   int   // the index of the attempt that the request waits for
	first    int   // index of the first attempt of the current pass over all replicas
	rounds   int   // number of completed passes over all replicas
	inDoubt  bool  // a replica may have executed the request, or may yet do so
	lastErr  error // the error of the latest failed attempt

	monitor *fanout.Monitor // failure detector for the replica being waited for; set while the reply is overdue
	arrival uint64          // position in the order of arrival; simulation tests use it to order requests reproducibly

	// isRead says that the caller can do without a home if disks are full. The call then tries each replica only
	// once, and fails with fullDiskErr.
	isRead      bool
	fullDiskErr error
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
// Only the last attempt that may have run counts, because a deposed leader
// may have replied with a result that its successor never saw.
func findFinalReply[T any](attempts []attemptState[T]) int {
	for i := range slices.Backward(attempts) {
		switch {
		case attempts[i].state == attemptReplied:
			return i
		case attempts[i].state != attemptNotRun:
			return -1
		}
	}
	return -1
}

// sendFirst sends the first attempt.
func (c *homeCall[T]) sendFirst(ctx context.Context, pl quorum.Plan) {
	c.inDoubt = c.inDoubt || c.openAttempts() > 0 // when the request restarts, its unanswered earlier attempts may still take effect
	c.resetAttempts(c.sq.homeOrder(pl), c.sq.noteArrival())
	c.tryNext(ctx, pl)
}

func (c *homeCall[T]) resetAttempts(owners []kv.NodeID, arrival uint64) {
	c.owners, c.attempts, c.lastErr, c.arrival = owners, nil, quorum.ErrTakenDown, arrival
	c.calls, c.first = fanout.NewCalls[int, T](c.sq.pool, len(owners)), 0
}

// adoptAttempt makes the call begin with an attempt that was already sent to owners[0]. The caller passes the result
// of that attempt to the returned function, which does not block.
func (c *homeCall[T]) adoptAttempt(owners []kv.NodeID, begun time.Time, arrival uint64) func(T, error) {
	c.resetAttempts(owners, arrival)
	c.started, c.owners, c.attempts = true, owners[1:], []attemptState[T]{{owner: owners[0], begun: begun}}
	return c.calls.Expect(0)
}

// noteArrival returns a request's position in the order of arrival, if the simulation needs it.
func (sq *Sequencer) noteArrival() uint64 {
	if sq.pool.OnResume == nil {
		return 0
	}
	return sq.homes.arrivals.Add(1)
}

// run tries the replicas one after the other until it has a final reply.
func (c *homeCall[T]) run(ctx context.Context, pl quorum.Plan) (none T, err error) {
	delay, waited := fanout.HomeDelay(ctx), time.Duration(0)
	if c.started {
		c.started, waited = false, time.Since(c.attempts[0].begun)
	} else {
		c.sendFirst(ctx, pl)
	}
	timer := c.sq.pool.AcquireTimer(delay - waited)
	defer c.sq.pool.ReleaseTimer(timer)
	defer c.stopWatching(false)
	defer c.noteWaits(trace.From(ctx))
	for c.isWaiting() || c.tryAnother(ctx, pl, timer, delay) || c.openAttempts() > 0 {
		select {
		case a := <-c.calls.Results:
			c.calls.Open--
			if stale := message.NewerView(pl, a.Err); stale != nil {
				return none, stale
			}
			c.handleResult(pl, a)
			if i := findFinalReply(c.attempts); i >= 0 {
				return c.attempts[i].reply, c.attempts[i].err
			}
			// A later attempt keeps this reply from the client, but what its replica has executed stays in effect.
			c.inDoubt = c.inDoubt || c.attempts[a.From].state == attemptReplied && !message.IsRefusal(a.Err)
		case <-timer.C:
			c.handleDelay(ctx)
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

// noteResume calls a test hook when the request moves on to another replica. Simulation tests use the hook to
// run simultaneous requests in a reproducible order.
func (c *homeCall[T]) noteResume() {
	if c.sq.pool.OnResume != nil {
		c.sq.pool.OnResume(c.arrival)
	}
}

// isWaiting reports whether an outstanding reply can still be used. Only the reply to the latest attempt can.
func (c *homeCall[T]) isWaiting() bool {
	return c.openAttempts() > 0 && c.attempts[c.latest].state == attemptOpen
}

// handleDelay is called when the replica that was tried last has not replied in time. A monitor then decides whether that
// replica has failed.
func (c *homeCall[T]) handleDelay(ctx context.Context) {
	if latest := &c.attempts[c.latest]; latest.state == attemptOpen && latest.owner != c.sq.pool.Self && c.monitor == nil {
		c.monitor = c.sq.pool.Watch(ctx, latest.owner)
	}
}

func (c *homeCall[T]) stopWatching(served bool) {
	c.sq.pool.Unwatch(c.monitor, served)
	c.monitor = nil
}

// tryAnother tries the next replica, and starts over with the first if all were tried. It returns false if
// the request must give up.
func (c *homeCall[T]) tryAnother(ctx context.Context, pl quorum.Plan, timer *time.Timer, delay time.Duration) bool {
	if c.tryNext(ctx, pl); !c.isWaiting() && !c.beginRound(ctx, pl) {
		return false
	}
	timer.Reset(delay) // give the new attempt its full delay, and discard any expiry from the previous one
	return true
}

// exhaustedError returns the error for a request that no replica has executed.
func (c *homeCall[T]) exhaustedError(ctx context.Context) error {
	if c.fullDiskErr != nil {
		return c.fullDiskErr
	}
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
	// maxRounds limits how often a request goes through the list of replicas. It needs several tries because
	// the key's leader may be changing. The limit does not apply to a request that may already have run. Such
	// a request retries until its deadline, so that the client does not get an unknown outcome.
	maxRounds  = 4
	roundPause = 50 * time.Millisecond
)

// beginRound pauses and then starts again at the first replica. It returns false if the request must give up instead.
func (c *homeCall[T]) beginRound(ctx context.Context, pl quorum.Plan) bool {
	reachable := len(slices.DeleteFunc(pl.Owners(pl.N), c.sq.pool.IsUnreachable))
	if c.rounds++; c.rounds >= maxRounds && !c.inDoubt || reachable < quorum.Quorum.Of(pl.N) {
		return false
	}
	// Normally, pause before retrying. But hurry if a leader that was just deposed may have run the request. Without a ticket,
	// the retry needs a reply that a busy key soon discards, because it keeps only its last [kv.MaxAnswers].
	hurries := c.inDoubt && c.rounds < maxRounds && errors.Is(c.lastErr, message.ErrRivalHomes)
	if !hurries && c.sq.pool.Sleep(ctx, roundPause<<min(c.rounds, maxRounds-1)) != nil {
		return false
	}
	c.noteResume()
	c.owners = c.sq.homeOrder(pl)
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
	busy := isBusyHome(a.Err)
	switch {
	case a.Err == nil, message.IsRefusal(a.Err) && !busy, isKV && c.blamesWriteID(kvErr):
		t.state = attemptReplied
	case message.ConsequenceOf(a.Err) == message.Harmless, message.IsRefusal(a.Err):
		t.state, c.lastErr = attemptNotRun, pl.WithNodeName(t.owner, a.Err)
		if isKV && kvErr.Code == kv.CodeOverloaded && !busy {
			c.sq.pool.Avoid(t.owner)
		}
	// With an expired ID, no replica could detect a duplicate. So return the error and do
	// not retry.
	case isKV && kvErr.Code == kv.CodeWriteIDExpired:
		t.state = attemptReplied
	default:
		t.state, c.inDoubt, c.lastErr = attemptInDoubt, true, pl.WithNodeName(t.owner, a.Err)
	}
}

// blamesWriteID reports whether every home would refuse the request's ID as e does. Trying the next replica would then only
// depose the home, and so fail the requests of other users.
//
// If the ID is well inside the window by this node's clock, the home's clock is at fault, and the request does fail over.
func (c *homeCall[T]) blamesWriteID(e *kv.Error) bool {
	if e.Code != kv.CodeWriteIDExpired {
		return false
	}
	clock := c.sq.pool.Clock
	age := clock.Time().Sub(c.id.Issued().Add(clock.Ahead()))
	return isEarlyRefusal(e) || age.Abs() > message.WriteIDWindow/2
}

// handleResult records the result of an attempt. If the key's leader is only busy, or was deposed by another
// node, the request does not fail over to the next replica.
func (c *homeCall[T]) handleResult(pl quorum.Plan, a fanout.Outcome[int, T]) {
	a.Err = asBusy(a.Err)
	c.recordOutcome(pl, a)
	if c.isRead && read.IsDiskFull(a.Err) {
		c.fullDiskErr, c.rounds, c.inDoubt = a.Err, maxRounds, false
	}
	c.stopIfFull(pl, a.Err)
	if a.From == c.latest {
		c.stopWatching(a.Err == nil)
		if isBusyHome(a.Err) {
			c.endRound()
		}
	}
	c.yieldToRival(pl, a.Err)
}

// endRound makes the request pause and retry at the first replica, instead of failing over to the next one. A
// failover would make the next replica take the leadership from the current leader.
func (c *homeCall[T]) endRound() { c.owners, c.first = nil, len(c.attempts) }

// yieldToRival stops the failover if err says that another node has taken over as the key's leader. Trying a
// further replica would depose that node in turn, and under load the replicas would keep deposing each other.
func (c *homeCall[T]) yieldToRival(pl quorum.Plan, err error) {
	if !errors.Is(err, message.ErrRivalHomes) {
		return
	}
	c.endRound()
	for _, id := range pl.Owners(pl.N) {
		if id != c.sq.pool.Self || !c.sq.pool.IsDiskHung() {
			c.sq.pool.StopAvoiding(id)
		}
	}
}

// markInDoubt changes the outcome of err to unknown if a replica may have executed the request. That is impossible if the
// home has stored its refusal.
func (c *homeCall[T]) markInDoubt(err error) error {
	kvErr, isKV := errors.AsType[*kv.Error](err)
	if !isKV || kvErr.Outcome != kv.NotApplied || kvErr.Final || !c.inDoubt && c.openAttempts() == 0 {
		return err
	}
	unknown := *kvErr
	unknown.Outcome = kv.Unknown
	unknown.Message += "; a replica that did not reply may have executed the request: read the key"
	return &unknown
}

// tryNext sends the request to the next replica, if one is left. If that replica has received the request
// before and has not replied yet, tryNext does not send it again.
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
	clientRetry := !c.isIssued() && !c.isFirstAttempt // the client may have sent the request to other nodes before
	if c.id.IsZero() {
		c.own = c.sq.ids.issueID(c.sq.pool.Now())
		c.id = c.own
	}
	retry := message.RetryInfo{
		MayHaveRun: clientRetry || c.inDoubt || c.openAttempts() > 0,
		NoRedirect: len(c.attempts) > c.first || c.sq.pool.AvoidsAnyOwner(pl), EndedBefore: c.sq.ids.oldestOpen(),
		NeedsSpace: c.needsSpace(), Ticket: c.ticket, IsOnlySender: c.isOnlySender,
	}
	c.latest, c.attempts = len(c.attempts), append(c.attempts, attemptState[T]{owner: to, begun: time.Now()})
	markHome(trace.From(ctx), to)
	c.sendAttempt(ctx, pl, to, retry)
}

// sendAttempt sends the attempt that was added last.
func (c *homeCall[T]) sendAttempt(ctx context.Context, pl quorum.Plan, to kv.NodeID, retry message.RetryInfo) {
	// An attempt on this node normally must not block, because this goroutine has to react to other replies
	// and to delays. It may block if this node is the key's leader, and no other attempt is in flight.
	waits := c.openAttempts() == 0
	id, do, done := c.id, c.send, c.calls.Expect(len(c.attempts)-1)
	switch {
	case to != c.sq.pool.Self || waits:
		do(ctx, pl, to, id, retry, done)
	case !c.sq.pool.Spawn(func() { do(ctx, pl, to, id, retry, done) }):
		var none T
		done(none, message.MarkNotRun(fanout.ErrClosed))
	}
}

// releaseID retires a request ID that this node generated. Replicas may then drop the reply stored under that
// ID.
func (c *homeCall[T]) releaseID() { c.sq.ids.endRequest(&c.requestID) }

// isIssued reports whether the request has no client's id.
func (r *requestID) isIssued() bool { return r.id == r.own }

// chooseHome returns the node that is to execute a request which another node has sent here. It prefers a
// replica earlier in the preference list, if this node can reach one and the sender has not tried it.
// Otherwise it returns this node.
func (sq *Sequencer) chooseHome(pl quorum.Plan, retry *message.RetryInfo) kv.NodeID {
	if first := sq.homeOrder(pl); !retry.NoRedirect && len(first) > 0 {
		retry.NoRedirect = true
		return first[0]
	}
	return sq.pool.Self
}

// homeOrder returns the replicas in the order in which they are tried as the key's home (leader). It follows
// [fanout.Pool.OrderHomes], so that all nodes choose the same one, except that replicas which seem to be down come
// last. The caller must not modify the slice.
func (sq *Sequencer) homeOrder(pl quorum.Plan) []kv.NodeID {
	owners := sq.pool.OrderHomes(pl)
	if !slices.ContainsFunc(owners, func(id kv.NodeID) bool { return pl.IsMarkedDown(id) || sq.pool.IsDownOrAvoided(id) }) {
		return owners
	}
	owners = slices.DeleteFunc(slices.Clone(owners), pl.IsMarkedDown)
	last := func(id kv.NodeID) int {
		if sq.pool.IsDownOrAvoided(id) {
			return 1
		}
		return 0
	}
	slices.SortStableFunc(owners, func(a, b kv.NodeID) int { return last(a) - last(b) })
	return owners
}

// reachesEarlierOwner reports whether this node can reach a replica that precedes it in the order of homes.
func (sq *Sequencer) reachesEarlierOwner(pl quorum.Plan) bool {
	for _, id := range sq.pool.OrderHomes(pl) {
		if !pl.IsMarkedDown(id) && !sq.pool.IsUnreachable(id) {
			return id != sq.pool.Self
		}
	}
	return false
}

// HomeOf returns the replica that this node tries first as a key's home (the replica that orders its writes),
// or 0 if there is none.
func (sq *Sequencer) HomeOf(key kv.Key) kv.NodeID {
	pl, err := sq.planForHome(sq.pool.Cluster.View(), key)
	if err != nil {
		return 0
	}
	if order := sq.homeOrder(pl); len(order) > 0 {
		return order[0]
	}
	return 0
}
