package link

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

const (
	// memberTimeout limits a call to a nearby member, apart from a second for each MiB.
	memberTimeout = 10 * time.Second
	// The unfinished calls to one member may hold maxPendingBytes. Each counts as at least minCallBytes.
	maxPendingBytes, minCallBytes = 64 << 20, 128 << 10
)

var (
	errMemberDown = errors.New("it is down")
	errMemberSlow = errors.New("it has not replied to earlier calls")
)

// callPool owns the calls to members. They outlive the request that has its majority, so that the other replicas get its records too.
type callPool struct {
	mu      sync.Mutex
	ctx     context.Context //nolint:containedctx // that of Service.Run
	pending map[kv.NodeID]int
	running sync.WaitGroup
}

func (p *callPool) open(ctx context.Context) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.ctx, p.pending = ctx, make(map[kv.NodeID]int)
}

func (p *callPool) close() {
	p.mu.Lock()
	p.ctx = nil
	p.mu.Unlock()
	p.running.Wait()
}

func (p *callPool) startCall(to kv.NodeID, size int, call func(context.Context)) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	ctx, size := p.ctx, max(size, minCallBytes)
	switch {
	case ctx == nil:
		return context.Canceled
	case p.pending[to] >= maxPendingBytes:
		return errMemberSlow
	}
	p.pending[to] += size
	p.running.Go(func() {
		call(ctx)
		p.mu.Lock()
		defer p.mu.Unlock()
		p.pending[to] -= size
	})
	return nil
}

// memberResult is the result of a call to one member.
type memberResult struct {
	MemberReply

	from kv.NodeID
	err  error
}

// callMember starts a call, and sends exactly one result to the channel, which must have room for it.
func (l *sender) callMember(to kv.NodeID, req *MemberRequest, results chan<- memberResult) {
	req.bucket, req.link = l.bucket, l.link.ID
	finishCall := func(got memberResult) {
		if req.op == opNumbers {
			l.turns.noteReport(got)
		}
		l.storeHints(req, got)
		results <- got
	}
	size, err := countBytes(req.parcels, req.values), errMemberDown
	if l.cfg.Members.Connected(to) || l.cfg.IsAlive(to) {
		err = l.service.calls.startCall(to, size, func(ctx context.Context) {
			timeout := deadline.AddDistance(memberTimeout, l.cfg.Members.RoundTrip(to)) + time.Duration(size>>20)*time.Second
			ctx, cancel := context.WithTimeout(ctx, timeout)
			defer cancel()
			got := memberResult{from: to}
			if to == l.cfg.Self {
				got.MemberReply, got.err = l.service.ServeMember(ctx, req)
			} else {
				got.MemberReply, got.err = l.cfg.Members.CallLinkMember(ctx, to, req)
			}
			if req.op == opRead && to != l.cfg.Self && got.err == nil {
				l.repairCopies(ctx, req, &got)
			}
			finishCall(got)
		})
	}
	if err != nil {
		finishCall(memberResult{from: to, err: err})
	}
}

func (m memberResult) readResult(i int) Result {
	if m.err != nil || i >= len(m.results) {
		return Result{}
	}
	return m.results[i]
}

// storeHints covers only the keys that this node stores too. Anti-entropy repairs the others.
func (l *sender) storeHints(req *MemberRequest, got memberResult) {
	view, n := l.cfg.View(), l.readEntry().NOrDefault(l.cfg.DefaultN)
	for i, p := range req.parcels {
		if got.from == l.cfg.Self || got.readResult(i).Outcome == Held {
			continue
		}
		if partition := view.Partition(p.Key.Hash()); view.Owns(l.cfg.Self, partition, n) {
			l.cfg.StoreHint(got.from, uint16(partition), p.Key)
		}
	}
}

func countBytes(parcels []kv.Parcel, values []Value) (size int) {
	for i := range parcels {
		size += parcels[i].Key.Size() + len(parcels[i].Record)
	}
	for i := range values {
		size += values[i].Key.Size() + len(values[i].Data)
	}
	return size
}

