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
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// Replication is the state of a write at its coordinating node. The local store computes the new record and
// starts sending it to the replicas. The request's goroutine counts their acknowledgements.
type Replication struct {
	*Broadcast // the sends to the replicas under the current cluster view
	Assignment // set once the local store has applied the write and assigned its dot (version)

	wr           *Writer
	Context      context.Context //nolint:containedctx // a Replication lives for one request
	Request      Request
	blobs        []kv.Blob // large values that the write brings or has fetched
	Slots        []kv.Slot // the records that the write may change
	slotBuffer   [1]kv.Slot
	changeBuffer [1]message.RecordChange // storage for Changes, which saves an allocation for a plain put or delete

	Waited time.Duration // time already spent waiting for the local store; deducted from the wait for the replicas

	mu          sync.Mutex
	stage       stage
	wakeOnStage bool // the request's goroutine must be woken when the field stage changes

	inCommit bool // the sends are being made by the store's commit goroutine, and may be batched
	Logged   bool // the write went through its key's replicated log, and is complete

	commit    localCommit
	lifetime  lifetime
	hasRival  atomic.Bool // a replica has reported a concurrent value that conflicts with this set-if-absent write
	rivalWins atomic.Bool // a concurrent set-if-absent write has an earlier timestamp, so this write loses
	first     Broadcast
	reported  reportedOwners
	timing    timing
}

func (wr *Writer) newReplication(ctx context.Context, in *Request, blobs []kv.Blob) *Replication {
	return &Replication{wr: wr, Context: ctx, Request: *in, blobs: blobs, timing: startTiming(ctx)}
}

// Broadcast sends a write to its replicas under one cluster view, and counts the results.
type Broadcast struct {
	Plan      quorum.Plan
	inbox     inbox
	tally     *quorum.Tally
	fallbacks []kv.NodeID
	open      int // number of outstanding results, including that of the local commit
}

// beginBroadcast starts a new attempt to replicate the write to the replicas in pl. r collects the results,
// and replaces the previous [Broadcast], if any.
func (rep *Replication) beginBroadcast(r *Broadcast, pl quorum.Plan) {
	rep.Broadcast, r.Plan = r, pl
	r.inbox.init(pl.RepliesNeeded(rep.Request.W))
	rep.commit.reportTo(&r.inbox)
}

// reportedOwners is the set of replicas that were reported, for hinted handoff, to lack the write. It is safe
// for concurrent use.
type reportedOwners struct {
	mu     sync.Mutex
	owners []kv.NodeID
}

// add adds a replica, and reports whether it is new.
func (r *reportedOwners) add(owner kv.NodeID) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if slices.Contains(r.owners, owner) {
		return false
	}
	r.owners = append(r.owners, owner)
	return true
}

// startSends starts sending the changed records to the replicas. It runs on the store's commit goroutine.
func (rep *Replication) startSends() {
	deadline, _ := rep.Context.Deadline()
	// The remaining replicas need the write even after the client has its reply.
	rep.lifetime.begin(rep.wr.pool.LifetimeFor(rep.timing.recorder), deadline)
	rep.timing.queued = time.Since(rep.timing.begun)
	rep.inbox.stopwatch.noteSent(rep.Plan, rep.Request.fallbackFor)
	rep.inCommit = !rep.timing.recorder.IsTracing() // a trace cannot follow a call that other writes share
	rep.sendAll()
	rep.inCommit = false
}

// Run returns once w replicas have stored the record, in every active ring layout. The remaining sends
// continue until the request's deadline.
func (rep *Replication) Run(ctx context.Context) (message.PutResult, error) {
	defer rep.lifetime.release()
	for range fanout.MaxRestarts {
		err := rep.awaitQuorum(ctx)
		if err == nil {
			err = rep.confirmVotes(ctx) // during a very slow write, a replica may have lost its copy again
		}
		if err == nil && len(rep.exclusive) > 0 {
			err = rep.awaitExclusive(ctx)
		}
		rep.noteOutcome(err)
		stale, ok := errors.AsType[*message.StaleViewError](err)
		switch {
		case err == nil:
			if s := rep.findSessionToRaise(); s != nil { // the session's next overwrite must get a later timestamp
				s.Raise(rep.record.LatestStamp())
			}
			rep.Request.order.noteQuorum(rep)
			return rep.BuildReply(), nil
		case !ok:
			return message.PutResult{}, err
		}
		if err := rep.restartUnder(stale); err != nil {
			rep.leaveAllHints()
			return message.PutResult{}, rep.shortfallError(kv.CodeInternal, quorum.Describe(err))
		}
	}
	rep.leaveAllHints()
	return message.PutResult{}, rep.shortfallError(kv.CodeNotReady, "the nodes do not agree on the cluster layout")
}

