package rebalance

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/base/notify"
	"github.com/starling-kv/starling/internal/diagnostics/background"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

const (
	pollTimeout        = 2 * time.Second
	maxConcurrentPolls = 16
	// selfCheckInterval is how often a node checks its own status while a topology change is waiting for that
	// node. idleInterval is how often the node polls its peers while no change is in progress, in case it has
	// missed one.
	selfCheckInterval, idleInterval = 200 * time.Millisecond, 10 * time.Second
	// followInterval is the minimum time between two status requests from this node to the member that leads
	// the topology change.
	followInterval = time.Second
	// These constants limit the age of the cached status of a member. Reporting progress tolerates an old
	// status (maxAgeForProgress). Taking the next step of a topology change needs a recent one
	// (maxAgeForStep).
	maxAgeForProgress, maxAgeForStep = 30 * time.Second, 2 * pollTimeout
	// wakeDelay is how long the rebalancer waits after it is woken, so that a burst of wake-ups causes only
	// one run. A layout change wakes anti-entropy too. The delay is longer than anti-entropy's, so that the
	// rebalancer sees this node's updated sync status.
	wakeDelay = 2 * time.Millisecond
	// joinDelay is how long the set of new nodes must stay unchanged before they are all added in one change.
	joinDelay = 10 * time.Second
)

// Layouts gives a [Rebalancer] access to this node's ring layouts and to the other nodes. Implementations
// must be safe for concurrent use.
type Layouts interface {
	// Known returns the active and proposed ring layouts that this node has stored on disk.
	Known() (ring.View, ring.Prospect)
	// Sync exchanges ring layouts with a node until both have the same ones on disk, and returns that node's
	// status. Given this node's own ID, it returns the local status.
	Sync(ctx context.Context, id kv.NodeID) (Status, error)
	// UpdateView replaces this node's active ring layouts with the result of fn and stores them on disk,
	// unless fn fails.
	UpdateView(fn func(ring.View) (ring.View, error)) error
	// Alive reports whether a node is believed to be up. It does not block.
	Alive(id kv.NodeID) bool
	// RoundTrip returns the network's round-trip time to a node, or 0 if it is unknown.
	RoundTrip(id kv.NodeID) time.Duration
	// Newcomers returns the live nodes that are not members.
	Newcomers() []ring.Member
	// Admit proposes a ring layout that adds the given nodes.
	Admit(ctx context.Context, newcomers []ring.Member) error
	// Balance proposes the layout that follows the return of an absent member; see [PlanBalance].
	Balance(ctx context.Context) error
	// ApplyPlan carries out a plan by sending it to the other nodes.
	ApplyPlan(ctx context.Context, p Plan) error
}

// Config configures a [Rebalancer]. All fields are required.
type Config struct {
	Self    kv.NodeID
	Layouts Layouts
	// N is the default replication factor.
	N   int
	Log *zap.Logger
}

// Rebalancer drives topology changes to completion. Every member runs one. The rebalancer on the live member
// with the smallest ID, the leader, takes the steps, and the others report to it.
type Rebalancer struct {
	Config

	wake     chan struct{} // signaled when there may be work to do
	progress atomic.Pointer[timedProgress]
	ready    atomic.Bool // result of [Rebalancer.Ready]
	awaited  waitSet

	leader          kv.NodeID
	nextPoll        time.Time // when to poll other nodes again, unless woken earlier
	statuses        statusCache
	blockers        []Blocker // the members last logged as holding up the topology change
	candidates      []kv.NodeID
	candidatesSince time.Time // when the list of nodes waiting to join (candidates) last changed
	balanceAt       time.Time // when to balance the partitions of a member that has returned; zero if none has
}

// statusCache holds the statuses that members reported. They are valid for one set of active and proposed
// ring layouts.
type statusCache struct {
	pendingView uint64 // digest of the active and proposed ring layouts for which byNode is valid
	byNode      map[kv.NodeID]timedStatus
}

type timedStatus struct {
	Status

	at time.Time // when the status was requested
}

// timedProgress is a progress report and the time at which it was computed or received.
type timedProgress struct {
	Progress

	at time.Time
}

// New returns a Rebalancer. It does nothing until Run is called.
func New(c Config) *Rebalancer {
	s := &Rebalancer{Config: c, wake: make(chan struct{}, 1)}
	s.setProgress(Progress{})
	return s
}

// Progress returns this node's latest information about the current topology change.
func (s *Rebalancer) Progress() Progress {
	last := s.progress.Load()
	return last.agedBy(time.Since(last.at))
}

