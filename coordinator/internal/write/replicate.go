package write

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// Replication is a write at the node that gives it its dot. The local store computes the new record and starts sending
// it to the replicas. The request's goroutine counts their acknowledgements.
type Replication struct {
	*Writer
	*Broadcast // the current one
	Assignment // set once the write has its dot

	Context context.Context //nolint:containedctx // of the one request
	Request Request
	given   []kv.Blob // the external values that are at hand
	Slots   []kv.Slot // the records that the write may change
	slot    [1]kv.Slot
	own     [1]message.Made // backs Changes for a write that is not an edit

	mu        sync.Mutex
	stage     stage
	impatient bool          // every change of stage must wake the request's goroutine
	Waited    time.Duration // the time spent waiting for the dot, which counts toward the wait for the replicas

	Logged bool // the write was a step of its group's log, and is over

	commit   localCommit
	lifetime lifetime
	beside   atomic.Bool // a replica has reported a rival of an exclusive value
	behind   atomic.Bool // that rival has an earlier stamp
	first    Broadcast
	reported reportedOwners
}

// Broadcast sends a write to its replicas under one view, and counts the results.
type Broadcast struct {
	Plan      quorum.Plan
	inbox     inbox
	tally     *quorum.Tally
	fallbacks []kv.NodeID
	open      int // outstanding results, including that of the local commit
}

// beginBroadcast makes r the write's current broadcast.
func (s *Replication) beginBroadcast(r *Broadcast, pl quorum.Plan) {
	s.Broadcast, r.Plan = r, pl
	r.inbox.init(pl.RepliesNeeded(s.Request.W))
	s.commit.reportTo(&r.inbox)
}

// reportedOwners is the set of replicas that were reported to lack the write. It is safe for concurrent use.
type reportedOwners struct {
	mu     sync.Mutex
	owners []kv.NodeID
}

// add adds a replica, and reports whether it is new.
func (m *reportedOwners) add(owner kv.NodeID) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	if slices.Contains(m.owners, owner) {
		return false
	}
	m.owners = append(m.owners, owner)
	return true
}

// startSends starts sending the changed records to the replicas. It is called in the store's serial order.
func (s *Replication) startSends() {
	deadline, _ := s.Context.Deadline()
	s.lifetime.begin(s.Lifetime, deadline) // the remaining replicas need the write even after the reply
	s.inbox.timed.noteSent(s.Plan, s.Request.standInFor)
	s.sendAll()
}

// Run returns once w replicas have stored the record in every active layout. The remaining sends continue until the
// request's deadline.
func (s *Replication) Run(ctx context.Context) (message.PutDone, error) {
	defer s.lifetime.release()
	for range fanout.MaxRestarts {
		err := s.awaitQuorum(ctx)
		if err == nil && len(s.exclusive) > 0 {
			err = s.awaitExclusive(ctx)
		}
		stale, ok := errors.AsType[*message.StaleViewError](err)
		switch {
		case err == nil:
			if s.Request.Home != nil {
				s.Request.Home.NoteProgress()
			}
			return s.BuildReply(), nil
		case !ok:
			return message.PutDone{}, err
		}
		if err := s.restartUnder(stale); err != nil {
			s.reportAllMissed()
			return message.PutDone{}, s.shortfallError(kv.CodeInternal, quorum.Describe(err))
		}
	}
	s.reportAllMissed()
	return message.PutDone{}, s.shortfallError(kv.CodeNotReady, "the nodes do not agree on the cluster's layouts")
}

// restartUnder sends the write again, under the newer view that a replica has returned.
func (s *Replication) restartUnder(stale *message.StaleViewError) error {
	pl, err := s.replan(stale)
	if err != nil {
		return err
	}
	s.beginBroadcast(new(Broadcast), pl)
	s.sendAll()
	return nil
}

// replan learns a replica's newer view, and returns the write's plan under it.
func (s *Replication) replan(stale *message.StaleViewError) (quorum.Plan, error) {
	if err := s.LearnView(stale); err != nil {
		return quorum.Plan{}, err
	}
	pl, err := quorum.NewPlan(s.Cluster.View(), s.Request.Key, s.Request.N)
	if err != nil {
		return pl, err
	}
	return pl.WithWidths(s.Plan.Widths), pl.CheckCount("w", s.Request.W)
}

// BuildReply returns the reply to the write. It has an ETag only if the write's own value is the only visible one,
// because an ETag must stand for values that the client knows.
func (s *Replication) BuildReply() message.PutDone {
	d := message.PutDone{
		Token: s.token, Dot: s.dot, WriteID: cmp.Or(s.Request.WriteID, s.Request.ReplyID),
		Ops: s.ops, Ends: s.ends, Kinds: s.Request.kindsForReply(),
	}
	values, _ := read.Visible(s.Request.policy, s.record, s.Clock.Time())
	d.Siblings = len(values)
	if len(values) == 1 && s.Request.isOwnVersion(values[0], s.dot) {
		d.ETag = kv.ETag(values)
	}
	d.Acked, d.Hinted = s.Plan.ListAcks(s.tally)
	return d
}

