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

// homeCall sends a request to the one replica that is to execute it, and fails over to the next.
//
// All nodes try the replicas in the same order. They move on if a replica refuses, is disconnected, or stays silent.
// That replica may have executed the request all the same. Therefore a replica stores its reply with the changes, under
// the request's id, and the next replica looks for that reply before it does anything.
type homeCall[T any] struct {
	*Sequencer

	id      kv.WriteID // the same for all attempts; without homes, zero until another node is tried
	delay   func(context.Context) time.Duration
	isFirst bool // the client chose the id, and says that this is its first attempt
	home    bool // the bucket has homes
	// send starts an attempt at a replica. It blocks only if the replica is this node.
	send func(ctx context.Context, pl quorum.Plan, to kv.NodeID, id kv.WriteID, t message.Trip, done func(T, error))
	// sendNow starts an attempt at this node if that is possible without blocking, and reports whether it did. It may
	// be nil.
	sendNow func(ctx context.Context, pl quorum.Plan, id kv.WriteID, t message.Trip, done func(T, error)) bool

	started  bool        // begin has sent the first attempt, and run has not been called yet
	view     uint64      // the digest of the view under which the attempts are made
	issued   bool        // this node chose the id
	owners   []kv.NodeID // the replicas that this round has not tried yet
	attempts []attemptState[T]
	calls    *fanout.Calls[int, T]
	latest   int   // the index of the attempt that the request waits for
	first    int   // the index of this round's first attempt
	rounds   int   // how often all replicas were tried
	doubt    bool  // a replica may have executed the request, or may yet do so
	last     error // the error of the latest failed attempt

	monitor *fanout.Monitor // watches the latest home while its reply is overdue
	place   uint64          // see [fanout.Config.Turn]
}

// attemptState is the state of the request at one replica.
type attemptState[T any] struct {
	owner kv.NodeID
	begun time.Time
	state attemptPhase
	got   T
	err   error
}

type attemptPhase uint8

const (
	attemptOpen    attemptPhase = iota
	attemptNotRun               // the replica did nothing
	attemptInDoubt              // the replica may have executed the request
	attemptReplied
)

// findFinalReply returns the index of the attempt whose reply goes to the client, or -1 if there is none yet. A deposed
// home may have replied with a result that its successor never saw. With homes, therefore, only the last attempt that
// may have run counts.
func findFinalReply[T any](tries []attemptState[T], home bool) int {
	for i := range slices.Backward(tries) {
		switch {
		case tries[i].state == attemptReplied:
			return i
		case home && tries[i].state != attemptNotRun:
			return -1
		}
	}
	return -1
}

// begin sends the first attempt.
func (e *homeCall[T]) begin(ctx context.Context, pl quorum.Plan) {
	e.doubt = e.doubt || e.openAttempts() > 0 // attempts under an older view may still run
	if e.Turn != nil {
		e.place = e.homes.arrivals.Add(1)
	}
	e.owners, e.attempts, e.last, e.view = e.homeOrder(pl), nil, quorum.ErrTakenDown, pl.View.Digest()
	e.calls, e.first = fanout.NewCalls[int, T](e.Pool, len(e.owners)), 0
	e.tryNext(ctx, pl)
}

// run tries the replicas one after the other until it has a final reply.
func (e *homeCall[T]) run(ctx context.Context, pl quorum.Plan) (none T, err error) {
	patience, waited := e.delay(ctx), time.Duration(0)
	begun := e.started && e.view == pl.View.Digest() && len(e.attempts) > 0
	if e.started = false; begun {
		waited = time.Since(e.attempts[0].begun)
	} else {
		e.begin(ctx, pl)
	}
	timer := e.AcquireTimer(patience - waited)
	defer e.ReleaseTimer(timer)
	defer e.stopWatching(false)
	for e.isWaiting() || e.tryAnother(ctx, pl, timer, patience) || e.openAttempts() > 0 {
		select {
		case a := <-e.calls.Results:
			e.calls.Open--
			if stale := message.NewerView(pl, a.Err); stale != nil {
				return none, stale
			}
			e.receive(pl, a)
			if i := findFinalReply(e.attempts, e.home); i >= 0 {
				return e.attempts[i].got, e.attempts[i].err
			}
		case <-timer.C:
			e.handleDelay(ctx, pl, timer, patience)
		case <-e.monitor.Failure():
			e.awaitTurn()
			if e.stopWatching(false); len(e.calls.Results) == 0 {
				e.tryNext(ctx, pl)
			}
			timer.Reset(patience)
		}
	}
	return none, e.exhaustedError(ctx)
}

// awaitTurn lets a simulation order the requests that go on to another owner at the same moment.
func (e *homeCall[T]) awaitTurn() {
	if e.Turn != nil {
		e.Turn(e.place)
	}
}

// isWaiting reports whether an outstanding reply can still be used. With homes, only that of the latest attempt can.
func (e *homeCall[T]) isWaiting() bool {
	return e.openAttempts() > 0 && (!e.home || e.attempts[e.latest].state == attemptOpen)
}

