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

// homeCall is a request on its way to the one owner of a key that does it. All nodes ask the same
// one first. The next is asked if one does nothing, is lost on the way, or is silent for long.
// The first may have done it all the same. So an owner stores its answer with the changes, under the
// id of the request, and the next owner looks for that answer before it does anything.
type homeCall[T any] struct {
	*Sequencer

	id      kv.WriteID // the same at all owners; without a home, zero while this node alone was asked
	delay   func(context.Context) time.Duration
	isFirst bool // the client has given the id, and says that this is its first attempt
	home    bool // the owner decides as the home of the key
	// send asks an owner. It waits only if the owner is this node.
	send func(ctx context.Context, pl quorum.Plan, to kv.NodeID, id kv.WriteID, t message.Trip, done func(T, error))
	// sendNow is do at this node if that need not wait, and reports whether it has begun. Nil: it always may wait.
	sendNow func(ctx context.Context, pl quorum.Plan, id kv.WriteID, t message.Trip, done func(T, error)) bool

	started  bool   // begin has asked the first owner, and nobody waits yet
	view     uint64 // the digest of the view under which owners are asked
	issued   bool   // the id is of this node
	owners   []kv.NodeID
	attempts []attemptState[T]
	calls    *fanout.Calls[int, T]
	latest   int   // the try that the request waits for
	first    int   // of the tries, since the owners were last asked from the beginning
	rounds   int   // in which all owners were asked
	doubt    bool  // an owner may have done it, or may yet
	last     error // of an owner that did nothing

	monitor *fanout.Monitor // of the latest home, while that is late
	place   uint64          // see [fanout.Config.Turn]
}

// attemptState is what became of the request at one owner.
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
	attemptNotRun               // the owner did nothing
	attemptInDoubt              // it may have done it
	attemptReplied
)

// findFinalReply returns the try whose answer holds; -1: none yet. A home that was deposed meanwhile may
// have answered what its successor knows nothing of: so the last that may have done it tells.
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

// begin asks the first owner.
func (e *homeCall[T]) begin(ctx context.Context, pl quorum.Plan) {
	e.doubt = e.doubt || e.openAttempts() > 0 // under an older view
	if e.Turn != nil {
		e.place = e.homes.arrivals.Add(1)
	}
	e.owners, e.attempts, e.last, e.view = e.homeOrder(pl), nil, quorum.ErrTakenDown, pl.View.Digest()
	e.calls, e.first = fanout.NewCalls[int, T](e.Pool, len(e.owners)), 0
	e.tryNext(ctx, pl)
}

// run has owners do the request, one after the other, until there is an answer.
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

// isWaiting reports whether a reply is worth waiting for. Of homes, only the latest is: those before it were given up.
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

// tryAnother asks the next owner, in this round or another, and reports whether there is one.
func (e *homeCall[T]) tryAnother(ctx context.Context, pl quorum.Plan, timer *time.Timer, patience time.Duration) bool {
	if e.tryNext(ctx, pl); !e.isWaiting() && !e.beginRound(ctx, pl) {
		return false
	}
	timer.Reset(patience) // it may have expired during the last try or the pause: the new try would be late at once
	return true
}

// exhaustedError is the error of an errand that no owner has answered.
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
	// maxRounds is how often all owners are asked: one takes the place of another as the home, which may
	// come back while they are asked in turn. Between two rounds there is a pause. An errand in doubt goes on
	// until its deadline: a queue that is answered "unknown" loses a job or does it twice.
	maxRounds  = 4
	roundPause = 50 * time.Millisecond
)

// beginRound begins another round, and reports whether there is one.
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

// recordOutcome notes what became of a try.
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
	case e.id.IsZero(), e.home && told && ours.Code == kv.CodeWriteIDExpired: // no other owner can tell more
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

// endRound has the request begin at the first owner again, after a pause. The next owner would depose the home.
func (e *homeCall[T]) endRound() { e.owners, e.first = nil, len(e.attempts) }

// yieldToRival has the request begin at the first owner again if its home has met a rival. The next owner would take a new
// number, and depose the rival in turn: under load that never ends.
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

// markInDoubt returns the error of the errand: its outcome is unknown if an owner may have done it.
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

// tryNext asks the next owner, if one is left. If that owner still has the request from an earlier round, next waits for it again.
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
	clients := !e.id.IsZero() && !e.issued && !e.isFirst // who may have sent it to other nodes before
	if (to != e.Self || e.home) && e.id.IsZero() {
		e.id, e.issued = e.ids.next(e.Now()), true
	}
	t := message.Trip{
		Again: clients || e.doubt || e.openAttempts() > 0, Anyway: len(e.attempts) > e.first || e.AvoidsOwner(pl), Since: e.ids.oldestOpen(),
	}
	e.latest, e.attempts = len(e.attempts), append(e.attempts, attemptState[T]{owner: to, begun: time.Now()})
	e.sendAttempt(ctx, pl, to, t)
}

// sendAttempt begins the last try.
func (e *homeCall[T]) sendAttempt(ctx context.Context, pl quorum.Plan, to kv.NodeID, t message.Trip) {
	waits := e.home && e.openAttempts() == 0 && !e.started // a home has patience with itself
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

// releaseID lets records drop the answer to the request.
func (e *homeCall[T]) releaseID() {
	if e.issued {
		e.ids.end(e.id)
	}
}

// chooseHome returns who is to do a request that has come to this node as the home of its key: an
// owner before it that this node reaches, unless the sender has tried that one.
func (c *Sequencer) chooseHome(pl quorum.Plan, t *message.Trip) kv.NodeID {
	if first := c.homeOrder(pl); !t.Anyway && len(first) > 0 {
		t.Anyway = true
		return first[0]
	}
	return c.Self
}

// homeOrder lists the owners: in the order of the layout, so that requests meet at one, but those
// first that seem to be there.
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

// reachesEarlierOwner reports whether an owner before this node in the layout's order can be reached.
func (c *Sequencer) reachesEarlierOwner(pl quorum.Plan) bool {
	for _, id := range pl.Owners(pl.N) {
		if !pl.IsDown(id) && !c.IsUnreachable(id) {
			return id != c.Self
		}
	}
	return false
}

// HomeOf returns the owner that is asked first about a key that has a home; 0: there is none.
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
