package coordinator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/kv"
)

// replication is a write at the node that gives it its dot. The store decides what
// the write makes of the local record, and from there that goes to the replicas;
// the request's goroutine counts who has it.
type replication struct {
	*Coordinator
	*round     // the present one
	assignment // once there is a dot

	ctx   context.Context //nolint:containedctx // of the one request
	in    intent
	given []kv.Blob // external values of the record that are here
	slots []kv.Slot // of the records that the write may change
	slot  [1]kv.Slot
	own   [1]Made // all, of a write that is no edit

	mu        sync.Mutex
	stage     stage
	impatient bool          // the request's goroutine wants to know of all progress
	waited    time.Duration // for the dot, of the patience with the replicas

	logged bool // the write was a step of its group's log, and is over

	commit commitment
	life   lifetime
	beside atomic.Bool // an owner shows another value beside an exclusive one
	behind atomic.Bool // an earlier one
	first  round
	told   toldOwners
}

// round is what is sent under one view, and what becomes of it.
type round struct {
	pl       plan
	inbox    inbox
	tally    *Tally
	standIns []kv.NodeID
	open     int // results to come, that of the local commit too
}

// enter makes r the round of the write.
func (s *replication) enter(r *round, pl plan) {
	s.round, r.pl = r, pl
	r.inbox.begin(pl.answers(s.in.W))
	s.commit.follow(&r.inbox)
}

// toldOwners are the owners that were reported to lack the write. It is safe for
// concurrent use.
type toldOwners struct {
	mu     sync.Mutex
	owners []kv.NodeID
}

// add reports whether owner is new.
func (m *toldOwners) add(owner kv.NodeID) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	if slices.Contains(m.owners, owner) {
		return false
	}
	m.owners = append(m.owners, owner)
	return true
}

// replicate sends the records to the owners, as soon as they have their dots. It is called
// in the store's serial order.
func (s *replication) replicate() {
	deadline, _ := s.ctx.Deadline()
	s.life.begin(s.base, deadline) // what the answer no longer needs, the owners still do
	s.inbox.timed.sent(s.pl, s.in.standInFor)
	s.sendAll()
}

// run returns once w owners have the record in every active layout. The sends still
// under way then go on: they are bounded by the request's deadline.
func (s *replication) run(ctx context.Context) (PutDone, error) {
	defer s.life.leave()
	for range maxRestarts {
		err := s.wait(ctx)
		if err == nil && len(s.alone) > 0 {
			err = s.standAlone(ctx)
		}
		stale, ok := errors.AsType[*StaleViewError](err)
		switch {
		case err == nil:
			if s.in.home != nil {
				s.homes.progress.Add(1)
			}
			return s.done(), nil
		case !ok:
			return PutDone{}, err
		}
		if err := s.again(stale); err != nil {
			s.missedByAll()
			return PutDone{}, s.failed(kv.CodeInternal, brief(err))
		}
	}
	s.missedByAll()
	return PutDone{}, s.failed(kv.CodeNotReady, "the nodes do not agree on the cluster's layouts")
}

// again begins another round, under the view of a replica that knows more.
func (s *replication) again(stale *StaleViewError) error {
	pl, err := s.replan(stale)
	if err != nil {
		return err
	}
	s.enter(new(round), pl)
	s.sendAll()
	return nil
}

// replan is the plan under the view of a replica that knows more.
func (s *replication) replan(stale *StaleViewError) (plan, error) {
	if err := s.learn(stale); err != nil {
		return plan{}, err
	}
	pl, err := newPlan(s.Cluster.View(), s.in.Key, s.in.N)
	if err != nil {
		return pl, err
	}
	return pl.across(s.pl.widths), pl.check("w", s.in.W)
}

