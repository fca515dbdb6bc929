package repository

import (
	"context"
	"errors"
	"maps"
	"slices"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/kv"
)

// This file restores a backup into a cluster that has already received a newer one. A plain merge would undo deletes:
//
//  1. The older backup has a key. A client deletes it, and its tombstone is garbage-collected.
//  2. The newer backup has no trace of the key. It is restored into a new cluster, which has collected nothing.
//  3. That cluster therefore takes the older backup's record for a lost write, and merges it.
//
// So only the records that the newer backup has lost are merged. All others that differ from it are sent as outdated,
// and the cluster reports them as it does after a garbage collection of its own.

// NewerRestore describes an earlier restore, into the same cluster, of a newer backup.
type NewerRestore struct {
	// Manifest is nil if that backup cannot be found. None of its records then counts as lost.
	Manifest *backup.Manifest
	Only     Selection
}

// newerSpan holds the records of a newer backup in one range of partitions.
type newerSpan struct {
	restore NewerRestore
	entries map[kv.Key]backup.Entry
	lost    map[kv.Key]bool // records in damaged packs
	unknown map[int]bool    // partitions in which a record's absence does not prove a delete
	factors backup.BucketFactors
	// These sets hold the keys of lists and streams: those that lost data, and those with an intact record that the older
	// backup lacks.
	lostLists, changedLists map[kv.Key]bool
}

// loadNewerSpan reads the part of a newer backup that covers s, whose index in the older backup is x.
func (v *Repository) loadNewerSpan(ctx context.Context, r NewerRestore, only Selection, s backup.Span, x backup.Index) (*newerSpan, error) {
	n := &newerSpan{
		restore: r, entries: make(map[kv.Key]backup.Entry), lost: make(map[kv.Key]bool), unknown: make(map[int]bool),
		lostLists: make(map[kv.Key]bool), changedLists: make(map[kv.Key]bool),
	}
	if r.Manifest == nil {
		return n, nil
	}
	n.factors = r.Manifest.ParseFactors()
	for _, span := range r.Manifest.Spans {
		if span.Last < s.First || span.First > s.Last || !r.Only.touches(r.Manifest.Space(), span) {
			continue
		}
		if err := v.readNewerSpan(ctx, n, span, only); err != nil {
			return nil, err
		}
	}
	n.classifyLists(x)
	return n, nil
}

func (v *Repository) readNewerSpan(ctx context.Context, n *newerSpan, span backup.Span, only Selection) error {
	x, err := v.loadIndex(ctx, span)
	if err != nil && !IsLost(err) {
		return err
	}
	for p := span.First; p <= span.Last; p++ {
		part := n.restore.Manifest.Parts[p]
		n.unknown[p] = (err != nil && part.Records > 0) || (part.UnreadN == 0 && n.restore.Manifest.MayLackRecords(p))
	}
	for i, wanted := range x.ByPack(func(k kv.Key) bool { return only.contains(k) && n.restore.Only.contains(k) }) {
		maps.Copy(n.entries, wanted)
		lost, err := v.readWanted(ctx, x.Packs[i], wanted, func(backup.Record) error { return nil })
		if err != nil {
			return err
		}
		for _, f := range lost {
			n.lost[f.Key] = true
		}
	}
	return nil
}

func (n *newerSpan) classifyLists(older backup.Index) {
	digests := make(map[kv.Key]uint64)
	for _, e := range older.Entries {
		if backup.IsListOrStream(e.Key) {
			digests[e.Key] = e.Digest
		}
	}
	for key, e := range n.entries {
		switch {
		case !backup.IsListOrStream(key):
		case n.lost[key] && !e.IsEmpty():
			n.lostLists[key.Own()] = true
		case !n.lost[key] && digests[key] != e.Digest:
			n.changedLists[key.Own()] = true
		}
	}
}

// verdict says what a newer backup means for a record of an older one. Among several newer backups, the highest applies.
type verdict uint8

const (
	fillsGap  verdict = iota // the newer backup has lost the record
	mixesList                // it has lost the record, but has newer parts of the same list or stream
	isCovered                // it has the record's later state, which may be a delete
)

// classifyRecord compares a record of the older backup with the newer one. The argument wholeLists says that lists and
// streams are written anew, and not merged record by record.
func (n *newerSpan) classifyRecord(r *backup.Record, wholeLists bool) verdict {
	e, lost := n.entries[r.Key], n.lost[r.Key]
	switch {
	case n.unknown[r.Partition], n.isUnread(r):
		return fillsGap
	case backup.IsListOrStream(r.Key) && n.lostLists[r.Key.Own()] && (wholeLists || !n.changedLists[r.Key.Own()]):
		return fillsGap
	case !lost, e.IsEmpty() && r.Record.Shows(0):
		return isCovered
	case backup.IsListOrStream(r.Key) && e.Digest != r.Digest && !e.IsEmpty():
		return mixesList
	}
	return fillsGap
}

