package rebalance

import (
	"errors"
	"slices"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Situation is what a steward goes by: what it knows, and what the others said when it
// asked them last.
type Situation struct {
	View     ring.View
	Prospect ring.Prospect
	// Said are the answers of the members ahead, its own included. Who did not answer is
	// missing.
	Said map[kv.NodeID]Status
}

// Step is what to do next.
type Step uint8

// The steps of a change.
const (
	Rest   Step = iota // nothing is under way
	Wait               // for some members, see [Obstacle]
	Join               // make one layout that follows all
	Adopt              // make the proposal a layout
	Retire             // retire all layouts but the newest
	Amend              // propose another layout, or none: see [Situation.amended]
)

var steps = [...]string{"rest", "wait", "join", "adopt", "retire", "amend"}

// String returns the step as a word.
func (s Step) String() string { return steps[s] }

// Reason says why a change waits for a member.
type Reason uint8

// The reasons, the most serious first.
const (
	Silent    Reason = iota // it does not answer
	_                       // what nodes of release 0.1 were: numbers travel
	Differs                 // it does not know yet what the others know
	Unsettled               // too few members know of its start
	Copying                 // it has still to merge what it owns, or will own
	Owing                   // it leaves, and keeps records for others, in quarantine, or of an earlier layout
	Paused                  // nobody: an operator paused the change
)

var reasons = [...]string{
	"does not answer", "", "has yet to hear of it", "has just started", "copies", "hands over", "paused",
}

// String returns the reason in words.
func (r Reason) String() string { return reasons[r] }

// MarshalText returns what [Reason.String] does.
func (r Reason) MarshalText() ([]byte, error) { return []byte(r.String()), nil }

// Obstacle is a member for which a change waits.
type Obstacle struct {
	Node   kv.NodeID
	Reason Reason
	For    time.Duration // since it stands in the way, as far as anybody knows
}

// Next returns what to do, and for [Wait] because of whom, by id.
//
// Layouts that wait to retire come before a proposal, since requests need a quorum in each,
// unless that takes a member out which the proposal keeps.
func (s Situation) Next() (Step, []Obstacle) {
	proposed := s.Prospect.Under(s.View).Proposed
	switch {
	case s.rests():
		return Rest, nil
	case len(s.View.Heads()) > 1:
		return Join, nil
	case len(s.View.Active()) > 1 && proposed == nil && slices.ContainsFunc(s.View.Newest().Members(), s.isGone):
		return Join, nil // a cancel came too late for who had left: all that a key's owners are may be gone
	case s.retires():
		return s.once(Retire)
	case proposed == nil:
		return Amend, nil // of two orders at once, one did not know that the other took a member away
	case len(s.View.Ahead(s.Prospect).Heads()) > 1:
		return Amend, nil // it was made before the layout in force, and comes late
	case s.Prospect.Paused():
		return Wait, []Obstacle{{Reason: Paused}}
	}
	return s.once(Adopt)
}

// rests reports whether nothing is under way.
func (s Situation) rests() bool {
	return len(s.View.Active()) <= 1 && s.Prospect.Under(s.View).Proposed == nil &&
		(len(s.Prospect.Gone) == 0 || !slices.ContainsFunc(s.View.Members(), s.isGone))
}

// retires reports whether the older layouts are to retire next. They stay while a member is
// in them and in the proposal, but not in the newest layout: an order to cancel keeps it,
// and once it is in no layout it is gone.
func (s Situation) retires() bool {
	if len(s.View.Active()) <= 1 {
		return false
	}
	proposed := s.Prospect.Under(s.View).Proposed
	return proposed == nil || !slices.ContainsFunc(proposed.Members(), func(m ring.Member) bool {
		_, counts := s.View.Member(m.ID)
		_, stays := s.View.Newest().Member(m.ID)
		return counts && !stays && !s.isGone(m)
	})
}

func (s Situation) isGone(m ring.Member) bool { return s.Prospect.IsGone(m.ID) }

// once returns step if nobody stands in its way.
func (s Situation) once(step Step) (Step, []Obstacle) {
	var all []Obstacle
	ahead := s.View.Ahead(s.Prospect)
	for _, m := range ahead.Members() {
		if why, ready := s.judge(m.ID, ahead.Digest(), step); !ready {
			all = append(all, Obstacle{Node: m.ID, Reason: why})
		}
	}
	if len(all) > 0 {
		return Wait, all
	}
	return step, nil
}

// ready reports whether the present change need not wait for a member any more.
func (s Situation) ready(id kv.NodeID) bool {
	step := Adopt
	if s.retires() {
		step = Retire
	}
	if step == Adopt && s.Prospect.Proposed == nil {
		return false
	}
	_, ready := s.judge(id, s.View.Ahead(s.Prospect).Digest(), step)
	return ready
}

// judge says what of a member stands in the way of a step.
func (s Situation) judge(id kv.NodeID, ahead uint64, step Step) (why Reason, ready bool) {
	said, answered := s.Said[id]
	next := s.View.Newest()
	if step == Adopt {
		next = s.Prospect.Proposed // so that no request needs two quorums while somebody hands over
	}
	_, stays := next.Member(id)
	switch {
	case !answered:
		return Silent, false
	case said.View != s.View.Digest() || said.Ahead != ahead:
		return Differs, false
	case !said.Settled:
		return Unsettled, false
	case !said.Synced:
		return Copying, false
	case !stays && said.Owed > 0:
		return Owing, false
	}
	return 0, true
}

// Retired returns the view in which all active layouts but the newest are retired.
func Retired(v ring.View) (next ring.View, err error) {
	next = v
	for _, l := range v.Active()[1:] {
		if next, err = next.Retire(l.Hash()); err != nil {
			return v, err
		}
	}
	return next, nil
}

// Dropped returns the members, by id, that a view had and the one after it has no
// more.
func Dropped(before, after ring.View) []kv.NodeID {
	var ids []kv.NodeID
	for _, m := range before.Members() {
		if _, stays := after.Member(m.ID); !stays {
			ids = append(ids, m.ID)
		}
	}
	return ids
}

// Joined returns the layout that follows several heads: whoever is a member in all of
// them, or was added by one, is a member. Whoever one of them dropped stays out: if the
// layout that had it has retired, it is gone.
func Joined(v ring.View, gone func(kv.NodeID) bool) (*ring.Layout, error) {
	heads, roots := v.Heads(), v.Roots()
	was := func(id kv.NodeID) bool {
		return slices.ContainsFunc(roots, func(l *ring.Layout) bool {
			_, is := l.Member(id)
			return is && !slices.Contains(heads, l)
		})
	}
	var members []ring.Member
	for _, m := range v.Members() {
		in := 0
		for _, h := range heads {
			if _, is := h.Member(m.ID); is {
				in++
			}
		}
		if !gone(m.ID) && (in == len(heads) || in > 0 && !was(m.ID)) {
			members = append(members, m)
		}
	}
	return v.Succeed(members)
}

// amended withdraws a proposal that comes late: what its newcomers copied may have been
// deleted everywhere else since. Without one it proposes the layout in force without
// members that are gone.
func (s Situation) amended() (Plan, error) {
	if late := s.Prospect.Under(s.View).Proposed; late != nil {
		view, err := s.View.Withdraw(late)
		return Plan{View: view, from: s.View}, err
	}
	next, err := Joined(s.View, s.Prospect.IsGone)
	return Plan{View: s.View, Prospect: ring.Prospect{Proposed: next, Gone: s.Prospect.Gone}, from: s.View}, err
}

// errMoved ends what was decided under another view.
var errMoved = errors.New("the layouts changed meanwhile: look again with starling cluster")

// apply returns the view after a step, if now is still the one that it was decided
// under.
func (s Situation) apply(step Step, now ring.View) (ring.View, error) {
	if now.Digest() != s.View.Digest() {
		return now, errMoved
	}
	switch step {
	case Join:
		l, err := Joined(now, s.Prospect.IsGone)
		if err != nil {
			return now, err
		}
		return now.With(l)
	case Adopt:
		return now.With(s.Prospect.Proposed)
	case Retire:
		return Retired(now)
	case Rest, Wait, Amend:
	}
	return now, nil
}