// restartUnder sends the write again, to the replicas of the newer cluster view that a replica has returned.
func (rep *Replication) restartUnder(stale *message.StaleViewError) error {
	pl, err := rep.replanWrite(stale)
	if err != nil {
		return err
	}
	rep.beginBroadcast(new(Broadcast), pl)
	rep.sendAll()
	return nil
}

// replanWrite learns a replica's newer cluster view, and returns the write's replicas and quorums under it.
func (rep *Replication) replanWrite(stale *message.StaleViewError) (quorum.Plan, error) {
	if err := rep.wr.pool.LearnView(stale); err != nil {
		return quorum.Plan{}, err
	}
	pl, err := quorum.NewPlan(rep.wr.pool.Cluster.View(), rep.Request.Key, rep.Request.N)
	if err != nil {
		return pl, err
	}
	return pl.WithFactors(rep.Plan.Factors), pl.CheckCount("w", rep.Request.W)
}

// BuildReply returns the reply to the write. The reply has an ETag only if the key's sole visible value is
// the one just written. Otherwise the ETag would cover values that the client has never seen.
func (rep *Replication) BuildReply() message.PutResult {
	d := message.PutResult{
		Token: rep.token, Dot: rep.dot, WriteID: rep.Request.clientID(),
		Ops: rep.ops, Expiry: rep.expiry, Kinds: rep.Request.kindsForReply(),
	}
	if rep.Request.Tombstone {
		d.Kinds = rep.listRemainingKinds()
	}
	record := rep.record
	if len(rep.exclusive) > 0 && rep.Request.createsValue() { // the write has won, so the rivals that a retry has read have withdrawn
		record.Set = record.Without(func(v kv.Version) bool { return v.Value.Kind == kv.KindValue && !rep.Request.isOwnVersion(v, rep.dot) })
	}
	values := record.View(rep.Request.policy.IsLWW(), rep.wr.pool.Clock.Time()).Values()
	d.Siblings = len(values)
	if len(values) == 1 && rep.Request.isOwnVersion(values[0], rep.dot) {
		d.ETag = kv.ETag(values)
	}
	d.Acked, d.Hinted = rep.Plan.ListAcks(rep.tally)
	return d
}

// sendAll sends the record to all replicas concurrently. That includes replicas beyond the first n if the key was ever
// written with a larger n, but these do not count toward w. It skips only the nodes that an operator has marked as down. A send to a
// crashed replica fails, and [Replication.retryOrHint] then leaves a hint.
func (rep *Replication) sendAll() {
	rep.tally, rep.open = rep.Plan.NewTally(rep.Request.W), 1 // the local commit is one of the awaited results
	if rep.Request.Sloppy {
		rep.fallbacks = slices.DeleteFunc(rep.Plan.Fallbacks(), func(id kv.NodeID) bool { return id == rep.wr.pool.Self })
	}
	for _, id := range rep.listTargets(rep.Plan) {
		switch {
		case rep.Plan.IsMarkedDown(id):
			rep.countFailure(id, quorum.ErrTakenDown)
			rep.leaveHintLater(id)
		default:
			rep.sendTo(id, id)
		}
	}
}

// listTargets returns the replicas to send the record to. It leaves out this node, and the replica for which this node
// is a fallback.
func (rep *Replication) listTargets(pl quorum.Plan) []kv.NodeID {
	widest := pl.N
	for i := range rep.Changes {
		widest = max(widest, int(rep.Changes[i].Record.NMax))
	}
	return slices.DeleteFunc(pl.Owners(widest), func(id kv.NodeID) bool {
		return id == rep.wr.pool.Self || id == rep.Request.fallbackFor
	})
}

