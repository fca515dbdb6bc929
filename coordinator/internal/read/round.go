package read

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
)

// A Round reads many keys with one call to each node, on one goroutine. With a separate call for each key, a read would cost the
// nodes several times as much.
//
// A key that needs r replies is sent to exactly r nodes. If one of them fails or is late, the caller must read that key on its own.
type Round struct {
	// AskedAt is when the calls began.
	AskedAt time.Time
	// IsSlow says that a reply took [fanout.VoteLifetime] or longer.
	IsSlow bool

	rd      *Reader
	size    int // the expected number of keys
	fetches []*nodeFetch
	ranked  []kv.NodeID   // the replicas of the keys so far, best first
	wake    chan struct{} // signaled whenever one of the calls changes its state
}

// RoundKey is one key of a [Round], with its replies.
type RoundKey struct {
	Plan quorum.Plan
	Need int // how many replies the key needs; 0 unless it is part of a round

	Replies     []Reply   // the usable ones so far
	EarlyHolder kv.NodeID // see [Votes]
	IsLate      bool      // a node has not replied in time, so the next read should ask all replicas

	recorder    *trace.Recorder
	open        int // the calls that have neither ended nor become late
	replyBuffer [2]Reply
}

// nodeFetch is the part of a round that goes to one node.
type nodeFetch struct {
	to       kv.NodeID
	keys     []*RoundKey
	requests message.FetchRequests
	call     *sharedCall
	first    int // the index of the first request in the call, which other rounds may share
}

// NewRound returns a round for about size keys.
func (rd *Reader) NewRound(size int) Round { return Round{rd: rd, size: size} }

// Add adds a key to the calls for its best replicas. o must be resolved. Add returns false if the key needs more than a plain
// number of replies from one set of replicas, or if nearbyOnly is set and one of those is distant.
func (r *Round) Add(rec *trace.Recorder, k *RoundKey, key kv.Key, o *message.Options, query *message.ItemQuery, nearbyOnly bool) bool {
	pool := r.rd.pool
	p, err := pool.ChooseReplicas(key, *o)
	if err != nil || len(p.Groups) > 1 || o.R.ByZone() || p.CheckCount("r", o.R) != nil {
		return false
	}
	var buffer [kv.MaxN]kv.NodeID
	owners, need := r.appendReadOrder(buffer[:0], &p), p.RepliesNeeded(o.R)
	isDistant := func(id kv.NodeID) bool { return id != pool.Self && deadline.IsDistant(pool.RoundTrip(id)) }
	if len(owners) < need || (nearbyOnly && slices.ContainsFunc(owners[:need], isDistant)) {
		return false
	}
	if len(r.fetches) == 0 {
		if suspect := pool.Latencies.NoteSkipped(owners[need:], owners[:need], pool.Locality(p.View).Class); suspect != 0 {
			r.rd.Probe(p, key, suspect)
		}
	}
	fanout.NoteReadPlan(rec, &p, key, o.R)
	k.Plan, k.Need, k.open, k.Replies, k.recorder = p, need, need, k.replyBuffer[:0], rec
	req := message.FetchRequest{Fence: message.FenceOf(p), Key: key, ItemQuery: query}
	for _, id := range owners[:need] {
		f := r.findOrAddFetch(id, r.size*need/len(p.View.Members()))
		f.keys, f.requests = append(f.keys, k), append(f.requests, message.ConditionalFetch{FetchRequest: req})
	}
	return true
}

// appendReadOrder appends the plan's replicas, best first. All keys of the round use one order, so that they share few calls.
func (r *Round) appendReadOrder(dst []kv.NodeID, p *quorum.Plan) []kv.NodeID {
	owners, known := p.Groups[0], len(r.ranked)
	for _, id := range owners {
		if !slices.Contains(r.ranked, id) && !p.IsMarkedDown(id) {
			r.ranked = append(r.ranked, id)
		}
	}
	if pool := r.rd.pool; len(r.ranked) > known {
		pool.Latencies.Sort(r.ranked, pool.Locality(p.View).Class)
	}
	for _, id := range r.ranked {
		if slices.Contains(owners, id) {
			dst = append(dst, id)
		}
	}
	return dst
}

// findOrAddFetch returns the fetch for a node. share is the number of keys that a node gets on average.
func (r *Round) findOrAddFetch(to kv.NodeID, share int) *nodeFetch {
	if at := slices.IndexFunc(r.fetches, func(f *nodeFetch) bool { return f.to == to }); at >= 0 {
		return r.fetches[at]
	}
	room := min(r.size, 2*share+1)
	f := &nodeFetch{to: to, keys: make([]*RoundKey, 0, room), requests: make(message.FetchRequests, 0, room)}
	r.fetches = append(r.fetches, f)
	return f
}

