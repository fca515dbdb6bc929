package antientropy

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

const (
	// mergeAttempts is how often a partition is merged from one owner where clients write to it.
	mergeAttempts = 3
	// mergeTimeout is after which time an owner that fails is not asked again.
	mergeTimeout = 30 * time.Second
)

// Gather merges partitions from all their other owners, as becoming whole does, and from
// their stand-ins: every write that was acknowledged before, this node holds when it returns.
// missed are the nodes of which that is not sure, because they could not be asked. Partitions
// that this node does not own are passed over.
func (x *Exchanger) Gather(ctx context.Context, partitions []uint16) (missed map[uint16][]kv.NodeID, err error) {
	if !x.Node.Registered() {
		return nil, ErrUnregistered
	}
	partitions = slices.Clone(partitions)
	slices.Sort(partitions)
	partitions = slices.Compact(partitions)
	// Stand-ins first: what they give to an owner meanwhile is found there.
	missed = x.mergeFallback(ctx, partitions)
	peers := x.ownerships.forView(x.View()).peers
	open := make([][]uint16, len(peers))
	runParallel(len(peers), func(i int) { open[i] = x.mergeFromPeer(ctx, peers[i].id, partitions) })
	for i, n := range peers {
		for _, p := range open[i] {
			if !slices.Contains(missed[p], n.id) {
				missed[p] = append(missed[p], n.id)
			}
		}
	}
	return missed, ctx.Err()
}

// runParallel calls fn with the numbers below n, all at once, and waits.
func runParallel(n int, fn func(i int)) {
	var running sync.WaitGroup
	for i := range n {
		running.Go(func() { fn(i) })
	}
	running.Wait()
}

// mergeFromPeer merges what this node shares with one peer of some partitions, and returns those of
// which it could not. Who is busy, or goes by other layouts for a moment, is asked again.
func (x *Exchanger) mergeFromPeer(ctx context.Context, peer kv.NodeID, partitions []uint16) []uint16 {
	for end, attempts := time.Now().Add(mergeTimeout), 0; ; {
		ownership := x.ownerships.forView(x.View())
		shares := pickShares(ownership.sharedWith(peer), partitions)
		if len(shares) == 0 || !x.Peers.Connected(peer) {
			return partitionsOf(shares)
		}
		o := newOutcome(task{peer: peer, ownership: ownership, shares: shares, catchUp: true, knownToDiffer: true, window: AllBits})
		err := x.runStripe(ctx, o, compareBatch, 0, 1)
		if partitions = o.partitionsWith(resultSkipped, resultUnfinished); len(partitions) == 0 {
			return nil
		}
		if err == nil {
			attempts++
		}
		if attempts == mergeAttempts || time.Now().After(end) || deadline.Sleep(ctx, firstPause) != nil {
			return partitions
		}
	}
}

func partitionsOf(shares []sharedPartition) []uint16 {
	out := make([]uint16, len(shares))
	for i, s := range shares {
		out[i] = s.partition
	}
	return out
}

// mergeFallback merges what the stand-ins of the partitions' owners keep, and returns from whom
// that was not possible, by partition. A write that no owner has heard of is there alone.
func (x *Exchanger) mergeFallback(ctx context.Context, partitions []uint16) map[uint16][]kv.NodeID {
	members := x.View().Members()
	lost := make([][]uint16, len(members))
	runParallel(len(members), func(i int) { lost[i] = x.mergeFallbackFrom(ctx, members[i].ID, partitions) })
	missed := make(map[uint16][]kv.NodeID)
	for i, m := range members {
		for _, p := range lost[i] {
			missed[p] = append(missed[p], m.ID)
		}
	}
	return missed
}

// mergeFallbackFrom merges what one node keeps, and returns the partitions of which it could not
// do so with all.
func (x *Exchanger) mergeFallbackFrom(ctx context.Context, from kv.NodeID, partitions []uint16) (lost []uint16) {
	e := &exchange{Exchanger: x, peer: from, catchUp: true}
	for req := (KeptRequest{Partitions: partitions}); ; {
		reply, err := e.requestFallbackPage(ctx, req)
		if err != nil || reply.Damaged {
			return partitions
		}
		for group := range slices.Chunk(x.filterMissing(reply.Records), pullKeys) {
			lost = e.pullFallback(ctx, group, lost)
		}
		if !reply.More {
			return lost
		}
		req.After = reply.Records[len(reply.Records)-1].Slot
	}
}

var errNotConnected = errors.New("the node cannot be reached")

func (e *exchange) requestFallbackPage(ctx context.Context, req KeptRequest) (KeptReply, error) {
	switch {
	case e.peer == e.Self:
		return listFallback(e.Node, req)
	case !e.Peers.Connected(e.peer):
		return KeptReply{}, errNotConnected
	}
	reply, err := callPeer(ctx, e, e.Peers.Kept, req)
	if err == nil && reply.More && len(reply.Records) == 0 {
		err = errBadMessage
	}
	return reply, err
}

// filterMissing returns those of the records that this node owns and does not hold as they are.
func (x *Exchanger) filterMissing(list []FallbackRecord) []FallbackRecord {
	view := x.View()
	return slices.DeleteFunc(list, func(k FallbackRecord) bool {
		place, owned := ownerRank(view, ring.Partition(k.Slot.Partition), x.Self)
		if !owned || place >= int(k.NMax) {
			return true
		}
		_, digest, err := x.Node.Lookup(k.Slot.Partition, k.Slot.Key)
		return err == nil && digest == k.Digest
	})
}

// pullFallback pulls records, and returns lost with the partitions of those that this node does
// not hold then.
func (e *exchange) pullFallback(ctx context.Context, group []FallbackRecord, lost []uint16) []uint16 {
	keys := make([]kv.Key, len(group))
	for i, k := range group {
		keys[i] = k.Slot.Key
	}
	var held []bool
	_ = e.retryWhileBusy(ctx, transferTimeoutFactor*e.Timeout, func(ctx context.Context) (err error) {
		held, err = e.Mover.Pull(ctx, e.peer, keys, true)
		return err
	})
	for i, k := range group {
		if i >= len(held) || !held[i] {
			lost = insertSorted(lost, k.Slot.Partition)
		}
	}
	return lost
}