// done is the answer to the write. A tag stands for values that the client
// knows: it has been shown no other than its own.
func (s *replication) done() PutDone {
	d := PutDone{Token: s.token, Dot: s.dot, WriteID: cmp.Or(s.in.WriteID, s.in.again), Ops: s.ops, Ends: s.ends, Kinds: s.in.kindsBefore()}
	values, _ := visible(s.in.policy, s.record, s.Clock.Time())
	d.Siblings = len(values)
	if len(values) == 1 && s.in.made(values[0], s.dot) {
		d.ETag = kv.ETag(values)
	}
	d.Acked, d.Hinted = s.pl.counted(s.tally)
	return d
}

// sendAll sends to all owners of one view at once, wider ones included: whoever
// ever held the key must hear of it, but only the first n count.
func (s *replication) sendAll() {
	s.tally, s.open = s.pl.tally(s.in.W), 1
	if s.in.Sloppy {
		s.standIns = slices.DeleteFunc(s.pl.standIns(), func(id kv.NodeID) bool { return id == s.Self })
	}
	for _, id := range s.targets(s.pl) {
		switch {
		case s.pl.down(id):
			s.no(id, errTakenDown)
			s.missed(id)
		default:
			s.send(id, id)
		}
	}
}

// targets are the owners that the record is sent to: not this node, which has
// it, nor the owner for which it has it.
func (s *replication) targets(pl plan) []kv.NodeID {
	widest := pl.n
	for i := range s.all {
		widest = max(widest, int(s.all[i].Record.NMax))
	}
	return slices.DeleteFunc(pl.owners(widest), func(id kv.NodeID) bool {
		return id == s.Self || id == s.in.standInFor
	})
}

// wait returns once the count is reached or lost. A write that has lost it still
// hears the other owners, if they answer in good time: its author is told who
// has the write.
func (s *replication) wait(ctx context.Context) error {
	if reached, err := s.countAll(); reached || err != nil { // nearly always
		return err
	}
	var gone <-chan struct{} // see within
	patience := early(ctx)
	timer := s.timer(patience - s.waited)
	defer s.recycle(timer)
	for {
		var silence, over bool
		if s.open == 0 && s.tally.progress() == lost {
			return s.failed(unreachedCode(ctx), tooFewStored)
		}
		select {
		case <-s.inbox.wake:
		case <-timer.C:
			silence = true
			timer.Reset(patience)
			gone = ctx.Done()
		case <-gone:
			over = true
		}
		if reached, err := s.countAll(); reached || err != nil {
			return err
		}
		if err := s.missing(ctx, silence, over); err != nil {
			return err
		}
	}
}

// missing does something about owners that have not answered, once they were given
// time, or gives up: at the end of the request, and where the count is lost anyway.
func (s *replication) missing(ctx context.Context, silence, over bool) error {
	switch {
	case over:
		s.tally.Silent(s.tally.Owners())
		return s.failed(kv.CodeTimeout, tooFewStored)
	case silence && s.tally.progress() == lost && !s.in.Sloppy:
		s.tally.Silent(s.tally.Owners())
		return s.failed(unreachedCode(ctx), tooFewStored)
	case silence:
		s.replaceSilent()
	}
	return nil
}

// countAll counts what has come, up to the answer that decides.
func (s *replication) countAll() (enough bool, err error) {
	for s.tally.progress() != reached {
		r, ok := s.inbox.next()
		if !ok {
			return false, nil
		}
		if err := s.count(r); err != nil {
			return false, err
		}
	}
	return true, nil
}

// countGood counts the successes that have come before any failure, and reports whether they are enough.
func (s *replication) countGood() bool {
	for s.tally.progress() != reached {
		r, ok := s.inbox.nextGood()
		if !ok {
			return false
		}
		_ = s.count(r) // it fails for failures alone
	}
	return true
}

const tooFewStored = "too few owners stored the write"

// replaceSilent brings in a stand-in for each owner that has not answered.
func (s *replication) replaceSilent() {
	for _, id := range s.tally.Owners() {
		if !s.tally.Answered(id) {
			s.bringStandIn(id)
		}
	}
}

