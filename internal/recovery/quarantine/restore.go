package quarantine

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// Outcome is the result of restoring or discarding a quarantined record.
type Outcome struct {
	Record  kv.Record       // the record as it was in quarantine
	Results []SiblingResult // one result per sibling in Record.Live
	// Removed is true if the record was removed from quarantine.
	Removed bool
}

// selection is the quarantined record that an operator chose to restore or discard.
type selection struct {
	kv.Record

	slot   kv.Slot
	digest uint64
}

// Restore writes the values of a quarantined record back to the cluster. key and hash, a [kv.Record.Hash],
// identify the record. Failures are returned as a [kv.Error].
//
// Each value becomes a new quorum write without causal context, so it cannot replace newer data. Restore does
// not simply merge the old record, because a merge could delete current values, or revive versions that
// garbage collection assumes are gone. Values that are already present or were replaced are skipped.
//
// The record leaves quarantine if at least one of its values is live afterwards. If a write fails, the record
// stays, and a retry skips the values that were already restored.
func (q *Quarantine) Restore(ctx context.Context, key kv.Key, hash string) (Outcome, error) {
	var out Outcome
	err := q.withRecord(key, hash, func(c selection) (err error) {
		out, err = q.restoreRecord(ctx, c)
		return err
	})
	return out, err
}

// Discard permanently deletes a quarantined record with all of its values. key and hash, a [kv.Record.Hash],
// identify the record. Failures are returned as a [kv.Error].
func (q *Quarantine) Discard(ctx context.Context, key kv.Key, hash string) (Outcome, error) {
	var out Outcome
	err := q.withRecord(key, hash, func(c selection) error {
		out = Outcome{Record: c.Record, Results: slices.Repeat([]SiblingResult{Discarded}, len(c.Live)), Removed: true}
		return q.removeRecord(ctx, c)
	})
	return out, err
}

// withRecord calls fn with the quarantined record that key and hash identify. It fails if another call is in
// progress.
func (q *Quarantine) withRecord(key kv.Key, hash string, fn func(selection) error) error {
	select {
	case q.operatorLock <- struct{}{}:
		defer func() { <-q.operatorLock }()
	default:
		return &kv.Error{
			Code: kv.CodeOverloaded, RetryAfter: time.Second,
			Message: "another restore or discard is running on this node: try again when it has finished",
		}
	}
	c, err := q.findRecord(key, hash)
	if err == nil {
		err = fn(c)
	}
	if errors.Is(err, ErrChanged) {
		return &kv.Error{
			Code: kv.CodePrecondition, Message: "the quarantined record has changed since it was listed: list it again",
		}
	}
	return err
}

// findRecord returns the quarantined record that key and hash identify. It fails if the record still awaits
// its automatic review, because its values may yet arrive from other replicas.
func (q *Quarantine) findRecord(key kv.Key, hash string) (selection, error) {
	c := selection{slot: kv.Slot{Target: kv.Quarantine, Partition: q.Partition(key), Key: key}}
	var err error
	if c.Record, err = q.Records.Get(c.slot); err != nil {
		return c, err
	}
	c.digest = kv.Digest(key, kv.AppendRecord(nil, c.Record))
	missing, _ := q.pendingSources(c.slot.Partition)
	switch {
	case c.Absent():
		return c, &kv.Error{Code: kv.CodeNotFound, Message: "the key is not in quarantine on this node: see starling quarantine"}
	case c.Hash() != hash:
		return c, ErrChanged
	case len(missing) > 0 || !q.Tracker.Registered():
		return c, &kv.Error{
			Code: kv.CodeNotReady, RetryAfter: time.Second,
			Message: "the record is waiting for the node to merge its partition from the other replicas, " + q.describeSources(missing) +
				"; the node then restores any needed values automatically",
		}
	}
	return c, nil
}

// restoreRecord writes back the values of the quarantined record c that the cluster does not currently hold.
// It then removes c from quarantine if that is safe.
func (q *Quarantine) restoreRecord(ctx context.Context, c selection) (Outcome, error) {
	out, id := Outcome{Record: c.Record}, q.writeIDFor(c)
	var err error
	w := Writer{Requests: q.Requests, Now: q.Now, LastWriteWins: q.LastWriteWins(c.slot.Key.Bucket)}
	if c.slot.Key.Kind != 0 {
		own := c.slot
		own.Key = own.Key.Own()
		if w.KeyRecord, err = q.Records.Get(own); err != nil {
			return out, err
		}
	}
	out.Results, err = w.Write(ctx, c.slot.Key, c.Record, id, func(v kv.Version) ([]byte, error) {
		return q.Records.Value(c.slot, v)
	})
	if e, ok := errors.AsType[*kv.Error](err); ok && e.Outcome == kv.Unknown {
		q.retryIDs[c.digest] = id
	}
	if err != nil {
		return out, err
	}
	return out, q.removeIfRestored(ctx, c, &out)
}

// writeIDFor returns the write ID for restoring a quarantined record. If an earlier attempt had an unknown
// outcome, its ID is reused, so that the write is not applied twice. An ID is reused only during the first
// half of its lifetime, so that it cannot expire in the middle of the restore.
func (q *Quarantine) writeIDFor(c selection) kv.WriteID {
	now := q.Now()
	maps.DeleteFunc(q.retryIDs, func(_ uint64, id kv.WriteID) bool { return now.Sub(id.Issued()) > coordinator.WriteIDWindow/2 })
	if id, ok := q.retryIDs[c.digest]; ok {
		return id
	}
	return kv.NewWriteID(now, q.Random)
}

// removeIfRestored removes a record from quarantine after a restore, if the cluster now holds at least one of
// the record's values. The record stays if any of its values is damaged or conflicts with a current value.
func (q *Quarantine) removeIfRestored(ctx context.Context, c selection, out *Outcome) error {
	lives := slices.ContainsFunc(out.Results, func(f SiblingResult) bool { return f == Restored || f == AlreadyPresent })
	if !lives || slices.Contains(out.Results, Damaged) || slices.Contains(out.Results, Conflicting) {
		return nil
	}
	err := q.removeRecord(ctx, c)
	out.Removed = err == nil
	return err
}

// removeRecord removes c from quarantine, provided that it has not changed. It also succeeds if the automatic
// review has removed c in the meantime.
func (q *Quarantine) removeRecord(ctx context.Context, c selection) error {
	err := q.Records.Discard(ctx, c.slot, c.digest)
	if errors.Is(err, ErrChanged) {
		if left, failed := q.Records.Get(c.slot); failed == nil && left.Absent() {
			err = nil
		}
	}
	if err == nil {
		delete(q.retryIDs, c.digest)
		q.markForRecount(c.slot.Partition)
	}
	return err
}

// describeSources returns the part of an error message that names the members which the node is waiting for.
func (q *Quarantine) describeSources(ids []kv.NodeID) string {
	if len(ids) == 0 {
		return "which begins once enough members have registered the node's start"
	}
	names := make([]string, len(ids))
	for i, id := range ids {
		names[i] = q.Name(id)
	}
	slices.Sort(names)
	return fmt.Sprintf("of which %s must be up", strings.Join(names, ", "))
}