// sendAll sends the record to all replicas concurrently. That includes replicas beyond the first n if the key was ever
// written with a larger n, but these do not count toward w.
func (s *Replication) sendAll() {
	s.tally, s.open = s.Plan.NewTally(s.Request.W), 1
	if s.Request.Sloppy {
		s.fallbacks = slices.DeleteFunc(s.Plan.Fallbacks(), func(id kv.NodeID) bool { return id == s.Self })
	}
	for _, id := range s.listTargets(s.Plan) {
		switch {
		case s.Plan.IsDown(id):
			s.countFailure(id, quorum.ErrTakenDown)
			s.reportMissed(id)
		default:
			s.sendTo(id, id)
		}
	}
}

// listTargets returns the replicas to send the record to. It leaves out this node, and the replica for which this node
// is a fallback.
func (s *Replication) listTargets(pl quorum.Plan) []kv.NodeID {
	widest := pl.N
	for i := range s.Changes {
		widest = max(widest, int(s.Changes[i].Record.NMax))
	}
	return slices.DeleteFunc(pl.Owners(widest), func(id kv.NodeID) bool {
		return id == s.Self || id == s.Request.standInFor
	})
}

// awaitQuorum returns once w is reached, or cannot be reached any more. In the second case it still waits briefly for
// the other replicas, so that the error says which of them have the write.
func (s *Replication) awaitQuorum(ctx context.Context) error {
	if reached, err := s.countAll(); reached || err != nil { // nearly always
		return err
	}
	var gone <-chan struct{} // see [fanout.Pool.WithTimeout]
	patience := fanout.ReplicaDelay(ctx)
	timer := s.AcquireTimer(patience - s.Waited)
	defer s.ReleaseTimer(timer)
	for {
		var silence, over bool
		if s.open == 0 && s.tally.Progress() == quorum.Lost {
			return s.shortfallError(message.ShortfallCode(ctx), tooFewStored)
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
		if err := s.handleSilence(ctx, silence, over); err != nil {
			return err
		}
	}
}

// handleSilence reacts to a timer (silence) or to the deadline (over). It fails the write at the deadline, or if w
// cannot be reached anyway. Otherwise it tries fallback nodes for the silent replicas.
func (s *Replication) handleSilence(ctx context.Context, silence, over bool) error {
	switch {
	case over:
		s.tally.MarkSilent(s.tally.Owners())
		return s.shortfallError(kv.CodeTimeout, tooFewStored)
	case silence && s.tally.Progress() == quorum.Lost && !s.Request.Sloppy:
		s.tally.MarkSilent(s.tally.Owners())
		return s.shortfallError(message.ShortfallCode(ctx), tooFewStored)
	case silence:
		s.replaceSilent()
	}
	return nil
}

// countAll counts the results that have arrived, until w is reached.
func (s *Replication) countAll() (enough bool, err error) {
	for s.tally.Progress() != quorum.Reached {
		r, ok := s.inbox.next()
		if !ok {
			return false, nil
		}
		if err := s.countResult(r); err != nil {
			return false, err
		}
	}
	return true, nil
}

// CountSuccesses counts the results that have arrived before the first failure, and reports whether they satisfy w.
func (s *Replication) CountSuccesses() bool {
	for s.tally.Progress() != quorum.Reached {
		r, ok := s.inbox.nextSuccess()
		if !ok {
			return false
		}
		_ = s.countResult(r) // a success causes no error
	}
	return true
}

const tooFewStored = "too few owners stored the write"

// replaceSilent sends the record to a fallback node for each replica that has not replied.
func (s *Replication) replaceSilent() {
	for _, id := range s.tally.Owners() {
		if !s.tally.Answered(id) {
			s.sendToFallback(id)
		}
	}
}

// countSelf counts the local commit.
func (s *Replication) countSelf(err error) {
	owner := cmp.Or(s.Request.standInFor, s.Self)
	switch {
	case err != nil:
		s.countFailure(owner, err)
	case owner != s.Self:
		s.tally.StandIn(owner, s.Self)
	default:
		s.tally.Yes(owner)
	}
}

func (s *Replication) countResult(r sendResult) error {
	s.open--
	if r.to == 0 {
		s.countSelf(r.err)
		return nil
	}
	if stale := message.NewerView(s.Plan, r.err); stale != nil {
		return stale
	}
	switch {
	case r.err != nil && r.to == r.owner:
		s.countFailure(r.owner, r.err)
	case r.err != nil:
		s.sendToFallback(r.owner)
	case r.to != r.owner:
		s.tally.StandIn(r.owner, r.to)
	default:
		s.tally.Yes(r.owner)
	}
	return nil
}

func (s *Replication) countFailure(owner kv.NodeID, reason error) {
	if _, later := errors.AsType[*message.StaleHomeError](reason); later && s.Request.Home != nil {
		s.Request.Home.NoteDeposed()
	}
	s.tally.No(owner, reason)
	s.sendToFallback(owner)
}

// sendToFallback sends the record to the next fallback node for owner, if the request is sloppy and owner counts toward
// w.
func (s *Replication) sendToFallback(owner kv.NodeID) {
	if !s.tally.Counts(owner) {
		return
	}
	if id := s.Plan.NextFallback(s.Request.W, owner, &s.fallbacks); id != 0 {
		s.sendTo(id, owner)
	}
}

func (s *Replication) sendTo(to, owner kv.NodeID) {
	at := s.Broadcast
	s.open++
	if !s.BeginWork() {
		at.inbox.put(sendResult{to: to, owner: owner, err: fanout.ErrClosed})
		return
	}
	s.lifetime.retain()
	s.Replicas.Store(s.lifetime.ctx, to, s.buildStoreRequest(at.Plan, to, owner), func(err error) {
		if err = s.noteRival(err); err != nil {
			go s.retrySend(at, to, owner, err)
			return
		}
		at.inbox.put(sendResult{to: to, owner: owner})
		s.endSend()
	})
}

// buildStoreRequest returns the first request that a node gets for the record.
func (s *Replication) buildStoreRequest(pl quorum.Plan, to, owner kv.NodeID) message.StoreRequest {
	first := &s.Changes[0]
	req := message.StoreRequest{
		Fence: message.FenceOf(pl), Key: first.Slot.Key, Durability: s.Request.Durability, Home: s.Request.epoch(), Reap: s.reap,
		Record: first.Encoded, Blobs: first.Blobs,
	}
	if len(s.Request.Ops) > 0 {
		s.addOtherRecords(&req)
	}
	if to != owner {
		req.Target = owner
	}
	return req
}

// endSend releases what [Replication.sendTo] has acquired.
func (s *Replication) endSend() {
	s.lifetime.release()
	s.EndWork()
}

// reportMissed reports in the background that owner lacks the write.
func (s *Replication) reportMissed(owner kv.NodeID) {
	pl := s.Plan
	s.Spawn(func() { s.reportAfterCommit(pl, owner) })
}

// reportAllMissed reports every replica that has not acknowledged the write itself.
func (s *Replication) reportAllMissed() {
	for _, id := range s.listTargets(s.Plan) {
		if v, ok := s.tally.VoteOf(id); !ok || !v.Yes || v.Fallback != 0 {
			s.reportMissed(id)
		}
	}
}

// reportAfterCommit reports once that owner lacks the write. It first waits for the local commit, so that a repair
// which reads the record afterwards finds the write.
func (s *Replication) reportAfterCommit(pl quorum.Plan, owner kv.NodeID) {
	select {
	case <-s.commit.doneChan():
	case <-s.Lifetime.Done():
	}
	if !s.reported.add(owner) {
		return
	}
	for i := range s.Changes {
		s.Repairs.Missed(owner, uint16(pl.Partition), s.Changes[i].Slot.Key)
	}
}

// shortfallError returns the error for a write that has its dot but did not reach w. The outcome is unknown: the write
// may become visible, now or later.
func (s *Replication) shortfallError(code kv.Code, why string) error {
	e := s.Plan.ShortfallError(code, s.tally)
	e.Outcome, e.W = kv.Unknown, s.tally.Need()
	e.Message = fmt.Sprintf("%s: %s; repeat it under the same write id, or read the key", why, s.Plan.DescribeTally(s.tally))
	return e
}

// RunEdit is [Replication.Run] for an edit, which may have changed nothing. Even then it fails if the local commit
// does, because the reply may depend on other writes in that commit.
func (s *Replication) RunEdit(ctx context.Context, pl quorum.Plan) (message.PutDone, error) {
	if len(s.Changes) == 0 {
		if _, err := s.commit.result(); err != nil {
			return message.PutDone{}, message.NotAssigned(err)
		}
		return s.BuildUnchangedReply(), nil
	}
	done, err := s.Run(ctx)
	if errors.Is(err, errRivalValue) {
		return message.PutDone{}, s.withdrawAndFail(ctx, pl)
	}
	return done, err
}

// BuildUnchangedReply is the reply to an edit that has changed nothing.
func (s *Replication) BuildUnchangedReply() message.PutDone {
	return message.PutDone{WriteID: cmp.Or(s.Request.WriteID, s.Request.ReplyID), Ops: s.ops, Ends: s.ends, Kinds: s.Request.kindsForReply()}
}

// addOtherRecords adds the edit's other records, and their external values, to req.
func (s *Replication) addOtherRecords(req *message.StoreRequest) {
	for i := range s.Changes[1:] {
		req.Blobs = append(slices.Clip(req.Blobs), s.Changes[1+i].Blobs...)
	}
	t := message.Together{Clock: s.Clock.Now(), Alone: s.exclusive}
	req.Together = t.WithRecords(s.Changes)
}

// retrySend continues a send whose first call has failed with err.
func (s *Replication) retrySend(at *Broadcast, to, owner kv.NodeID, err error) {
	defer s.endSend()
	err = s.retryStore(s.lifetime.ctx, at.Plan, to, s.buildStoreRequest(at.Plan, to, owner), err)
	err = s.noteRival(err)
	at.inbox.put(sendResult{to: to, owner: owner, err: err})
	// With a newer view, the whole broadcast is repeated instead.
	if err != nil && to == owner && message.NewerView(at.Plan, err) == nil {
		s.reportAfterCommit(at.Plan, owner)
	}
}

// retryStore sends a replica what it lacked when it failed with err. If the replica knows a later round of garbage
// collection, the records are read again after that round and then sent.
func (s *Replication) retryStore(ctx context.Context, pl quorum.Plan, to kv.NodeID, req message.StoreRequest, err error) error {
	records := s.Changes
	for tries := 1; ; tries++ {
		err = s.RepairStore(ctx, pl, to, req, err, func(d vclock.Dot) ([]byte, error) { return s.loadExternal(ctx, pl, records, d) })
		stale, ok := errors.AsType[*message.StaleReapError](err)
		if !ok || tries == maxReapRounds {
			return err
		}
		if records, req.Reap, err = s.readAgain(ctx, pl, stale.Number); err != nil {
			return err
		}
		req.Record = records[0].Encoded
		if req.Together != nil {
			req.Together = req.Together.WithRecords(records)
		}
		err = s.StoreOnce(ctx, to, req)
	}
}

// readAgain makes this node learn of the garbage collection round with the given number, and then reads the changed
// records again. Nothing that it holds then was collected in that round, because a round completes only after every
// member has confirmed it, and so has learned its number.
func (s *Replication) readAgain(ctx context.Context, pl quorum.Plan, number uint64) (again []message.Made, reap uint64, err error) {
	if err := s.awaitCommit(ctx); err != nil {
		return nil, 0, err
	}
	if err := s.Local.Raise(ctx, uint16(pl.Partition), number); err != nil {
		return nil, 0, fmt.Errorf("learn of a round of reaping: %w", err)
	}
	reap = math.MaxUint64
	for _, m := range s.Changes {
		record, number, err := s.Local.Read(m.Slot)
		if err == nil && !m.Dot.IsZero() && !record.Clock.Covers(m.Dot) {
			err = errGone
		}
		if err != nil {
			return nil, 0, err
		}
		again = append(again, message.Made{Slot: m.Slot, Record: record, Encoded: kv.AppendRecord(nil, record), Dot: m.Dot})
		reap = min(reap, number)
	}
	return again, reap, nil
}

var errGone = errors.New("the write is no longer found where it was given its dot")

// awaitCommit waits for this node's own commit.
func (s *Replication) awaitCommit(ctx context.Context) error {
	select {
	case <-s.commit.doneChan():
		_, err := s.commit.result()
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// loadExternal returns the external value with the dot d in one of the records. It waits for the local commit if
// necessary.
func (s *Replication) loadExternal(ctx context.Context, pl quorum.Plan, records []message.Made, d vclock.Dot) ([]byte, error) {
	if d == s.dot && len(s.Request.Ops) == 0 {
		return s.Request.Value, nil
	}
	at := slices.IndexFunc(records, func(m message.Made) bool { return m.Record.Holds(d) })
	if at < 0 {
		return nil, fmt.Errorf("no value is known under %v", d)
	}
	record := records[at].Record
	i := slices.IndexFunc(record.Live, func(v kv.Version) bool { return v.Dot == d })
	select {
	case <-s.commit.doneChan():
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	v := record.Live[i].Value
	return s.Replicas.Value(ctx, s.Self, message.ValueRequest{
		Fence: message.Fence{Digest: pl.View.Digest()}, Key: records[at].Slot.Key, StandIn: s.Request.standInFor != 0,
		Dot: d, Length: v.Length, Checksum: v.Checksum,
	})
}