// countSelf counts the local commit.
func (s *replication) countSelf(err error) {
	owner := cmp.Or(s.in.standInFor, s.Self)
	switch {
	case err != nil:
		s.no(owner, err)
	case owner != s.Self:
		s.tally.StandIn(owner, s.Self)
	default:
		s.tally.Yes(owner)
	}
}

func (s *replication) count(r sendResult) error {
	s.open--
	if r.to == 0 {
		s.countSelf(r.err)
		return nil
	}
	if stale := s.pl.newer(r.err); stale != nil {
		return stale
	}
	switch {
	case r.err != nil && r.to == r.owner:
		s.no(r.owner, r.err)
	case r.err != nil:
		s.bringStandIn(r.owner)
	case r.to != r.owner:
		s.tally.StandIn(r.owner, r.to)
	default:
		s.tally.Yes(r.owner)
	}
	return nil
}

func (s *replication) no(owner kv.NodeID, reason error) {
	if _, later := errors.AsType[*StaleHomeError](reason); later && s.in.home != nil {
		s.in.home.deposed = true
	}
	s.tally.No(owner, reason)
	s.bringStandIn(owner)
}

// bringStandIn sends the record to the next node that may keep it for owner,
// if the request allows stand-ins and the owner would count.
func (s *replication) bringStandIn(owner kv.NodeID) {
	if !s.tally.Counts(owner) {
		return
	}
	if id := s.pl.nextStandIn(s.in.W, owner, &s.standIns); id != 0 {
		s.send(id, owner)
	}
}

func (s *replication) send(to, owner kv.NodeID) {
	at := s.round
	s.open++
	if !s.begin() {
		at.inbox.put(sendResult{to: to, owner: owner, err: errClosed})
		return
	}
	s.life.enter()
	s.Replicas.Store(s.life.ctx, to, s.request(at.pl, to, owner), func(err error) {
		if err = s.noteBeside(err); err != nil {
			go s.insist(at, to, owner, err)
			return
		}
		at.inbox.put(sendResult{to: to, owner: owner})
		s.ended()
	})
}

// request is the first that a node gets of the record.
func (s *replication) request(pl plan, to, owner kv.NodeID) StoreRequest {
	first := &s.all[0]
	req := StoreRequest{
		Fence: pl.fence(), Key: first.Slot.Key, Durability: s.in.Durability, Home: s.in.home.epoch(), Reap: s.reap,
		Record: first.Encoded, Blobs: first.Blobs,
	}
	if len(s.in.Ops) > 0 {
		s.together(&req)
	}
	if to != owner {
		req.Target = owner
	}
	return req
}

// ended is the end of what send began.
func (s *replication) ended() {
	s.life.leave()
	s.running.Done()
}

// missed has it reported that owner lacks the write.
func (s *replication) missed(owner kv.NodeID) {
	pl := s.pl
	s.spawn(func() { s.report(pl, owner) })
}

// missedByAll is missed for all owners that have not confirmed the write, where
// the last round did not go through to all.
func (s *replication) missedByAll() {
	for _, id := range s.targets(s.pl) {
		if v, ok := s.tally.vote(id); !ok || !v.yes || v.by != 0 {
			s.missed(id)
		}
	}
}

// report says, once, that owner lacks the write. Before, it waits for this
// node's own commit: whoever asks for the record afterwards gets the write.
func (s *replication) report(pl plan, owner kv.NodeID) {
	select {
	case <-s.commit.wait():
	case <-s.base.Done():
	}
	if !s.told.add(owner) {
		return
	}
	for i := range s.all {
		s.Repairs.Missed(owner, uint16(pl.partition), s.all[i].Slot.Key)
	}
}

// failed is the error of a write that has its dot: it may be seen, now or later.
func (s *replication) failed(code kv.Code, why string) error {
	e := s.pl.shortfall(code, s.tally)
	e.Outcome, e.W = kv.Unknown, s.tally.Need()
	e.Message = fmt.Sprintf("%s: %s; repeat it under the same write id, or read the key", why, s.pl.state(s.tally))
	return e
}