// handleDelay is called when the latest owner has not replied in time. A home is left to its monitor. Without
// homes, the next owner is asked too.
func (e *homeCall[T]) handleDelay(ctx context.Context, pl quorum.Plan, timer *time.Timer, patience time.Duration) {
	latest := &e.attempts[e.latest]
	if e.home {
		if latest.state == attemptOpen && latest.owner != e.Self && e.monitor == nil {
			e.monitor = e.Watch(ctx, latest.owner)
		}
		return
	}
	if len(e.calls.Results) == 0 && !e.id.IsZero() {
		e.Avoid(latest.owner)
		e.tryNext(ctx, pl)
	}
	timer.Reset(patience)
}

func (e *homeCall[T]) stopWatching(served bool) {
	e.Unwatch(e.monitor, served)
	e.monitor = nil
}

// tryAnother tries the next replica, in this round or a new one. It returns false if none is left.
func (e *homeCall[T]) tryAnother(ctx context.Context, pl quorum.Plan, timer *time.Timer, patience time.Duration) bool {
	if e.tryNext(ctx, pl); !e.isWaiting() && !e.beginRound(ctx, pl) {
		return false
	}
	timer.Reset(patience) // it may have fired meanwhile, which would make the new attempt overdue immediately
	return true
}

// exhaustedError returns the error for a request that no replica has executed.
func (e *homeCall[T]) exhaustedError(ctx context.Context) error {
	if ours, ok := errors.AsType[*kv.Error](e.last); ok {
		return ours
	}
	return &kv.Error{
		Code: message.ShortfallCode(ctx), Outcome: kv.NotApplied, RetryAfter: time.Second,
		Message: "no owner of the key could do it: " + quorum.Describe(e.last) + "; `starling status` shows which nodes are down",
	}
}

const (
	// maxRounds is how often all replicas are tried, with a pause between rounds. One round is not enough, because the
	// home may change during it. A request whose outcome is in doubt continues until its deadline: a queue client that
	// gets an unknown outcome loses a job or runs it twice.
	maxRounds  = 4
	roundPause = 50 * time.Millisecond
)

// beginRound pauses and then starts again at the first replica. It returns false if the request must give up instead.
func (e *homeCall[T]) beginRound(ctx context.Context, pl quorum.Plan) bool {
	here := len(slices.DeleteFunc(pl.Owners(pl.N), e.IsUnreachable))
	if e.rounds++; !e.home || e.rounds >= maxRounds && !e.doubt || here < quorum.Quorum.Of(pl.N) {
		return false
	}
	// A request that was caught between two homes hurries at first: a busy key keeps only the last [kv.MaxAnswers] replies.
	hurries := e.doubt && e.rounds < maxRounds && metRival(e.last)
	if !hurries && e.Sleep(ctx, roundPause<<min(e.rounds, maxRounds-1)) != nil {
		return false
	}
	e.awaitTurn()
	e.owners = e.homeOrder(pl)
	e.tryNext(ctx, pl)
	return e.isWaiting()
}

func (e *homeCall[T]) openAttempts() int {
	if e.calls == nil {
		return 0
	}
	return e.calls.Open
}

// recordOutcome classifies the result of an attempt.
func (e *homeCall[T]) recordOutcome(pl quorum.Plan, a fanout.Outcome[int, T]) {
	t := &e.attempts[a.From]
	t.got, t.err = a.Value, a.Err
	ours, told := errors.AsType[*kv.Error](a.Err)
	busy := e.home && told && isBusyHome(ours)
	switch {
	case a.Err == nil, message.IsRefusal(a.Err) && !busy:
		t.state = attemptReplied
	case message.ConsequenceOf(a.Err) == message.Harmless, message.IsRefusal(a.Err):
		t.state, e.last = attemptNotRun, pl.WithNodeName(t.owner, a.Err)
		if told && ours.Code == kv.CodeOverloaded && !busy {
			e.Avoid(t.owner)
		}
	case e.id.IsZero(), e.home && told && ours.Code == kv.CodeWriteIDExpired: // no other replica knows more
		t.state = attemptReplied
	default:
		t.state, e.doubt, e.last = attemptInDoubt, true, pl.WithNodeName(t.owner, a.Err)
	}
}

// receive handles the result of a try.
func (e *homeCall[T]) receive(pl quorum.Plan, a fanout.Outcome[int, T]) {
	if e.home {
		a.Err = asBusy(a.Err)
	}
	e.recordOutcome(pl, a)
	if a.From == e.latest {
		e.stopWatching(a.Err == nil)
		if ours, told := errors.AsType[*kv.Error](a.Err); e.home && told && isBusyHome(ours) {
			e.endRound()
		}
	}
	e.yieldToRival(pl, a.Err)
}

// endRound skips the remaining replicas, so that the request returns to the first one after a pause. Trying the next
// replica would depose the home.
func (e *homeCall[T]) endRound() { e.owners, e.first = nil, len(e.attempts) }

