package repository

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/internal/backup"
)

// PruneResult reports what Prune removed.
type PruneResult struct {
	Backups []string `json:"backups"`
	Files   int      `json:"files"`
	Bytes   uint64   `json:"bytes"`
	// Spared lists the backups that were kept only because all later ones are damaged or may lack data.
	Spared []string `json:"spared,omitempty"`
	// Versioned means that the store keeps the removed files as noncurrent versions, so that no space was freed.
	Versioned bool `json:"versioned,omitempty"`
	DryRun    bool `json:"dry_run,omitempty"`
}

// orphanAge is the age at which a file that no backup refers to is removed. A younger file may belong to a
// backup in progress.
const orphanAge = 24 * time.Hour

// Prune removes the backups and restore points that r does not retain, and the files that only they needed. It never removes
// the newest complete backup without known damage, the latest restore point, or the backup on which a running follower builds.
// If all complete backups are damaged, it removes nothing.
//
// If a retained backup is damaged, the packs that it needs are unknown. Prune then keeps all indexes and packs, removes the rest, and
// returns its result together with an error that wraps [ErrPartlyPruned].
func (v *Repository) Prune(ctx context.Context, r Retention, now time.Time) (out PruneResult, err error) {
	changes, err := v.listFiles(ctx, changeDir) // before the backups, for the reason that LoadHistory gives
	if err != nil {
		return out, err
	}
	h, err := v.LoadHistory(ctx)
	if err != nil {
		return out, err
	}
	keep := h.selectKept(r, now)
	isRemoved := func(b ListEntry) bool { return !keep[b.File] }
	retained := slices.DeleteFunc(slices.Clone(h.Backups), isRemoved)
	needed, old := make(map[string]bool), make(map[string]bool)
	if out.Spared, err = v.spareIntact(ctx, h.Backups, keep); err != nil {
		return out, err
	}
	kept := slices.DeleteFunc(slices.Clone(h.Backups), isRemoved)
	damaged, err := v.markKept(ctx, kept, needed)
	if err != nil {
		return out, err
	}
	if err := v.markInterrupted(ctx, kept, needed); err != nil {
		return out, err
	}
	removed := slices.DeleteFunc(slices.Clone(h.Backups), func(b ListEntry) bool { return keep[b.File] })
	if out.Backups, err = v.removeManifests(ctx, removed, old); err != nil { // first, so that no listed backup ever lacks a file
		return out, err
	}
	var files []File
	if len(damaged) == 0 {
		if files, err = v.listUnneeded(ctx, needed, old, now); err != nil {
			return out, err
		}
	}
	if !slices.ContainsFunc(retained, func(b ListEntry) bool { return b.Err != nil }) { // an unreadable one may be the base of any chain
		files = append(files, h.selectExpired(retained, changes, r, now)...)
	}
	err = v.removeFiles(ctx, append(files, h.marks.listMarksOf(files)...), &out)
	if store, ok := v.Backend.(*Bucket); ok {
		out.Versioned = store.isVersioned.Load()
	}
	return out, cmp.Or(err, v.explainDamage(damaged))
}

// ErrPartlyPruned means that [Repository.Prune] has removed the expired backups, but not their data.
var ErrPartlyPruned = errors.New("the data of removed backups stays")

func (v *Repository) explainDamage(damaged []ListEntry) error {
	if len(damaged) == 0 {
		return nil
	}
	names := make([]string, len(damaged))
	for i, b := range damaged {
		names[i] = b.File
	}
	return fmt.Errorf("%w, because backup %s may need it: %w: run starling backup create --full, and then wait until the damaged "+
		"backups expire, or delete these files from %v: %s", ErrPartlyPruned, damaged[0].ID, damaged[0].Err, v, strings.Join(names, " "))
}

// markKept adds the files of the kept backups to the set needed. It returns the backups whose files are not all known.
func (v *Repository) markKept(ctx context.Context, kept []ListEntry, needed map[string]bool) (damaged []ListEntry, err error) {
	for _, b := range kept {
		switch b.Err = errors.Join(b.Err, v.markFiles(ctx, b.Manifest, needed)); {
		case IsLost(b.Err):
			damaged = append(damaged, b)
		case b.Err != nil:
			return nil, fmt.Errorf("cannot determine the files of backup %s, which must be kept: %w", b.ID, b.Err)
		}
	}
	return damaged, nil
}

// removeManifests removes backups from the list, adds their other files to the set old, and returns their IDs.
func (v *Repository) removeManifests(ctx context.Context, removed []ListEntry, old map[string]bool) (ids []string, err error) {
	for _, s := range removed {
		// If a backup that is being removed is unreadable, its record files cannot be identified and stay for
		// now. A later prune removes them as unreferenced files.
		if err := v.markFiles(ctx, s.Manifest, old); errors.Is(err, errUnavailable) {
			return nil, err
		}
	}
	for _, s := range removed {
		if err := v.Remove(ctx, s.File); err != nil {
			return ids, err
		}
		if ids = append(ids, s.ID); s.IsDamaged {
			_ = v.Remove(ctx, formatMarkName(s.File)) // a mark without its backup has no effect
		}
	}
	return ids, nil
}

