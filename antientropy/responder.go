package antientropy

import (
	"cmp"
	"errors"
	"fmt"
	"runtime"
	"slices"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/ring"
)

// maxExtraBytes bounds the entries of one [KeysReply].
const maxExtraBytes = 4 << 20

// ResponderConfig is what a [Responder] is made of. All of it is required and
// safe for concurrent use.
type ResponderConfig struct {
	Self   kv.NodeID
	View   func() ring.View
	Local  Local
	Shelf  FallbackStore
	Ledger SyncTracker
	// Starts is the count of starts under which this node is registered.
	Starts func() uint64
	// Lacks reports whether this node has still to merge a partition from an owner
	// since it went by the view with that digest. See [Exchanger.Lacks].
	Lacks func(digest uint64, partition uint16, from kv.NodeID) bool
	// Suspect is told of leaves that turned out to be damaged; it returns at
	// once. See [Exchanger.Suspect].
	Suspect func(partition uint16, leaf uint8)
}

// Responder answers what other nodes ask in their exchanges. It changes
// nothing, waits for nothing but its disk, and is safe for concurrent use.
type Responder struct {
	ResponderConfig

	ownerships ownershipCache
}

// NewResponder returns the responder of a node.
func NewResponder(c ResponderConfig) *Responder {
	return &Responder{ResponderConfig: c, ownerships: ownershipCache{self: c.Self}}
}

// checkFence returns what this node shares with others under the view of the fence,
// or why it does not take part.
func (r *Responder) checkFence(f Fence) (*ownershipMap, Refusal) {
	v := r.View()
	switch {
	case f.HashVersion != merkle.HashVersion:
		return nil, RefusedHashVersion
	case f.View != v.Digest():
		return nil, RefusedView
	case !r.Ledger.Registered():
		return nil, RefusedUnregistered
	}
	return r.ownerships.forView(v), 0
}

// Compare answers in which partitions the records differ that this node shares
// with the asking one.
func (r *Responder) Compare(from kv.NodeID, req CompareRequest) (CompareReply, error) {
	ownership, refusal := r.checkFence(req.Fence)
	reply := CompareReply{Refusal: refusal, Starts: r.Starts(), Window: req.Window}
	if refusal != 0 {
		return reply, nil
	}
	for i, asked := range req.Roots {
		if i%yieldEvery == 0 {
			runtime.Gosched()
		}
		least, ok := ownership.minSharedN(from, asked.Partition)
		if !ok {
			return CompareReply{}, notShared(from, asked.Partition)
		}
		sources, _ := r.Ledger.Sources(asked.Partition, ownership.ownersOf(asked.Partition))
		if slices.Contains(sources, from) || r.Lacks(ownership.digest, asked.Partition, from) {
			reply.Behind = append(reply.Behind, asked.Partition)
		}
		if inner, count := r.Local.Summary(asked.Partition, least); inner.Node() != asked.Node {
			reply.Differ = append(reply.Differ, PartitionDiff{asked.Partition, count, req.Window.applyMask(inner)})
		}
	}
	return reply, nil
}

func notShared(from kv.NodeID, partition uint16) error {
	return fmt.Errorf("%w: node %v asks for records of partition %d that it does not share", errBadMessage, from, partition)
}

// Children answers with the leaves beneath inner nodes.
func (r *Responder) Children(from kv.NodeID, req ChildrenRequest) (ChildrenReply, error) {
	ownership, refusal := r.checkFence(req.Fence)
	reply := ChildrenReply{Refusal: refusal, Starts: r.Starts(), Window: req.Window}
	if refusal != 0 {
		return reply, nil
	}
	for _, asked := range req.Trees {
		least, ok := ownership.minSharedN(from, asked.Partition)
		if !ok {
			return ChildrenReply{}, notShared(from, asked.Partition)
		}
		tree := r.Local.Tree(asked.Partition, least)
		for _, i := range asked.Inner {
			reply.Children = append(reply.Children, req.Window.applyMask(tree.Children(i)))
		}
	}
	return reply, nil
}

