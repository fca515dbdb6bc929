package quorum

import (
	"errors"
	"slices"

	"github.com/starling-kv/starling/kv"
)

// Tally counts replies and decides whether a request has reached its quorum. The request needs a quorum in
// every active ring layout. Only the key's first n replicas count, or only those in certain zones. Replies
// may arrive in any order, twice, or from nodes that do not count.
//
// A layout may have fewer than n replicas. The counts "quorum" and "all" then refer to the replicas that
// exist, and a numeric r or w is capped at the number of those replicas. Two majorities still overlap, and so
// do a read and a write with r + w > n.
//
// Invariant: a node counts at most once in a replica set, and a fallback node counts for at most one replica.
type Tally struct {
	need       Count
	minReplies int           // the fewest replies with which the quorum can be reached
	owners     [][]kv.NodeID // the key's first n replicas in each active ring layout
	// the replica sets that must each reach the quorum: the sets in owners, possibly split by zone
	groups     [][]kv.NodeID
	labels     []string // the name of each replica set for error messages, if the sets are zones
	groupNeeds []int    // the replies required from each replica set; if nil, Tally.need applies to every set
	Votes      []Vote   // the replies so far; there are few, so a linear search beats a map
	voteBuffer [4]Vote  // initial storage for Votes, which usually avoids an allocation
}

// Vote is the result of the call to one replica.
type Vote struct {
	Owner    kv.NodeID
	Fallback kv.NodeID // the node that replied in place of the replica Owner; zero if Owner itself replied
	Yes      bool
	Reason   error
}

// NewTally returns a Tally that requires need replies from each set of replicas in groups. It keeps a
// reference to groups.
func NewTally(need Count, groups [][]kv.NodeID) *Tally {
	t := &Tally{need: need, minReplies: maxNeeded(need, groups), owners: groups, groups: groups}
	t.Votes = t.voteBuffer[:0]
	return t
}

// setNeeds gives each replica set in t.groups its own quorum size: t.groups[i] needs of(i) replies.
func (t *Tally) setNeeds(of func(group int) int) {
	t.groupNeeds = make([]int, len(t.groups))
	for i := range t.groupNeeds {
		t.groupNeeds[i] = of(i)
	}
	t.minReplies = slices.Max(t.groupNeeds)
}

// NeededIn returns how many replies are required from the replica set with the given index.
func (t *Tally) NeededIn(group int) int {
	if t.groupNeeds != nil {
		return t.groupNeeds[group]
	}
	return neededIn(t.need, t.groups[group])
}

// Clone returns an independent copy of t.
func (t *Tally) Clone() *Tally {
	c := *t
	c.Votes = append(c.voteBuffer[:0], t.Votes...)
	return &c
}

// Yes records that a replica has succeeded. A later failure of that replica does not undo this.
func (t *Tally) Yes(owner kv.NodeID) { t.setVote(Vote{Owner: owner, Yes: true}) }

// RecordFallback records that a fallback node (the argument by) has succeeded in place of the replica owner.
// The call is ignored if that node is a replica itself, or already counts for another replica.
func (t *Tally) RecordFallback(owner, by kv.NodeID) {
	v, _ := t.VoteOf(owner)
	taken := slices.ContainsFunc(t.Votes, func(v Vote) bool { return v.Fallback == by })
	if !v.Yes && !taken && !slices.Contains(t.Owners(), by) {
		t.setVote(Vote{Owner: owner, Fallback: by, Yes: true})
	}
}

// No records that a replica has failed, and why.
func (t *Tally) No(owner kv.NodeID, reason error) {
	if v, _ := t.VoteOf(owner); !v.Yes {
		t.setVote(Vote{Owner: owner, Reason: reason})
	}
}

// Record records a replica's success if err is nil, and otherwise its failure.
func (t *Tally) Record(owner kv.NodeID, err error) {
	if err != nil {
		t.No(owner, err)
	} else {
		t.Yes(owner)
	}
}

