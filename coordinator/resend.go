package coordinator

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// retrySend goes on after a first call has failed.
func (s *Replication) retrySend(at *Broadcast, to, owner kv.NodeID, err error) {
	defer s.endSend()
	err = s.retryStore(s.lifetime.ctx, at.Plan, to, s.buildStoreRequest(at.Plan, to, owner), err)
	err = s.noteRival(err)
	at.inbox.put(sendResult{to: to, owner: owner, err: err})
	// After a newer view the record is sent again.
	if err != nil && to == owner && NewerView(at.Plan, err) == nil {
		s.reportAfterCommit(at.Plan, owner)
	}
}

// retryStore goes on after a call that has failed: it sends what the replica lacks
// and, while that knows of later rounds of reaping than the record was made
// under, the record as it is after these.
func (s *Replication) retryStore(ctx context.Context, pl Plan, to kv.NodeID, req StoreRequest, err error) error {
	records := s.Changes
	for tries := 1; ; tries++ {
		err = s.RepairStore(ctx, pl, to, req, err, func(d vclock.Dot) ([]byte, error) { return s.loadExternal(ctx, pl, records, d) })
		stale, ok := errors.AsType[*StaleReapError](err)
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

// StoreRecord sends a record, and again with the values that the replica turns out to
// lack.
func (c *Pool) StoreRecord(
	ctx context.Context, pl Plan, to kv.NodeID, req StoreRequest, value func(vclock.Dot) ([]byte, error),
) error {
	req.Fence = FenceOf(pl)
	return c.RepairStore(ctx, pl, to, req, c.StoreOnce(ctx, to, req), value)
}

// RepairStore goes on after a call that has come to err: it sends the record again
// with what the replica turned out to lack, of the view and then of the values.
func (c *Pool) RepairStore(
	ctx context.Context, pl Plan, to kv.NodeID, req StoreRequest, err error, value func(vclock.Dot) ([]byte, error),
) error {
	if full, again := FullFence(pl, err); again {
		retry := req
		retry.Fence = full
		err = c.StoreOnce(ctx, to, retry)
	}
	missing, ok := errors.AsType[*MissingBlobsError](err)
	if !ok {
		return err
	}
	req.Blobs = slices.Clone(req.Blobs)
	for _, d := range missing.Dots {
		data, err := value(d)
		if err != nil {
			return fmt.Errorf("read a value that the replica lacks: %w", err)
		}
		req.Blobs = append(req.Blobs, kv.Blob{Dot: d, Data: data})
	}
	_, err = Call(pl, func(f Fence) (struct{}, error) {
		req.Fence = f
		return struct{}{}, c.StoreOnce(ctx, to, req)
	})
	return err
}

// StoreOnce makes one call and waits for it.
func (c *Pool) StoreOnce(ctx context.Context, to kv.NodeID, req StoreRequest) error {
	done := make(chan error, 1)
	c.Replicas.Store(ctx, to, req, func(err error) { done <- err })
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// readAgain are the records as this node holds them once it knows of the round of
// reaping with that number: what it holds then was not reaped in it, since a
// round ends only if every member has confirmed it, and with that learnt its
// number.
func (s *Replication) readAgain(ctx context.Context, pl Plan, number uint64) (again []Made, reap uint64, err error) {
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
		again = append(again, Made{Slot: m.Slot, Record: record, Encoded: kv.AppendRecord(nil, record), Dot: m.Dot})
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

// loadExternal is the external value that one of the records holds under d, which this node
// has once its commit is done.
func (s *Replication) loadExternal(ctx context.Context, pl Plan, records []Made, d vclock.Dot) ([]byte, error) {
	if d == s.dot && len(s.Request.Ops) == 0 {
		return s.Request.Value, nil
	}
	at := slices.IndexFunc(records, func(m Made) bool { return m.Record.Holds(d) })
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
	return s.Replicas.Value(ctx, s.Self, ValueRequest{
		Fence: Fence{Digest: pl.View.Digest()}, Key: records[at].Slot.Key, StandIn: s.Request.standInFor != 0,
		Dot: d, Length: v.Length, Checksum: v.Checksum,
	})
}