func (s *Rebalancer) setProgress(p Progress) { s.progress.Store(&timedProgress{p, time.Now()}) }

// Wake notifies the rebalancer that the ring layouts known to this node have changed.
func (s *Rebalancer) Wake() { notify.Set(s.wake) }

// Ready reports whether this node has done its part for the next step of the current topology change.
func (s *Rebalancer) Ready() bool { return s.ready.Load() }

// MarkReady records that a member is ready for the next step of the topology change. It wakes the rebalancer
// if no other member is holding up that step.
func (s *Rebalancer) MarkReady(id kv.NodeID) {
	if s.awaited.remove(id) {
		s.Wake()
	}
}

// Run drives topology changes until ctx is canceled. It leaves no goroutines behind.
func (s *Rebalancer) Run(ctx context.Context) {
	for ctx.Err() == nil {
		time.Sleep(wakeDelay) // lets the several wake-ups from one layout change coalesce
		select {
		case <-s.wake: // discard a pending wake-up, because runOnce is about to run anyway
			s.nextPoll = time.Time{}
		default:
		}
		timer := time.NewTimer(s.runOnce(ctx))
		select {
		case <-s.wake:
			s.nextPoll = time.Time{}
		case <-timer.C:
		case <-ctx.Done():
		}
		timer.Stop()
	}
}

// runOnce does any pending work, and returns how long to sleep unless woken earlier.
func (s *Rebalancer) runOnce(ctx context.Context) time.Duration {
	view, prospect := s.Layouts.Known()
	situation, pending := Situation{View: view, Prospect: prospect, N: s.N}, view.Ahead(prospect)
	if _, member := pending.Member(s.Self); !member {
		return idleInterval
	}
	leader := situation.chooseLeader(func(id kv.NodeID) bool { return id == s.Self || s.Layouts.Alive(id) })
	idle := situation.isIdle()
	if idle && leader == s.Self {
		s.setProgress(Progress{})
		return min(s.admitNewcomers(ctx, pending), s.balanceAfterReturn(ctx, view.Newest()))
	}
	if leader != s.leader {
		s.leader, s.nextPoll = leader, time.Time{}
	}
	if !idle {
		s.checkSelf(ctx, situation, leader)
	}
	if !time.Now().Before(s.nextPoll) {
		next := idleInterval
		switch {
		case leader == s.Self:
			next = s.advanceChange(ctx, situation, pending)
		case !s.syncWithLeader(ctx, leader):
			next = followInterval
			if situation.ignoresWithdrawalsFrom(leader) { // the leader may know of a withdrawal, which counts only from a present member
				s.Poll(ctx, view.Members())
			}
		case !idle:
			next = max(followInterval, pollInterval(len(pending.Members()), s.Progress().Stalled))
		}
		s.nextPoll = time.Now().Add(next)
	}
	left := max(0, time.Until(s.nextPoll))
	switch {
	case idle:
		return left
	case s.Ready():
		return min(left, followInterval) // wake up soon, in case another member has become the leader
	}
	return min(left, selfCheckInterval)
}

// checkSelf updates s.ready, which says whether this node has done its part for the next step of the topology
// change. If the node has just become ready, checkSelf schedules an immediate poll, so that the member that
// leads the change finds out without delay.
func (s *Rebalancer) checkSelf(ctx context.Context, now Situation, leader kv.NodeID) {
	was := s.Ready()
	own, err := s.Layouts.Sync(ctx, s.Self)
	now.Statuses = map[kv.NodeID]Status{s.Self: own}
	s.ready.Store(err == nil && now.isReady(s.Self))
	if was || !s.Ready() {
		return
	}
	if leader != s.Self || s.awaited.remove(s.Self) {
		s.nextPoll = time.Time{}
	}
}

// syncWithLeader tells the leader whether this node is ready, and fetches the progress of the change. It
// reports whether the leader replied.
func (s *Rebalancer) syncWithLeader(ctx context.Context, leader kv.NodeID) bool {
	ctx, cancel := s.withTimeoutFor(ctx, leader, pollTimeout)
	defer cancel()
	status, err := s.Layouts.Sync(ctx, leader)
	if err == nil {
		s.setProgress(status.Progress)
	} // an error needs no handling: the call is repeated later, possibly to a new leader
	return err == nil
}