// MarkSilent records a timeout for each of the given nodes that has not replied.
func (t *Tally) MarkSilent(asked []kv.NodeID) {
	for _, id := range asked {
		if !t.HasReplied(id) {
			t.No(id, ErrNoReply)
		}
	}
}

// Reasons why a replica does not count toward the quorum even though it returned no error.
var (
	ErrNoReply   = errors.New("no reply in time")
	ErrTakenDown = errors.New("taken down by the operator")
	ErrNotInSync = errors.New("not in sync: it has just started, or is still catching up; if this lasts, run starling doctor")
)

// Progress says whether a request's quorum is still pending, has been reached, or can no longer be reached.
type Progress uint8

// The values of [Progress].
const (
	Pending Progress = iota // more replies are needed
	Reached                 // enough replicas have succeeded
	Lost                    // too many replicas have failed
)

// Progress returns Reached if every set of replicas has enough successes, Lost if any set can no longer get
// them, and Pending otherwise.
func (t *Tally) Progress() Progress {
	state := Reached
	for i, g := range t.groups {
		yes, no := t.CountIn(g)
		need := t.NeededIn(i)
		if len(g)-no < need {
			return Lost
		}
		if yes < need {
			state = Pending
		}
	}
	return state
}

// Counts reports whether a reply from the replica owner, or from its fallback node, counts toward the quorum.
func (t *Tally) Counts(owner kv.NodeID) bool {
	return slices.ContainsFunc(t.groups, func(g []kv.NodeID) bool { return slices.Contains(g, owner) })
}

// Wants reports whether a reply from the replica owner, or from its fallback node, would help a replica set
// that has not reached its quorum yet.
func (t *Tally) Wants(owner kv.NodeID) bool {
	for i, g := range t.groups {
		if !slices.Contains(g, owner) {
			continue
		}
		if yes, _ := t.CountIn(g); yes < t.NeededIn(i) {
			return true
		}
	}
	return false
}

// Owners returns the key's replicas in all active ring layouts, without duplicates. It includes replicas in
// zones that do not count toward the quorum. The caller must not modify the slice.
func (t *Tally) Owners() []kv.NodeID {
	all := slices.Clip(t.owners[0])
	for _, g := range t.owners[1:] {
		for _, id := range g {
			if !slices.Contains(all, id) {
				all = append(all, id)
			}
		}
	}
	return all
}

// HasReplied reports whether a success or a failure is recorded for a replica.
func (t *Tally) HasReplied(owner kv.NodeID) bool {
	_, ok := t.VoteOf(owner)
	return ok
}

// Need returns the total number of replies that the quorum requires. If several ring layouts are active, it
// returns the largest of their requirements.
func (t *Tally) Need() int { return t.minReplies }

// maxNeeded returns the largest number of replies that c requires from any one of the replica sets.
func maxNeeded(c Count, groups [][]kv.NodeID) int {
	k := 0
	for _, g := range groups {
		k = max(k, neededIn(c, g))
	}
	return k
}

func neededIn(c Count, g []kv.NodeID) int { return min(c.Of(len(g)), len(g)) }

// CountIn returns how many of the replicas in g have succeeded and failed.
func (t *Tally) CountIn(g []kv.NodeID) (yes, no int) {
	for _, v := range t.Votes {
		switch {
		case !slices.Contains(g, v.Owner):
		case v.Yes:
			yes++
		default:
			no++
		}
	}
	return yes, no
}

// VoteOf returns the result that is recorded for a replica, if any.
func (t *Tally) VoteOf(owner kv.NodeID) (Vote, bool) {
	for _, v := range t.Votes {
		if v.Owner == owner {
			return v, true
		}
	}
	return Vote{}, false
}

func (t *Tally) setVote(v Vote) {
	for i := range t.Votes {
		if t.Votes[i].Owner == v.Owner {
			t.Votes[i] = v
			return
		}
	}
	t.Votes = append(t.Votes, v)
}
