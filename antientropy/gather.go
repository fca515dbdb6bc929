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
	// gatherTries is how often a partition is merged from one owner where clients write to it.
	gatherTries = 3
	// gatherPatience is after which time an owner that fails is not asked again.
	gatherPatience = 30 * time.Second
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
	missed = x.collect(ctx, partitions)
	peers := x.surveyor.territory(x.View()).peers
	open := make([][]uint16, len(peers))
	together(len(peers), func(i int) { open[i] = x.gather(ctx, peers[i].id, partitions) })
	for i, n := range peers {
		for _, p := range open[i] {
			if !slices.Contains(missed[p], n.id) {
				missed[p] = append(missed[p], n.id)
			}
		}
	}
	return missed, ctx.Err()
}

// together calls fn with the numbers below n, all at once, and waits.
func together(n int, fn func(i int)) {
	var running sync.WaitGroup
	for i := range n {
		running.Go(func() { fn(i) })
	}
	running.Wait()
}

// gather merges what this node shares with one peer of some partitions, and returns those of
// which it could not. Who is busy, or goes by other layouts for a moment, is asked again.
func (x *Exchanger) gather(ctx context.Context, peer kv.NodeID, partitions []uint16) []uint16 {
	for end, written := time.Now().Add(gatherPatience), 0; ; {
		land := x.surveyor.territory(x.View())
		shares := pick(land.shares(peer), partitions)
		if len(shares) == 0 || !x.Peers.Connected(peer) {
			return partitionsOf(shares)
		}
		o := newOutcome(task{peer: peer, land: land, shares: shares, eager: true, sifted: true, window: Whole})
		err := x.stripe(ctx, o, compareShares, 0, 1)
		if partitions = o.with(left, unfinished); len(partitions) == 0 {
			return nil
		}
		if err == nil {
			written++
		}
		if written == gatherTries || time.Now().After(end) || deadline.Sleep(ctx, firstPause) != nil {
			return partitions
		}
	}
}

func partitionsOf(shares []share) []uint16 {
	out := make([]uint16, len(shares))
	for i, s := range shares {
		out[i] = s.partition
	}
	return out
}

// collect merges what the stand-ins of the partitions' owners keep, and returns from whom
// that was not possible, by partition. A write that no owner has heard of is there alone.
func (x *Exchanger) collect(ctx context.Context, partitions []uint16) map[uint16][]kv.NodeID {
	members := x.View().Members()
	lost := make([][]uint16, len(members))
	together(len(members), func(i int) { lost[i] = x.collectFrom(ctx, members[i].ID, partitions) })
	missed := make(map[uint16][]kv.NodeID)
	for i, m := range members {
		for _, p := range lost[i] {
			missed[p] = append(missed[p], m.ID)
		}
	}
	return missed
}

// collectFrom merges what one node keeps, and returns the partitions of which it could not
// do so with all.
func (x *Exchanger) collectFrom(ctx context.Context, from kv.NodeID, partitions []uint16) (lost []uint16) {
	e := &exchange{Exchanger: x, peer: from, eager: true}
	for req := (KeptRequest{Partitions: partitions}); ; {
		reply, err := e.askKept(ctx, req)
		if err != nil || reply.Damaged {
			return partitions
		}
		for group := range slices.Chunk(x.lacking(reply.Records), pullKeys) {
			lost = e.takeKept(ctx, group, lost)
		}
		if !reply.More {
			return lost
		}
		req.After = reply.Records[len(reply.Records)-1].Slot
	}
}

var errNotConnected = errors.New("the node cannot be reached")

func (e *exchange) askKept(ctx context.Context, req KeptRequest) (KeptReply, error) {
	switch {
	case e.peer == e.Self:
		return kept(e.Node, req)
	case !e.Peers.Connected(e.peer):
		return KeptReply{}, errNotConnected
	}
	reply, err := ask(ctx, e, e.Peers.Kept, req)
	if err == nil && reply.More && len(reply.Records) == 0 {
		err = errBadMessage
	}
	return reply, err
}

// lacking returns those of the records that this node owns and does not hold as they are.
func (x *Exchanger) lacking(list []KeptRecord) []KeptRecord {
	view := x.View()
	return slices.DeleteFunc(list, func(k KeptRecord) bool {
		place, owned := rank(view, ring.Partition(k.Slot.Partition), x.Self)
		if !owned || place >= int(k.NMax) {
			return true
		}
		_, digest, err := x.Node.Lookup(k.Slot.Partition, k.Slot.Key)
		return err == nil && digest == k.Digest
	})
}

// takeKept pulls records, and returns lost with the partitions of those that this node does
// not hold then.
func (e *exchange) takeKept(ctx context.Context, group []KeptRecord, lost []uint16) []uint16 {
	keys := make([]kv.Key, len(group))
	for i, k := range group {
		keys[i] = k.Slot.Key
	}
	var held []bool
	_ = e.patiently(ctx, moveTimeouts*e.Timeout, func(ctx context.Context) (err error) {
		held, err = e.Mover.Pull(ctx, e.peer, keys, true)
		return err
	})
	for i, k := range group {
		if i >= len(held) || !held[i] {
			lost = insert(lost, k.Slot.Partition)
		}
	}
	return lost
}