// Send starts the calls, which end after the timeout.
func (r *Round) Send(ctx context.Context, timeout time.Duration) {
	pool := r.rd.pool
	r.AskedAt, r.wake = time.Now(), make(chan struct{}, 1)
	for _, f := range r.fetches {
		pool.HedgeBudget.Earn(len(f.keys))
	}
	// The local reply is usually ready immediately. The other calls can then carry the digests of the local records, and a replica
	// with an identical record need not send it.
	if at := slices.IndexFunc(r.fetches, func(f *nodeFetch) bool { return f.to == pool.Self }); at >= 0 {
		f := r.fetches[at]
		if f.call, f.first = r.rd.beginFetch(ctx, f.to, timeout, f.requests, r.wake); f.call.state.Load() == callEnded {
			r.countReplies(f)
			r.fetches = slices.Delete(r.fetches, at, at+1)
		}
	}
	for _, f := range r.fetches {
		if f.to == pool.Self {
			continue
		}
		for i, k := range f.keys {
			if len(k.Replies) > 0 {
				f.requests[i].KnownDigest = f.requests[i].DigestToOffer(&k.Replies[0].FetchReply)
			}
		}
		f.call, f.first = r.rd.beginFetch(ctx, f.to, timeout, f.requests, r.wake)
	}
}

// Await waits until at least one more call has ended or is late, and counts its replies. It returns false if no call was open.
// A call becomes late after its node's hedge delay. That takes longer if the budget for hedged reads is used up, but stays well below
// the timeout.
func (r *Round) Await() bool {
	if len(r.fetches) == 0 {
		return false
	}
	hasNews := func(f *nodeFetch) bool { return f.call.state.Load() != callPending }
	for at := slices.IndexFunc(r.fetches, hasNews); at < 0; {
		<-r.wake
		if at = slices.IndexFunc(r.fetches, hasNews); at >= 0 {
			r.noteWait(r.fetches[at])
		}
	}
	r.fetches = slices.DeleteFunc(r.fetches, func(f *nodeFetch) bool {
		if !hasNews(f) {
			return false
		}
		r.countReplies(f)
		return true
	})
	return true
}

// noteWait records for the slow log that the round has waited for f.
func (r *Round) noteWait(f *nodeFetch) {
	pool := r.rd.pool
	wait := pool.DescribeWait(f.to, time.Since(r.AskedAt))
	for i, k := range f.keys {
		if i == 0 || k.recorder != f.keys[i-1].recorder {
			k.recorder.NoteWait(wait, r.AskedAt)
		}
	}
	if pool.OnResume != nil { // a call wakes all its rounds at the same instant
		pool.OnResume(uint64(f.first))
	}
}

// countReplies adds a node's replies to their keys. The call must have ended, or be late.
func (r *Round) countReplies(f *nodeFetch) {
	hasEnded := f.call.state.Load() == callEnded
	isLate := !hasEnded || f.call.reply.isMissing
	for _, k := range f.keys {
		k.open, k.IsLate = k.open-1, k.IsLate || isLate
	}
	if !hasEnded || f.call.reply.fetched == nil {
		return
	}
	var earlyHolder kv.NodeID
	if f.call.begun.Add(f.call.took).Sub(r.AskedAt) < fanout.VoteLifetime {
		earlyHolder = f.to
	} else {
		r.IsSlow = true
	}
	for i, k := range f.keys {
		got := &f.call.reply.fetched[f.first+i]
		if got.Same && len(k.Replies) > 0 {
			got.Record = k.Replies[0].Record
		}
		if got.InSync && !got.HasExternalValues() {
			k.Replies = append(k.Replies, Reply{FetchReply: *got, From: f.to, Owner: f.to})
			k.EarlyHolder = cmp.Or(k.EarlyHolder, earlyHolder)
		}
	}
}

// MergeReplies merges the replies of a key into found, and reports whether they differ. ok is false if the key needs a read of its own.
// If atomic is set, the replies must show one committed state. The caller must confirm that state if the round is slow: see [Votes].
func (r *Round) MergeReplies(k *RoundKey, key kv.Key, atomic bool, found *Result) (differ, ok bool) {
	if len(k.Replies) < k.Need {
		return false, false
	}
	found.Plan = k.Plan
	for i := range k.Replies {
		reply := &k.Replies[i]
		if found.Replies = k.Replies[:i+1]; i == 0 || !reply.Same || reply.Reap != k.Replies[0].Reap {
			found.Merge(*reply)
			differ = differ || i > 0
		}
	}
	r.rd.ObserveClocks(found.Replies)
	isShown := !atomic || found.IsSettled(key, r.rd.pool.Clock)
	return differ, isShown && !found.straddlesCollection() && !r.rd.MayHaveDuplicates(key, found)
}
