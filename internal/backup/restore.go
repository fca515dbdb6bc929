package backup

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/starling-kv/starling/internal/chunklist"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/kv/kvjson"
)

// Approximate limits on the records in one restore request.
const (
	BatchBytes   = 4 << 20
	BatchRecords = 1 << 12
)

// KeyBatch holds records of one key that are restored together. A large key takes several batches.
//
// The other fields describe the entire key in the backup, which a node cannot tell from one batch. To restore
// a deleted key, the node must know the key's expiry, and whether a list or stream continues in another
// batch.
type KeyBatch struct {
	Records []Record `json:"-"`

	// Count is the number of records in the batch.
	Count int `json:"count"`
	// Kinds has the bit 1<<kind set for each kind of data, such as set or hash, that the key held. Kind 0 is
	// its plain value.
	Kinds uint8 `json:"kinds"`
	// Expires is when the key expires, in Unix milliseconds, or 0 if it does not.
	Expires int64 `json:"expires,omitempty"`
	// NeverExpires says that a client had turned the expiry off, so that the bucket's default TTL does not apply.
	// With --into, it says that the key's bucket had a default TTL, so that whatever has no expiry was exempt from it.
	NeverExpires bool `json:"never_expires,omitempty"`
	// IsSplit says that the key has further batches before or after this one.
	IsSplit bool `json:"split,omitempty"`
	// A long list or stream is split across several KeyBatch values. ListBegun is set in all but the first of
	// them, and ListUnfinished in all but the last.
	ListBegun      bool `json:"chain_begun,omitempty"`
	ListUnfinished bool `json:"chain_unfinished,omitempty"`
}

// HasKind reports whether the key held data of the given kind.
func (b *KeyBatch) HasKind(kind kv.ItemKind) bool { return b.Kinds&(1<<kind) != 0 }

// Bytes returns the size of the batch's records in a request.
func (b *KeyBatch) Bytes() (n int) {
	for i := range b.Records {
		n += len(b.Records[i].Raw)
	}
	return n
}

// IsListOrStream reports whether a record is part of a list or a stream.
func IsListOrStream(key kv.Key) bool { return kv.IsChunked(key.Kind) }

// SplitKey divides all records of one key into batches, which must be restored in order. It leaves out the
// collection items that have expired, and returns their number. It reorders the slice records.
func SplitKey(records []Record, now kv.HLC) (batches []KeyBatch, expired int) {
	var whole KeyBatch
	var since kv.HLC
	if i := slices.IndexFunc(records, func(r Record) bool { return r.Key.Kind == 0 }); i >= 0 {
		own := records[i].Record
		since, whole.Expires = own.Over(now), own.View(false, now.Time()).Expiry()
		whole.NeverExpires = own.Told() != 0 && own.End() == 0
	}
	all := len(records)
	records = slices.DeleteFunc(records, func(r Record) bool {
		return r.Key.Kind != 0 && r.Record.Shows(0) && !r.Record.Shows(since)
	})
	listRecords := 0
	for i := range records {
		if r := &records[i]; r.Record.Shows(since) {
			whole.Kinds |= 1 << r.Key.Kind
			if IsListOrStream(r.Key) {
				listRecords++
			}
		}
	}
	slices.SortFunc(records, func(a, b Record) int {
		return cmp.Or(cmp.Compare(restoreRank(&a), restoreRank(&b)), a.Key.Compare(b.Key))
	})
	for from := 0; from < len(records); {
		to := from
		for size := 0; to < len(records) && to-from < BatchRecords && size < BatchBytes; to++ {
			size += len(records[to].Raw)
		}
		b := whole
		b.Records, b.Count, b.IsSplit = records[from:to], to-from, to-from < len(records)
		b.ListBegun, b.ListUnfinished = from > 0 && listRecords > 0, to < listRecords
		batches, from = append(batches, b), to
	}
	return batches, all - len(records)
}

// restoreRank returns a sort key for the records of one key. Lower ranks are restored first.
//
// The records of a list or stream have the lowest ranks, because they can be restored only while the key is
// empty. A list is stored as a head record and chunks of elements. The head goes first, because Redis
// commands remove chunks that have no head.
func restoreRank(r *Record) int {
	switch {
	case r.Key.Kind == 0:
		return 3
	case !IsListOrStream(r.Key) || !r.Record.Shows(0):
		return 4
	case r.Key.Item == chunklist.HeadName:
		return 0
	case strings.HasSuffix(r.Key.Item, chunklist.HeadName): // the head record of a stream's consumer group
		return 1
	}
	return 2
}

