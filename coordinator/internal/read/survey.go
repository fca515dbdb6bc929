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
	err = rd.pool.RunWithPlan(ctx, key, message.Options{N: n}, func(p quorum.Plan) error {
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

	Collections []Collection
}

// Collection summarizes one node's copy of a collection.
type Collection struct {
	kv.Items

	Kind    kv.ItemKind
	Expired bool // all items have expired with the key
}

// Explanation shows which nodes should hold a key, and what they hold.
type Explanation struct {
	Partition ring.Partition
	N         int // number of replicas: the request's n, or the record's if that is larger
	Replicas  []ReplicaState
	// CollectionsDiffer lists the collections whose items differ between the replicas that responded.
	CollectionsDiffer []kv.ItemKind
}

// Explain reads a key from every node of its preference list, and reports each node's state. The first n
// nodes are labeled as replicas. If n is 0, Explain uses the largest n that the key was written with. It
// repairs nothing, and reports an error for each node that does not reply within timeout.
func (rd *Reader) Explain(ctx context.Context, key kv.Key, n int, timeout time.Duration) (Explanation, error) {
	o, err := rd.pool.ResolveOptions(key, message.Options{N: n, Timeout: timeout})
	if err != nil {
		return Explanation{}, err
	}
	ctx, cancel := rd.pool.WithTimeout(ctx, o.Timeout)
	defer cancel()
	var ex Explanation
	err = rd.pool.RunWithPlan(ctx, key, message.Options{N: o.N}, func(p quorum.Plan) error {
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
		ex.Replicas[i] = ReplicaState{Node: id, Name: p.NodeName(id), Alive: id == rd.pool.Self || rd.pool.Cluster.Alive(id)}
		// Fallback nodes also return the records that they keep for unreachable replicas.
		req := message.FetchRequest{Fence: message.FenceOf(p), Key: key, Fallback: !p.Owns(id)}
		req.ItemQuery = &message.ItemQuery{Counts: message.ItemKinds}
		rd.pool.Replicas.Fetch(ctx, id, req, func(got message.FetchReply, err error) { inbox <- indexedReply{got, i, err} })
	}
	var merged kv.Record
	counts := make([][]message.ItemCount, len(list))
	for range list {
		a := <-inbox
		h := &ex.Replicas[a.at]
		h.Record, h.InSync, h.Err = a.Record, a.InSync, a.err
		if a.ItemResult != nil && len(a.ItemResult.Counts) == len(message.ItemKinds) {
			counts[a.at] = a.ItemResult.Counts
		}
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
	ex.addCollections(counts, merged.Over(rd.pool.Clock.Now()))
	return ex
}

// addCollections records each node's collections, and which of them differ between the replicas. counts is
// indexed like ex.Replicas and then like [message.ItemKinds]. since is the time when the key last expired.
func (ex *Explanation) addCollections(counts [][]message.ItemCount, since kv.HLC) {
	for k, kind := range message.ItemKinds {
		var copies []kv.Items
		for i := range ex.Replicas {
			if counts[i] == nil || !counts[i][k].Known {
				continue
			}
			h, items := &ex.Replicas[i], counts[i][k].Items
			if h.Owner {
				copies = append(copies, items)
			}
			if items.Records > 0 {
				h.Collections = append(h.Collections, Collection{Items: items, Kind: kind, Expired: items.Shown > 0 && since > items.Last})
			}
		}
		if slices.ContainsFunc(copies, func(c kv.Items) bool { return !c.Alike(copies[0]) }) {
			ex.CollectionsDiffer = append(ex.CollectionsDiffer, kind)
		}
	}
}