// awaitQuorum returns once w is reached, or cannot be reached any more. In the second case it still waits briefly for
// the other replicas, so that the error says which of them have the write.
func (rep *Replication) awaitQuorum(ctx context.Context) error {
	if reached, err := rep.countAll(); reached || err != nil { // fast path: by now, w replicas have nearly always replied
		return err
	}
	// ctxDone stays nil until the timer below first fires. Fast writes thus never call ctx.Done, which
	// allocates.
	var ctxDone <-chan struct{}
	delay := fanout.ReplicaDelay(ctx, rep.wr.pool.LongestRoundTrip(rep.Plan))
	timer := rep.wr.pool.AcquireTimer(delay - rep.Waited)
	defer rep.wr.pool.ReleaseTimer(timer)
	for {
		var overdue, expired bool
		if rep.open == 0 && rep.tally.Progress() == quorum.Lost {
			return rep.shortfallError(message.ShortfallCode(ctx), tooFewStored)
		}
		select {
		case <-rep.inbox.wake:
		case <-timer.C:
			overdue = true
			timer.Reset(delay)
			ctxDone = ctx.Done()
		case <-ctxDone:
			expired = true
		}
		if reached, err := rep.countAll(); reached || err != nil {
			return err
		}
		if err := rep.handleSilence(ctx, overdue, expired); err != nil {
			return err
		}
	}
}

// handleSilence handles replies that are overdue, or a deadline that has expired. It fails the write at the
// deadline, or if w cannot be reached anyway. Otherwise, with sloppy=true, it tries fallback nodes for the silent replicas.
func (rep *Replication) handleSilence(ctx context.Context, overdue, expired bool) error {
	switch {
	case expired:
		rep.tally.MarkSilent(rep.tally.Owners())
		return rep.shortfallError(kv.CodeTimeout, tooFewStored)
	case overdue && rep.tally.Progress() == quorum.Lost && !rep.Request.Sloppy:
		rep.tally.MarkSilent(rep.tally.Owners())
		return rep.shortfallError(message.ShortfallCode(ctx), tooFewStored)
	case overdue:
		rep.replaceSilent()
	}
	return nil
}

// countAll counts the results that have arrived, until w is reached.
func (rep *Replication) countAll() (enough bool, err error) {
	for rep.tally.Progress() != quorum.Reached {
		r, ok := rep.inbox.nextResult()
		if !ok {
			return false, nil
		}
		if err := rep.countResult(r); err != nil {
			return false, err
		}
	}
	return true, nil
}

const tooFewStored = "too few replicas stored the write"

// replaceSilent sends the record to a further fallback node for each replica that has no acknowledgment yet. That includes a replica that
// has failed, because its first fallback node may be the silent one.
func (rep *Replication) replaceSilent() {
	for _, id := range rep.tally.Owners() {
		if vote, _ := rep.tally.VoteOf(id); !vote.Yes {
			rep.sendToFallback(id)
		}
	}
}

// findSessionToRaise returns the session whose token must cover the write's acknowledgments, or nil. A write at a home
// needs none, because sessions also read at the home.
func (rep *Replication) findSessionToRaise() *message.Session {
	if rep.Request.Session == nil || rep.Request.order.epoch(rep) != 0 {
		return nil
	}
	return rep.Request.Session
}

// countSelf counts the result of the local commit toward w.
func (rep *Replication) countSelf(err error) {
	owner := cmp.Or(rep.Request.fallbackFor, rep.wr.pool.Self)
	if err == nil {
		err = rep.wr.pool.AcknowledgeLocally(rep.findSessionToRaise())
	}
	switch {
	case err != nil:
		rep.countFailure(owner, err)
	case owner != rep.wr.pool.Self:
		rep.tally.RecordFallback(owner, rep.wr.pool.Self)
	default:
		rep.tally.Yes(owner)
	}
}

