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

// Request describes one read of a key's replicas.
type Request struct {
	Key      kv.Key
	Need     quorum.Count // how many replicas must reply
	Sloppy   bool         // fallback nodes may reply in place of replicas
	Hedge    message.Hedge
	Session  message.SessionFetch
	Floor    vclock.Clock // wait for additional replies until the result covers this version vector
	Reap     uint64       // number of a tombstone garbage collection that each replica must catch up with before it replies
	AwaitAll bool         // wait for all replies, even once the quorum in Need has become impossible
	// Excluded nodes count as failed, and are not called.
	Excluded []kv.NodeID
	// Suffices, if not nil, lets the read succeed without its quorum once the other replies are overdue or have failed.
	Suffices func(*Result) bool
	// Linger is how long a read that has its quorum waits for the other nodes that it has called, unless they are known
	// to be unreachable.
	Linger time.Duration
	// Timeout, if not nil, makes the read succeed with whatever replies have arrived in that time.
	Timeout   func(ctx context.Context, roundTrip time.Duration) time.Duration
	WithHints bool               // also read the records that fallback nodes keep for other replicas
	ItemQuery *message.ItemQuery // set members, hash fields and the like to read along with the key's record, or nil
	// AnyN makes the read use the replicas for the largest possible n, instead of those in its plan.
	AnyN bool
	// CountSelf, if set to this node's id, counts this node toward the quorum without reading from it. The
	// caller must then merge in the local record itself.
	CountSelf kv.NodeID
	LocalOnly bool   // read only this node, which is known to be up to date
	Epoch     uint64 // the term number of the key's leader, if it makes this read in a linearizable bucket; otherwise 0
	// StopIfUnsettled makes the read fail early, with errUnsettled, if this node's replica shows an atomic
	// change of the key in progress. That saves asking other replicas for replies that could not be used. It
	// has an effect only if this node's replica is read first.
	StopIfUnsettled bool
}

// quorumRead is the state machine of one read. It decides which nodes to ask, merges their replies, and
// decides when to stop waiting. It does no I/O and has no clock. A [collector] sends the requests, passes in
// the replies, and reports when replies are overdue.
type quorumRead struct {
	Request
	Result

	calls      []fetchCall  // calls made or still to be made; at most one for each node
	callBuffer [4]fetchCall // storage for the field calls, to avoid an allocation with the usual number of replicas
	owners     []kv.NodeID  // replicas not called yet, best first
	fallbacks  []kv.NodeID  // fallback nodes not called yet
	uncounted  []Reply      // fallback nodes' replies; they join the quorum only after some node returns a record
	timeUp     bool         // the read waits for no further replies
}

// fetchCall is one call of a read. The field node is the node that is called, and owner is the replica for
// which its reply counts. The two differ if a fallback node stands in for the replica.
type fetchCall struct{ node, owner kv.NodeID }

// start plans the first calls of a read, and returns the replicas that they go to. owners holds all replicas,
// best first.
func (r *quorumRead) start(p quorum.Plan, q Request, owners []kv.NodeID) (first []kv.NodeID) {
	r.Request = q
	r.Result = Result{Plan: p, Tally: p.NewTally(q.Need), minReap: q.Reap}
	if q.ItemQuery != nil {
		r.Items = q.ItemQuery.Items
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
	for _, id := range first { // the local replica goes first, so that the others can omit a record that matches its copy
		r.addCall(id, id)
	}
	for _, id := range r.Tally.Owners() {
		if p.IsMarkedDown(id) {
			r.Tally.No(id, quorum.ErrTakenDown)
			r.callFallback(id)
		}
	}
	return first
}

// chooseOwners splits the replicas into those to call first and the others. It chooses as few as can satisfy
// r, unless the request asks to call all replicas at once.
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

// progress reports whether the read must keep waiting. If r replicas have replied but their merge does not
// cover the client's token, it calls all remaining replicas.
func (r *quorumRead) progress() quorum.Progress {
	r.countFallbacks()
	allReplied, state := len(r.calls) == len(r.Replies), r.Tally.Progress()
	switch {
	case state == quorum.Reached:
		if r.timeUp || allReplied && len(r.owners) == 0 || r.Merged.Clock.Dominates(r.Floor) {
			return quorum.Reached
		}
		r.callAll()
	case r.timeUp || allReplied && state == quorum.Lost:
		return quorum.Lost
	// The replicas called so far have all replied, but are too few, so call another. This happens, for
	// example, when rebalancing requires a quorum in a second layout.
	case allReplied:
		r.callNext()
	}
	return quorum.Pending
}

// handleReply counts a reply toward r, or calls other nodes if the reply does not count. It returns an error
// only if the node knows newer ring layouts, in which case the read must restart.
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
		r.replaceOwner(a.Owner, errOldReapNumber)
	case a.From != a.Owner:
		r.handleFallbackReply(a)
	case a.InSync:
		r.Tally.Yes(a.Owner)
	default:
		// The replica is recovering from data loss. Its record is valid but may be old, so it does not count
		// toward r.
		r.replaceOwner(a.Owner, quorum.ErrNotInSync)
	}
	return nil
}