// advanceChange takes the next step if no member blocks it, and returns how long to wait before the next
// attempt.
func (s *Rebalancer) advanceChange(ctx context.Context, situation Situation, pending ring.View) time.Duration {
	step, blockers := s.decideStep(ctx, &situation, pending)
	if now, then := s.Layouts.Known(); now.Digest() != situation.View.Digest() || !then.Equal(situation.Prospect) {
		return 0 // polling revealed newer ring layouts, so start over immediately
	}
	progress := situation.computeProgress(blockers, s.N)
	s.setProgress(progress)
	s.logStep(step, blockers, pending)
	if step == Wait {
		return pollInterval(len(blockers), progress.Stalled)
	}
	if err := s.takeStep(ctx, step, situation); background.Rebalancing.Report(s.Log, err) != nil {
		s.Log.Warn("rebalancing step failed; retrying", zap.Stringer("step", step), zap.Error(err))
		return selfCheckInterval
	}
	s.Poll(ctx, pending.Members()) // spread the new layouts now: members reject requests until they have them
	return 0
}

// decideStep polls members and returns the next step of the topology change. While the change is blocked, it
// polls only the members that block it or seem to be down. Taking a step requires a fresh status from every
// member, all for the same ring layouts.
func (s *Rebalancer) decideStep(ctx context.Context, now *Situation, pending ring.View) (step Step, blockers []Blocker) {
	if s.statuses.pendingView != pending.Digest() {
		s.statuses = statusCache{pendingView: pending.Digest(), byNode: make(map[kv.NodeID]timedStatus)}
	}
	blockers = s.blockers
	for _, maxAge := range []time.Duration{maxAgeForProgress, maxAgeForStep} {
		s.refreshStatuses(ctx, pending.Members(), blockers, maxAge)
		now.Statuses = make(map[kv.NodeID]Status, len(s.statuses.byNode))
		for id, a := range s.statuses.byNode {
			now.Statuses[id] = a.Status
		}
		if step, blockers = now.Next(); step == Wait {
			break
		}
	}
	s.awaited.reset(blockers)
	return step, blockers
}

// refreshStatuses polls the members that block the change, seem to be down, or have a status older than
// maxAge. It also refreshes this node's own status, which records how long the change has been waiting.
func (s *Rebalancer) refreshStatuses(ctx context.Context, members []ring.Member, blockers []Blocker, maxAge time.Duration) {
	members = slices.DeleteFunc(slices.Clone(members), func(m ring.Member) bool {
		awaited := slices.ContainsFunc(blockers, func(o Blocker) bool { return o.Node == m.ID })
		last, replied := s.statuses.byNode[m.ID]
		return m.ID != s.Self && replied && time.Since(last.at) < maxAge && !awaited && s.Layouts.Alive(m.ID)
	})
	for _, m := range members {
		delete(s.statuses.byNode, m.ID)
	}
	asked := time.Now()
	for id, status := range s.Poll(ctx, members) {
		s.statuses.byNode[id] = timedStatus{status, asked}
	}
}

func (s *Rebalancer) takeStep(ctx context.Context, step Step, now Situation) error {
	if step == Amend {
		p, err := now.amendPlan()
		if err != nil {
			return err
		}
		return s.Layouts.ApplyPlan(ctx, p)
	}
	return s.Layouts.UpdateView(func(v ring.View) (ring.View, error) { return now.applyStep(step, v) })
}

// Poll syncs with the members concurrently, and returns the statuses of the members that replied.
func (s *Rebalancer) Poll(ctx context.Context, members []ring.Member) map[kv.NodeID]Status {
	statuses := make(map[kv.NodeID]Status, len(members))
	var mu sync.Mutex
	var wg sync.WaitGroup
	slots := make(chan struct{}, maxConcurrentPolls)
	for _, m := range members {
		slots <- struct{}{}
		wg.Go(func() {
			defer func() { <-slots }()
			if status, err := s.syncWithRetry(ctx, m.ID); err == nil {
				mu.Lock()
				defer mu.Unlock()
				statuses[m.ID] = status
			}
		})
	}
	wg.Wait()
	return statuses
}

// syncWithRetry syncs with a member and retries after a timeout, so that one lost message does not delay a
// step that needs every member.
func (s *Rebalancer) syncWithRetry(ctx context.Context, id kv.NodeID) (Status, error) {
	ctx, cancel := s.withTimeoutFor(ctx, id, pollTimeout)
	defer cancel()
	for timeout := pollTimeout / 8; timeout <= pollTimeout/4; timeout *= 2 {
		try, cancel := s.withTimeoutFor(ctx, id, timeout)
		status, err := s.Layouts.Sync(try, id)
		late := try.Err() != nil
		cancel()
		if !late || err == nil {
			return status, err
		}
	}
	return s.Layouts.Sync(ctx, id)
}

func (s *Rebalancer) withTimeoutFor(ctx context.Context, id kv.NodeID, nearby time.Duration) (context.Context, context.CancelFunc) {
	return context.WithTimeout(ctx, deadline.AddDistance(nearby, s.Layouts.RoundTrip(id)))
}

