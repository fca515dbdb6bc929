package quorum

import (
	"errors"
	"slices"

	"github.com/starling-kv/starling/kv"
)

// Tally counts answers towards a quorum in every active layout at once, among the
// first n owners of each, or in some zones of these. A word (quorum, all) is judged
// by the owners that a layout has; of a number, all of them are enough where a
// layout has fewer. It is a value without a clock; answers may come in any order,
// twice, or from nodes that do not count.
//
// So reads and writes meet in every layout, also while the cluster grows: two
// quorums do in a layout of any size, and with numbers r + w > n, either one of the
// two asks all owners, or r + w exceeds the number of them as well.
//
// Invariant: one node counts at most once in a group, and a stand-in for one
// owner at most, so what is counted are distinct nodes.
type Tally struct {
	need       Count
	least      int           // answers that are enough, if they are the right ones
	owners     [][]kv.NodeID // per active layout: the first n owners
	groups     [][]kv.NodeID // in each of which need must answer: the owners, or these by zones
	labels     []string      // of the groups, if these are zones
	groupNeeds []int         // of each group, if not need
	Votes      []Vote        // few, so that a search is faster than a map
	voteBuffer [4]Vote       // of votes, for as many owners as most keys have
}

type Vote struct {
	Owner    kv.NodeID
	Fallback kv.NodeID // the stand-in that answered for the owner; zero: itself
	Yes      bool
	Reason   error
}

// NewTally returns the count of need answers in each group. It keeps groups.
func NewTally(need Count, groups [][]kv.NodeID) *Tally {
	t := &Tally{need: need, least: maxNeeded(need, groups), owners: groups, groups: groups}
	t.Votes = t.voteBuffer[:0]
	return t
}

// setNeeds has each group need another number of answers.
func (t *Tally) setNeeds(of func(group int) int) {
	t.groupNeeds = make([]int, len(t.groups))
	for i := range t.groupNeeds {
		t.groupNeeds[i] = of(i)
	}
	t.least = slices.Max(t.groupNeeds)
}

// NeededIn is how many answers a group needs.
func (t *Tally) NeededIn(group int) int {
	if t.groupNeeds != nil {
		return t.groupNeeds[group]
	}
	return neededIn(t.need, t.groups[group])
}

// Clone returns a count of its own that begins with what t has counted.
func (t *Tally) Clone() *Tally {
	c := *t
	c.Votes = append(c.voteBuffer[:0], t.Votes...)
	return &c
}

// Yes records that owner answered well. A yes is final.
func (t *Tally) Yes(owner kv.NodeID) { t.setVote(Vote{Owner: owner, Yes: true}) }

// StandIn records that by answered well in place of owner. Who is an owner, or
// stands in for another, is no stand-in.
func (t *Tally) StandIn(owner, by kv.NodeID) {
	v, _ := t.VoteOf(owner)
	taken := slices.ContainsFunc(t.Votes, func(v Vote) bool { return v.Fallback == by })
	if !v.Yes && !taken && !slices.Contains(t.Owners(), by) {
		t.setVote(Vote{Owner: owner, Fallback: by, Yes: true})
	}
}

// No records that owner will not answer, and why.
func (t *Tally) No(owner kv.NodeID, reason error) {
	if v, _ := t.VoteOf(owner); !v.Yes {
		t.setVote(Vote{Owner: owner, Reason: reason})
	}
}

// Record records what an owner has answered: well, if err is nil.
func (t *Tally) Record(owner kv.NodeID, err error) {
	if err != nil {
		t.No(owner, err)
	} else {
		t.Yes(owner)
	}
}

// MarkSilent records that time is up for those of the asked that have not answered.
func (t *Tally) MarkSilent(asked []kv.NodeID) {
	for _, id := range asked {
		if !t.Answered(id) {
			t.No(id, ErrNoReply)
		}
	}
}

// The reasons why a replica does not count, other than an error that it has returned.
var (
	ErrNoReply   = errors.New("no answer in time")
	ErrTakenDown = errors.New("taken down by the operator")
	ErrNotInSync = errors.New("not in good standing: it has just started, or is still catching up")
)

// Progress says how far a count of answers is.
type Progress uint8

const (
	Pending Progress = iota // answers are waited for
	Reached                 // they are enough
	Lost                    // they cannot be enough any more, whatever others answer
)

// Progress says whether every group has what it needs.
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

// Counts reports whether an answer of owner, or in its place, counts.
func (t *Tally) Counts(owner kv.NodeID) bool {
	return slices.ContainsFunc(t.groups, func(g []kv.NodeID) bool { return slices.Contains(g, owner) })
}

// Wants reports whether an answer of owner, or in its place, would bring the count
// nearer.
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

// Owners returns every owner of the key, those too whose zone does not count, each
// once, in the order of the layouts. The slice is shared: read only.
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

// Answered reports whether owner has answered, well or not.
func (t *Tally) Answered(owner kv.NodeID) bool {
	_, ok := t.VoteOf(owner)
	return ok
}

// Need returns how many answers the layout that needs most needs in all.
func (t *Tally) Need() int { return t.least }

// maxNeeded is how many answers c asks for in the group where it asks for most.
func maxNeeded(c Count, groups [][]kv.NodeID) int {
	k := 0
	for _, g := range groups {
		k = max(k, neededIn(c, g))
	}
	return k
}

func neededIn(c Count, g []kv.NodeID) int { return min(c.Of(len(g)), len(g)) }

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
