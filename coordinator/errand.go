package coordinator

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/kv"
)

// Trip says how a request comes to the home of its key.
type Trip struct {
	Again  bool // another owner may have done it
	Anyway bool // the owners before this one did not answer
	// Since is an id: the requests of the sender with earlier ids have ended.
	Since kv.WriteID
}

// errand is a request on its way to the one owner of a key that does it. All nodes ask the same
// one first. The next is asked if one does nothing, is lost on the way, or is silent for long.
// The first may have done it all the same. So an owner stores its answer with the changes, under the
// id of the request, and the next owner looks for that answer before it does anything.
type errand[T any] struct {
	*Coordinator

	id       kv.WriteID // the same at all owners; without a home, zero while this node alone was asked
	patience func(context.Context) time.Duration
	unsent   bool // the client has given the id, and says that this is its first attempt
	home     bool // the owner decides as the home of the key
	// do asks an owner. It waits only if the owner is this node.
	do func(ctx context.Context, pl plan, to kv.NodeID, id kv.WriteID, t Trip, done func(T, error))
	// now is do at this node if that need not wait, and reports whether it has begun. Nil: it always may wait.
	now func(ctx context.Context, pl plan, id kv.WriteID, t Trip, done func(T, error)) bool

	ahead  bool   // begin has asked the first owner, and nobody waits yet
	view   uint64 // the digest of the view under which owners are asked
	issued bool   // the id is of this node
	owners []kv.NodeID
	tries  []try[T]
	calls  *asking[int, T]
	latest int   // the try that the request waits for
	first  int   // of the tries, since the owners were last asked from the beginning
	rounds int   // in which all owners were asked
	doubt  bool  // an owner may have done it, or may yet
	last   error // of an owner that did nothing

	monitor *monitor // of the latest home, while that is late
	place   uint64   // see [Config.Turn]
}

// try is what became of the request at one owner.
type try[T any] struct {
	owner kv.NodeID
	begun time.Time
	state tryState
	got   T
	err   error
}

type tryState uint8

const (
	tryOpen     tryState = iota
	tryNothing           // the owner did nothing
	tryDoubtful          // it may have done it
	tryAnswered
)

// answered returns the try whose answer holds; -1: none yet. A home that was deposed meanwhile may
// have answered what its successor knows nothing of: so the last that may have done it tells.
func answered[T any](tries []try[T], home bool) int {
	for i := range slices.Backward(tries) {
		switch {
		case tries[i].state == tryAnswered:
			return i
		case home && tries[i].state != tryNothing:
			return -1
		}
	}
	return -1
}

// begin asks the first owner.
func (e *errand[T]) begin(ctx context.Context, pl plan) {
	e.doubt = e.doubt || e.open() > 0 // under an older view
	if e.Turn != nil {
		e.place = e.homes.came.Add(1)
	}
	e.owners, e.tries, e.last, e.view = e.runOrder(pl), nil, errTakenDown, pl.view.Digest()
	e.calls, e.first = askAside[int, T](e.Coordinator, len(e.owners)), 0
	e.next(ctx, pl)
}

// run has owners do the request, one after the other, until there is an answer.
func (e *errand[T]) run(ctx context.Context, pl plan) (none T, err error) {
	patience, waited := e.patience(ctx), time.Duration(0)
	begun := e.ahead && e.view == pl.view.Digest() && len(e.tries) > 0
	if e.ahead = false; begun {
		waited = time.Since(e.tries[0].begun)
	} else {
		e.begin(ctx, pl)
	}
	timer := e.timer(patience - waited)
	defer e.recycle(timer)
	defer e.stopWatching(false)
	for e.isWaiting() || e.goOn(ctx, pl, timer, patience) || e.open() > 0 {
		select {
		case a := <-e.calls.inbox:
			e.calls.open--
			if stale := pl.newer(a.err); stale != nil {
				return none, stale
			}
			e.receive(pl, a)
			if i := answered(e.tries, e.home); i >= 0 {
				return e.tries[i].got, e.tries[i].err
			}
		case <-timer.C:
			e.handleDelay(ctx, pl, timer, patience)
		case <-e.monitor.failure():
			e.awaitTurn()
			if e.stopWatching(false); len(e.calls.inbox) == 0 {
				e.next(ctx, pl)
			}
			timer.Reset(patience)
		}
	}
	return none, e.failure(ctx)
}

// awaitTurn lets a simulation order the requests that go on to another owner at the same moment.
func (e *errand[T]) awaitTurn() {
	if e.Turn != nil {
		e.Turn(e.place)
	}
}

// isWaiting reports whether a reply is worth waiting for. Of homes, only the latest is: those before it were given up.
func (e *errand[T]) isWaiting() bool {
	return e.open() > 0 && (!e.home || e.tries[e.latest].state == tryOpen)
}

