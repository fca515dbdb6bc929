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

// A commit log record that an earlier home (leader replica) wrote may or may not be committed. Equal copies
// on a quorum prove nothing, because a repair may have made them equal. Before a new home relies on such a
// record, it takes the record over: it commits the record again under its own epoch.

// errTakeOver says that an earlier home (leader replica) may have written the key's commit log record. This
// home must commit that record again before it can serve the request.
var errTakeOver = errors.New("the home has not taken over the group of the key")

// isForeign reports whether the commit log record exists and was written in another term of leadership than
// the current one.
func (hr *homeRequest) isForeign(log kv.Record) bool {
	return !log.Absent() && log.HomeNumber() != hr.epoch
}

// CheckLog returns errTakeOver if an earlier leader wrote the given commit log record, and this leader must
// recommit it before making a new change. No separate recommit is needed if the new change rewrites that
// record anyway, the record lists no unapplied writes, and no repair has replaced it since the request read
// the key.
func (hr *homeRequest) CheckLog(log kv.Record) error {
	if !hr.isForeign(log) {
		return nil
	}
	if len(log.Pending()) > 0 || hr.key != hr.key.Log() || hr.seenLog != nil && kv.CompareVersions(*hr.seenLog, log) != 0 {
		return errTakeOver
	}
	return nil
}

// takeOverGroup locks all keys that share a commit log record with key, and commits that record again if an
// earlier leader wrote it.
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

// takeOver commits an earlier leader's commit log record, and the unapplied writes in it, under this node's
// epoch. The caller must have locked the record's key exclusively, and merged it from a quorum.
func (hr *homeRequest) takeOver(ctx context.Context, log kv.Record) error { //nolint:contextcheck // a large takeover outlives ctx
	writes, err := hr.readPending(ctx, log)
	if err != nil {
		return message.NotStarted(err)
	}
	size := storedBytes(writes)
	if size > largeStepBytes { // recommitting a large change may outlast any request, and its keys are blocked until then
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

// catchUpWith brings key, which shares the request's commit log, up to date from a quorum, unless this leader
// has already done so. A takeover must call it before it applies a logged write to that key. The write stamps
// the key with this leader's epoch, after which the key would be assumed to be up to date.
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

// pendingValue returns the bytes of v, a value that an unapplied write in the commit log record refers to. It
// returns nil if v is small enough to be stored inline, or if the write only keeps v from an earlier write
// that is already applied.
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

// reissueWrites returns an earlier leader's commit log record, held[0], and its unapplied writes under new
// versions. The other elements of held are the records that those writes change.
//
// Two cases cannot arise under this protocol, but can in data of release 0.3 and in restored backups. If one
// of those records is from a later leader than the log record, that leader never saw the writes, so they were
// never committed and all are dropped. If a record is newer than the write to it, that write is obsolete.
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
