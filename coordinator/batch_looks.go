package coordinator

import (
	"slices"
	"time"

	"github.com/starling-kv/starling/kv"
)

// The looks of a batch ask each node in one message: with a message for each key, a pipelined GET costs 1.5 times as much.
// Each look asks exactly as many owners as it needs, so nothing is counted: it has all their answers, or goes alone.

// fetches is what one node is asked.
type fetches struct {
	to       kv.NodeID
	looks    []*Request
	requests FetchRequests
	ended    bool
}

// eachMore is about how long a node takes for one key more. An answer for many keys says without it how fast the node is.
const eachMore = 20 * time.Microsecond

func (f *fetches) allowance() time.Duration { return time.Duration(len(f.looks)-1) * eachMore }

// addLook adds a look to what its owners will be asked, unless it is to go alone. The batch has size requests.
func (b *batch) addLook(r *Request, size int) bool {
	l := r.Look
	widths, err := b.prepare(b.ctx, &l)
	if err != nil || len(l.Ranges) > 0 || l.R.byZone() {
		return false
	}
	p, err := newPlan(b.Cluster.View(), l.Key, l.N)
	if err != nil || p.check("r", l.R) != nil {
		return false
	}
	p = p.across(widths)
	here := b.here(p.view)
	owners, need := b.readOrder(p, here), p.answers(l.R)
	if len(p.groups) > 1 || len(owners) < need {
		return false
	}
	if len(b.fetches) == 0 {
		if suspect := b.latencies.passOver(owners[need:], owners[:need], here.class); suspect != 0 {
			b.probe(p, l.Key, suspect)
		}
	}
	r.Look.atomic = l.atomic
	r.Look.counts, r.plan, r.need, r.replies = l.counts, p, need, r.room[:0]
	under := &Under{Clock: b.Clock.Now(), Items: l.Items, Counts: l.counts, IfNone: l.Kinds}
	for _, id := range owners[:need] {
		at := slices.IndexFunc(b.fetches, func(f *fetches) bool { return f.to == id })
		if at < 0 {
			at = len(b.fetches)
			b.fetches = append(b.fetches, &fetches{to: id, looks: make([]*Request, 0, size), requests: make(FetchRequests, 0, size)})
		}
		f := b.fetches[at]
		f.looks, f.requests = append(f.looks, r), append(f.requests, FetchUnless{FetchRequest{Fence: p.fence(), Key: l.Key, Under: under}})
	}
	return true
}

// fetchAll asks the nodes, and takes their answers until one is late.
func (b *batch) fetchAll() {
	calls, patience := askAside[*fetches, FetchReplies](b.Coordinator, len(b.fetches)), hedgeFloor
	if at := slices.IndexFunc(b.fetches, func(f *fetches) bool { return f.to == b.Self }); at >= 0 {
		b.Replicas.FetchAll(b.ctx, b.Self, b.fetches[at].requests, calls.expect(b.fetches[at]))
		if len(calls.inbox) > 0 { // nearly always: the others need not send what this node holds
			calls.open--
			b.take(<-calls.inbox, 0)
		}
	}
	begun := time.Now()
	for _, f := range b.fetches {
		if b.hedges.earn(len(f.looks)); f.to == b.Self {
			continue
		}
		for i, r := range f.looks {
			if len(r.replies) > 0 {
				f.requests[i].Known = f.requests[i].known(&r.replies[0].FetchReply)
			}
		}
		patience = max(patience, b.latencies.hedgeDelay(f.to)+f.allowance())
		b.Replicas.FetchAll(b.ctx, f.to, f.requests, calls.expect(f))
	}
	b.await(calls, begun, patience)
}

// await takes answers. The looks of a node that is late ask all owners, each for itself: a hedge, if the budget
// has room.
func (b *batch) await(calls *asking[*fetches, FetchReplies], begun time.Time, patience time.Duration) {
	timer := b.timer(patience)
	defer b.recycle(timer)
	for waited := false; calls.open > 0; {
		select {
		case a := <-calls.inbox:
			calls.open--
			b.take(a, time.Since(begun))
		case <-timer.C:
			if waited || b.hedge() {
				calls.open = 0
			}
			waited = true
			timer.Reset(early(b.ctx))
		}
	}
	for _, f := range b.fetches {
		if f.ended {
			continue
		}
		b.latencies.observe(f.to, time.Since(begun)-f.allowance(), false)
		for _, r := range f.looks {
			r.Look.Hedge = HedgeAll
		}
	}
}

func (b *batch) hedge() bool {
	open := 0
	for _, f := range b.fetches {
		if !f.ended {
			open += len(f.looks)
		}
	}
	if !b.hedges.spend(min(open, budgetBurst)) {
		return false
	}
	b.stats.hedges.Add(uint64(open))
	return true
}

func (b *batch) take(a called[*fetches, FetchReplies], took time.Duration) {
	f := a.from
	if f.ended = true; a.err != nil || len(a.got) != len(f.looks) {
		return
	}
	b.latencies.observe(f.to, max(0, took-f.allowance()), true)
	for i, r := range f.looks {
		got := &a.got[i]
		if got.Same && len(r.replies) > 0 {
			got.Record = r.replies[0].Record
		}
		if got.Standing && !got.hasOutside() {
			r.replies = append(r.replies, reply{FetchReply: *got, from: f.to, owner: f.to})
		}
	}
}

// hasOutside reports whether the reply names values that are outside of their records, and would have to be fetched.
func (r FetchReply) hasOutside() bool {
	return r.Record.Outside() || r.Under != nil && slices.ContainsFunc(r.Under.Items, kv.Record.Outside)
}

// answerLook answers a look, unless the owners would have to be asked more.
func (b *batch) answerLook(r *Request) bool {
	if len(r.replies) < r.need {
		return false
	}
	found := findings{plan: r.plan, items: r.Look.Items}
	for i := range r.replies {
		found.replies = r.replies[:i+1]
		found.merge(r.replies[i])
	}
	if b.hearAll(found.replies); r.Look.atomic && !found.isSettled(r.Look.Key) {
		return false
	}
	if r.Looked, r.Err = b.looked(b.ctx, r.plan, r.Look, found); r.Err == nil && r.Look.Kinds && !r.Looked.Shows() {
		if slices.ContainsFunc(r.Looked.counts, func(n itemCount) bool { return !n.known && !n.some }) {
			return false
		}
		r.Looked.Kinds, r.Err = b.kinds(b.ctx, r.Look, r.Looked.counts)
	}
	r.Err = asRead(r.Err)
	b.repairUnder(found, r.Look.Key)
	return true
}
