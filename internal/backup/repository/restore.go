package repository

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/kv"
)

// Target is a cluster to which a backup is restored. Its methods are safe for concurrent use.
type Target interface {
	Source

	// Restore sends records to their replicas, to be merged. If tombstones may have been garbage-collected
	// since the backup, a replica cannot tell a lost record from a deleted one. It then skips the record, so
	// that deleted data does not come back.
	Restore(ctx context.Context, records []backup.Record) (RestoreResult, error)
	// Undelete is like Restore, but also writes the records that were deleted since the backup.
	Undelete(ctx context.Context, batches []backup.KeyBatch) (RestoreResult, error)
}

// RestoreResult reports which records a restore wrote, skipped or failed to write.
type RestoreResult struct {
	Restored uint64 `json:"restored"`
	Present  uint64 `json:"there_already"`
	Expired  uint64 `json:"expired,omitempty"`
	// Changed lists the records that were skipped because newer data has replaced them.
	Changed []kv.Key `json:"-"`
	// Deleted lists the records that the cluster lacks, but that were skipped because they may have been
	// deleted since the backup.
	Deleted []kv.Key `json:"-"`
	// Unmerged lists the lost records that a [Target] cannot merge, because their bucket has a unique index. [Repository.Restore] writes
	// them again, and so returns none.
	Unmerged []kv.Key `json:"-"`
	// Older lists the keys that hold data of this backup although a newer backup was restored before.
	Older []kv.Key `json:"-"`
	// Failed lists the records that could not be restored, with the reason.
	Failed []Failure `json:"-"`
}

// Failure is a record that could not be restored or verified.
type Failure struct {
	Key kv.Key
	Err error
}

func (r *RestoreResult) add(o RestoreResult) {
	r.Restored += o.Restored
	r.Present += o.Present
	r.Expired += o.Expired
	r.Changed = append(r.Changed, o.Changed...)
	r.Deleted = append(r.Deleted, o.Deleted...)
	r.Unmerged = append(r.Unmerged, o.Unmerged...)
	r.Older = append(r.Older, o.Older...)
	r.Failed = append(r.Failed, o.Failed...)
}

// restoreConcurrency is the number of partition ranges that are restored concurrently. It is high because the
// replicas mostly wait for their disks.
const restoreConcurrency = 8

// RestoreOptions describes a restore.
type RestoreOptions struct {
	*backup.Manifest

	Target Target
	Into   backup.Space // number of partitions in the target cluster
	// Only limits the restore to a part of the backup.
	Only Selection
	// TargetBucket, if set, receives the selected keys in place of their own bucket. It requires Deleted. The
	// records that Target receives name this bucket in their Key, but not in their Raw bytes.
	TargetBucket string
	// Deleted also restores data that was deleted since the backup.
	Deleted bool
	// Newer lists the newer backups that the cluster has received. Unless Deleted is set, the restore only fills their gaps.
	Newer []NewerRestore
	// OnlyLost limits the restore to those gaps even if Deleted is set.
	OnlyLost bool
	// Now is the time against which the expiry of collections is checked.
	Now time.Time
	// Done reports progress with the number of partitions just finished. It may be called concurrently.
	Done func(partitions int)
}

// Restore sends a cluster those records of a backup that the cluster lacks. It continues past damaged files,
// and reports their records as failed.
func (v *Repository) Restore(ctx context.Context, m RestoreOptions) (RestoreResult, error) {
	// The keys move to other partitions. Merge the replicas of all partitions, so that the replica that
	// receives a key knows whether the target bucket has it.
	if m.TargetBucket != "" {
		if _, err := m.Target.Summarize(ctx, partitionRange(0, int(m.Into)-1)); err != nil {
			return RestoreResult{}, err
		}
	}
	parts := make([]RestoreResult, len(m.Spans))
	group, running := errgroup.WithContext(ctx)
	group.SetLimit(restoreConcurrency)
	for i, s := range m.Spans {
		group.Go(func() (err error) {
			if parts[i], err = v.restoreSpan(running, m, s); err == nil {
				m.Done(s.Last - s.First + 1)
			}
			return err
		})
	}
	err := group.Wait()
	var total RestoreResult
	for _, p := range parts {
		total.add(p)
	}
	total.Older = removeDuplicates(total.Older)
	return total, err
}

