package repository

import (
	"context"
	"slices"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/kv"
)

// rewriteUnmerged restores the records of out.Unmerged like deleted ones, so that their homes check them against the unique indexes. It
// adds the results to out.
func (v *Repository) rewriteUnmerged(ctx context.Context, m RestoreOptions, x backup.Index, out *RestoreResult) error {
	target, needed := unmergedTarget{m.Target, make(map[kv.Key]bool)}, make(map[kv.Key]bool)
	for _, key := range out.Unmerged {
		target.units[findUnit(key)] = true
		needed[key.Own()], needed[key.Log()] = true, true // a key's other records give its expiry, and the log record its pending writes
	}
	out.Unmerged, out.Deleted = nil, slices.DeleteFunc(out.Deleted, target.selects)
	m.Target, m.Deleted = target, true
	got, err := v.undeletePacks(ctx, m, x, x.ByPack(func(k kv.Key) bool { return needed[k.Own()] && m.Only.contains(k) }))
	reported := make(map[kv.Key]bool)
	for _, f := range out.Failed {
		reported[f.Key] = true
	}
	got.Failed = slices.DeleteFunc(got.Failed, func(f Failure) bool { return reported[f.Key] })
	out.add(got)
	return err
}

// findUnit returns the same key for all records of a list or stream, which can only be written together. Any other key is unchanged.
func findUnit(key kv.Key) kv.Key {
	if backup.IsListOrStream(key) {
		key.Item = ""
	}
	return key
}

// unmergedTarget writes only the unmerged records, so that the deleted data of the same keys stays deleted.
type unmergedTarget struct {
	Target

	units map[kv.Key]bool // see findUnit
}

func (t unmergedTarget) selects(key kv.Key) bool { return t.units[findUnit(key)] }

// Undelete implements [Target].
func (t unmergedTarget) Undelete(ctx context.Context, batches []backup.KeyBatch) (RestoreResult, error) {
	var kept []backup.KeyBatch
	for _, b := range batches {
		b.Records = slices.DeleteFunc(slices.Clone(b.Records), func(r backup.Record) bool { return !t.selects(r.Key) })
		if b.Count = len(b.Records); b.Count > 0 {
			kept = append(kept, b)
		}
	}
	return t.Target.Undelete(ctx, kept)
}
