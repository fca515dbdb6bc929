package read

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/readrepair"
	"github.com/starling-kv/starling/ring"
)

// Survey returns the records of a key's first n replicas in every active ring layout, for read repair. It
// leaves out replicas that do not reply in time. ctx must have a deadline.
func (rd *Reader) Survey(ctx context.Context, key kv.Key, n int) (replies []readrepair.Reply, err error) {
	err = rd.RunWithPlan(ctx, key, n, func(p quorum.Plan) error {
		found, err := rd.Collect(ctx, p, Request{Key: key}.toAllOwners())
		replies = replies[:0]
		for _, r := range found.Replies {
			if r.Err == nil {
				replies = append(replies, readrepair.Reply{From: r.From, Record: r.Record, InSync: r.InSync, ReapNumber: r.Reap})
			}
		}
		slices.SortFunc(replies, func(a, b readrepair.Reply) int { return cmp.Compare(a.From, b.From) })
		return err
	})
	return replies, err
}

// ReplicaState describes one node's copy of a key.
type ReplicaState struct {
	Node   kv.NodeID
	Name   string
	Owner  bool // the node is among the key's first n; otherwise it is a fallback node
	Alive  bool
	InSync bool
	Record kv.Record
	Stale  bool // the node is a replica, and lacks versions that other nodes hold
	Err    error
}

// Explanation shows which nodes should hold a key, and what they hold.
type Explanation struct {
	Partition ring.Partition
	N         int // number of replicas: the request's n, or the record's if that is larger
	Replicas  []ReplicaState
}

// Explain reads a key from every node of its preference list, and reports each node's state. The first n
// nodes are labeled as replicas. If n is 0, Explain uses the largest n that the key was written with. It
// repairs nothing, and reports an error for each node that does not reply within timeout.
func (rd *Reader) Explain(ctx context.Context, key kv.Key, n int, timeout time.Duration) (Explanation, error) {
	o, err := rd.ResolveOptions(key, message.Options{N: n, Timeout: timeout})
	if err != nil {
		return Explanation{}, err
	}
	ctx, cancel := rd.WithTimeout(ctx, o.Timeout)
	defer cancel()
	var ex Explanation
	err = rd.RunWithPlan(ctx, key, o.N, func(p quorum.Plan) error {
		ex = rd.explainPlan(ctx, p, key, n)
		return nil
	})
	return ex, err
}

func (rd *Reader) explainPlan(ctx context.Context, p quorum.Plan, key kv.Key, requestedN int) Explanation {
	list := p.Owners(kv.MaxN)
	ex := Explanation{Partition: p.Partition, N: p.N, Replicas: make([]ReplicaState, len(list))}
	type indexedReply struct {
		message.FetchReply
		at  int
		err error
	}
	inbox := make(chan indexedReply, len(list))
	for i, id := range list {
		ex.Replicas[i] = ReplicaState{Node: id, Name: p.NodeName(id), Alive: id == rd.Self || rd.Cluster.Alive(id)}
		// Fallback nodes also return the records that they keep for unreachable replicas.
		req := message.FetchRequest{Fence: message.FenceOf(p), Key: key, Fallback: !p.Owns(id)}
		rd.Replicas.Fetch(ctx, id, req, func(got message.FetchReply, err error) { inbox <- indexedReply{got, i, err} })
	}
	var merged kv.Record
	for range list {
		a := <-inbox
		h := &ex.Replicas[a.at]
		h.Record, h.InSync, h.Err = a.Record, a.InSync, a.err
		merged = merged.Merge(a.Record)
	}
	ex.N = max(requestedN, int(merged.NMax))
	if ex.N == 0 {
		ex.N = p.N
	}
	owners := p.Owners(ex.N)
	for i := range ex.Replicas {
		h := &ex.Replicas[i]
		h.Owner = slices.Contains(owners, h.Node)
		h.Stale = h.Owner && h.Err == nil && !h.Record.Covers(merged)
	}
	return ex
}
