package rebalance

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/notify"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

const (
	askTimeout = 2 * time.Second
	askAtOnce  = 16
	// turnEvery is between two looks at this node while a change waits for it, restEvery
	// between two looks at others while no change is under way: then another node may know
	// of one that this one has not heard of.
	turnEvery, restEvery = 200 * time.Millisecond, 10 * time.Second
	// followEvery is the least time between two questions to a leader.
	followEvery = time.Second
	// wholeEvery is how old an answer may be that says how far the change is, and freshFor
	// one by which a step is taken.
	wholeEvery, freshFor = 30 * time.Second, 2 * askTimeout
	// lull is how long a turn waits for more of what woke the steward up. It is longer than
	// the exchanger waits, which says then how far this node is.
	lull = 2 * time.Millisecond
	// gatherTime is how long no other newcomer may have appeared before all of them
	// are taken in together.
	gatherTime = 10 * time.Second
)

// Layouts is what a node knows of the layouts, and the others that it reaches. It is
// safe for concurrent use.
type Layouts interface {
	// Known returns what this node knows durably.
	Known() (ring.View, ring.Prospect)
	// Consult makes this node and another one know the same, durably, and returns how
	// far the other is; for this node, how far it is itself.
	Consult(ctx context.Context, id kv.NodeID) (Status, error)
	// Change makes what fn returns the view, durably, unless fn fails.
	Change(fn func(ring.View) (ring.View, error)) error
	// Alive reports what is believed of a node, at once.
	Alive(id kv.NodeID) bool
	// Newcomers returns the nodes that are alive and no members.
	Newcomers() []ring.Member
	// Admit proposes a layout with newcomers that want to join.
	Admit(ctx context.Context, newcomers []ring.Member) error
	// Carry tells the others of a plan.
	Carry(ctx context.Context, p Plan) error
}

// StewardConfig is what a [Steward] is made of. All of it is required.
type StewardConfig struct {
	Self    kv.NodeID
	Layouts Layouts
	// N is how many replicas keys have whose writers do not choose.
	N   int
	Log *zap.Logger
}

// Steward sees to it that a change of the layout comes to its end. Each member has
// one; the one with the smallest id that is alive acts, the others keep it informed.
type Steward struct {
	StewardConfig

	wake  chan struct{} // holds a token when there may be something to do
	now   atomic.Pointer[report]
	ready atomic.Bool // see [Steward.Ready]
	roll  roll

	leader  kv.NodeID
	due     time.Time // when to ask others again, if nothing happens
	said    answers
	waits   []Obstacle // as logged last
	hopeful []kv.NodeID
	since   time.Time // for how long hopeful are the ones
}

// answers is what members said that were asked under a view ahead.
type answers struct {
	ahead uint64 // its digest
	by    map[kv.NodeID]answer
}

type answer struct {
	Status

	at time.Time // when the member was asked
}

// report is the progress that was found, or heard of, at a time.
type report struct {
	Progress

	at time.Time
}

// NewSteward returns a steward that does nothing before Run.
func NewSteward(c StewardConfig) *Steward {
	s := &Steward{StewardConfig: c, wake: make(chan struct{}, 1)}
	s.note(Progress{})
	return s
}

// Progress returns how far the change is that is under way, as far as this node knows.
func (s *Steward) Progress() Progress {
	last := s.now.Load()
	return last.after(time.Since(last.at))
}

func (s *Steward) note(p Progress) { s.now.Store(&report{p, time.Now()}) }

// Wake says that more became known of the layouts.
func (s *Steward) Wake() { notify.Set(s.wake) }

// Ready reports whether the change under way need not wait for this node any more.
func (s *Steward) Ready() bool { return s.ready.Load() }

// Heard says that the change need not wait for a member any more.
func (s *Steward) Heard(id kv.NodeID) {
	if s.roll.strike(id) {
		s.Wake()
	}
}

// Run works until ctx ends, and all that it began has ended.
func (s *Steward) Run(ctx context.Context) {
	for ctx.Err() == nil {
		time.Sleep(lull) // one change wakes it up several times
		select {
		case <-s.wake: // by what this turn sees
			s.due = time.Time{}
		default:
		}
		timer := time.NewTimer(s.turn(ctx))
		select {
		case <-s.wake:
			s.due = time.Time{}
		case <-timer.C:
		case <-ctx.Done():
		}
		timer.Stop()
	}
}

