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

// Outcome is what a person had done with a record in quarantine.
type Outcome struct {
	Record kv.Record // as it was there
	Became []Fate    // of each of Record.Live
	// Removed says that the record is in quarantine no more.
	Removed bool
}

// selection is the record that a person chose.
type selection struct {
	kv.Record

	slot   kv.Slot
	digest uint64
}

// Restore writes again the values of the record in quarantine that has this key
// and [kv.Record.Hash], as new writes that have seen nothing, each acknowledged by
// a quorum of owners, unless the value is there already or was replaced. If any of
// them lives then, the record is removed. Values that could not be written stay in
// quarantine; restoring again skips the others. A [kv.Error] says what failed.
//
// A write that has seen nothing replaces nothing, whatever has become of its key.
// Merging the old record would carry out again what that had replaced or deleted,
// and let dots live that reaping rests on being gone.
func (q *Quarantine) Restore(ctx context.Context, key kv.Key, hash string) (Outcome, error) {
	var out Outcome
	err := q.withRecord(key, hash, func(c selection) (err error) {
		out, err = q.restoreRecord(ctx, c)
		return err
	})
	return out, err
}

// Discard removes the record in quarantine that has this key and
// [kv.Record.Hash], values and all. A [kv.Error] says why it did not.
func (q *Quarantine) Discard(ctx context.Context, key kv.Key, hash string) (Outcome, error) {
	var out Outcome
	err := q.withRecord(key, hash, func(c selection) error {
		out = Outcome{Record: c.Record, Became: slices.Repeat([]Fate{Discarded}, len(c.Live)), Removed: true}
		return q.removeRecord(ctx, c)
	})
	return out, err
}

// withRecord calls fn with the record that is meant, alone of all such calls.
func (q *Quarantine) withRecord(key kv.Key, hash string, fn func(selection) error) error {
	select {
	case q.operatorLock <- struct{}{}:
		defer func() { <-q.operatorLock }()
	default:
		return &kv.Error{
			Code: kv.CodeOverloaded, RetryAfter: time.Second,
			Message: "another record is restored or discarded on this node: try again when that is done",
		}
	}
	c, err := q.findRecord(key, hash)
	if err == nil {
		err = fn(c)
	}
	if errors.Is(err, ErrChanged) {
		return &kv.Error{
			Code: kv.CodePrecondition, Message: "what is in quarantine of the key has changed since it was listed: list it again",
		}
	}
	return err
}

// findRecord returns the record that is meant. One that the node will judge by itself
// is not to be touched: what it holds may come back from other owners.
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
		return c, &kv.Error{Code: kv.CodeNotFound, Message: "nothing of the key is in quarantine here: see starling quarantine"}
	case c.Hash() != hash:
		return c, ErrChanged
	case len(missing) > 0 || !q.Standing.Registered():
		return c, &kv.Error{
			Code: kv.CodeNotReady, RetryAfter: time.Second,
			Message: "it waits: first the node merges what other owners hold of the partition, " + q.describeSources(missing) +
				"; what is needed then comes back by itself",
		}
	}
	return c, nil
}

// restoreRecord writes the values of c that do not live, and removes c once any does.
func (q *Quarantine) restoreRecord(ctx context.Context, c selection) (Outcome, error) {
	out, id := Outcome{Record: c.Record}, q.writeIDFor(c)
	var err error
	w := Writer{Requests: q.Requests, Now: q.Now, LastWriteWins: q.Latest(c.slot.Key.Bucket)}
	if c.slot.Key.Kind != 0 {
		own := c.slot
		own.Key = own.Key.Own()
		if w.KeyRecord, err = q.Records.Get(own); err != nil {
			return out, err
		}
	}
	out.Became, err = w.Write(ctx, c.slot.Key, c.Record, id, func(v kv.Version) ([]byte, error) {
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

// writeIDFor returns the write id of a restore of c: that of the last one, if it may
// have written something and its id is good for long enough.
func (q *Quarantine) writeIDFor(c selection) kv.WriteID {
	now := q.Now()
	maps.DeleteFunc(q.retryIDs, func(_ uint64, id kv.WriteID) bool { return now.Sub(id.Issued()) > coordinator.WriteIDWindow/2 })
	if id, ok := q.retryIDs[c.digest]; ok {
		return id
	}
	return kv.NewWriteID(now, q.Random)
}

// removeIfRestored removes c if any of its values lives, and it holds no other that nobody has.
func (q *Quarantine) removeIfRestored(ctx context.Context, c selection, out *Outcome) error {
	lives := slices.ContainsFunc(out.Became, func(f Fate) bool { return f == Restored || f == There })
	if !lives || slices.Contains(out.Became, Damaged) || slices.Contains(out.Became, Beside) {
		return nil
	}
	err := q.removeRecord(ctx, c)
	out.Removed = err == nil
	return err
}

// removeRecord removes c from quarantine if it is still what it was. The node may have judged it
// meanwhile, and removed it.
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

// describeSources lists members by their names.
func (q *Quarantine) describeSources(ids []kv.NodeID) string {
	if len(ids) == 0 {
		return "once enough of them know of its start"
	}
	names := make([]string, len(ids))
	for i, id := range ids {
		names[i] = q.Name(id)
	}
	slices.Sort(names)
	return fmt.Sprintf("of which %s must be up", strings.Join(names, ", "))
}
