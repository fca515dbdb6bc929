package coordinator

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
)

// This file implements collection items and procedures (scripts) for the nodes of the in-memory
// test cluster.

func (n *node) storeRecord(slot kv.Slot, r kv.Record, blobs []kv.Blob) {
	n.slots[slot] = r
	for _, b := range blobs {
		n.blobs[blobAt{slot, b.Dot}] = slices.Clone(b.Data)
	}
}

// queryItems executes an item query on the node's records. The caller must hold n.mu.
func (n *node) queryItems(own kv.Slot, u *message.ItemQuery) *message.ItemResult {
	n.pool.Clock.Hear(u.Clock)
	f := &message.ItemResult{Clock: n.pool.Clock.Now()}
	at := func(item Item) kv.Record {
		slot := own
		slot.Key = item.Of(own.Key)
		r := n.slots[slot]
		r.Mine = kv.Mine{}
		return r
	}
	for _, item := range u.Items {
		f.Items = append(f.Items, at(item))
	}
	for _, r := range u.Ranges {
		if r.Digest != 0 && r.Digest == n.sumDigests(own, r.Kind) {
			f.Pages = append(f.Pages, Page{DigestMatch: true})
			continue
		}
		var names []string
		for slot := range maps.Keys(n.slots) {
			k := slot.Key
			if k.Own() == own.Key && k.Kind == r.Kind && slot.Target == 0 && k.Item >= r.From && (r.To == "" || k.Item < r.To) {
				names = append(names, k.Item)
			}
		}
		slices.Sort(names)
		if u.Recent {
			names = slices.DeleteFunc(names, func(name string) bool {
				return n.pool.Clock.Time().Sub(at(Item{Kind: r.Kind, Name: name}).LatestStamp().Time()) > 10*time.Second
			})
		}
		names = names[r.StartIndex(len(names)):]
		p := Page{More: len(names) > r.Limit}
		p.Names = names[:min(len(names), r.Limit)]
		for _, name := range p.Names {
			p.Records = append(p.Records, at(Item{Kind: r.Kind, Name: name}))
		}
		f.Pages = append(f.Pages, p)
	}
	for _, kind := range u.Counts {
		count := ItemCount{Known: true}
		for slot, r := range n.slots {
			if k := slot.Key; k.Own() == own.Key && k.Kind == kind && slot.Target == 0 {
				count.Items = count.Plus(kv.ItemsOf(r, kv.Digest(k, kv.AppendRecord(nil, r))))
			}
		}
		f.Counts = append(f.Counts, count)
	}
	if u.Leaves != 0 {
		var tree merkle.Tree
		for slot, r := range n.slots {
			if leaf := slot.Key.Leaf(); slot.Partition == own.Partition && slot.Target == 0 && r.NMax >= u.Leaves && !r.Absent() {
				r.Mine = kv.Mine{}
				tree[leaf].Sum ^= kv.Digest(slot.Key, kv.AppendRecord(nil, r))
				tree[leaf].Count++
			}
		}
		for _, leaf := range tree {
			f.Leaves = append(f.Leaves, leaf.Node())
		}
	}
	if u.Scores != nil {
		f.Places, f.MorePlaces, f.ScoreCount = n.queryScores(own, u.Scores)
		f.HasScoreCount = true
	}
	return f
}

// queryScores lists the members of a sorted set by score, or counts them if the limit is 0.
func (n *node) queryScores(own kv.Slot, q *kv.Scores) (list []kv.Place, more bool, within uint64) {
	for slot, r := range n.slots {
		k := slot.Key
		score, ok := r.Score()
		if p := (kv.Place{Score: score, Name: k.Item}); ok && k == own.Key.Of(kv.ItemZSet, k.Item) && slot.Target == 0 && q.Holds(p) {
			list = append(list, p)
		}
	}
	slices.SortFunc(list, q.Order)
	if q.Limit == 0 {
		return nil, false, uint64(len(list))
	}
	list = list[min(q.Skip, len(list)):]
	return list[:min(len(list), q.Limit)], len(list) > q.Limit, 0
}

// Sum implements [message.Local].
func (n *node) Sum(own kv.Slot, kind kv.ItemKind) uint64 {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.sumDigests(own, kind)
}

// MayHaveReceipts implements [message.Local].
func (n *node) MayHaveReceipts(own kv.Slot) bool { return n.Sum(own, kv.ItemReceipt) != 0 }

func (n *node) sumDigests(own kv.Slot, kind kv.ItemKind) (sum uint64) {
	for slot, r := range n.slots {
		if k := slot.Key; k.Own() == own.Key && k.Kind == kind && slot.Target == 0 && !r.Absent() {
			sum ^= kv.Digest(k, kv.AppendRecord(nil, r))
		}
	}
	return sum
}

// storeAtomically merges all records of a store request. It reports an error if an exclusive (set-if-absent)
// value then has a concurrent sibling.
func (n *node) storeAtomically(req message.StoreRequest) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	all := append([]message.EncodedRecord{{Key: req.Key, Record: req.Record}}, req.Extra.Records...)
	for _, s := range all {
		incoming, err := kv.DecodeRecord(s.Record)
		if err != nil {
			return err
		}
		slot := n.slotsOf(s.Key, false)[0]
		n.storeRecord(slot, n.slots[slot].Merge(incoming), req.Blobs)
		for i, u := range n.pending[slot] {
			n.pending[slot][i].before = u.before.Merge(incoming)
		}
		if of, _, ok := s.Key.Received(); ok {
			counted := n.slotsOf(of, false)[0]
			n.slots[counted] = n.slots[counted].Honour(n.slots[slot])
		}
	}
	for _, d := range req.Extra.ExclusiveDots {
		for _, s := range all {
			r := n.slots[n.slotsOf(s.Key, false)[0]]
			if alone, first := r.Alone(d, 0); !alone && r.Clock.Covers(d) {
				return &message.SiblingError{Oldest: first}
			}
		}
	}
	return nil
}

func (n *node) Run(ctx context.Context, to kv.NodeID, req message.RunRequest, done func([]byte, error)) {
	req = recode(n.world.t, req, message.DecodeRunRequest)
	forwardTo(ctx, n, to, "run", req.Fence, func(ctx context.Context, peer *node) ([]byte, error) {
		return peer.ServeRun(ctx, req)
	}, done)
}

func (n *node) Deposit(ctx context.Context, to kv.NodeID, req message.DepositRequest) ([]byte, error) {
	req = recode(n.world.t, req, message.DecodeDepositRequest)
	return roundTrip(ctx, n, to, "deposit", func(_ context.Context, peer *node) ([]byte, error) { return peer.ServeDeposit(req) })
}

// copyDisk returns all records of the node.
func (n *node) copyDisk() map[kv.Slot]kv.Record {
	n.mu.Lock()
	defer n.mu.Unlock()
	return maps.Clone(n.slots)
}

// replaceDisk replaces all records of the node.
func (n *node) replaceDisk(records map[kv.Slot]kv.Record) {
	n.mu.Lock()
	defer n.mu.Unlock()
	clear(n.slots)
	maps.Copy(n.slots, records)
}

func (n *node) IsInSync(kv.Slot) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return !n.fault.recovering
}