// turn does what is to be done, and returns how long to rest if nothing happens.
func (s *Steward) turn(ctx context.Context) time.Duration {
	view, prospect := s.Layouts.Known()
	situation, ahead := Situation{View: view, Prospect: prospect}, view.Ahead(prospect)
	if _, member := ahead.Member(s.Self); !member {
		return restEvery
	}
	// Who leaves ends once the last step is taken, and then could not tell the others of it.
	leader := Leader(ahead.Newest().Members(), func(id kv.NodeID) bool {
		return !prospect.IsGone(id) && (id == s.Self || s.Layouts.Alive(id))
	})
	rests := situation.rests()
	if rests && leader == s.Self {
		s.note(Progress{})
		return s.welcome(ctx, ahead)
	}
	if leader != s.leader {
		s.leader, s.due = leader, time.Time{}
	}
	if !rests {
		s.observe(ctx, situation, leader)
	}
	if !time.Now().Before(s.due) {
		next := restEvery
		switch {
		case leader == s.Self:
			next = s.lead(ctx, situation, ahead)
		case !s.follow(ctx, leader):
			next = followEvery
		case !rests:
			next = max(followEvery, pause(len(ahead.Members()), s.Progress().Still))
		}
		s.due = time.Now().Add(next)
	}
	left := max(0, time.Until(s.due))
	switch {
	case rests:
		return left
	case s.Ready():
		return min(left, followEvery) // another member may lead by then
	}
	return min(left, turnEvery)
}

// observe sees whether the change waits for this node. Once it does not any more, the
// leader is to know at once.
func (s *Steward) observe(ctx context.Context, now Situation, leader kv.NodeID) {
	was := s.Ready()
	own, err := s.Layouts.Consult(ctx, s.Self)
	now.Said = map[kv.NodeID]Status{s.Self: own}
	s.ready.Store(err == nil && now.ready(s.Self))
	if was || !s.Ready() {
		return
	}
	if leader != s.Self || s.roll.strike(s.Self) {
		s.due = time.Time{}
	}
}

// follow hears from the leader how far the change is, and tells it whether this node is
// ready.
func (s *Steward) follow(ctx context.Context, leader kv.NodeID) bool {
	ctx, cancel := context.WithTimeout(ctx, askTimeout)
	defer cancel()
	said, err := s.Layouts.Consult(ctx, leader)
	if err == nil {
		s.note(said.Progress)
	} // who does not answer is asked again, or is not the leader for long
	return err == nil
}

// lead takes the next step if nobody stands in its way, and returns when to look again.
func (s *Steward) lead(ctx context.Context, situation Situation, ahead ring.View) time.Duration {
	step, waits := s.survey(ctx, &situation, ahead)
	if now, then := s.Layouts.Known(); now.Digest() != situation.View.Digest() || !then.Equal(situation.Prospect) {
		return 0 // more became known by asking
	}
	progress := situation.progress(waits, s.N)
	s.note(progress)
	s.report(step, waits, ahead)
	if step == Wait {
		return pause(len(waits), progress.Still)
	}
	if err := s.take(ctx, step, situation); err != nil {
		s.Log.Warn("a step of the change of the layout failed; trying again", zap.Stringer("step", step), zap.Error(err))
		return turnEvery
	}
	s.Ask(ctx, ahead.Members()) // who hears of it later refuses requests until then
	return 0
}

// survey asks members, and returns what is next. While the change waits for some, it asks
// these alone, and those that seem to be down. A step takes a fresh answer of everyone
// under one digest.
func (s *Steward) survey(ctx context.Context, now *Situation, ahead ring.View) (step Step, waits []Obstacle) {
	if s.said.ahead != ahead.Digest() {
		s.said = answers{ahead: ahead.Digest(), by: make(map[kv.NodeID]answer)}
	}
	waits = s.waits
	for _, maxAge := range []time.Duration{wholeEvery, freshFor} {
		s.renew(ctx, ahead.Members(), waits, maxAge)
		now.Said = make(map[kv.NodeID]Status, len(s.said.by))
		for id, a := range s.said.by {
			now.Said[id] = a.Status
		}
		if step, waits = now.Next(); step == Wait {
			break
		}
	}
	s.roll.call(waits)
	return step, waits
}

