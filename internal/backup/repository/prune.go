package repository

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/backup"
)

// PruneResult reports what Prune removed.
type PruneResult struct {
	Backups []string `json:"backups"`
	Files   int      `json:"files"`
	Bytes   uint64   `json:"bytes"`
	// Spared lists the backups that were kept only because all later ones may lack data.
	Spared []string `json:"spared,omitempty"`
}

// orphanAge is the age at which a file that no backup refers to is removed. A younger file may belong to a
// backup in progress.
const orphanAge = 24 * time.Hour

// Prune removes the backups and restore points that r does not retain, and the files that only they needed. It never removes
// the newest complete backup, the latest restore point, or the backup on which a running follower builds.
func (v *Repository) Prune(ctx context.Context, r Retention, now time.Time) (PruneResult, error) {
	packs, err := v.listFiles(ctx, changeDir) // before the backups, for the reason that LoadHistory gives
	if err != nil {
		return PruneResult{}, err
	}
	h, err := v.LoadHistory(ctx)
	if err != nil {
		return PruneResult{}, err
	}
	kept := h.selectKept(r, now)
	retained := slices.DeleteFunc(slices.Clone(h.Backups), func(b ListEntry) bool { return !kept[b.File] })
	out, err := v.pruneBackups(ctx, h.Backups, kept, now)
	if err == nil {
		err = v.removeFiles(ctx, h.selectExpired(retained, packs, r, now), &out)
	}
	return out, err
}

// pruneBackups removes the backups whose manifest files are not in the set keep.
func (v *Repository) pruneBackups(ctx context.Context, all []ListEntry, keep map[string]bool, now time.Time) (out PruneResult, err error) {
	out.Spared = spareComplete(all, keep)
	removed := slices.DeleteFunc(slices.Clone(all), func(b ListEntry) bool { return keep[b.File] })
	kept := slices.DeleteFunc(slices.Clone(all), func(b ListEntry) bool { return !keep[b.File] })
	needed, old := make(map[string]bool), make(map[string]bool)
	for _, s := range removed {
		// If a backup that is being removed is unreadable, its record files cannot be identified and stay for
		// now. A later prune removes them as unreferenced files.
		if err := v.markFiles(ctx, s.Manifest, old); errors.Is(err, errUnavailable) {
			return out, err
		}
	}
	if err := v.markNeeded(ctx, kept, needed); err != nil {
		return out, err
	}
	for _, s := range removed { // remove manifests first, so that no listed backup ever lacks a file
		if err := v.Remove(ctx, s.File); err != nil {
			return out, err
		}
		out.Backups = append(out.Backups, s.ID)
	}
	files, err := v.listFiles(ctx, indexDir)
	if err != nil {
		return out, err
	}
	more, err := v.listFiles(ctx, packDir)
	if err != nil {
		return out, err
	}
	for _, f := range append(files, more...) {
		if needed[f.Name] || !old[f.Name] && now.Sub(f.Time) < orphanAge {
			continue
		}
		if err := v.Remove(ctx, f.Name); err != nil {
			return out, err
		}
		out.Files, out.Bytes = out.Files+1, out.Bytes+uint64(f.Size)
	}
	return out, nil
}

// spareComplete adds the further backups that must stay to keep, and returns their IDs.
// These are the newest complete backup, and the newest one that also read every replica. Only the latter is sure to have
// the writes that were made with n=1 or w=1.
func spareComplete(all []ListEntry, keep map[string]bool) (ids []string) {
	complete := FindLast(all, (*backup.Manifest).IsComplete)
	allRead := FindLast(all, func(m *backup.Manifest) bool { return m.IsComplete() && len(m.Unreachable) == 0 })
	for i, s := range all {
		if !keep[s.File] && (i == complete || i == allRead) {
			keep[s.File], ids = true, append(ids, s.ID)
		}
	}
	return ids
}

// markNeeded adds the files that must survive pruning to the set needed: those of the kept backups, and those
// of an interrupted backup.
func (v *Repository) markNeeded(ctx context.Context, kept []ListEntry, needed map[string]bool) error {
	for _, s := range kept {
		if err := errors.Join(s.Err, v.markFiles(ctx, s.Manifest, needed)); err != nil {
			return fmt.Errorf("cannot determine the files of backup %s, which must be kept: %w", s.ID, err)
		}
	}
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