// countResult counts a send or the local commit toward w. With sloppy=true, a failure sends the record to a fallback node.
func (rep *Replication) countResult(r sendResult) error {
	rep.open--
	rep.noteCounted(r)
	if r.to == 0 { // the local commit
		rep.countSelf(r.err)
		return nil
	}
	if stale := message.NewerView(rep.Plan, r.err); stale != nil {
		return stale
	}
	switch {
	case r.err != nil && r.to == r.owner:
		rep.countFailure(r.owner, r.err)
	case r.err != nil:
		rep.sendToFallback(r.owner)
	case r.to != r.owner:
		rep.tally.RecordFallback(r.owner, r.to)
	default:
		rep.tally.Yes(r.owner)
	}
	return nil
}

func (rep *Replication) countFailure(owner kv.NodeID, reason error) {
	rep.Request.order.noteFailure(rep, reason)
	rep.tally.No(owner, reason)
	rep.sendToFallback(owner)
}

// sendToFallback sends the record to the next fallback node in place of the given replica, if the request
// allows a sloppy quorum and that replica counts toward w.
func (rep *Replication) sendToFallback(owner kv.NodeID) {
	if !rep.tally.Counts(owner) {
		return
	}
	if id := rep.Plan.NextFallback(rep.Request.W, owner, &rep.fallbacks); id != 0 {
		fanout.MarkFallback(rep.timing.recorder, id, owner)
		rep.sendTo(id, owner)
	}
}

// sendTo sends the record to the node to, without waiting. That node is the replica owner, or a fallback node for it. The result
// arrives in the inbox, at the latest at the request's deadline.
//
//nolint:contextcheck,nolintlint // the write's own context outlasts the request
func (rep *Replication) sendTo(to, owner kv.NodeID) {
	broadcast := rep.Broadcast
	rep.open++
	if !rep.wr.pool.BeginWork() {
		broadcast.inbox.addResult(sendResult{to: to, owner: owner, err: fanout.ErrClosed})
		return
	}
	rep.lifetime.retain()
	rep.timing.recorder.Hold()
	req := rep.buildStoreRequest(broadcast.Plan, to, owner)
	req.InCommit = rep.inCommit
	rep.wr.pool.Replicas.Store(&rep.lifetime.ctx, to, req, func(err error) {
		if err = rep.noteRival(err); err != nil {
			go rep.retryOrHint(broadcast, to, owner, err)
			return
		}
		rep.wr.pool.Latencies.ObserveWrite(to, rep.timing.begun.Add(rep.timing.queued), true)
		broadcast.inbox.addResult(sendResult{to: to, owner: owner})
		rep.endSend()
	})
}

// buildStoreRequest returns the request that first sends the write's record to a node. A retry may add data
// that the node turns out to lack.
func (rep *Replication) buildStoreRequest(pl quorum.Plan, to, owner kv.NodeID) message.StoreRequest {
	first := &rep.Changes[0]
	req := message.StoreRequest{
		Fence: message.FenceOf(pl), Key: first.Slot.Key, Durability: rep.Request.Durability, Epoch: rep.Request.order.epoch(rep),
		Reap: rep.reap, Record: first.Encoded, Blobs: first.Blobs, Session: rep.findSessionToRaise(),
		Drains: rep.mayUseReserves(),
	}
	if len(rep.Request.Ops) > 0 {
		rep.addOtherRecords(&req)
	}
	if to != owner {
		req.Target = owner
	}
	return req
}

// endSend records that one send to a replica has ended, so that it no longer keeps the write's context alive
// or delays shutdown.
func (rep *Replication) endSend() {
	rep.lifetime.release()
	rep.timing.recorder.Release()
	rep.wr.pool.EndWork()
}

// leaveHintLater reports in the background that the given replica lacks the write, for hinted handoff.
func (rep *Replication) leaveHintLater(owner kv.NodeID) {
	pl := rep.Plan
	rep.timing.recorder.Hold()
	rep.wr.pool.Spawn(func() {
		defer rep.timing.recorder.Release()
		rep.leaveHint(pl, owner)
	})
}

// leaveAllHints reports, for hinted handoff, every replica that has not acknowledged the write, even one
// for which a fallback node has stored it.
func (rep *Replication) leaveAllHints() {
	for _, id := range rep.listTargets(rep.Plan) {
		if v, ok := rep.tally.VoteOf(id); !ok || !v.Yes || v.Fallback != 0 {
			rep.leaveHintLater(id)
		}
	}
}

