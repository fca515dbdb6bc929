package read

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// Request is what a read of the owners asks for.
type Request struct {
	Key      kv.Key
	Need     quorum.Count // so many owners must answer
	Sloppy   bool         // others may answer in place of owners
	Hedge    message.Hedge
	Floor    vclock.Clock // worth waiting for more answers than are needed
	Reap     uint64       // the reap number that all must know who answer
	AwaitAll bool         // hear all that are asked, even if they cannot be enough
	// Timeout is how long to wait: whoever has answered by then is enough. nil: as many as are
	// needed must answer.
	Timeout   func(context.Context) time.Duration
	WithHints bool           // ask also for what nodes keep for others
	Under     *message.Under // what else to ask for
	CountSelf kv.NodeID      // this node, if what it holds is merged later, and it counts; zero: it is asked
	LocalOnly bool           // this node alone is asked: it is the home of the key, and holds all of it
	Epoch     uint64         // the number of the home that asks; 0: none does
}

// quorumRead decides a read of the owners of a key: whom to ask, what the answers
// amount to, and when there is nothing more to wait for. It makes no calls and has
// no clock: its driver makes the calls that it lists in asks, hands it the answers,
// and tells it when they are late.
type quorumRead struct {
	Request
	Result

	calls      []fetchCall  // all calls, those still to be made too; no node is asked twice
	callBuffer [4]fetchCall // of asks, for as many owners as most keys have
	owners     []kv.NodeID  // those still to be asked, the best first
	fallbacks  []kv.NodeID  // nodes still to be asked in place of owners
	unproven   []Reply      // answers of stand-ins that do not count yet
	timeUp     bool         // whoever has not answered is not waited for
}

// fetchCall is a call to a node, for itself or in place of an owner.
type fetchCall struct{ node, owner kv.NodeID }

// start lists the first calls. owners are those to ask, the best first. It returns
// those that are asked at first.
func (r *quorumRead) start(p quorum.Plan, q Request, owners []kv.NodeID) (first []kv.NodeID) {
	r.Request = q
	r.Result = Result{Plan: p, Tally: p.NewTally(q.Need), minReap: q.Reap}
	if q.Under != nil {
		r.Items = q.Under.Items
	}
	r.calls = r.callBuffer[:0]
	if q.Sloppy {
		r.fallbacks = p.Fallbacks()
	}
	if q.CountSelf != 0 {
		r.Tally.Yes(q.CountSelf)
		owners = slices.DeleteFunc(owners, func(id kv.NodeID) bool { return id == q.CountSelf })
	}
	first, r.owners = r.chooseOwners(owners)
	for _, id := range first { // this node first: others need not send what it holds
		r.addCall(id, id)
	}
	for _, id := range r.Tally.Owners() {
		if p.IsDown(id) {
			r.Tally.No(id, quorum.ErrTakenDown)
			r.askFallback(id)
		}
	}
	return first
}

// chooseOwners parts the owners into those asked at first, all or as few as are enough if
// all of them answer, and the others.
func (r *quorumRead) chooseOwners(owners []kv.NodeID) (first, others []kv.NodeID) {
	if r.Hedge == message.HedgeAll {
		return owners, nil
	}
	if len(r.Plan.Groups) == 1 && !r.Need.ByZone() {
		yes, _ := r.Tally.CountIn(r.Plan.Groups[0])
		k := min(r.Tally.NeededIn(0)-yes, len(owners))
		return owners[:k], owners[k:]
	}
	t := r.Plan.NewTally(r.Need)
	if r.CountSelf != 0 {
		t.Yes(r.CountSelf)
	}
	for _, id := range owners {
		if t.Wants(id) {
			t.Yes(id)
			first = append(first, id)
		} else {
			others = append(others, id)
		}
	}
	return first, others
}

// progress says whether there is anything more to wait for. Once the count is
// reached, that is only the floor: all others are asked for it.
func (r *quorumRead) progress() quorum.Progress {
	r.countFallbacks()
	heard, state := len(r.calls) == len(r.Replies), r.Tally.Progress()
	switch {
	case state == quorum.Reached:
		if r.timeUp || heard && len(r.owners) == 0 || r.Merged.Clock.Dominates(r.Floor) {
			return quorum.Reached
		}
		r.askAll()
	case r.timeUp || heard && state == quorum.Lost:
		return quorum.Lost
	case heard: // all answered well, but one layout lacks answers yet
		r.askNext()
	}
	return quorum.Pending
}