// handleDelay is called when the latest owner has not replied in time. A home is left to its monitor. Without
// homes, the next owner is asked too.
func (e *errand[T]) handleDelay(ctx context.Context, pl plan, timer *time.Timer, patience time.Duration) {
	latest := &e.tries[e.latest]
	if e.home {
		if latest.state == tryOpen && latest.owner != e.Self && e.monitor == nil {
			e.monitor = e.watch(ctx, latest.owner)
		}
		return
	}
	if len(e.calls.inbox) == 0 && !e.id.IsZero() {
		e.shun(latest.owner)
		e.next(ctx, pl)
	}
	timer.Reset(patience)
}

func (e *errand[T]) stopWatching(served bool) {
	e.unwatch(e.monitor, served)
	e.monitor = nil
}

// goOn asks the next owner, in this round or another, and reports whether there is one.
func (e *errand[T]) goOn(ctx context.Context, pl plan, timer *time.Timer, patience time.Duration) bool {
	if e.next(ctx, pl); !e.isWaiting() && !e.again(ctx, pl) {
		return false
	}
	timer.Reset(patience) // it may have expired during the last try or the pause: the new try would be late at once
	return true
}

// failure is the error of an errand that no owner has answered.
func (e *errand[T]) failure(ctx context.Context) error {
	if ours, ok := errors.AsType[*kv.Error](e.last); ok {
		return ours
	}
	return &kv.Error{
		Code: unreachedCode(ctx), Outcome: kv.NotApplied, RetryAfter: time.Second,
		Message: "no owner of the key could do it: " + brief(e.last) + "; `starling status` shows which nodes are down",
	}
}

const (
	// maxRounds is how often all owners are asked: one takes the place of another as the home, which may
	// come back while they are asked in turn. Between two rounds there is a pause. An errand in doubt goes on
	// until its deadline: a queue that is answered "unknown" loses a job or does it twice.
	maxRounds  = 4
	roundPause = 50 * time.Millisecond
)

// again begins another round, and reports whether there is one.
func (e *errand[T]) again(ctx context.Context, pl plan) bool {
	here := len(slices.DeleteFunc(pl.owners(pl.n), e.outOfReach))
	if e.rounds++; !e.home || e.rounds >= maxRounds && !e.doubt || here < Quorum.Of(pl.n) {
		return false
	}
	// A request that was caught between two homes hurries at first: a busy key keeps only the last [kv.MaxAnswers] replies.
	hurries := e.doubt && e.rounds < maxRounds && metRival(e.last)
	if !hurries && e.sleep(ctx, roundPause<<min(e.rounds, maxRounds-1)) != nil {
		return false
	}
	e.awaitTurn()
	e.owners = e.runOrder(pl)
	e.next(ctx, pl)
	return e.isWaiting()
}

func (e *errand[T]) open() int {
	if e.calls == nil {
		return 0
	}
	return e.calls.open
}

// take notes what became of a try.
func (e *errand[T]) take(pl plan, a called[int, T]) {
	t := &e.tries[a.from]
	t.got, t.err = a.got, a.err
	ours, told := errors.AsType[*kv.Error](a.err)
	busy := e.home && told && isBusyHome(ours)
	switch {
	case a.err == nil, refuses(a.err) && !busy:
		t.state = tryAnswered
	case consequenceOf(a.err) == harmless, refuses(a.err):
		t.state, e.last = tryNothing, pl.withName(t.owner, a.err)
		if told && ours.Code == kv.CodeOverloaded && !busy {
			e.shun(t.owner)
		}
	case e.id.IsZero(), e.home && told && ours.Code == kv.CodeWriteIDExpired: // no other owner can tell more
		t.state = tryAnswered
	default:
		t.state, e.doubt, e.last = tryDoubtful, true, pl.withName(t.owner, a.err)
	}
}

// receive handles the result of a try.
func (e *errand[T]) receive(pl plan, a called[int, T]) {
	if e.home {
		a.err = asBusy(a.err)
	}
	e.take(pl, a)
	if a.from == e.latest {
		e.stopWatching(a.err == nil)
		if ours, told := errors.AsType[*kv.Error](a.err); e.home && told && isBusyHome(ours) {
			e.endRound()
		}
	}
	e.yield(pl, a.err)
}

// endRound has the request begin at the first owner again, after a pause. The next owner would depose the home.
func (e *errand[T]) endRound() { e.owners, e.first = nil, len(e.tries) }

// yield has the request begin at the first owner again if its home has met a rival. The next owner would take a new
// number, and depose the rival in turn: under load that never ends.
func (e *errand[T]) yield(pl plan, err error) {
	if !metRival(err) {
		return
	}
	e.endRound()
	for _, id := range pl.owners(pl.n) {
		if id != e.Self || !e.diskHangs() {
			e.shunned.Delete(id)
		}
	}
}

// metRival reports whether err comes from a home that was deposed during the request.
func metRival(err error) bool {
	e, ours := errors.AsType[*kv.Error](err)
	return ours && strings.HasPrefix(e.Message, rivals)
}

// inDoubt returns the error of the errand: its outcome is unknown if an owner may have done it.
func (e *errand[T]) inDoubt(err error) error {
	ours, told := errors.AsType[*kv.Error](err)
	if !told || ours.Outcome != kv.NotApplied || !e.doubt && e.open() == 0 {
		return err
	}
	unknown := *ours
	unknown.Outcome = kv.Unknown
	unknown.Message += "; an owner that did not answer may have done it: read the key"
	return &unknown
}