// leaveHint reports once, for hinted handoff, that the given replica lacks the write. It first waits
// for the local commit, so that a repair which reads the record afterwards finds the write.
func (rep *Replication) leaveHint(pl quorum.Plan, owner kv.NodeID) {
	select {
	case <-rep.commit.doneChan():
	case <-rep.wr.pool.Lifetime.Done():
	}
	if !rep.reported.add(owner) {
		return
	}
	rep.timing.recorder.MarkPeer(trace.KindHint, owner, "keep a hint for %s, which has not acknowledged the write")
	for i := range rep.Changes {
		rep.wr.pool.Repairs.ReportMissed(owner, uint16(pl.Partition), rep.Changes[i].Slot.Key)
	}
}

// shortfallError returns the error for a write that was sent but did not reach w replicas. The outcome is
// unknown: the write may become visible, now or later.
func (rep *Replication) shortfallError(code kv.Code, why string) error {
	e := rep.Plan.ShortfallError(code, rep.tally)
	e.Outcome, e.W = kv.Unknown, rep.tally.Need()
	e.Message = fmt.Sprintf("%s: %s; repeat it under the same write id, or read the key", why, rep.Plan.DescribeTally(rep.tally))
	return e
}

// RunMutation replicates a mutation, and returns its reply once w replicas have stored it.
//
// A mutation that changed nothing is not replicated. It still fails if the local commit fails, because its
// result may depend on other writes in that same commit.
func (rep *Replication) RunMutation(ctx context.Context, pl quorum.Plan) (message.PutResult, error) {
	if len(rep.Changes) == 0 {
		rep.NoteDiskWait()
		if _, err := rep.commit.result(); err != nil {
			return message.PutResult{}, message.NotAssigned(err)
		}
		return rep.BuildUnchangedReply(), nil
	}
	done, err := rep.Run(ctx)
	if errors.Is(err, errRivalValue) {
		return message.PutResult{}, rep.withdrawAndFail(ctx, pl)
	}
	return done, err
}

// BuildUnchangedReply returns the reply to a mutation that has changed nothing.
func (rep *Replication) BuildUnchangedReply() message.PutResult {
	return message.PutResult{
		WriteID: rep.Request.clientID(), Ops: rep.ops, Expiry: rep.expiry, Kinds: rep.Request.kindsForReply(),
	}
}

// addOtherRecords adds the mutation's records after the first, and their large values, to req.
func (rep *Replication) addOtherRecords(req *message.StoreRequest) {
	for i := range rep.Changes[1:] {
		req.Blobs = append(slices.Clip(req.Blobs), rep.Changes[1+i].Blobs...)
	}
	t := message.StoreExtra{Clock: rep.wr.pool.Clock.Now(), ExclusiveDots: rep.exclusive}
	req.Extra = t.WithRecords(rep.Changes)
}

// retryOrHint handles a send that has failed with err. It sends again if the replica only lacked some data. Otherwise it leaves a hint,
// which makes the replica fetch the key once it is reachable.
//
//nolint:contextcheck,nolintlint // the write's own context outlasts the request
func (rep *Replication) retryOrHint(broadcast *Broadcast, to, owner kv.NodeID, err error) {
	defer rep.endSend()
	err = rep.retryStore(&rep.lifetime.ctx, broadcast.Plan, to, rep.buildStoreRequest(broadcast.Plan, to, owner), err)
	if message.LacksSpace(err) {
		rep.wr.pool.NoteFullDisk(to)
	}
	err = rep.noteRival(err)
	broadcast.inbox.addResult(sendResult{to: to, owner: owner, err: err})
	// A replica that knows a newer cluster view needs no hint, because the write is sent to all replicas
	// again under that view.
	if err != nil && to == owner && message.NewerView(broadcast.Plan, err) == nil {
		rep.leaveHint(broadcast.Plan, owner)
	}
}

