package write

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync"

	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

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