// isUnread reports whether the newer backup may lack a record, or its later writes, because it has not read that record's replicas.
func (n *newerSpan) isUnread(r *backup.Record) bool {
	m := n.restore.Manifest
	if m == nil {
		return false
	}
	part := m.Parts[m.Space().Partition(r.Key)]
	_, isPresent := n.entries[r.Key]
	return (part.Gap != "" || !isPresent) && backup.Unread{N: part.UnreadN, Buckets: n.factors}.HasRecord(r.Key, int(r.Record.NMax))
}

// ErrMixedList means that a list or stream would be corrupt if it were assembled from two backups.
var ErrMixedList = errors.New("the rest of this list or stream comes from a newer backup")

// olderTarget passes the records of one span of an older backup to a cluster.
type olderTarget struct {
	Target

	options RestoreOptions
	newer   []*newerSpan
}

// guardTarget returns the target for the records of a span, whose index is x.
func (v *Repository) guardTarget(ctx context.Context, m RestoreOptions, s backup.Span, x backup.Index) (Target, error) {
	if len(m.Newer) == 0 {
		return m.Target, nil
	}
	t := &olderTarget{Target: m.Target, options: m}
	for _, r := range m.Newer {
		n, err := v.loadNewerSpan(ctx, r, m.Only, s, x)
		if err != nil {
			return nil, err
		}
		t.newer = append(t.newer, n)
	}
	return t, nil
}

// classifyRecord combines the verdicts of all newer backups, and reports whether the record differs from any of them.
func (t *olderTarget) classifyRecord(r *backup.Record) (v verdict, differs bool) {
	selected := false
	for _, n := range t.newer {
		if n.restore.Only.contains(r.Key) {
			selected, differs = true, differs || n.entries[r.Key].Digest != r.Digest
			v = max(v, n.classifyRecord(r, t.options.Deleted))
		}
	}
	if !selected {
		return isCovered, false
	}
	return v, differs
}

// Restore implements [Target].
func (t *olderTarget) Restore(ctx context.Context, records []backup.Record) (out RestoreResult, err error) {
	var merged, outdated, older []backup.Record
	for _, r := range records {
		switch v, differs := t.classifyRecord(&r); {
		case v == isCovered && t.options.OnlyLost:
		case v == mixesList:
			out.Failed = append(out.Failed, Failure{r.Key, ErrMixedList})
		case !differs:
			merged = append(merged, r)
		case v == isCovered:
			r.Outdated = true
			outdated = append(outdated, r)
		default:
			// The cluster would apply a log record's pending writes unchecked. The caller also sends them one by one.
			if r, err = removePending(r); err != nil {
				return out, err
			}
			merged, older = append(merged, r), append(older, r)
		}
	}
	for _, batch := range [][]backup.Record{merged, outdated} {
		got, err := t.Target.Restore(ctx, batch)
		if out.add(got); err != nil {
			return out, err
		}
	}
	noteOlder(&out, older)
	return out, nil
}

// Undelete implements [Target].
func (t *olderTarget) Undelete(ctx context.Context, batches []backup.KeyBatch) (out RestoreResult, err error) {
	var kept []backup.KeyBatch
	var older []backup.Record
	for _, b := range batches {
		var records []backup.Record
		for _, r := range b.Records {
			v, differs := t.classifyRecord(&r)
			if v == isCovered && t.options.OnlyLost {
				continue
			}
			if differs {
				if r, err = removePending(r); err != nil {
					return out, err
				}
				older = append(older, r)
			}
			records = append(records, r)
		}
		if b.Records, b.Count = records, len(records); b.Count > 0 {
			kept = append(kept, b)
		}
	}
	out, err = t.Target.Undelete(ctx, kept)
	noteOlder(&out, older)
	return out, err
}

// noteOlder adds to out.Older the records with data or an expiry that the cluster has not skipped.
func noteOlder(out *RestoreResult, sent []backup.Record) {
	skipped := make(map[kv.Key]bool)
	for _, key := range slices.Concat(out.Changed, out.Deleted) {
		skipped[key] = true
	}
	for _, f := range out.Failed {
		skipped[f.Key] = true
	}
	for i := range sent {
		if r := &sent[i]; !skipped[r.Key] && (r.Record.Shows(0) || r.Record.End() != 0) {
			out.Older = append(out.Older, r.Key.Own())
		}
	}
}
