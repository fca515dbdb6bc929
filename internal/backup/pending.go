package backup

import (
	"bytes"
	"errors"
	"fmt"
	"slices"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/kv/kvjson"
)

// In a bucket with homes (where one replica orders the writes of a key), a committed write may exist only as
// a pending write in the log record of its key group. A restore needs nothing but that record, because the
// next home applies the write. A large pending value is an attachment of the log record. Packs hold
// attachments in the line of JSON, where release 0.3 ignores them and can still read the records that follow.

// addAttachments copies the contents of the attachments of r from values into j.
func addAttachments(j *kvjson.Record, r kv.Record, values [][]byte) {
	for i, v := range r.Live {
		if kv.IsAttachment(v) {
			j.Siblings[i].Value = &values[i]
		}
	}
}

// readAttachments returns the contents of the attachments of r, which was parsed from j.
func readAttachments(j *kvjson.Record, r kv.Record) (blobs []kv.Blob, err error) {
	for i, v := range r.Live {
		if !kv.IsAttachment(v) || i >= len(j.Siblings) || j.Siblings[i].Value == nil { // a node of release 0.3 sends none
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

// ApplyPending returns the records of a key as they are once the pending writes in its log record have been applied.
// It follows the rules by which a new home takes over, as far as the given records show.
func ApplyPending(log Record, key kv.Key, records []Record) ([]Record, error) {
	applied, position := slices.Clone(records), make(map[kv.Key]int, len(records))
	for i := range records {
		position[records[i].Key] = i
	}
	for _, due := range log.Record.Pending() {
		target := due.Of(log.Key)
		if target.Own() != key {
			continue
		}
		pending, err := kv.DecodeRecord(due.Record)
		if err != nil {
			return nil, damaged(err)
		}
		i, exists := position[target]
		if !exists {
			i, applied = len(applied), append(applied, Record{Key: target, Partition: log.Partition})
		}
		switch stored := applied[i]; {
		case stored.Record.HomeNumber() > log.Record.HomeNumber(): // a later home never saw the writes, so none was committed
			return records, nil
		case exists && kv.CompareVersions(stored.Record, pending) >= 0:
		default:
			if applied[i], err = replaceRecord(stored, pending, slices.Concat([]kv.Blob{{Data: due.Value}}, log.Blobs, stored.Blobs)); err != nil {
				return nil, damaged(err)
			}
		}
	}
	return applied, nil
}

// replaceRecord returns r under the key of old. It finds the external values of r among the candidates.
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