// ballot collects the replies of one key's replicas.
type ballot struct {
	groups           [][]kv.NodeID // the replicas in each active layout, for each n that the bucket is changing between
	replied, holders []kv.NodeID
	ticket           uint64 // the highest reap number among the replies
}

func (b *ballot) isMajority(nodes []kv.NodeID) bool {
	for _, group := range b.groups {
		count := 0
		for _, id := range nodes {
			if slices.Contains(group, id) {
				count++
			}
		}
		if 2*count <= len(group) {
			return false
		}
	}
	return true
}

func (b *ballot) addResult(from kv.NodeID, r Result) {
	if r.Outcome != Failed {
		b.replied, b.ticket = append(b.replied, from), max(b.ticket, r.Ticket)
	}
	if r.Outcome == Held {
		b.holders = append(b.holders, from)
	}
}

// poll asks the replicas of many keys, with one call to each node.
type poll struct {
	op      operation
	view    ring.View
	n       int // the largest replication factor in use
	ballots []ballot
	asked   map[kv.NodeID][]int // indexes of ballots
	reached int                 // nodes that have replied
	failure string              // what went wrong on the nodes that have failed
}

func (l *sender) planPoll(count int, keyAt func(int) kv.Key) *poll {
	p := &poll{view: l.cfg.View(), ballots: make([]ballot, count), asked: make(map[kv.NodeID][]int)}
	e := l.readEntry()
	for i := range p.ballots {
		plan := quorum.NewPartitionPlan(p.view, p.view.Partition(keyAt(i).Hash()), e.NOrDefault(l.cfg.DefaultN)).WithFactors(e.Factors)
		p.ballots[i].groups, p.n = plan.Groups, max(plan.N, plan.MaxN)
		for _, id := range p.view.Owners(plan.Partition, p.n) {
			p.asked[id] = append(p.asked[id], i)
		}
	}
	return p
}

// runPoll returns as soon as a majority has replied for every key, so that a frozen replica delays nothing. addKey adds the key
// with the given index to a replica's request.
func (l *sender) runPoll(ctx context.Context, p *poll, op operation, addKey func(req *MemberRequest, i int)) {
	results := make(chan memberResult, len(p.asked))
	for _, id := range slices.Sorted(maps.Keys(p.asked)) {
		req := &MemberRequest{Fence: message.Fence{Digest: p.view.Digest()}, op: op}
		for _, i := range p.asked[id] {
			addKey(req, i)
		}
		l.callMember(id, req, results) //nolint:contextcheck // see callPool
	}
	p.op = op
	voters := l.collectVotes(ctx, message.Fence{Digest: p.view.Digest()}, results, len(p.asked), p)
	for i := range p.ballots {
		p.ballots[i].holders = keepVoters(p.ballots[i].holders, voters)
	}
}

// keepVoters removes all other nodes from a list, in place.
func keepVoters(nodes, voters []kv.NodeID) []kv.NodeID {
	return slices.DeleteFunc(nodes, func(id kv.NodeID) bool { return !slices.Contains(voters, id) })
}

func (p *poll) isSettledBy(voters []kv.NodeID) bool {
	var counted []kv.NodeID
	return !slices.ContainsFunc(p.ballots, func(b ballot) bool {
		counted = keepVoters(append(counted[:0], b.replied...), voters)
		return !b.isMajority(counted)
	})
}

func (p *poll) needsConfirmation() bool {
	return (p.op == opCompare || p.op == opStore) && slices.ContainsFunc(p.ballots, func(b ballot) bool { return b.isMajority(b.holders) })
}

func (p *poll) addResults(got memberResult) {
	for at, i := range p.asked[got.from] {
		p.ballots[i].addResult(got.from, got.readResult(at))
	}
	if got.err != nil {
		got.failure = got.err.Error()
	} else {
		p.reached++
	}
	if got.failure != "" {
		p.failure += fmt.Sprintf("; %s: %s", quorum.Plan{View: p.view}.NodeName(got.from), got.failure)
	}
}

func (p *poll) describeFailure() string {
	return "fewer than a majority of the replicas succeeded" + cmp.Or(p.failure, " in time")
}
