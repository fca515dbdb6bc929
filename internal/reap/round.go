package reap

import (
	"fmt"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// round tracks the confirmation phase of garbage collection. It asks the members one at a time, each only
// about the items that all previous members confirmed, and stops at the first refusal. This avoids raising
// reap numbers needlessly, which would make members reject messages in flight.
type round struct {
	Request

	members []kv.NodeID // in the order in which they are asked, starting with the reaper
	asked   int
}

// newRound returns a round for the members of v. starts is the reaper's [Node.StartsDigest].
func newRound(self kv.NodeID, v ring.View, starts uint64, partition uint16, number uint64, items []Item) *round {
	return &round{
		Request: Request{View: v.Digest(), Starts: starts, Partition: partition, Number: number, Items: items},
		members: listMembers(self, v),
	}
}

// listMembers returns the members of all active layouts: self first, then the others by ID.
func listMembers(self kv.NodeID, v ring.View) []kv.NodeID {
	list := []kv.NodeID{self}
	for _, m := range v.Members() {
		if m.ID != self {
			list = append(list, m.ID)
		}
	}
	return list
}

// nextMember returns the next member to ask. It returns false if all members have replied or no items are
// left.
func (r *round) nextMember() (kv.NodeID, bool) {
	if r.asked == len(r.members) || len(r.Items) == 0 {
		return 0, false
	}
	return r.members[r.asked], true
}

// handleReply processes the reply of the member that nextMember returned. It drops the items that the member
// did not confirm, and the counter totals that it still increments. Earlier confirmations stay valid, because
// they covered a superset.
func (r *round) handleReply(reply Reply) error {
	if reply.Refusal != 0 {
		return &RefusedError{Reason: reply.Refusal, Number: reply.Number}
	}
	if len(reply.Done) != len(r.Items) {
		return fmt.Errorf("%d answers to %d items", len(reply.Done), len(r.Items))
	}
	left := make([]Item, 0, len(r.Items))
	for i, it := range r.Items {
		if it, ok := it.withoutTotals(reply.ActiveActors); ok && reply.Done[i] {
			left = append(left, it)
		}
	}
	r.Items = left
	r.asked++
	return nil
}

// isConfirmed reports whether all members have confirmed at least one item.
func (r *round) isConfirmed() bool { return r.asked == len(r.members) && len(r.Items) > 0 }

// RefusedError reports that a member refused to take part in a round.
type RefusedError struct {
	Reason Refusal
	Number uint64 // the member's reap number
}

// Error describes the refusal.
func (e *RefusedError) Error() string {
	return fmt.Sprintf("refused under reap number %d: %v", e.Number, e.Reason)
}
