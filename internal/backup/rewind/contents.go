package rewind

import (
	"cmp"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/wholekey"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// readContents returns the data that a client would see at the given time in all records of one key.
func readContents(records []backup.Record, policy bucket.Policy, at time.Time) (c wholekey.Contents) {
	now := kv.Instant(at.UnixMilli())
	var cutoff kv.HLC
	if i := slices.IndexFunc(records, func(r backup.Record) bool { return r.Key.Kind == 0 }); i >= 0 {
		own := records[i].Record.WithoutAttachments()
		versions, _ := coordinator.VisibleValues(policy, own, at)
		values := make([]coordinator.Value, len(versions))
		for n, v := range versions {
			values[n] = coordinator.Value{Version: v, Data: findBytes(&records[i], v)}
		}
		c.Values, c.ItemExpiry, cutoff = wholekey.ConvertValues(values), own.Conclude(now).End(), own.Over(now)
	}
	for i := range records {
		if op, isVisible := readItem(&records[i], cutoff); isVisible {
			c.Items = append(c.Items, op)
		}
	}
	if len(c.Items) == 0 {
		c.ItemExpiry = 0
	}
	return c
}

func readItem(r *backup.Record, cutoff kv.HLC) (op kv.Op, isVisible bool) {
	if r.Key.Kind == 0 || r.Key.Kind == kv.ItemReceipt {
		return op, false
	}
	entry, v := coordinator.EntryOf(r.Key.Item, r.Record, bucket.LWW, cutoff)
	op = kv.Op{Verb: kv.VerbSet, Item: kv.Item{Kind: r.Key.Kind, Name: r.Key.Item}, Value: entry.Data}
	if v.Value.External {
		op.Value = findBytes(r, v)
	}
	if tail, ok := r.Record.NameTail(); ok {
		op.NameTail = string(findBytes(r, tail))
	}
	return op, entry.Exists
}

func findBytes(r *backup.Record, v kv.Version) []byte {
	if i := slices.IndexFunc(r.Blobs, func(b kv.Blob) bool { return b.Dot == v.Dot }); i >= 0 {
		return r.Blobs[i].Data
	}
	return v.Value.Inline
}

// findFactors returns the smallest and the largest replication factor that a change of the key must cover.
//
// The undo point merges all reachable replicas, so it can have a version that only one of them holds, whatever the merged
// record's factor is. A quorum could miss that version, and leave it as a sibling. So all replicas are used if all are up.
func findFactors(d *repository.KeyDifference, undoPoint *backup.Manifest) (minN, maxN uint8) {
	if len(undoPoint.Unreachable) == 0 {
		minN = 1
	}
	for _, records := range [][]backup.Record{d.Older, d.Newer} {
		for i := range records {
			n := records[i].Record.NMax
			minN, maxN = min(cmp.Or(minN, n), cmp.Or(n, minN)), max(maxN, n)
		}
	}
	return minN, maxN
}

// mayHaveMissed reports whether the older backup may lack data of the key only because it could not read every replica. That
// data is either older than the backup, or has so few replicas that all may have been unreachable.
func mayHaveMissed(older *backup.Manifest, d *repository.KeyDifference) bool {
	if len(older.Unreachable) == 0 {
		return false
	}
	saved := make(map[kv.Key]bool, len(d.Older))
	for i := range d.Older {
		saved[d.Older[i].Key] = true
	}
	began := kv.Instant(cmp.Or(older.ReadAt, older.Time).UnixMilli())
	return slices.ContainsFunc(d.Newer, func(r backup.Record) bool {
		written, isVisible := r.Record.LastShown()
		return isVisible && !saved[r.Key] && (written < began || int(r.Record.NMax) <= len(older.Unreachable))
	})
}
