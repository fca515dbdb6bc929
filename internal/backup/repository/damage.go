package repository

import (
	"context"
	"errors"
	"path"
	"slices"
	"strings"

	"github.com/starling-kv/starling/internal/backup"
)

// This file remembers which backups and segments were found damaged.
//
// A damage mark is an empty file in [manifestDir]. It is named after the manifest or
// segment, and does not match [storedName], so earlier releases ignore it.

const damageSuffix = ".damaged"

func formatMarkName(file string) string { return manifestDir + path.Base(file) + damageSuffix }

// damageMarks is the set of a repository's damage marks, by name.
type damageMarks map[string]bool

func (d damageMarks) hasFile(file string) bool { return d[formatMarkName(file)] }

// findMarks returns the damage marks in a listing of [manifestDir].
func findMarks(files []File) damageMarks {
	marks := make(damageMarks)
	for _, f := range files {
		if name, isMark := strings.CutSuffix(f.Name, damageSuffix); isMark && storedName.MatchString(strings.TrimPrefix(name, manifestDir)) {
			marks[f.Name] = true
		}
	}
	return marks
}

// fileError is a failure to read a pack, an index or a segment.
type fileError struct {
	error

	file string
}

func (e fileError) Unwrap() error { return e.error }

// findLostFiles returns the set of the files whose loss has caused the failures.
func findLostFiles(failures []Failure) map[string]bool {
	lost := make(map[string]bool)
	for _, f := range failures {
		if e, ok := errors.AsType[fileError](f.Err); ok && IsLost(e) {
			lost[e.file] = true
		}
	}
	return lost
}

// MarkDamaged records the losses among the failures of a read. It marks all backups that need a lost file or have an unreadable
// index, because incremental backups share their files.
func (v *Repository) MarkDamaged(ctx context.Context, failures []Failure) error {
	all, err := v.List(ctx)
	if err != nil {
		return err
	}
	return v.markDependents(ctx, all, findLostFiles(failures))
}

// markDependents marks the lost segments, and the backups that need a lost file. It also sets their [ListEntry.IsDamaged].
func (v *Repository) markDependents(ctx context.Context, all []ListEntry, lost map[string]bool) error {
	for file := range lost {
		if !strings.HasPrefix(file, segmentDir) {
			continue
		}
		if err := v.Put(ctx, formatMarkName(file), nil); err != nil {
			return err
		}
	}
	for i, b := range slices.Backward(all) {
		if b.Err != nil || b.IsDamaged {
			continue
		}
		isDamaged, err := v.needsLostFile(ctx, b.Manifest, lost)
		if err == nil && isDamaged {
			all[i].IsDamaged, err = true, v.Put(ctx, formatMarkName(b.File), nil)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// needsLostFile reports whether a backup needs a file that is true in lost. It adds the result for each index to that map.
func (v *Repository) needsLostFile(ctx context.Context, m *backup.Manifest, lost map[string]bool) (bool, error) {
	for _, s := range m.Spans {
		isLost, isKnown := lost[s.Index]
		if !isKnown {
			err := v.scanIndex(ctx, s, func(p backup.Pack) { isLost = isLost || lost[p.Name] }, func(backup.Entry) {})
			if err != nil && !IsLost(err) {
				return false, err
			}
			lost[s.Index] = isLost || err != nil
		}
		if lost[s.Index] {
			return true, nil
		}
	}
	return false, nil
}

// MarkIntact removes the damage marks of a backup or restore point that has passed [Repository.Verify].
func (v *Repository) MarkIntact(ctx context.Context, m *backup.Manifest) error {
	files, err := v.Backend.List(ctx, manifestDir)
	marks := findMarks(files)
	if err != nil || len(marks) == 0 {
		return err
	}
	h, err := v.LoadHistory(ctx)
	var intact []string
	if i := slices.IndexFunc(h.Backups, func(b ListEntry) bool { return b.ID == m.ID }); i >= 0 {
		intact = append(intact, h.Backups[i].File)
	} else if p, found := h.FindPoint(m.Ended); found && p.Ended.Equal(m.Ended) {
		for _, s := range p.segments {
			intact = append(intact, s.File)
		}
	}
	for _, file := range intact {
		if err == nil && marks.hasFile(file) {
			err = v.Remove(ctx, formatMarkName(file))
		}
	}
	return err
}

// listMarksOf returns the damage marks of the given files.
func (d damageMarks) listMarksOf(files []File) (marks []File) {
	for _, f := range files {
		if d.hasFile(f.Name) {
			marks = append(marks, File{Name: formatMarkName(f.Name)})
		}
	}
	return marks
}
