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

// Prune removes all backups except the most recent ones, whose number is keep. It also removes the files that
// only the removed backups needed. It never removes the newest complete backup.
func (v *Repository) Prune(ctx context.Context, keep int, now time.Time) (out PruneResult, err error) {
	all, err := v.List(ctx)
	if err != nil {
		return out, err
	}
	remove := max(0, len(all)-keep)
	out.Spared = spareComplete(all, remove)
	remove -= len(out.Spared)
	needed, old := make(map[string]bool), make(map[string]bool)
	for _, s := range all[:remove] {
		// If a backup that is being removed is unreadable, its record files cannot be identified and stay for
		// now. A later prune removes them as unreferenced files.
		if err := v.markFiles(ctx, s.Manifest, old); errors.Is(err, errUnavailable) {
			return out, err
		}
	}
	if err := v.markNeeded(ctx, all[remove:], needed); err != nil {
		return out, err
	}
	for _, s := range all[:remove] { // remove manifests first, so that no listed backup ever lacks a file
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

// spareComplete finds the backups in all[:remove] that must stay, moves them to the end of that range, and returns their IDs.
// These are the newest complete backup, and the newest one that also read every replica. Only the latter is sure to have
// the writes that were made with n=1 or w=1.
func spareComplete(all []ListEntry, remove int) (ids []string) {
	complete := FindLast(all, (*backup.Manifest).IsComplete)
	allRead := FindLast(all, func(m *backup.Manifest) bool { return m.IsComplete() && len(m.Unreachable) == 0 })
	var removed, spared []ListEntry
	for i, s := range all[:remove] {
		if i == complete || i == allRead {
			spared, ids = append(spared, s), append(ids, s.ID)
		} else {
			removed = append(removed, s)
		}
	}
	copy(all, slices.Concat(removed, spared))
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
	switch {
	case err == nil && len(kept) > 0 && !interrupted.Time.After(kept[len(kept)-1].Time):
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
		x, err := v.loadIndex(ctx, s)
		if err != nil {
			return err
		}
		needed[s.Index] = true
		for _, p := range x.Packs {
			needed[p.Name] = true
		}
	}
	return nil
}