// yieldToRival ends the round if err says that the home has met a rival. The next replica would start a new epoch and
// depose the rival in turn, and under load that would never end.
func (e *homeCall[T]) yieldToRival(pl quorum.Plan, err error) {
	if !metRival(err) {
		return
	}
	e.endRound()
	for _, id := range pl.Owners(pl.N) {
		if id != e.Self || !e.DiskHangs() {
			e.StopAvoiding(id)
		}
	}
}

// metRival reports whether err comes from a home that was deposed during the request.
func metRival(err error) bool {
	e, ours := errors.AsType[*kv.Error](err)
	return ours && strings.HasPrefix(e.Message, rivalsPrefix)
}

// markInDoubt changes the outcome of err to unknown if a replica may have executed the request.
func (e *homeCall[T]) markInDoubt(err error) error {
	ours, told := errors.AsType[*kv.Error](err)
	if !told || ours.Outcome != kv.NotApplied || !e.doubt && e.openAttempts() == 0 {
		return err
	}
	unknown := *ours
	unknown.Outcome = kv.Unknown
	unknown.Message += "; an owner that did not answer may have done it: read the key"
	return &unknown
}

// tryNext sends the request to the next replica, if one is left. If that replica still has an attempt from an earlier
// round, the request waits for that attempt instead.
func (e *homeCall[T]) tryNext(ctx context.Context, pl quorum.Plan) {
	if len(e.owners) == 0 || ctx.Err() != nil {
		return
	}
	to := e.owners[0]
	e.owners = e.owners[1:]
	e.latest = slices.IndexFunc(e.attempts, func(t attemptState[T]) bool { return t.owner == to && t.state == attemptOpen })
	if e.latest >= 0 {
		return
	}
	clients := !e.id.IsZero() && !e.issued && !e.isFirst // the client may have sent it to other nodes before
	if (to != e.Self || e.home) && e.id.IsZero() {
		e.id, e.issued = e.ids.next(e.Now()), true
	}
	t := message.Trip{
		Again: clients || e.doubt || e.openAttempts() > 0, Anyway: len(e.attempts) > e.first || e.AvoidsOwner(pl), Since: e.ids.oldestOpen(),
	}
	e.latest, e.attempts = len(e.attempts), append(e.attempts, attemptState[T]{owner: to, begun: time.Now()})
	e.sendAttempt(ctx, pl, to, t)
}

// sendAttempt sends the attempt that was added last.
func (e *homeCall[T]) sendAttempt(ctx context.Context, pl quorum.Plan, to kv.NodeID, t message.Trip) {
	waits := e.home && e.openAttempts() == 0 && !e.started // a home does not fail over from itself
	id, do, done := e.id, e.send, e.calls.Expect(len(e.attempts)-1)
	switch {
	case to != e.Self || waits:
		do(ctx, pl, to, id, t, done)
	case e.started && e.sendNow != nil && e.sendNow(ctx, pl, id, t, done):
	case !e.Spawn(func() { do(ctx, pl, to, id, t, done) }):
		var none T
		done(none, message.MarkNotRun(fanout.ErrClosed))
	}
}

// releaseID marks the request as ended, so that records may drop its stored reply.
func (e *homeCall[T]) releaseID() {
	if e.issued {
		e.ids.end(e.id)
	}
}

// chooseHome returns the node that is to execute a request which another node has sent here. That is an earlier replica
// if this node can reach one and the sender has not tried it, and otherwise this node.
func (c *Sequencer) chooseHome(pl quorum.Plan, t *message.Trip) kv.NodeID {
	if first := c.homeOrder(pl); !t.Anyway && len(first) > 0 {
		t.Anyway = true
		return first[0]
	}
	return c.Self
}

// homeOrder returns the replicas in the order in which they are tried as the home. It is the layout's order, so that
// all nodes choose the same one, except that replicas which seem to be down come last.
func (c *Sequencer) homeOrder(pl quorum.Plan) []kv.NodeID {
	owners := slices.DeleteFunc(pl.Owners(pl.N), pl.IsDown)
	last := func(id kv.NodeID) int {
		if c.Away(id) {
			return 1
		}
		return 0
	}
	slices.SortStableFunc(owners, func(a, b kv.NodeID) int { return last(a) - last(b) })
	return owners
}

// reachesEarlierOwner reports whether this node can reach a replica that precedes it in the layout.
func (c *Sequencer) reachesEarlierOwner(pl quorum.Plan) bool {
	for _, id := range pl.Owners(pl.N) {
		if !pl.IsDown(id) && !c.IsUnreachable(id) {
			return id != c.Self
		}
	}
	return false
}

// HomeOf returns the replica that this node tries first as the home of a key, or 0 if there is none.
func (c *Sequencer) HomeOf(key kv.Key) kv.NodeID {
	b, err := c.BucketOf(key)
	if err != nil {
		return 0
	}
	pl, err := quorum.NewPlan(c.Cluster.View(), key, b.Wide(c.Defaults.N))
	if err != nil {
		return 0
	}
	if order := c.homeOrder(pl); len(order) > 0 {
		return order[0]
	}
	return 0
}
