package repository

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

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

// storedGeneration is the state of [generationFile] or of [substituteGeneration].
type storedGeneration struct {
	number uint64    // 0 if the file is missing or damaged; the next backup then replaces it
	denial error     // not nil if the credentials may not read the file
	stored time.Time // when a file that may not be read was stored; zero if no listing shows it
}

func (v *Repository) readGeneration(ctx context.Context, name string) (g storedGeneration, err error) {
	text, err := v.Get(ctx, name)
	switch {
	case errors.Is(err, ErrDenied):
		g.denial = err
		g.stored, err = v.findStoreTime(ctx, name)
	case errors.Is(err, ErrNoFile):
		err = nil
	case err == nil:
		if number, invalid := strconv.ParseUint(strings.TrimSpace(string(text)), 10, 32); invalid == nil {
			g.number = number
		}
	}
	return g, err
}

// findStoreTime returns when a file was stored, or the zero time if it is missing.
func (v *Repository) findStoreTime(ctx context.Context, name string) (time.Time, error) {
	files, err := v.Backend.List(ctx, name)
	if err != nil || len(files) == 0 || files[0].Name != name {
		return time.Time{}, err
	}
	return files[0].Time, nil
}

// loadGenerations reads both files. The repository's generation is the higher of their numbers.
func (v *Repository) loadGenerations(ctx context.Context) (usual, substitute storedGeneration, err error) {
	if usual, err = v.readGeneration(ctx, generationFile); err == nil || errors.Is(err, ErrDenied) {
		substitute, err = v.readGeneration(ctx, substituteGeneration)
	}
	if err == nil && !substitute.stored.IsZero() { // otherwise the file is missing, which some policies report as a denial
		err = substitute.denial
	}
	if err == nil && !usual.stored.IsZero() {
		substitute.number, err = v.followUnreadable(ctx, usual.stored, substitute.number)
	}
	if err != nil {
		err = fmt.Errorf("read the repository's generation: %w", err)
	}
	return usual, substitute, err
}

// followUnreadable raises the substitute above all backups if [generationFile], which this writer may not read, was stored after it.
// It returns the substitute's number. Otherwise a report of damage would be lost:
//
//  1. An operator verifies a backup with wider credentials, finds damage, and raises generationFile.
//  2. The scheduled job reads only the substitute, and builds on the damaged backup.
func (v *Repository) followUnreadable(ctx context.Context, raised time.Time, number uint64) (uint64, error) {
	followed, err := v.findStoreTime(ctx, substituteGeneration)
	if err != nil || !raised.After(followed) {
		return number, err
	}
	all, err := v.List(ctx)
	if err != nil {
		return 0, err
	}
	for _, b := range all {
		if b.Err == nil {
			number = max(number, b.Generation)
		}
	}
	return number + 1, v.Put(ctx, substituteGeneration, fmt.Appendln(nil, number+1))
}

func (v *Repository) loadGeneration(ctx context.Context) (uint64, error) {
	usual, substitute, err := v.loadGenerations(ctx)
	return max(usual.number, substitute.number), err
}

// raiseGeneration raises [generationFile] if it can, because release 0.7 reads only that file. It raises the substitute if
// it cannot, or if another writer uses the substitute.
func (v *Repository) raiseGeneration(ctx context.Context, to uint64) error {
	usual, substitute, err := v.loadGenerations(ctx)
	to = max(to, substitute.number)
	if err != nil || usual.number >= to {
		return err
	}
	text := fmt.Appendln(nil, to)
	if err = usual.denial; err == nil {
		err = v.Put(ctx, generationFile, text)
	}
	// After a write of the usual file, the substitute is written even if its number stays: see followUnreadable.
	switch isDenied := errors.Is(err, ErrDenied); {
	case (err == nil && substitute.number > 0) || (isDenied && substitute.number < to):
		return v.Put(ctx, substituteGeneration, text)
	case isDenied:
		return nil
	}
	return err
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
