package replica

import (
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// fenced returns the view of the moment, or a refusal if the request was made
// under another.
func (r *Replica) fenced(digest uint64) (ring.View, error) {
	v := r.view()
	if v.Digest() != digest {
		return v, &message.StaleViewError{View: v}
	}
	return v, nil
}

// admitted is fenced for what changes records: a node of which the cluster does
// not know yet that it started takes nothing, for its disk may be an old one.
func (r *Replica) admitted(digest uint64) (ring.View, error) {
	if !r.standing.Registered() {
		return ring.View{}, errNotRegistered()
	}
	return r.fenced(digest)
}

func errNotRegistered() error {
	return &kv.Error{
		Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
		Message: "the node has started and waits for a majority of the members to know it: try again later",
	}
}

// owns reports whether a node is among the first n owners of a key in any active
// layout.
func owns(v ring.View, key kv.Key, n uint8, id kv.NodeID) bool {
	return v.Owns(id, v.Partition(key.Hash()), int(n))
}

// slots are where the node may hold something of the key: its own record and,
// for a stand-in, what it keeps for others, be they owners still or not.
func (r *Replica) slots(v ring.View, key kv.Key, standIn bool) []kv.Slot {
	list := []kv.Slot{slotOf(v, key, 0)}
	if !standIn {
		return list
	}
	own := list[0]
	for _, id := range r.store.KeptFor() {
		list = append(list, kv.Slot{Target: id, Partition: own.Partition, Key: key})
	}
	return list
}

func slotOf(v ring.View, key kv.Key, target kv.NodeID) kv.Slot {
	return kv.Slot{Target: target, Partition: uint16(v.Partition(key.Hash())), Key: key}
}