func (v *Repository) restoreSpan(ctx context.Context, m RestoreOptions, s backup.Span) (out RestoreResult, err error) {
	if !m.Only.touches(m.Space(), s) {
		return out, nil
	}
	x, err := v.loadIndex(ctx, s)
	if IsLost(err) {
		return RestoreResult{Failed: lostIndexFailures(m.Manifest, s, err)}, nil
	}
	if err != nil {
		return out, err
	}
	wanted, present, err := m.findMissing(ctx, s, x)
	if err != nil {
		return out, err
	}
	guarded := m
	if guarded.Target, err = v.guardTarget(ctx, m, s, x); err != nil {
		return out, err
	}
	// A part of a bucket is restored key by key, because pending writes must be applied without the log record.
	if m.Deleted || m.Only.splitsBucket() {
		out, err = v.undeletePacks(ctx, guarded, x, wanted)
	} else if out, err = v.mergePacks(ctx, guarded, x, wanted); err == nil {
		err = v.recountExpired(ctx, x, m.Now, &out)
	}
	if out.Present += present; err == nil && len(out.Unmerged) > 0 {
		err = v.rewriteUnmerged(ctx, m, x, &out)
	}
	return out, err
}

// mergePacks sends the wanted records as they are, and then the pending writes that their log records list.
func (v *Repository) mergePacks(
	ctx context.Context, m RestoreOptions, x backup.Index, wanted []map[kv.Key]backup.Entry,
) (RestoreResult, error) {
	u := newUndeleter(m)
	for i, p := range x.Packs {
		got, err := v.restorePack(ctx, m, p, wanted[i], u.logs)
		if u.out.add(got); err != nil {
			return u.out, err
		}
	}
	err := v.restoreUnappliedWrites(ctx, u, x)
	if len(u.logs) > 0 { // the cluster may have skipped both a record and the pending write that replaces it
		u.out.Changed, u.out.Deleted = removeDuplicates(u.out.Changed), removeDuplicates(u.out.Deleted)
	}
	return u.out, err
}

func removeDuplicates(keys []kv.Key) []kv.Key {
	slices.SortFunc(keys, kv.Key.Compare)
	return slices.Compact(keys)
}

// findMissing compares the backup of a partition range with the cluster. It returns the records that the
// cluster may lack, grouped by pack file, and the number of records that it certainly has.
func (m RestoreOptions) findMissing(ctx context.Context, s backup.Span, x backup.Index) (
	wanted []map[kv.Key]backup.Entry, present uint64, err error,
) {
	if m.TargetBucket != "" {
		return x.ByPack(m.Only.contains), 0, nil
	}
	// Get the cluster's Merkle trees for the same keys. The replicas are merged before each tree is computed,
	// so the tree also covers records that only some replicas have. Without the merge, such a record would
	// seem to be missing, and the restore could mistake it for a deleted one.
	from, to := m.Space().MapRange(s.First, s.Last, m.Into)
	summaries, err := m.Target.Summarize(ctx, partitionRange(from, to))
	if err != nil {
		return nil, 0, err
	}
	// A key whose records equal the backup's may still lack a pending write, so the trees cannot rule it out.
	if m.Only.splitsBucket() {
		return x.ByPack(m.Only.contains), 0, nil
	}
	if first, last := m.Into.MapRange(from, to, m.Space()); m.Hashes != backup.HashVersion || first < s.First || last > s.Last {
		// The cluster's Merkle trees cannot be compared with the backup's: they use another hash version, or
		// they also cover keys outside the span s. Without summaries, every record counts as possibly
		// missing.
		summaries = nil
	}
	wanted, present = m.compareTrees(x, summaries, from, to)
	return wanted, present, nil
}

// compareTrees returns the selected records in the Merkle leaves that differ between the backup and the
// cluster's partitions [from, to], and the number of selected records in the other leaves.
func (m RestoreOptions) compareTrees(
	x backup.Index, summaries []backup.Summary, from, to int,
) (wanted []map[kv.Key]backup.Entry, present uint64) {
	wanted = make([]map[kv.Key]backup.Entry, len(x.Packs))
	entries := x.ByPartition(m.Into, from, to)
	for p := from; p <= to; p++ {
		differ := differingLeaves(entries[p], summaries, p)
		for _, e := range entries[p] {
			if !m.Only.contains(e.Key) {
				continue
			}
			if !differ[e.Key.Leaf()] {
				present++
				continue
			}
			if wanted[e.Pack] == nil {
				wanted[e.Pack] = make(map[kv.Key]backup.Entry)
			}
			wanted[e.Pack][e.Key] = e
		}
	}
	return wanted, present
}

// differingLeaves returns the Merkle leaves of a partition in which the cluster differs from the backup's
// index entries. If the cluster sent no tree for the partition, it returns all leaves.
func differingLeaves(entries []backup.Entry, summaries []backup.Summary, partition int) (out [256]bool) {
	for _, l := range summaries {
		if l.Partition == partition {
			tree := backup.TreeOf(entries)
			for _, leaf := range tree.Diff(&l.Tree) {
				out[leaf] = true
			}
			return out
		}
	}
	for i := range out {
		out[i] = true
	}
	return out
}

// IsLost reports whether err means that part of a backup is missing or damaged.
func IsLost(err error) bool { return errors.Is(err, backup.ErrDamaged) || errors.Is(err, ErrNoFile) }

