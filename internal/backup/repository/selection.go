package repository

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/kv"
)

// Selection is the part of a backup that a restore covers. The zero value selects everything.
type Selection struct {
	Bucket string
	// Prefix and Name narrow the selection to some keys of Bucket. At most one of them is set.
	Prefix, Name string
}

// splitsBucket reports whether the selection may cover only some keys of a key group.
func (s Selection) splitsBucket() bool { return s.Prefix != "" || s.Name != "" }

// contains reports whether a record is to be restored.
func (s Selection) contains(key kv.Key) bool {
	return (s.Bucket == "" || key.Bucket == s.Bucket) && strings.HasPrefix(key.Name, s.Prefix) && (s.Name == "" || key.Name == s.Name)
}

// removePending returns r without the pending writes that it lists. A key's record can also be the log of its
// key group, and those writes may change keys outside the selection.
//
// The result has a lower version than r. Replicas never replace a record with another of the same version, so
// they could not converge on the complete log record otherwise.
func removePending(r backup.Record) (_ backup.Record, err error) {
	if len(r.Record.Pending()) == 0 {
		return r, nil
	}
	home := *r.Record.Home
	if home.Step, err = findEarlierStep(r.Record); err != nil {
		return r, err
	}
	home.Due, r.Record.Home = nil, &home
	values := make([][]byte, len(r.Record.Live))
	for i, v := range r.Record.Live {
		values[i] = v.Value.Inline
		if at := slices.IndexFunc(r.Blobs, func(b kv.Blob) bool { return b.Dot == v.Dot }); at >= 0 {
			values[i] = r.Blobs[at].Data
		}
	}
	r.Raw, err = backup.AppendRecord(nil, r.Key, r.Partition, r.Record, values)
	return r, err
}

// findEarlierStep returns a step number just below that of a log record, which no version of that record has
// had. All records of a partition share one numbering, so the step of its last pending write is such a number.
func findEarlierStep(log kv.Record) (uint64, error) {
	var step uint64
	for _, write := range log.Pending() {
		r, err := kv.DecodeRecord(write.Record)
		if err != nil {
			return 0, fmt.Errorf("%w: a pending write: %w", backup.ErrDamaged, err)
		}
		if r.HomeNumber() == log.HomeNumber() && r.Home.Step < log.Home.Step {
			step = max(step, r.Home.Step)
		}
	}
	return cmp.Or(step, log.Home.Step-1, 1), nil // a log record of release 0.3 may list no earlier write
}

func isGroupLog(key kv.Key) bool {
	group, grouped := key.Group()
	return grouped && group == key
}

// needsLog reports whether key names a group's log record that may hold pending writes to selected keys.
func (s Selection) needsLog(key kv.Key) bool {
	if s.Name != "" && key != (kv.Key{Bucket: s.Bucket, Name: s.Name}).Log() {
		return false
	}
	return (s.Bucket == "" || key.Bucket == s.Bucket) && isGroupLog(key)
}

// touches reports whether a range of partitions can hold selected records. One key, like a bucket that is a
// single key group, lies in one partition.
func (s Selection) touches(space backup.Space, span backup.Span) bool {
	if s.Name == "" && !kv.IsOneGroup(s.Bucket) {
		return true
	}
	p := space.Partition(kv.Key{Bucket: s.Bucket, Name: s.Name})
	return span.First <= p && p <= span.Last
}

// Contains reports whether a backup has a visible key in the selection. It also returns true if a damaged file
// leaves that open, so that the restore reports the damage.
func (v *Repository) Contains(ctx context.Context, m *backup.Manifest, s Selection) (bool, error) {
	for _, span := range m.Spans {
		if !s.touches(m.Space(), span) {
			continue
		}
		found, err := v.searchSpan(ctx, m, span, s)
		if found || IsLost(err) {
			return true, nil
		}
		if err != nil {
			return false, err
		}
	}
	return false, nil
}

func (v *Repository) searchSpan(ctx context.Context, m *backup.Manifest, span backup.Span, s Selection) (bool, error) {
	x, err := v.loadIndex(ctx, span)
	if err == nil {
		err = v.fillOutlines(ctx, x, s)
	}
	if err != nil {
		return false, err
	}
	census := m.TakeCensus(x.Entries)
	if slices.ContainsFunc(x.Entries, func(e backup.Entry) bool { return s.contains(e.Key) && census.Has(e.Key) }) {
		return true, nil
	}
	logs, lost, err := v.readGroupLogs(ctx, x, x.ByPack(s.needsLog), s)
	return len(lost) > 0 || slices.ContainsFunc(slices.Collect(maps.Keys(logs)), census.Has), err
}

// fillOutlines reads the selected records whose outlines an earlier release has not stored, and sets them in x.Entries.
// Those of lost records stay unknown.
func (v *Repository) fillOutlines(ctx context.Context, x backup.Index, s Selection) error {
	unknown := make(map[kv.Key]*backup.Entry)
	for i, e := range x.Entries {
		if e.Outline == nil && (s.contains(e.Key) || s.needsLog(e.Key)) {
			unknown[e.Key] = &x.Entries[i]
		}
	}
	for i, wanted := range x.ByPack(func(k kv.Key) bool { return unknown[k] != nil }) {
		_, err := v.readWanted(ctx, x.Packs[i], wanted, func(r backup.Record) error {
			unknown[r.Key].Outline = backup.NewOutline(r.Key, r.Record)
			return nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// FindGaps returns the incomplete partitions of a backup that can hold selected records.
func (s Selection) FindGaps(m *backup.Manifest) backup.Gaps {
	gaps, factors := m.Gaps(), m.ParseFactors()
	for gap, partitions := range gaps {
		gaps[gap] = slices.DeleteFunc(partitions, func(p int) bool {
			hasGap := m.Parts[p].HasOwnN || m.HasGap(p, s.Bucket, factors)
			return !hasGap || !s.touches(m.Space(), backup.Span{First: p, Last: p})
		})
	}
	maps.DeleteFunc(gaps, func(_ backup.Gap, partitions []int) bool { return len(partitions) == 0 })
	return gaps
}

// Overlaps reports whether a key can be in both selections.
func (s Selection) Overlaps(o Selection) bool {
	return s.contains(kv.Key{Bucket: o.Bucket, Name: o.Prefix + o.Name}) || o.contains(kv.Key{Bucket: s.Bucket, Name: s.Prefix + s.Name})
}

// readGroupLogs reads the wanted log records, which are grouped by pack file. It returns, for each selected
// key with pending writes, the log record of its key group.
func (v *Repository) readGroupLogs(
	ctx context.Context, x backup.Index, wanted []map[kv.Key]backup.Entry, s Selection,
) (logs map[kv.Key]backup.Record, lost []Failure, err error) {
	logs = make(map[kv.Key]backup.Record)
	for i, p := range x.Packs {
		unread, err := v.readWanted(ctx, p, wanted[i], func(r backup.Record) error { s.noteLog(logs, r); return nil })
		if err != nil {
			return nil, nil, err
		}
		lost = append(lost, unread...)
	}
	return logs, lost, nil
}

// noteLog adds the log record r to logs, under each selected key for which r has a pending write.
func (s Selection) noteLog(logs map[kv.Key]backup.Record, r backup.Record) {
	for _, pending := range r.Record.Pending() {
		if key := pending.Of(r.Key).Own(); s.contains(key) {
			logs[key] = r
		}
	}
}
