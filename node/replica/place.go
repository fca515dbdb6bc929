package replica

import (
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// checkFence returns the current view of the cluster layout, or an error if the request was made under a view
// with a different digest.
func (r *Replica) checkFence(digest uint64) (ring.View, error) {
	v := r.view()
	if v.Digest() != digest {
		return v, &message.StaleViewError{View: v}
	}
	return v, nil
}

// admitWrite is checkFence for requests that change records. It also rejects them until the node has
// registered its start with the cluster, because its disk may have been rolled back.
func (r *Replica) admitWrite(digest uint64) (ring.View, error) {
	if !r.tracker.Registered() {
		return ring.View{}, errNotRegistered()
	}
	return r.checkFence(digest)
}

func errNotRegistered() error {
	return &kv.Error{
		Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
		Message: "the node has started and waits for a majority of the members to know it: try again later",
	}
}

// ownsKey reports whether a node is among the first n replicas of a key in any active layout.
func ownsKey(v ring.View, key kv.Key, n uint8, id kv.NodeID) bool {
	return v.Owns(id, v.Partition(key.Hash()), int(n))
}

// slotsOf returns the storage slots in which this node may hold a key. The first is its own record. If
// fallback is set, the slots that it keeps for other nodes follow, even for nodes that have ceased to own the
// key.
func (r *Replica) slotsOf(v ring.View, key kv.Key, fallback bool) []kv.Slot {
	list := []kv.Slot{slotOf(v, key, 0)}
	if !fallback {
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