// next asks the next owner, if one is left. If that owner still has the request from an earlier round, next waits for it again.
func (e *errand[T]) next(ctx context.Context, pl plan) {
	if len(e.owners) == 0 || ctx.Err() != nil {
		return
	}
	to := e.owners[0]
	e.owners = e.owners[1:]
	if e.latest = slices.IndexFunc(e.tries, func(t try[T]) bool { return t.owner == to && t.state == tryOpen }); e.latest >= 0 {
		return
	}
	clients := !e.id.IsZero() && !e.issued && !e.unsent // who may have sent it to other nodes before
	if (to != e.Self || e.home) && e.id.IsZero() {
		e.id, e.issued = e.ids.next(e.Now()), true
	}
	t := Trip{
		Again: clients || e.doubt || e.open() > 0, Anyway: len(e.tries) > e.first || e.isShunned(pl), Since: e.ids.since(),
	}
	e.latest, e.tries = len(e.tries), append(e.tries, try[T]{owner: to, begun: time.Now()})
	e.ask(ctx, pl, to, t)
}

// ask begins the last try.
func (e *errand[T]) ask(ctx context.Context, pl plan, to kv.NodeID, t Trip) {
	waits := e.home && e.open() == 0 && !e.ahead // a home has patience with itself
	id, do, done := e.id, e.do, e.calls.expect(len(e.tries)-1)
	switch {
	case to != e.Self || waits:
		do(ctx, pl, to, id, t, done)
	case e.ahead && e.now != nil && e.now(ctx, pl, id, t, done):
	case !e.spawn(func() { do(ctx, pl, to, id, t, done) }):
		var none T
		done(none, MarkNotRun(errClosed))
	}
}

// end lets records drop the answer to the request.
func (e *errand[T]) end() {
	if e.issued {
		e.ids.end(e.id)
	}
}

// patienceWithOwner is how long one owner is waited for alone that runs programs under leases.
// Programs queue up there, and one that has died leaves a lease behind: the next owner could not
// begin at once.
func patienceWithOwner(ctx context.Context) time.Duration {
	deadline, ok := ctx.Deadline()
	if !ok {
		return MaxTimeout
	}
	return max(time.Until(deadline)/2, time.Millisecond)
}

// homeOf returns who is to do a request that has come to this node as the home of its key: an
// owner before it that this node reaches, unless the sender has tried that one.
func (c *Coordinator) homeOf(pl plan, t *Trip) kv.NodeID {
	if first := c.runOrder(pl); !t.Anyway && len(first) > 0 {
		t.Anyway = true
		return first[0]
	}
	return c.Self
}

// shun has an owner that was silent, or whose disk hangs, come last for a while.
func (c *Coordinator) shun(id kv.NodeID) { c.shunned.Store(id, time.Now()) }

func (c *Coordinator) shuns(id kv.NodeID) bool {
	at, ok := c.shunned.Load(id)
	if !ok {
		return false
	}
	since, _ := at.(time.Time) // nothing else is stored
	if time.Since(since) < shunFor || id == c.Self && c.diskHangs() {
		return true
	}
	c.shunned.Delete(id)
	return false
}

// isShunned reports whether an owner of the key comes last because it was silent.
func (c *Coordinator) isShunned(pl plan) bool { return slices.ContainsFunc(pl.owners(pl.n), c.shuns) }

// runOrder lists the owners: in the order of the layout, so that requests meet at one, but those
// first that seem to be there.
func (c *Coordinator) runOrder(pl plan) []kv.NodeID {
	owners := slices.DeleteFunc(pl.owners(pl.n), pl.down)
	last := func(id kv.NodeID) int {
		if c.Away(id) {
			return 1
		}
		return 0
	}
	slices.SortStableFunc(owners, func(a, b kv.NodeID) int { return last(a) - last(b) })
	return owners
}

// Away reports whether a node does not seem to be there, so that other owners are asked before it.
func (c *Coordinator) Away(id kv.NodeID) bool { return c.outOfReach(id) || c.shuns(id) }

func (c *Coordinator) outOfReach(id kv.NodeID) bool {
	return id != c.Self && (!c.Cluster.Alive(id) || !c.Replicas.Connected(id))
}

// reachesEarlierOwner reports whether an owner before this node in the layout's order can be reached.
func (c *Coordinator) reachesEarlierOwner(pl plan) bool {
	for _, id := range pl.owners(pl.n) {
		if !pl.down(id) && !c.outOfReach(id) {
			return id != c.Self
		}
	}
	return false
}

// HomeOf returns the owner that is asked first about a key that has a home; 0: there is none.
func (c *Coordinator) HomeOf(key kv.Key) kv.NodeID {
	b, err := c.bucket(key)
	if err != nil {
		return 0
	}
	pl, err := newPlan(c.Cluster.View(), key, b.Wide(c.Defaults.N))
	if err != nil {
		return 0
	}
	if order := c.runOrder(pl); len(order) > 0 {
		return order[0]
	}
	return 0
}
