package repository

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"

	"github.com/starling-kv/starling/internal/backup"
)

// This file keeps new backups from building on lost files.
//
// A backup shares files with the one on which it builds, and inherits its generation. A full backup, or the discovery of damage,
// raises the repository's generation. Nothing new is built on an earlier generation. Otherwise a repair would not last:
//
//  1. A pack is damaged, and the operator takes a full backup.
//  2. The follower folds its chain, which still needs the pack. The fold is now the latest backup.
//  3. The next scheduled backup builds on the fold, and so does every later one.

// generationFile holds the repository's generation as a decimal number. Without the file, the generation is 0.
const generationFile = "generation"

// errRetired means that a chain belongs to another generation than its repository.
var errRetired = errors.New("a full backup was taken, damage was found, or the repository was emptied")

// formerGenerationFile is where release 0.8 stored the generation if its credentials did not cover [generationFile].
const formerGenerationFile = manifestDir + generationFile

// loadGeneration returns the repository's generation.
func (v *Repository) loadGeneration(ctx context.Context) (generation uint64, err error) {
	for _, name := range []string{generationFile, formerGenerationFile} {
		number, err := v.readGeneration(ctx, name)
		if err != nil {
			return 0, fmt.Errorf("read the repository's generation: %w", err)
		}
		generation = max(generation, number)
	}
	return generation, nil
}

// readGeneration returns 0 if the file is missing or damaged. The next backup then replaces it.
func (v *Repository) readGeneration(ctx context.Context, name string) (uint64, error) {
	text, err := v.Get(ctx, name)
	if errors.Is(err, ErrDenied) { // under some policies, a store reports a missing file as a denial
		if files, listErr := v.Backend.List(ctx, name); listErr == nil && len(files) == 0 {
			return 0, nil
		}
	}
	if err != nil && !errors.Is(err, ErrNoFile) {
		return 0, err
	}
	if number, invalid := strconv.ParseUint(strings.TrimSpace(string(text)), 10, 32); invalid == nil {
		return number, nil
	}
	return 0, nil
}

// raiseGeneration stores a generation, unless the repository has that one or a higher one.
func (v *Repository) raiseGeneration(ctx context.Context, to uint64) error {
	if stored, err := v.loadGeneration(ctx); err != nil || stored >= to {
		return err
	}
	return v.Put(ctx, generationFile, fmt.Appendln(nil, to))
}

// NoteDamage records that a backup, or a restore point that builds on it, is damaged. If new backups could share its files, the
// next one is a full backup, and followers start over.
func (v *Repository) NoteDamage(ctx context.Context, m *backup.Manifest) error {
	return v.raiseGeneration(ctx, m.Generation+1)
}

// packListing holds the sizes of a repository's packs by name. If it is nil, all packs count as present.
type packListing map[string]int64

func (v *Repository) listPacks(ctx context.Context) (packListing, error) {
	files, err := v.listFiles(ctx, packDir)
	packs := make(packListing, len(files))
	for _, f := range files {
		packs[f.Name] = f.Size
	}
	return packs, err
}

// lacksPack reports whether a pack is missing or has the wrong size.
func (l packListing) lacksPack(p backup.Pack) bool {
	size, found := l[p.Name]
	return l != nil && (!found || uint64(size) != p.Bytes)
}

// hasSpanFiles reports whether a span's index is readable, and all its packs are listed.
func (v *Repository) hasSpanFiles(ctx context.Context, s backup.Span, packs packListing) (bool, error) {
	if packs == nil {
		return true, nil
	}
	isIntact := true
	err := v.scanIndex(ctx, s, func(p backup.Pack) { isIntact = isIntact && !packs.lacksPack(p) }, func(backup.Entry) {})
	if IsLost(err) {
		return false, nil
	}
	return isIntact, err
}
