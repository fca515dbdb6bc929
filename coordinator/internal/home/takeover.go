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

// When a key gets a new leader, the previous leader's last change may or may not have been committed. Finding
// the change on a quorum proves nothing, because a repair may have copied it there. So the new leader commits
// the change again, in its own term, before it relies on it. This is called a takeover.

// errTakeOver says that an earlier leader may have left an uncommitted change to the key. This leader must
// commit that change before it can serve the request.
var errTakeOver = errors.New("the home has not taken over the group of the key")

// isForeign reports whether a key's replicated log was last written by another leader, or by this node in
// another term as leader. It returns false if there is no log.
func (hr *homeRequest) isForeign(log kv.Record) bool {
	return !log.Absent() && log.HomeNumber() != hr.epoch
}

// CheckLog keeps a new leader from building on a change that its predecessor may not have committed. If an
// earlier leader wrote the key's replicated log, CheckLog returns errTakeOver, and the caller must first
// commit that log again.
//
// There is one exception, in which the request's own write commits the log too. It applies if the log is
// stored in the record of the request's key, has no unapplied writes, and has not changed since the request
// read it.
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

// takeOver finishes an earlier leader's last change, by committing it again in this node's term as leader.
// The argument is the record that holds the key's replicated log, which lists the change's writes. That
// record must be up to date, and the caller must hold the key's exclusive lock.
func (hr *homeRequest) takeOver(ctx context.Context, log kv.Record) error { //nolint:contextcheck // a large takeover outlives ctx
	writes, err := hr.readPending(ctx, log)
	if err != nil {
		return message.NotStarted(err)
	}
	size := storedBytes(writes)
	if size > largeStepBytes { // a large takeover blocks its keys until it ends, so let it outlast the request's deadline
		var cancel context.CancelFunc
		ctx, cancel = hr.sq.pool.WithTimeout(hr.sq.pool.Lifetime, largeTakeoverTime)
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
		opts: message.Options{W: quorum.Quorum}, keys: keys, size: size, isTakeover: true,
		decide: func(at message.SlotState) ([]message.RecordChange, error) {
			if kv.CompareVersions(at.Records[0], log) != 0 {
				return nil, errDeposed // a repair has replaced the replicated log, so start again
			}
			return hr.reissueWrites(at.Records, writes), nil
		},
	})
	if _, isKV := errors.AsType[*kv.Error](err); isKV {
		return message.WithOutcome(err, kv.NotApplied) // the takeover has failed before the client's request could run
	}
	return err
}

// catchUpWith brings this node's copy of the given key up to date from a quorum, if it may be stale. A new
// leader must call it before it finishes its predecessor's write to that key. The write stamps the key with
// the new leader's term, after which the copy is assumed to be up to date and is never checked.
func (hr *homeRequest) catchUpWith(ctx context.Context, key kv.Key) error {
	if key == hr.key || hr.isCaughtUp(key) {
		return nil
	}
	other := *hr
	other.key = key
	_, err := other.catchUp(ctx)
	return err
}

// readPending decodes the unapplied writes in a replicated log, and loads their large values from this node's
// store.
func (hr *homeRequest) readPending(ctx context.Context, log kv.Record) ([]kv.PendingWrite, error) {
	writes := make([]kv.PendingWrite, len(log.Pending()))
	log.Live = slices.Clone(log.Live) // pendingValue reorders the siblings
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

// pendingValue loads the bytes of v, a large value of a write that is still in the replicated log. It returns
// nil if there is nothing to load: v is small and stored inline, or an earlier write has already stored v.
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
	// Different values can have the same checksum. They were attached in the order of their writes, so move this
	// one behind those that later writes need.
	attachment := log.Live[i]
	copy(log.Live[i:], log.Live[i+1:])
	log.Live[len(log.Live)-1] = attachment
	return hr.sq.reader.FetchValueFrom(ctx, hr.pl, hr.key, attachment, read.Source{ID: hr.sq.pool.Self})
}

// reissueWrites rewrites an earlier leader's last change with new versions from this leader's epoch. held[0]
// is the record that holds the replicated log, and held[1+i] is the stored record that writes[i] changes.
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
		record.NMax = max(record.NMax, uint8(max(hr.pl.N, hr.pl.MaxN))) // the migration to a new n skips pending writes
		made = append(made, message.RecordChange{
			Slot: kv.Slot{Key: w.Key}, Record: record, Encoded: kv.AppendRecord(nil, record), Blobs: w.Blobs,
		})
	}
	return made
}