// Keys answers how the records of this node differ from those listed.
func (r *Responder) Keys(from kv.NodeID, req KeysRequest) (KeysReply, error) {
	ownership, refusal := r.checkFence(req.Fence)
	reply := KeysReply{Refusal: refusal, Starts: r.Starts()}
	if refusal != 0 {
		return reply, nil
	}
	list := make([]keyRange, len(req.Parts))
	for i, l := range req.Parts {
		least, ok := ownership.minSharedN(from, l.Part.Partition)
		if req.Held {
			least = 0 // whoever gives up records that it does not own asks, too
		} else if !ok {
			return KeysReply{}, notShared(from, l.Part.Partition)
		}
		list[i] = keyRange{part: l.Part, minN: least}
	}
	room := maxExtraBytes
	var failed error
	scanRanges(r.Local, list, func(i int, held []Entry, err error) {
		if errors.Is(err, kv.ErrDamaged) {
			r.Suspect(list[i].part.Partition, list[i].part.Leaf) // the rest of the leaf can be compared all the same
			err = nil
		}
		failed = cmp.Or(failed, err)
		reply.Parts = append(reply.Parts, diffPart(req.Parts[i], held, &room, req.Held))
	})
	if failed != nil {
		return KeysReply{}, failed
	}
	return reply, nil
}

// diffPart compares what is held of a part with a listing of it; room is how many bytes
// of entries the reply has left. known: what is not listed is not asked for.
func diffPart(l Listing, held []Entry, bytesLeft *int, probeOnly bool) PartDiff {
	var c PartDiff
	found := make([]bool, len(l.Digests))
	for _, e := range held {
		if i, ok := slices.BinarySearch(l.Digests, e.Digest); ok {
			found[i] = true
			continue
		}
		if probeOnly {
			continue
		}
		if *bytesLeft -= entryOverhead + e.Key.Size(); *bytesLeft < 0 {
			c.Truncated = true
			continue
		}
		c.Extra = append(c.Extra, e)
	}
	for i, ok := range found {
		if !ok {
			c.Unknown = append(c.Unknown, uint32(i))
		}
	}
	return c
}

// Slices answers with the sums of the slices of a leaf.
func (r *Responder) Slices(from kv.NodeID, req SlicesRequest) (SlicesReply, error) {
	ownership, refusal := r.checkFence(req.Fence)
	reply := SlicesReply{Refusal: refusal, Starts: r.Starts()}
	if refusal != 0 {
		return reply, nil
	}
	least, ok := ownership.minSharedN(from, req.Part.Partition)
	if !ok {
		return SlicesReply{}, notShared(from, req.Part.Partition)
	}
	var err error
	if reply.Sums, err = sumSlices(r.Local, req.Part, least); err != nil {
		r.Suspect(req.Part.Partition, req.Part.Leaf) // what can be read is compared all the same
	}
	return reply, nil
}

// fallbackPageBytes is about how many bytes of keys one [KeptReply] has.
const fallbackPageBytes = 1 << 20

var errPageFull = errors.New("the page is full")

// Kept answers which records this node keeps for others.
func (r *Responder) Kept(_ kv.NodeID, req KeptRequest) (KeptReply, error) {
	return listFallback(r.Shelf, req)
}

func listFallback(s FallbackStore, req KeptRequest) (reply KeptReply, err error) {
	size := 0
	for _, target := range s.KeptFor() {
		for _, p := range req.Partitions {
			after, past := req.After, kv.Key{}
			switch {
			case target < after.Target, target == after.Target && p < after.Partition:
				continue
			case target == after.Target && p == after.Partition:
				past = after.Key
			}
			err := s.ScanKept(target, p, past, func(key kv.Key, r kv.Record, digest uint64) error {
				if size += key.Size() + fallbackOverhead; size > fallbackPageBytes && len(reply.Records) > 0 {
					return errPageFull
				}
				reply.Records = append(reply.Records, FallbackRecord{kv.Slot{Target: target, Partition: p, Key: key}, r.NMax, digest})
				return nil
			})
			switch {
			case errors.Is(err, errPageFull):
				reply.More = true
				return reply, nil
			case errors.Is(err, kv.ErrDamaged):
				reply.Damaged = true
			case err != nil:
				return KeptReply{}, err
			}
		}
	}
	return reply, nil
}