// logStep logs a step of the topology change. It logs the step Wait only if the members being waited for, or
// their reasons, have changed.
func (s *Rebalancer) logStep(step Step, blockers []Blocker, pending ring.View) {
	if step != Wait {
		s.blockers = nil
		s.Log.Info("taking rebalancing step", zap.Stringer("step", step), zap.Int("members", len(pending.Members())))
		return
	}
	if slices.Equal(blockers, s.blockers) { // waiting times are not filled in yet, so this compares only the nodes and their reasons
		return
	}
	s.blockers = blockers
	for _, w := range blockers {
		m, _ := pending.Member(w.Node)
		s.Log.Info("rebalancing is waiting", zap.String("for", cmp.Or(m.Name, "an operator")), zap.Stringer("who", w.Reason))
	}
}

// admitNewcomers proposes a ring layout that adds the nodes that want to join. It first waits until all
// members are alive and no further node has appeared for joinDelay. It returns how long to wait before the
// next attempt.
func (s *Rebalancer) admitNewcomers(ctx context.Context, pending ring.View) time.Duration {
	newcomers := s.Layouts.Newcomers()
	if len(newcomers) == 0 || slices.ContainsFunc(pending.Members(), func(m ring.Member) bool {
		return m.ID != s.Self && !s.Layouts.Alive(m.ID)
	}) {
		s.candidates = nil
		return idleInterval
	}
	statuses := s.Poll(ctx, newcomers)
	newcomers = slices.DeleteFunc(newcomers, func(m ring.Member) bool { return !statuses[m.ID].WantsToJoin })
	ids := make([]kv.NodeID, len(newcomers))
	for i, m := range newcomers {
		ids[i] = m.ID
	}
	slices.Sort(ids)
	if !slices.Equal(ids, s.candidates) {
		s.candidates, s.candidatesSince = ids, time.Now()
	}
	if len(ids) == 0 {
		return idleInterval
	}
	if left := joinDelay - time.Since(s.candidatesSince); left > 0 {
		return min(left, time.Second)
	}
	if err := s.Layouts.Admit(ctx, newcomers); background.Rebalancing.Report(s.Log, err) != nil {
		s.Log.Warn("failed to add new nodes", zap.Int("newcomers", len(ids)), zap.Error(err))
		s.candidatesSince = time.Now()
	}
	return 0
}

// balanceAfterReturn proposes a balanced layout once an absent member has been up for joinDelay, so that a node in a
// crash loop starts no change. It returns how long to wait before the next attempt.
func (s *Rebalancer) balanceAfterReturn(ctx context.Context, l *ring.Layout) time.Duration {
	switch {
	case !slices.ContainsFunc(l.Absent(), func(id kv.NodeID) bool { return id == s.Self || s.Layouts.Alive(id) }):
		s.balanceAt = time.Time{}
		return idleInterval
	case s.balanceAt.IsZero():
		s.balanceAt = time.Now().Add(joinDelay)
	case !time.Now().Before(s.balanceAt):
		s.balanceAt = time.Time{}
		if err := s.Layouts.Balance(ctx); background.Rebalancing.Report(s.Log, err) != nil {
			s.Log.Warn("could not balance the partitions of a member that has returned; retrying", zap.Error(err))
		}
	}
	return followInterval
}

// intervalPerMember is how much each member adds to the polling interval, so that the leader's message rate
// does not grow with the size of the cluster.
const intervalPerMember = 10 * time.Millisecond

// pollInterval returns how long to wait before polling members again. The interval grows with the time for
// which the change has been stalled. A long interval does not slow the change, because a member notifies the
// leader when it becomes ready.
func pollInterval(members int, stalled time.Duration) time.Duration {
	return min(max(selfCheckInterval, time.Duration(members)*intervalPerMember, stalled/32), idleInterval)
}

// waitSet holds the members for which the next step of a topology change is still waiting. It is safe for
// concurrent use.
type waitSet struct {
	mu      sync.Mutex
	waiting map[kv.NodeID]bool
}

// reset replaces the contents of the set with the given blockers.
func (r *waitSet) reset(blockers []Blocker) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.waiting = make(map[kv.NodeID]bool, len(blockers))
	for _, w := range blockers {
		r.waiting[w.Node] = true
	}
}

// remove deletes a member from the set, and reports whether it was the last one.
func (r *waitSet) remove(id kv.NodeID) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.waiting[id] {
		return false
	}
	delete(r.waiting, id)
	return len(r.waiting) == 0
}