// restorePack restores the selected records from one pack file of the backup. It adds those that list pending
// writes to logs.
func (v *Repository) restorePack(
	ctx context.Context, m RestoreOptions, p backup.Pack, wanted map[kv.Key]backup.Entry, logs map[kv.Key]backup.Record,
) (out RestoreResult, err error) {
	var batch []backup.Record
	size := 0
	send := func() error {
		if len(batch) == 0 {
			return nil
		}
		got, err := m.Target.Restore(ctx, batch)
		out.add(got)
		batch, size = batch[:0], 0
		return err
	}
	lost, err := v.readWanted(ctx, p, wanted, func(r backup.Record) error {
		m.Only.noteLog(logs, r)
		batch = append(batch, r)
		if size += len(r.Raw); size < backup.BatchBytes && len(batch) < backup.BatchRecords {
			return nil
		}
		return send()
	})
	if err == nil {
		err = send()
	}
	out.Failed = append(out.Failed, lost...)
	return out, err
}

// readWanted reads the pack file p, and calls fn for each record that the caller wants. It deletes the keys
// of those records from the "wanted" map. fn may keep the records. If the pack is damaged, readWanted reads
// as much as it can, and returns the remaining wanted records as failures.
func (v *Repository) readWanted(
	ctx context.Context, p backup.Pack, wanted map[kv.Key]backup.Entry, fn func(backup.Record) error,
) (lost []Failure, err error) {
	if len(wanted) == 0 {
		return nil, nil
	}
	damage := v.readPack(ctx, p.Name, func(r backup.Record) error {
		if e, ok := wanted[r.Key]; !ok || e.Digest != r.Digest {
			return nil
		}
		delete(wanted, r.Key)
		r.Raw = slices.Clone(r.Raw)
		return fn(r)
	})
	if damage != nil && !IsLost(damage) {
		return nil, damage
	}
	return lostRecordFailures(p, wanted, damage), nil
}

// recountExpired moves collection items from out.Deleted to the count out.Expired if their key has expired.
// The cluster reports such items as deleted, because it does not see the key's expiry, which is in another
// record of the backup.
func (v *Repository) recountExpired(ctx context.Context, x backup.Index, now time.Time, out *RestoreResult) error {
	collections, expired := make(map[kv.Key]bool), make(map[kv.Key]bool)
	for _, key := range out.Deleted {
		if key.Kind != 0 {
			collections[key.Own()] = true
		}
	}
	if len(collections) == 0 {
		return nil
	}
	for i, own := range x.ByPack(func(k kv.Key) bool { return collections[k] }) {
		records, err := v.extractRecords(ctx, x.Packs[i], own)
		if err != nil && !IsLost(err) {
			return err
		}
		for _, r := range records {
			end := r.Record.End()
			expired[r.Key] = end != 0 && end <= now.UnixMilli() && r.Record.View(false, now).Expiry() == 0
		}
	}
	before := len(out.Deleted)
	out.Deleted = slices.DeleteFunc(out.Deleted, func(k kv.Key) bool { return k.Kind != 0 && expired[k.Own()] })
	out.Expired += uint64(before - len(out.Deleted))
	return nil
}

// readPack calls fn with each record of a pack. It reads a damaged pack as far as possible, and then returns
// an error that wraps [backup.ErrDamaged].
func (v *Repository) readPack(ctx context.Context, name string, fn func(backup.Record) error) error {
	data, damage := v.loadFile(ctx, name)
	if damage != nil && (!errors.Is(damage, backup.ErrDamaged) || v.Key != nil) {
		return damage
	}
	in, err := decompress(data)
	if err != nil {
		return errors.Join(damage, err)
	}
	defer in.Close() //nolint:errcheck // only read from
	records := backup.NewReader(in)
	for {
		r, err := records.Next()
		switch {
		case errors.Is(err, io.EOF):
			return damage
		case err != nil && damage != nil:
			return damage
		case err != nil:
			return fmt.Errorf("%w: %s: %w", backup.ErrDamaged, name, err)
		}
		if err := fn(r); err != nil {
			return err
		}
	}
}

// errFound is returned by a callback of readPack to stop reading early.
var errFound = errors.New("found")

