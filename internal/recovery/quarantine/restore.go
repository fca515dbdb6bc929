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

// chosen is the record that a person chose.
type chosen struct {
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
	err := q.choose(key, hash, func(c chosen) (err error) {
		out, err = q.restore(ctx, c)
		return err
	})
	return out, err
}

// Discard removes the record in quarantine that has this key and
// [kv.Record.Hash], values and all. A [kv.Error] says why it did not.
func (q *Quarantine) Discard(ctx context.Context, key kv.Key, hash string) (Outcome, error) {
	var out Outcome
	err := q.choose(key, hash, func(c chosen) error {
		out = Outcome{Record: c.Record, Became: slices.Repeat([]Fate{Discarded}, len(c.Live)), Removed: true}
		return q.remove(ctx, c)
	})
	return out, err
}

// choose calls fn with the record that is meant, alone of all such calls.
func (q *Quarantine) choose(key kv.Key, hash string, fn func(chosen) error) error {
	select {
	case q.turn <- struct{}{}:
		defer func() { <-q.turn }()
	default:
		return &kv.Error{
			Code: kv.CodeOverloaded, RetryAfter: time.Second,
			Message: "another record is restored or discarded on this node: try again when that is done",
		}
	}
	c, err := q.find(key, hash)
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

// find returns the record that is meant. One that the node will judge by itself
// is not to be touched: what it holds may come back from other owners.
func (q *Quarantine) find(key kv.Key, hash string) (chosen, error) {
	c := chosen{slot: kv.Slot{Target: kv.Quarantine, Partition: q.Partition(key), Key: key}}
	var err error
	if c.Record, err = q.Records.Get(c.slot); err != nil {
		return c, err
	}
	c.digest = kv.Digest(key, kv.AppendRecord(nil, c.Record))
	missing, _ := q.missing(c.slot.Partition)
	switch {
	case c.Absent():
		return c, &kv.Error{Code: kv.CodeNotFound, Message: "nothing of the key is in quarantine here: see starling quarantine"}
	case c.Hash() != hash:
		return c, ErrChanged
	case len(missing) > 0 || !q.Standing.Registered():
		return c, &kv.Error{
			Code: kv.CodeNotReady, RetryAfter: time.Second,
			Message: "it waits: first the node merges what other owners hold of the partition, " + q.names(missing) +
				"; what is needed then comes back by itself",
		}
	}
	return c, nil
}

// restore writes the values of c that do not live, and removes c once any does.
func (q *Quarantine) restore(ctx context.Context, c chosen) (Outcome, error) {
	out, id := Outcome{Record: c.Record}, q.idOf(c)
	var err error
	w := Writer{Requests: q.Requests, Now: q.Now, Latest: q.Latest(c.slot.Key.Bucket)}
	if c.slot.Key.Kind != 0 {
		own := c.slot
		own.Key = own.Key.Own()
		if w.Own, err = q.Records.Get(own); err != nil {
			return out, err
		}
	}
	out.Became, err = w.Write(ctx, c.slot.Key, c.Record, id, func(v kv.Version) ([]byte, error) {
		return q.Records.Value(c.slot, v)
	})
	if e, ok := errors.AsType[*kv.Error](err); ok && e.Outcome == kv.Unknown {
		q.unsure[c.digest] = id
	}
	if err != nil {
		return out, err
	}
	return out, q.finish(ctx, c, &out)
}

// idOf returns the write id of a restore of c: that of the last one, if it may
// have written something and its id is good for long enough.
func (q *Quarantine) idOf(c chosen) kv.WriteID {
	now := q.Now()
	maps.DeleteFunc(q.unsure, func(_ uint64, id kv.WriteID) bool { return now.Sub(id.Issued()) > coordinator.WriteIDWindow/2 })
	if id, ok := q.unsure[c.digest]; ok {
		return id
	}
	return kv.NewWriteID(now, q.Random)
}

// finish removes c if any of its values lives, and it holds no other that nobody has.
func (q *Quarantine) finish(ctx context.Context, c chosen, out *Outcome) error {
	lives := slices.ContainsFunc(out.Became, func(f Fate) bool { return f == Restored || f == There })
	if !lives || slices.Contains(out.Became, Damaged) || slices.Contains(out.Became, Beside) {
		return nil
	}
	err := q.remove(ctx, c)
	out.Removed = err == nil
	return err
}

// remove removes c from quarantine if it is still what it was. The node may have judged it
// meanwhile, and removed it.
func (q *Quarantine) remove(ctx context.Context, c chosen) error {
	err := q.Records.Discard(ctx, c.slot, c.digest)
	if errors.Is(err, ErrChanged) {
		if left, failed := q.Records.Get(c.slot); failed == nil && left.Absent() {
			err = nil
		}
	}
	if err == nil {
		delete(q.unsure, c.digest)
		q.taken(c.slot.Partition)
	}
	return err
}

// names lists members by their names.
func (q *Quarantine) names(ids []kv.NodeID) string {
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