var errOldReapNumber = errors.New("it has not learned of the latest tombstone garbage collection")

// handleFallbackReply handles the reply of a fallback node. A fallback node usually has no copy of the key,
// so its empty reply does not prove that the key is absent. As long as no node has returned a record, the
// reply does not count toward the quorum, and the next fallback node is called.
func (r *quorumRead) handleFallbackReply(a Reply) {
	r.uncounted = append(r.uncounted, a)
	if r.Merged.Absent() {
		r.callFallback(a.Owner)
	}
}

// countFallbacks adds the replies of fallback nodes to the quorum. It does nothing until some node has
// returned a record, because empty replies from fallback nodes do not prove that the key is absent.
func (r *quorumRead) countFallbacks() {
	if r.Merged.Absent() {
		return
	}
	for _, a := range r.uncounted {
		r.Tally.RecordFallback(a.Owner, a.From)
	}
	r.uncounted = nil
}

// replaceOwner records that a replica does not count toward r, and calls other nodes in its place.
func (r *quorumRead) replaceOwner(owner kv.NodeID, reason error) {
	r.Tally.No(owner, reason)
	r.callNext()
	r.callFallback(owner)
}

// handleDelay is called when replies are overdue. It ends the read if r is already reached or cannot be reached.
// Otherwise it calls all other nodes that could help.
func (r *quorumRead) handleDelay() {
	state := r.Tally.Progress()
	isDecided := state == quorum.Lost && !r.Sloppy
	if r.Suffices != nil {
		isDecided = r.Suffices(&r.Result)
	}
	if state == quorum.Reached || (isDecided && !r.AwaitAll) {
		r.handleDeadline()
		return
	}
	for r.callNext() {
	}
	for _, id := range r.Tally.Owners() {
		if vote, _ := r.Tally.VoteOf(id); !vote.Yes { // the first fallback node for a failed replica may be silent too
			r.callFallback(id)
		}
	}
}

// mayLackQuorum reports whether the read succeeds with the replies so far, although they are fewer than it has asked for.
func (r *quorumRead) mayLackQuorum() bool {
	return r.Timeout != nil || (r.Suffices != nil && r.Suffices(&r.Result))
}

// handleDeadline ends the read with the replies that have arrived.
func (r *quorumRead) handleDeadline() {
	r.timeUp = true
	asked := make([]kv.NodeID, len(r.calls))
	for i, a := range r.calls {
		asked[i] = a.node
	}
	r.Tally.MarkSilent(asked)
}

// mayHedge reports whether the read allows hedging, and a replica that was not called yet could help to reach
// r.
func (r *quorumRead) mayHedge() bool {
	return r.Hedge == message.HedgeAuto && slices.ContainsFunc(r.owners, r.Tally.Wants)
}

// callNext calls the best remaining replica that would help to reach r. It returns false if there is none.
func (r *quorumRead) callNext() bool {
	i := slices.IndexFunc(r.owners, r.Tally.Wants)
	if i < 0 {
		return false
	}
	r.addCall(r.owners[i], r.owners[i])
	r.owners = slices.Delete(r.owners, i, i+1)
	return true
}

func (r *quorumRead) callAll() {
	for _, id := range r.owners {
		r.addCall(id, id)
	}
	r.owners = nil
}

// callFallback asks the next fallback node, if any, in place of the replica owner.
//
// If the read still lacks its quorum, that is useful only for a replica that counts toward the quorum. If the
// read has its quorum, it is searching for a write that the client has seen. Any fallback node may have that
// write.
func (r *quorumRead) callFallback(owner kv.NodeID) {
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

// BestEffort returns a copy of q that reads all replicas, and succeeds with whatever replies arrive in time.
// Its timeout is a little below [fanout.ReplicaDelay], which leaves time for a follow-up read.
func (q Request) BestEffort() Request {
	q.Hedge = message.HedgeAll
	q.Timeout = func(ctx context.Context, roundTrip time.Duration) time.Duration {
		return fanout.ReplicaDelay(ctx, roundTrip) / 8 * 7
	}
	return q
}

// toAllOwners returns q as a read that waits a while for every replica, and then succeeds with those that have replied.
func (q Request) toAllOwners() Request {
	q.Need, q.Hedge, q.AwaitAll, q.Timeout = quorum.All, message.HedgeAll, true, fanout.RescueDelay
	return q
}