// retryStore resends the write to a replica that refused it with err, after fixing the cause:
//
//   - If the replica lacked the current cluster view or some large values, they are included.
//   - If the replica has garbage-collected tombstones since the records were read, the records are read
//     again. Further rounds of garbage collection may follow, so only the deadline limits how often that repeats.
//   - If a later write has replaced a large value that the replica lacks, the records are also read again.
func (rep *Replication) retryStore(ctx context.Context, pl quorum.Plan, to kv.NodeID, req message.StoreRequest, err error) error {
	records := rep.Changes
	for {
		err = rep.wr.pool.RetryStore(ctx, pl, to, req, err, func(d vclock.Dot) ([]byte, error) { return rep.loadExternal(ctx, pl, records, d) })
		var number uint64
		if stale, ok := errors.AsType[*message.StaleReapError](err); ok {
			number = stale.Number
		} else if !errors.Is(err, read.ErrValueReplaced) {
			return err
		}
		if records, req.Reap, err = rep.readAgain(ctx, pl, number); err != nil {
			return err
		}
		req.Record = records[0].Encoded
		if req.Extra != nil {
			req.Extra = req.Extra.WithRecords(records)
		}
		err = rep.wr.pool.StoreOnce(ctx, to, req)
	}
}

// readAgain returns fresh copies of the write's records. If a replica has refused them because it has garbage-collected
// tombstones since they were read, number identifies that collection, which this node first records.
//
// The fresh copies cannot bring back deleted data. Tombstones are collected only after every node, including
// this one, has confirmed that it has them.
func (rep *Replication) readAgain(
	ctx context.Context, pl quorum.Plan, number uint64,
) (again []message.RecordChange, reap uint64, err error) {
	if err := rep.awaitCommit(ctx); err != nil {
		return nil, 0, err
	}
	if err := rep.wr.pool.Local.Raise(ctx, uint16(pl.Partition), number); err != nil {
		return nil, 0, fmt.Errorf("record a round of tombstone garbage collection: %w", err)
	}
	reap = math.MaxUint64
	for _, m := range rep.Changes {
		record, number, err := rep.wr.pool.Local.Read(m.Slot)
		if err == nil && !m.Dot.IsZero() && !record.Clock.Covers(m.Dot) {
			err = errWriteLost
		}
		if err != nil {
			return nil, 0, err
		}
		again = append(again, message.RecordChange{Slot: m.Slot, Record: record, Encoded: kv.AppendRecord(nil, record), Dot: m.Dot})
		reap = min(reap, number)
	}
	return again, reap, nil
}

var errWriteLost = errors.New("the write is no longer found on the node that coordinated it")

// awaitCommit waits for this node's own commit.
func (rep *Replication) awaitCommit(ctx context.Context) error {
	select {
	case <-rep.commit.doneChan():
		_, err := rep.commit.result()
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// loadExternal returns a large value that is stored outside one of the records, identified by its dot
// (version) d. It waits for the local commit if necessary.
func (rep *Replication) loadExternal(ctx context.Context, pl quorum.Plan, records []message.RecordChange, d vclock.Dot) ([]byte, error) {
	if d == rep.dot && len(rep.Request.Ops) == 0 {
		return rep.Request.Value, nil
	}
	at := slices.IndexFunc(records, func(m message.RecordChange) bool { return m.Record.Holds(d) })
	if at < 0 {
		return nil, fmt.Errorf("no record holds the version %v", d)
	}
	record := records[at].Record
	i := slices.IndexFunc(record.Live, func(v kv.Version) bool { return v.Dot == d })
	select {
	case <-rep.commit.doneChan():
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	v := record.Live[i].Value
	data, err := rep.wr.pool.Replicas.Value(ctx, rep.wr.pool.Self, message.ValueRequest{
		Fence: message.Fence{Digest: pl.View.Digest()}, Key: records[at].Slot.Key, Fallback: rep.Request.fallbackFor != 0,
		Dot: d, Length: v.Length, Checksum: v.Checksum,
	})
	if err != nil {
		if held, _, readErr := rep.wr.pool.Local.Read(records[at].Slot); readErr == nil && held.Clock.Covers(d) && !held.Holds(d) {
			return nil, read.ErrValueReplaced
		}
	}
	return data, err
}
