package rebalance

import (
	"errors"
	"slices"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Situation is the input from which a rebalancer chooses the next step of a topology change: this node's ring
// layouts and the latest status of each member.
type Situation struct {
	View     ring.View
	Prospect ring.Prospect
	// Statuses holds the latest Status that each member has reported. It includes this node, and nodes that
	// are members only of the proposed layout. A member that did not respond has no entry.
	Statuses map[kv.NodeID]Status
	N        int // the default replication factor
}

// Step is the next action in a topology change.
type Step uint8

// The steps of a topology change.
const (
	Idle   Step = iota // no topology change is in progress
	Wait               // wait for members that are not ready; see [Blocker]
	Join               // merge conflicting ring layouts into a new one that supersedes them
	Adopt              // activate the proposed ring layout
	Retire             // stop using all ring layouts but the newest
	Amend              // withdraw an outdated proposal, or propose a layout without the removed nodes
)

var stepNames = [...]string{"rest", "wait", "join", "adopt", "retire", "amend"}

// String returns the name of the step.
func (s Step) String() string { return stepNames[s] }

// Reason says why a topology change is waiting for a member.
type Reason uint8

// The reasons for waiting, most serious first.
const (
	ReasonUnreachable  Reason = iota // the member does not respond
	_                                // used by release 0.1; reserved because the values are sent between nodes
	ReasonOtherView                  // the member knows different ring layouts than the others
	ReasonUnregistered               // too few nodes have recorded the member's latest restart
	ReasonCopying                    // the member is still merging the partitions that it owns or will own
	// ReasonHandoff means that the member is leaving, but still holds records: hints for other replicas,
	// quarantined records, or records that it owned in an earlier ring layout.
	ReasonHandoff
	ReasonPaused // an operator paused the change; no member is at fault
)

// reasonTexts appear in the JSON response of /cluster. They must not change, because the CLI of every release
// compares against these strings.
var reasonTexts = [...]string{
	"does not answer", "", "has yet to hear of it", "has just started", "copies", "hands over", "paused",
}

// String describes the reason as a phrase that follows a node's name.
func (r Reason) String() string { return reasonTexts[r] }

// MarshalText returns the same text as [Reason.String].
func (r Reason) MarshalText() ([]byte, error) { return []byte(r.String()), nil }

// Blocker is a member for which a topology change is waiting.
type Blocker struct {
	Node   kv.NodeID
	Reason Reason
	For    time.Duration // how long this member has blocked the change; the longest that any node reports
}

// Next returns the next step of the topology change. For [Wait] it also returns the blocking members, sorted
// by ID.
//
// Next normally retires the old ring layouts before it activates a proposed one, because requests need a
// quorum in every active layout. [Situation.shouldRetire] describes the exception.
func (s Situation) Next() (Step, []Blocker) {
	proposed := s.Prospect.Under(s.View).Proposed
	switch {
	case s.isIdle():
		return Idle, nil
	case len(s.View.Heads()) > 1:
		return Join, nil
	case len(s.View.Active()) > 1 && proposed == nil && slices.ContainsFunc(s.View.Newest().Members(), s.needsDropping):
		// The newest ring layout assigns keys to nodes that have been permanently removed, so some keys may
		// have no live replica in it. This happens when an operator removes nodes and then cancels the
		// change. The Join step fixes that by creating a layout without those nodes.
		return Join, nil
	case s.shouldRetire():
		return s.stepOrWait(Retire)
	case proposed == nil:
		// There is one active layout, and it still contains a node that has been permanently removed. This
		// happens when two change requests run concurrently, and one does not know that the other removed a
		// member.
		return Amend, nil
	case s.isProposalLate():
		return Amend, nil
	case s.Prospect.Paused():
		return Wait, []Blocker{{Reason: ReasonPaused}}
	case s.isProposalForeign():
		return Amend, nil
	}
	return s.stepOrWait(Adopt)
}

// isProposalLate reports whether the proposed layout is not based on the current one.
func (s Situation) isProposalLate() bool { return len(s.View.Ahead(s.Prospect).Heads()) > 1 }

// isProposalForeign reports whether the proposed layout seems to come from the removed side of a network partition. The
// members that it drops would refuse to adopt it (see [ring.Prospect.Foreign]), so the change could never finish.
func (s Situation) isProposalForeign() bool {
	pending := s.View.Ahead(s.Prospect)
	return pending.Proposed() != nil &&
		slices.ContainsFunc(pending.Members(), func(m ring.Member) bool { return s.Prospect.Foreign(s.View, pending, m.ID) })
}

// chooseLeader returns the member that drives the topology change, or 0 if none is alive. It is the live member with the
// smallest ID among those that stay. A leaving member exits as soon as the change is complete, so it could not announce
// the completion to the others.
func (s Situation) chooseLeader(alive func(kv.NodeID) bool) kv.NodeID {
	next := s.View.Ahead(s.Prospect).Newest()
	if s.isProposalForeign() {
		next = s.View.Newest()
	}
	for _, m := range next.Members() {
		if !s.isGone(m) && alive(m.ID) {
			return m.ID
		}
	}
	return 0
}

// ignoresWithdrawalsFrom reports whether this node has adopted a layout whose withdrawal it would not accept from the given node
// (see [ring.Prospect.Reconcile]).
func (s Situation) ignoresWithdrawalsFrom(id kv.NodeID) bool {
	_, isMember := s.View.Member(id)
	isAbsent := slices.ContainsFunc(s.View.Active(), func(l *ring.Layout) bool { return l.IsAbsent(id) })
	return len(s.View.Active()) > 1 && (!isMember || isAbsent)
}

// isIdle reports whether no topology change is in progress.
func (s Situation) isIdle() bool {
	return len(s.View.Active()) <= 1 && s.Prospect.Under(s.View).Proposed == nil &&
		(len(s.Prospect.Gone) == 0 || !slices.ContainsFunc(s.View.Members(), s.needsDropping))
}

// shouldRetire reports whether the next step is to stop using all ring layouts but the newest.
//
// That step permanently removes the nodes that appear only in the older layouts. It must therefore wait if a
// proposed layout brings such a node back, as when an operator cancels a node's departure.
func (s Situation) shouldRetire() bool {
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

// needsDropping reports whether a layout with this member needs a successor without it.
func (s Situation) needsDropping(m ring.Member) bool { return s.isGone(m) && !m.IsPlaceholder() }

// findTarget returns the layout toward which a step leads.
func (s Situation) findTarget(step Step) *ring.Layout {
	if step == Adopt {
		return s.Prospect.Proposed
	}
	return s.View.Newest()
}

// stepOrWait returns step if all members that it needs are ready for it. Otherwise it returns Wait and the blocking
// members.
func (s Situation) stepOrWait(step Step) (Step, []Blocker) {
	var all []Blocker
	pending, excused := s.View.Ahead(s.Prospect), s.findExcused(step)
	for _, m := range pending.Members() {
		if why, ready := s.checkMember(m.ID, pending.Digest(), step, len(excused) > 0); !ready && !slices.Contains(excused, m.ID) {
			all = append(all, Blocker{Node: m.ID, Reason: why})
		}
	}
	if len(all) > 0 {
		return Wait, all
	}
	return step, nil
}

// isReady reports whether a member has done its part for the next step of the current topology change.
func (s Situation) isReady(id kv.NodeID) bool {
	step := Adopt
	if s.shouldRetire() {
		step = Retire
	}
	if step == Adopt && s.Prospect.Proposed == nil {
		return false
	}
	_, ready := s.checkMember(id, s.View.Ahead(s.Prospect).Digest(), step, true)
	return ready
}

// checkMember reports whether a member is ready for a step, and if not, why. bypass says whether the step goes on
// without the absent members.
func (s Situation) checkMember(id kv.NodeID, pending uint64, step Step, bypass bool) (why Reason, ready bool) {
	status, replied := s.Statuses[id]
	status.Synced = status.Synced || (bypass && status.SyncedWithPresent)
	// A member that the proposed layout omits must hand off its records before the cluster adopts that
	// layout. After adoption, requests need a quorum in both the old and the new layout, and a later
	// handoff would prolong that period. [Situation.restoresReplicas] describes the exception.
	_, stays := s.findTarget(step).Member(id)
	switch {
	case !replied:
		return ReasonUnreachable, false
	case status.View != s.View.Digest() || status.PendingView != pending:
		return ReasonOtherView, false
	case !status.Registered:
		return ReasonUnregistered, false
	case !status.Synced:
		return ReasonCopying, false
	case !stays && status.ToHandOff > 0 && (step == Retire || !s.restoresReplicas()):
		return ReasonHandoff, false
	}
	return 0, true
}

// restoresReplicas reports whether some keys have only removed replicas now, and none will once the proposal is adopted.
// A leaving member may hold a fallback record of such a key. It can hand the record off only to a replica in an active
// layout, so an adoption that waited for the handoff would wait forever.
func (s Situation) restoresReplicas() bool {
	return lacksReplicas(s.View.Ahead(ring.Prospect{Gone: s.Prospect.Gone})) && !lacksReplicas(s.View.Ahead(s.Prospect))
}

// lacksReplicas reports whether some partition has no replica for some n. It then has none for n=1 either.
func lacksReplicas(v ring.View) bool {
	for p := range v.Partitions() {
		if len(v.Owners(ring.Partition(p), 1)) == 0 {
			return true
		}
	}
	return false
}

// RetireOlder returns v with only its newest ring layout still active.
func RetireOlder(v ring.View) (next ring.View, err error) {
	next = v
	for _, l := range v.Active()[1:] {
		if next, err = next.Retire(l.Hash()); err != nil {
			return v, err
		}
	}
	return next, nil
}

// DroppedMembers returns the sorted IDs of the nodes that are members in the first argument but not in the
// second.
func DroppedMembers(before, after ring.View) []kv.NodeID {
	var ids []kv.NodeID
	for _, m := range before.Members() {
		if _, stays := after.Member(m.ID); !stays {
			ids = append(ids, m.ID)
		}
	}
	return ids
}

// MergeHeads reconciles ring layouts that were created concurrently, for example on two sides of a network
// partition. It returns one new layout that supersedes all of them.
//
// The result includes every node that one of those layouts added. It omits every node that one of them
// dropped, because that node may already have been removed permanently.
func MergeHeads(v ring.View, gone func(kv.NodeID) bool) (*ring.Layout, error) {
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
	return v.Succeed(slices.DeleteFunc(members, ring.Member.IsPlaceholder))
}

// amendPlan returns a plan that corrects the ring layouts. There are three cases:
//
//   - If a proposed layout is out of date, the plan withdraws the proposal. Nodes that were joining under
//     that proposal may have copied records that the cluster has since deleted and garbage-collected.
//     Admitting those nodes would bring the records back.
//   - If no layout is proposed, the plan proposes the current layout without its permanently removed members.
//   - If the proposal comes from the removed side of a network partition, the plan overrides it with a higher version
//     that keeps all remaining members. A withdrawal would be unsafe: the layout would then be a known one, so nodes
//     would merge the other side's view, in which the current layout is retired.
func (s Situation) amendPlan() (Plan, error) {
	var next *ring.Layout
	var err error
	switch proposed := s.Prospect.Under(s.View).Proposed; {
	case proposed == nil:
		next, err = MergeHeads(s.View, s.Prospect.IsGone)
	case s.isProposalLate():
		view, err := s.View.Withdraw(proposed)
		return Plan{View: view, from: s.View}, err
	default:
		next, err = s.overrideProposal(proposed)
	}
	return Plan{View: s.View, Prospect: ring.Prospect{Proposed: next, Gone: s.Prospect.Gone}, from: s.View}, err
}

// overrideProposal returns a layout that keeps all remaining members, and that wins against the proposed one.
func (s Situation) overrideProposal(proposed *ring.Layout) (*ring.Layout, error) {
	members := slices.DeleteFunc(slices.Clone(s.View.Members()), func(m ring.Member) bool { return s.isGone(m) || m.IsPlaceholder() })
	for version := max(proposed.Version(), s.View.Newest().Version()) + 1; ; version++ {
		next, err := ring.Compute(s.View.Cluster(), version, members, s.View.Partitions(), s.View.Newest())
		if err != nil || !s.View.Knows(next.Hash()) { // an earlier attempt that found no majority has been withdrawn
			return next, err
		}
	}
}

// errViewChanged aborts a step or plan that was computed from outdated ring layouts.
var errViewChanged = errors.New("the layout changed in the meantime: check starling cluster and try again")

// applyStep returns the ring layouts that result from a step. It fails if the argument now, the current
// layouts, differs from those for which the step was chosen.
func (s Situation) applyStep(step Step, now ring.View) (ring.View, error) {
	if now.Digest() != s.View.Digest() {
		return now, errViewChanged
	}
	switch step {
	case Join:
		l, err := MergeHeads(now, s.Prospect.IsGone)
		if err != nil {
			return now, err
		}
		return now.With(l)
	case Adopt:
		return now.With(s.Prospect.Proposed)
	case Retire:
		return RetireOlder(now)
	case Idle, Wait, Amend:
	}
	return now, nil
}
