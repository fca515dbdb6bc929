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

func (v *Repository) loadGeneration(ctx context.Context) (uint64, error) {
	text, err := v.Get(ctx, generationFile)
	if err != nil && !errors.Is(err, ErrNoFile) {
		return 0, fmt.Errorf("read the repository's generation: %w", err)
	}
	generation, err := strconv.ParseUint(strings.TrimSpace(string(text)), 10, 32)
	if err != nil {
		return 0, nil //nolint:nilerr // the next backup replaces a missing or damaged file
	}
	return generation, nil
}

func (v *Repository) raiseGeneration(ctx context.Context, to uint64) error {
	current, err := v.loadGeneration(ctx)
	if err != nil || current >= to {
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

// isSpanIntact reports whether a span's index is readable, and all its packs are listed.
func (b *creation) isSpanIntact(ctx context.Context, s backup.Span) (bool, error) {
	if b.packs == nil {
		return true, nil
	}
	isIntact := true
	err := b.scanIndex(ctx, s, func(p backup.Pack) { isIntact = isIntact && !b.packs.lacksPack(p) }, func(backup.Entry) {})
	if IsLost(err) {
		return false, nil
	}
	return isIntact, err
}
