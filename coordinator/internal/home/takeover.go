package home

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

// A new home (leader replica) cannot tell whether its predecessor's last change was committed. Even if a
// quorum has the change, a repair may have copied it there. So before the new home relies on the change, it
// commits the change again under its own epoch. This is called a takeover.

// errTakeOver says that an earlier leader may have left an uncommitted change to the key. This leader must
// commit that change before it can serve the request.
var errTakeOver = errors.New("the home has not taken over the group of the key")

// isForeign reports whether the given commit log record exists and was written in a different leadership term
// (epoch) than the request's.
func (hr *homeRequest) isForeign(log kv.Record) bool {
	return !log.Absent() && log.HomeNumber() != hr.epoch
}

// CheckLog returns errTakeOver if an earlier leader wrote the given commit log record. That record may be
// uncommitted, so this leader must commit it first.
//
// CheckLog returns nil if the request's own write will commit the record anyway. That is so if the record
// belongs to the request's key, lists no unapplied writes, and has not changed since the request read it.
func (hr *homeRequest) CheckLog(log kv.Record) error {
	if !hr.isForeign(log) {
		return nil
	}
	if len(log.Pending()) > 0 || hr.key != hr.key.Log() || hr.seenLog != nil && kv.CompareVersions(*hr.seenLog, log) != 0 {
		return errTakeOver
	}
	return nil
}

// takeOverGroup finishes any change that an earlier leader left in the key's group (the keys that can change
// atomically with it). It locks the whole group meanwhile.
func (sq *Sequencer) takeOverGroup(ctx context.Context, pl quorum.Plan, key kv.Key) error {
	return sq.runAsHome(ctx, pl, key.Log(), true, func(hr *homeRequest) error {
		log, err := hr.readLocal(hr.key)
		if err != nil || !hr.isForeign(log) {
			return err
		}
		return hr.takeOver(ctx, log)
	})
}

// largeTakeoverTime bounds how long a new leader may take to recommit a predecessor's large atomic change,
// for which it may have to read 100,000 keys from a quorum.
const largeTakeoverTime = 5 * time.Minute

// takeOver finishes an earlier leader's last change. It commits the given commit log record, and the writes
// listed there, under this node's epoch. The record must be up to date, and the caller must hold the key's
// exclusive lock.
func (hr *homeRequest) takeOver(ctx context.Context, log kv.Record) error { //nolint:contextcheck // a large takeover outlives ctx
	writes, err := hr.readPending(ctx, log)
	if err != nil {
		return message.NotStarted(err)
	}
	size := storedBytes(writes)
	if size > largeStepBytes { // a large takeover blocks its keys until it ends, so let it outlast the request's deadline
		var cancel context.CancelFunc
		ctx, cancel = hr.WithTimeout(hr.Lifetime, largeTakeoverTime)
		defer cancel()
		hr.markLarge()
	}
	keys := []kv.Key{hr.key}
	for i := range writes {
		if keys = append(keys, writes[i].Key); keys[i].Name == keys[i+1].Name {
			continue
		}
		if err := hr.catchUpWith(ctx, writes[i].Key.Own()); err != nil {
			return err
		}
	}
	err = hr.commitStep(ctx, &logStep{
		opts: message.Options{W: quorum.Quorum}, keys: keys, size: size, onlyRemoves: true, isTakeover: true,
		decide: func(at message.SlotState) ([]message.RecordChange, error) {
			if kv.CompareVersions(at.Records[0], log) != 0 {
				return nil, errDeposed // a repair has replaced the commit log record, so start again
			}
			return hr.reissueWrites(at.Records, writes), nil
		},
	})
	if _, isKV := errors.AsType[*kv.Error](err); isKV {
		return message.WithOutcome(err, kv.NotApplied) // the takeover has failed before the client's request could run
	}
	return err
}

// catchUpWith updates the local copy of another key of the group from a quorum, unless the copy is known to
// be current. Call it before applying an earlier leader's write to that key. Applying the write marks the key
// as current, so a stale copy would never be noticed afterwards.
func (hr *homeRequest) catchUpWith(ctx context.Context, key kv.Key) error {
	if key == hr.key || hr.isCaughtUp(key) {
		return nil
	}
	other := *hr
	other.key = key
	_, err := other.catchUp(ctx)
	return err
}

// readPending decodes the unapplied writes in a commit log record, and loads their large values from this
// node's store.
func (hr *homeRequest) readPending(ctx context.Context, log kv.Record) ([]kv.PendingWrite, error) {
	writes := make([]kv.PendingWrite, len(log.Pending()))
	for i, pending := range log.Pending() {
		record, err := kv.DecodeRecord(pending.Record)
		if err != nil {
			return nil, err
		}
		writes[i] = kv.PendingWrite{Key: pending.Of(hr.key), Record: record, Encoded: pending.Record}
		for _, v := range record.Live {
			data, err := hr.pendingValue(ctx, log, pending, v)
			if err != nil {
				return nil, err
			}
			if data != nil {
				writes[i].Blobs = append(writes[i].Blobs, kv.Blob{Dot: v.Dot, Data: data})
			}
		}
	}
	return writes, nil
}

// pendingValue loads the bytes of v, a large value of a write that is still in the commit log. It returns nil
// if there is nothing to load: v is small and stored inline, or an earlier write has already stored v.
func (hr *homeRequest) pendingValue(ctx context.Context, log kv.Record, pending kv.Due, v kv.Version) ([]byte, error) {
	if !v.Value.External {
		return nil, nil
	}
	if uint64(len(pending.Value)) == v.Value.Length && kv.Checksum(pending.Value) == v.Value.Checksum {
		return pending.Value, nil
	}
	i := slices.IndexFunc(log.Live, func(a kv.Version) bool {
		return kv.IsAttachment(a) && a.Value.Length == v.Value.Length && a.Value.Checksum == v.Value.Checksum
	})
	if i < 0 {
		return nil, nil
	}
	return hr.FetchValueFrom(ctx, hr.pl, hr.key, log.Live[i], read.Source{ID: hr.Self})
}

// reissueWrites rewrites an earlier leader's last change with new versions from this leader's epoch. held[0]
// is the record that holds the commit log, and held[1+i] is the stored record that writes[i] changes.
//
// Data from release 0.3 or from a restored backup needs two more rules:
//
//   - If a later leader than the log's wrote any stored record, drop all writes: they were never committed.
//   - Drop any write that is older than its stored record.
func (hr *homeRequest) reissueWrites(held []kv.Record, writes []kv.PendingWrite) []message.RecordChange {
	made := []message.RecordChange{{Slot: kv.Slot{Key: hr.key}, Record: held[0].Reissued(hr.epoch, hr.term.nextStep())}}
	if slices.ContainsFunc(held[1:], func(r kv.Record) bool { return r.HomeNumber() > held[0].HomeNumber() }) {
		return made
	}
	for i, w := range writes {
		if w.Key != hr.key && kv.CompareVersions(held[1+i], w.Record) > 0 {
			continue
		}
		record := w.Record.Reissued(hr.epoch, hr.term.nextStep())
		record.Mine = held[1+i].Mine
		made = append(made, message.RecordChange{
			Slot: kv.Slot{Key: w.Key}, Record: record, Encoded: kv.AppendRecord(nil, record), Blobs: w.Blobs,
		})
	}
	return made
}