// listUnneeded returns the indexes and packs that only removed backups refer to, the orphans, and the leftover claims.
func (v *Repository) listUnneeded(ctx context.Context, needed, old map[string]bool, now time.Time) ([]File, error) {
	var all []File
	for _, dir := range []string{claimDir, indexDir, packDir} {
		files, err := v.listFiles(ctx, dir)
		if err != nil {
			return nil, err
		}
		all = append(all, files...)
	}
	return slices.DeleteFunc(all, func(f File) bool {
		return needed[f.Name] || (!old[f.Name] && now.Sub(f.Time) < orphanAge)
	}), nil
}

var errAllDamaged = errors.New("nothing was removed, because every complete backup is damaged: " +
	"run starling backup create --full, and then prune again")

// spareIntact adds the further backups that must stay to keep, and returns their IDs.
// These are the newest complete backup without known damage, and the newest such backup that also read every replica. Only the
// latter is sure to have the writes that were made with n=1 or w=1.
func (v *Repository) spareIntact(ctx context.Context, all []ListEntry, keep map[string]bool) (ids []string, _ error) {
	complete, err := v.findIntact(ctx, all, nil)
	if err != nil {
		return nil, err
	}
	if complete < 0 && slices.ContainsFunc(all, func(b ListEntry) bool { return b.IsDamaged || IsLost(b.Err) }) {
		return nil, errAllDamaged
	}
	allRead := complete
	if complete >= 0 && len(all[complete].Unreachable) > 0 {
		if allRead, err = v.findIntact(ctx, all, func(m *backup.Manifest) bool { return len(m.Unreachable) == 0 }); err != nil {
			return nil, err
		}
	}
	for i, s := range all {
		if !keep[s.File] && (i == complete || i == allRead) {
			keep[s.File], ids = true, append(ids, s.ID)
		}
	}
	return ids, nil
}

// findIntact is like [FindLastIntact], but verifies a backup that is in doubt, and marks the damage that it finds.
func (v *Repository) findIntact(ctx context.Context, all []ListEntry, match func(*backup.Manifest) bool) (int, error) {
	for {
		i := FindLastIntact(all, match)
		if i < 0 {
			return i, nil
		}
		if isInDoubt, err := v.isInDoubt(ctx, all[i].Manifest); err != nil || !isInDoubt {
			return i, err
		}
		lost, err := v.Verify(ctx, all[i].Manifest, func(int) {})
		if err != nil || len(lost) == 0 {
			return i, err
		}
		if err := v.markDependents(ctx, all, findLostFiles(lost)); err != nil && !errors.Is(err, ErrDenied) {
			return i, err
		}
		all[i].IsDamaged = true
	}
}

// isInDoubt reports whether a backup lacks a file, or is of an earlier generation. In the second case, damage may have been found
// without leaving a mark on this backup: by release 0.8, by a follower, or before the backup was finished.
func (v *Repository) isInDoubt(ctx context.Context, m *backup.Manifest) (bool, error) {
	generation, err := v.loadGeneration(ctx)
	if err != nil || m.Generation < generation {
		return true, err
	}
	packs, err := v.listPacks(ctx)
	isIntact := true
	for i := 0; i < len(m.Spans) && isIntact && err == nil; i++ {
		isIntact, err = v.hasSpanFiles(ctx, m.Spans[i], packs)
	}
	return !isIntact, err
}

// markInterrupted adds the files of an interrupted backup to the set needed.
func (v *Repository) markInterrupted(ctx context.Context, kept []ListEntry, needed map[string]bool) error {
	interrupted, err := v.loadCheckpoint(ctx)
	// Folds and undo points can be stored while an older backup is still running, so they do not prove that it has ended.
	last := FindLast(kept, func(m *backup.Manifest) bool { return m.Chain == nil })
	switch {
	case err == nil && last >= 0 && !interrupted.Time.After(kept[last].Time):
		return v.Remove(ctx, v.checkpointName()) // the checkpoint is left over from a finished backup that could not delete it
	case err == nil:
		err = v.markFiles(ctx, interrupted, needed)
	}
	if err != nil && !errors.Is(err, ErrNoFile) {
		return fmt.Errorf("cannot determine the files of an interrupted backup: create a backup, then prune again: %w", err)
	}
	return nil
}

// markFiles adds the names of a backup's index and record files to the set needed.
func (v *Repository) markFiles(ctx context.Context, m *backup.Manifest, needed map[string]bool) error {
	if m == nil {
		return nil
	}
	for _, s := range m.Spans {
		if s.Index == "" || needed[s.Index] {
			continue
		}
		if err := v.scanIndex(ctx, s, func(p backup.Pack) { needed[p.Name] = true }, func(backup.Entry) {}); err != nil {
			return err
		}
		needed[s.Index] = true
	}
	return nil
}