// Find returns the records of a key in a backup: first the key's own record, then its collection items. The
// records include committed writes that the backup holds only in a replicated log record. The result is empty if
// the backup does not contain the key.
func (v *Repository) Find(ctx context.Context, m *backup.Manifest, key kv.Key) ([]backup.Record, error) {
	p := m.Space().Partition(key)
	at := slices.IndexFunc(m.Spans, func(s backup.Span) bool { return s.First <= p && p <= s.Last })
	x, err := v.loadIndex(ctx, m.Spans[at])
	if err != nil {
		return nil, err
	}
	var out []backup.Record
	for i, wanted := range x.ByPack(func(k kv.Key) bool { return k.Own() == key || k == key.Log() }) {
		some, err := v.extractRecords(ctx, x.Packs[i], wanted)
		if err != nil {
			return out, fmt.Errorf("%v: %w", key, err)
		}
		out = append(out, some...)
	}
	if i := slices.IndexFunc(out, func(r backup.Record) bool { return r.Key == key.Log() }); i >= 0 {
		log := out[i]
		out = slices.DeleteFunc(out, func(r backup.Record) bool { return r.Key.Own() != key })
		if out, err = backup.ApplyPending(log, key, out); err != nil {
			return nil, fmt.Errorf("%v: %w", key, err)
		}
	}
	slices.SortFunc(out, func(a, b backup.Record) int { return a.Key.Compare(b.Key) })
	return out, nil
}

// extractRecords returns the records of a pack file that are listed in the map wanted, and removes them from
// that map.
func (v *Repository) extractRecords(ctx context.Context, p backup.Pack, wanted map[kv.Key]backup.Entry) (out []backup.Record, err error) {
	if len(wanted) == 0 {
		return nil, nil
	}
	err = v.readPack(ctx, p.Name, func(r backup.Record) error {
		if e, ok := wanted[r.Key]; !ok || e.Digest != r.Digest {
			return nil
		}
		delete(wanted, r.Key)
		r.Raw = slices.Clone(r.Raw)
		out = append(out, r)
		if len(wanted) == 0 {
			return errFound
		}
		return nil
	})
	if errors.Is(err, errFound) {
		err = nil
	}
	return out, err
}

// Verify reads all files of a backup, and returns the records that are lost. If an index is lost, the keys of
// its records are unknown, and a Failure with an empty key stands for several records.
func (v *Repository) Verify(ctx context.Context, m *backup.Manifest, done func(partitions int)) ([]Failure, error) {
	parts := make([][]Failure, len(m.Spans))
	group, running := errgroup.WithContext(ctx)
	group.SetLimit(spanConcurrency)
	for i, s := range m.Spans {
		group.Go(func() (err error) {
			if parts[i], err = v.verifySpan(running, m, s); err == nil {
				done(s.Last - s.First + 1)
			}
			return err
		})
	}
	err := group.Wait()
	return slices.Concat(parts...), err
}

func (v *Repository) verifySpan(ctx context.Context, m *backup.Manifest, s backup.Span) ([]Failure, error) {
	x, err := v.loadIndex(ctx, s)
	if IsLost(err) {
		return lostIndexFailures(m, s, err), nil
	}
	if err != nil {
		return nil, err
	}
	var failed []Failure
	entries := x.ByPartition(m.Space(), s.First, s.Last)
	for p := s.First; p <= s.Last; p++ {
		if tree := backup.TreeOf(entries[p]); tree.Root() != m.Parts[p].Root {
			mismatch := fmt.Errorf("%w: the index of partition %d does not match the manifest", backup.ErrDamaged, p)
			failed = append(failed, Failure{Err: fileError{mismatch, s.Index}})
		}
	}
	for i, wanted := range x.ByPack(func(kv.Key) bool { return true }) {
		p := x.Packs[i]
		err := v.readPack(ctx, p.Name, func(r backup.Record) error {
			if e, ok := wanted[r.Key]; ok && e.Digest == r.Digest {
				delete(wanted, r.Key)
			}
			return nil
		})
		if err != nil && !IsLost(err) {
			return nil, err
		}
		failed = append(failed, lostRecordFailures(p, wanted, err)...)
	}
	return failed, nil
}

// lostIndexFailures reports the loss of the index file of s. It returns one failure for each non-empty
// partition in s.
func lostIndexFailures(m *backup.Manifest, s backup.Span, cause error) (out []Failure) {
	for p := s.First; p <= s.Last; p++ {
		if n := m.Parts[p].Records; n > 0 {
			out = append(out, Failure{Err: fileError{fmt.Errorf("%d records of partition %d: %w", n, p, cause), s.Index}})
		}
	}
	return out
}

// lostRecordFailures reports records that could not be read from the pack file p. It returns one Failure for
// each key of the given map, sorted by key.
func lostRecordFailures(p backup.Pack, wanted map[kv.Key]backup.Entry, damage error) []Failure {
	if damage == nil && len(wanted) > 0 {
		damage = fmt.Errorf("%w: %s lacks records that its index lists", backup.ErrDamaged, p.Name)
	}
	out, damage := make([]Failure, 0, len(wanted)), error(fileError{damage, p.Name})
	for key := range wanted {
		out = append(out, Failure{key, damage})
	}
	slices.SortFunc(out, func(a, b Failure) int { return a.Key.Compare(b.Key) })
	return out
}