// renew asks the members that have to answer anew: those that the change waits for, that
// seem to be down, or whose answer is too old; and this node, which knows since when the
// change waits.
func (s *Steward) renew(ctx context.Context, members []ring.Member, waits []Obstacle, maxAge time.Duration) {
	members = slices.DeleteFunc(slices.Clone(members), func(m ring.Member) bool {
		awaited := slices.ContainsFunc(waits, func(o Obstacle) bool { return o.Node == m.ID })
		last, answered := s.said.by[m.ID]
		return m.ID != s.Self && answered && time.Since(last.at) < maxAge && !awaited && s.Layouts.Alive(m.ID)
	})
	for _, m := range members {
		delete(s.said.by, m.ID)
	}
	asked := time.Now()
	for id, status := range s.Ask(ctx, members) {
		s.said.by[id] = answer{status, asked}
	}
}

func (s *Steward) take(ctx context.Context, step Step, now Situation) error {
	if step == Amend {
		p, err := now.amended()
		if err != nil {
			return err
		}
		return s.Layouts.Carry(ctx, p)
	}
	return s.Layouts.Change(func(v ring.View) (ring.View, error) { return now.apply(step, v) })
}

// Leader returns the member with the smallest id that is alive.
func Leader(members []ring.Member, alive func(kv.NodeID) bool) kv.NodeID {
	for _, m := range members {
		if alive(m.ID) {
			return m.ID
		}
	}
	return 0
}

// Ask consults all members at once, and returns what those said that answered.
func (s *Steward) Ask(ctx context.Context, members []ring.Member) map[kv.NodeID]Status {
	ctx, cancel := context.WithTimeout(ctx, askTimeout)
	defer cancel()
	said := make(map[kv.NodeID]Status, len(members))
	var mu sync.Mutex
	var asking sync.WaitGroup
	slots := make(chan struct{}, askAtOnce)
	for _, m := range members {
		slots <- struct{}{}
		asking.Go(func() {
			defer func() { <-slots }()
			if status, err := s.consult(ctx, m.ID); err == nil {
				mu.Lock()
				defer mu.Unlock()
				said[m.ID] = status
			}
		})
	}
	asking.Wait()
	return said
}

// consult asks a member, and again if no answer comes: one lost message must not hold up a
// step for which all have to answer.
func (s *Steward) consult(ctx context.Context, id kv.NodeID) (Status, error) {
	for patience := askTimeout / 8; patience <= askTimeout/4; patience *= 2 {
		try, cancel := context.WithTimeout(ctx, patience)
		status, err := s.Layouts.Consult(try, id)
		late := try.Err() != nil
		cancel()
		if !late || err == nil {
			return status, err
		}
	}
	return s.Layouts.Consult(ctx, id)
}

// report logs a step, and a wait when it is for others than before.
func (s *Steward) report(step Step, waits []Obstacle, ahead ring.View) {
	if step != Wait {
		s.waits = nil
		s.Log.Info("the layout changes", zap.Stringer("step", step), zap.Int("members", len(ahead.Members())))
		return
	}
	if slices.Equal(waits, s.waits) { // neither says since when
		return
	}
	s.waits = waits
	for _, w := range waits {
		m, _ := ahead.Member(w.Node)
		s.Log.Info("the change of the layout waits", zap.String("for", cmp.Or(m.Name, "an operator")), zap.Stringer("who", w.Reason))
	}
}

// welcome proposes a layout with the newcomers that want to join, once all members are
// alive and no other newcomer has appeared for a while. It returns when to look again.
func (s *Steward) welcome(ctx context.Context, ahead ring.View) time.Duration {
	newcomers := s.Layouts.Newcomers()
	if len(newcomers) == 0 || slices.ContainsFunc(ahead.Members(), func(m ring.Member) bool {
		return m.ID != s.Self && !s.Layouts.Alive(m.ID)
	}) {
		s.hopeful = nil
		return restEvery
	}
	said := s.Ask(ctx, newcomers)
	newcomers = slices.DeleteFunc(newcomers, func(m ring.Member) bool { return !said[m.ID].Wants })
	ids := make([]kv.NodeID, len(newcomers))
	for i, m := range newcomers {
		ids[i] = m.ID
	}
	slices.Sort(ids)
	if !slices.Equal(ids, s.hopeful) {
		s.hopeful, s.since = ids, time.Now()
	}
	if len(ids) == 0 {
		return restEvery
	}
	if left := gatherTime - time.Since(s.since); left > 0 {
		return min(left, time.Second)
	}
	if err := s.Layouts.Admit(ctx, newcomers); err != nil {
		s.Log.Warn("newcomers cannot join", zap.Int("newcomers", len(ids)), zap.Error(err))
		s.since = time.Now()
	}
	return 0
}