// In a linearizable bucket, a write is first committed to a log record, and is copied to the key's own
// records later. Until then the write is pending. A restore applies the pending writes itself, because the
// cluster may already have a newer log record.
//
// A large value of a pending write is stored outside the log record, and is called an attachment. Backup
// files keep attachments inside the record's JSON. Release 0.3 ignores them there, and can still read the
// records that follow.

// addAttachments copies a log record's attachments into j, the record's JSON form. An attachment is the large
// value of a write that is logged but not yet applied. The record r only refers to that value, so the caller
// passes the bytes: values[i] belongs to r.Live[i].
func addAttachments(j *kvjson.Record, r kv.Record, values [][]byte) {
	for i, v := range r.Live {
		if kv.IsAttachment(v) {
			j.Siblings[i].Value = &values[i]
		}
	}
}

// readAttachments returns the attachments of the log record r (the large values of its pending writes) from
// j, the JSON that r was parsed from.
func readAttachments(j *kvjson.Record, r kv.Record) (blobs []kv.Blob, err error) {
	for i, v := range r.Live {
		// The value may be missing from the JSON, because a node of release 0.3 does not send it.
		if !kv.IsAttachment(v) || i >= len(j.Siblings) || j.Siblings[i].Value == nil {
			continue
		}
		if !isContentOf(v, *j.Siblings[i].Value) {
			return nil, fmt.Errorf("the attachment %v has a wrong checksum", v.Dot)
		}
		blobs = append(blobs, kv.Blob{Dot: v.Dot, Data: *j.Siblings[i].Value})
	}
	return blobs, nil
}

func isContentOf(v kv.Version, data []byte) bool {
	return uint64(len(data)) == v.Value.Length && kv.Checksum(data) == v.Value.Checksum
}

// ApplyPending returns a key's records, updated with the writes that were committed to the log record but not
// yet copied to them. A pending write replaces a record only if the write is newer. If a record was written
// by a later leader replica than the log record, no write is applied.
func ApplyPending(log Record, key kv.Key, records []Record) ([]Record, error) {
	applied, position := slices.Clone(records), make(map[kv.Key]int, len(records))
	for i := range records {
		position[records[i].Key] = i
	}
	for _, write := range log.Record.Pending() {
		target := write.Of(log.Key)
		if target.Own() != key {
			continue
		}
		pending, err := kv.DecodeRecord(write.Record)
		if err != nil {
			return nil, wrapDamaged(err)
		}
		i, exists := position[target]
		if !exists {
			i, applied = len(applied), append(applied, Record{Key: target, Partition: log.Partition})
		}
		switch stored := applied[i]; {
		// A newer leader replica wrote this record without having seen the pending writes. That proves that
		// they were never committed.
		case stored.Record.HomeNumber() > log.Record.HomeNumber():
			return records, nil
		case exists && kv.CompareVersions(stored.Record, pending) >= 0:
		default:
			if applied[i], err = replaceRecord(stored, pending, slices.Concat([]kv.Blob{{Data: write.Value}}, log.Blobs, stored.Blobs)); err != nil {
				return nil, wrapDamaged(err)
			}
		}
	}
	return applied, nil
}

// replaceRecord returns r as a backup record with the same key as old. It takes the large values that r
// refers to from candidates.
func replaceRecord(old Record, r kv.Record, candidates []kv.Blob) (Record, error) {
	values := make([][]byte, len(r.Live))
	for i, v := range r.Live {
		if values[i] = v.Value.Inline; !v.Value.External {
			continue
		}
		found := slices.IndexFunc(candidates, func(b kv.Blob) bool { return isContentOf(v, b.Data) })
		if found < 0 {
			return Record{}, errors.New("the value of a pending write is missing")
		}
		values[i] = candidates[found].Data
	}
	raw, err := AppendRecord(nil, old.Key, old.Partition, r, values)
	if err != nil {
		return Record{}, err
	}
	return NewReader(bytes.NewReader(raw)).Next()
}