// handleReply takes in an answer; after an error, others are asked. It returns the
// refusal of a node that knows newer layouts: the read must begin again.
func (r *quorumRead) handleReply(a Reply) error {
	r.Replies = append(r.Replies, a)
	if a.Err != nil {
		if stale := message.NewerView(r.Plan, a.Err); stale != nil {
			return stale
		}
		r.replaceOwner(a.Owner, a.Err)
		return nil
	}
	r.Merge(a)
	switch {
	case a.Reap < r.minReap:
		r.replaceOwner(a.Owner, errNotLearnt)
	case a.From != a.Owner:
		r.handleFallbackReply(a)
	case a.Standing:
		r.Tally.Yes(a.Owner)
	default:
		// Its state is as true as any, but what it lacks proves nothing.
		r.replaceOwner(a.Owner, quorum.ErrNotInSync)
	}
	return nil
}

var errNotLearnt = errors.New("it has not learnt of the last round of reaping")

// handleFallbackReply takes the answer of a stand-in. That it holds nothing does not
// prove that there is nothing, so while nothing is known of the key, it does not
// count, and what other stand-ins hold is asked for.
func (r *quorumRead) handleFallbackReply(a Reply) {
	r.unproven = append(r.unproven, a)
	if r.Merged.Absent() {
		r.askFallback(a.Owner)
	}
}

// countFallbacks counts the answers of stand-ins once something is known of the key.
func (r *quorumRead) countFallbacks() {
	if r.Merged.Absent() {
		return
	}
	for _, a := range r.unproven {
		r.Tally.StandIn(a.Owner, a.From)
	}
	r.unproven = nil
}

// replaceOwner goes on without an owner.
func (r *quorumRead) replaceOwner(owner kv.NodeID, reason error) {
	r.Tally.No(owner, reason)
	r.askNext()
	r.askFallback(owner)
}

// handleDelay is told when answers have not come for long. Where the count can be reached
// without them, or not at all, the read ends; else everybody else is asked.
func (r *quorumRead) handleDelay() {
	if state := r.Tally.Progress(); state == quorum.Reached || state == quorum.Lost && !r.Sloppy && !r.AwaitAll {
		r.handleDeadline()
		return
	}
	for r.askNext() {
	}
	for _, id := range r.Tally.Owners() {
		if !r.Tally.Answered(id) {
			r.askFallback(id)
		}
	}
}

// handleDeadline is told when the time is up: what came until now is all.
func (r *quorumRead) handleDeadline() {
	r.timeUp = true
	asked := make([]kv.NodeID, len(r.calls))
	for i, a := range r.calls {
		asked[i] = a.node
	}
	r.Tally.MarkSilent(asked)
}

// mayHedge reports whether an owner more could be asked because another is late.
func (r *quorumRead) mayHedge() bool {
	return r.Hedge == message.HedgeAuto && slices.ContainsFunc(r.owners, r.Tally.Wants)
}

// askNext asks the best of the owners that have not been asked and that the count
// wants, and reports whether one was left.
func (r *quorumRead) askNext() bool {
	i := slices.IndexFunc(r.owners, r.Tally.Wants)
	if i < 0 {
		return false
	}
	r.addCall(r.owners[i], r.owners[i])
	r.owners = slices.Delete(r.owners, i, i+1)
	return true
}

func (r *quorumRead) askAll() {
	for _, id := range r.owners {
		r.addCall(id, id)
	}
	r.owners = nil
}

// askFallback asks another node in place of owner, if the request allows it, one is
// left and the owner would count, or may have what the floor names.
func (r *quorumRead) askFallback(owner kv.NodeID) {
	if !r.Tally.Counts(owner) && r.Tally.Progress() != quorum.Reached {
		return
	}
	if id := r.Plan.NextFallback(r.Need, owner, &r.fallbacks); id != 0 {
		r.addCall(id, owner)
	}
}

func (r *quorumRead) addCall(node, owner kv.NodeID) {
	r.calls = append(r.calls, fetchCall{node, owner})
}

// BestEffort returns q as a read that takes what it can get in good time: early even if a short
// second one follows.
func (q Request) BestEffort() Request {
	q.Hedge, q.Timeout = message.HedgeAll, func(ctx context.Context) time.Duration { return fanout.ReplicaDelay(ctx) / 8 * 7 }
	return q
}

// toAllOwners returns q as a read that asks all owners, and is content after a while with whoever
// answered: whether they are enough is judged by what they hold.
func (q Request) toAllOwners() Request {
	q.Need, q.Hedge, q.AwaitAll, q.Timeout = quorum.All, message.HedgeAll, true, fanout.RescueDelay
	return q
}
