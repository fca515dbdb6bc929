package repository

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/klauspost/compress/zstd"

	"github.com/starling-kv/starling/internal/backup"
)

// The directories of a repository, the checkpoint file of an interrupted backup, and the suffix of compressed
// files.
const (
	packDir          = "packs/"
	indexDir         = "index/"
	manifestDir      = "backups/"
	claimDir         = "claims/" // see [creation.storeManifest]
	unfinished       = "unfinished"
	compressedSuffix = ".zst"
)

// Repository holds the backups of one cluster.
type Repository struct {
	Backend

	// Key, if not nil, encrypts and decrypts the files.
	Key *Key
}

// ErrNoBackup means that the requested backup does not exist.
var ErrNoBackup = errors.New("there is no backup")

// IsUsageError reports whether err means that the user must choose another repository or another key.
func IsUsageError(err error) bool {
	return errors.Is(err, ErrKey) || errors.Is(err, ErrMixedKeys) || errors.Is(err, ErrPlain) || errors.Is(err, ErrOtherCluster)
}

// storeFile encrypts data if there is a key, stores it under its SHA-256, and returns the file's name and
// size.
func (v *Repository) storeFile(ctx context.Context, dir, prefix string, data []byte) (name string, size uint64, err error) {
	if name, data, err = v.sealFile(dir, prefix, data); err != nil {
		return "", 0, err
	}
	return name, uint64(len(data)), v.Put(ctx, name, data)
}

// sealFile returns the name and the contents that storeFile writes.
func (v *Repository) sealFile(dir, prefix string, data []byte) (name string, sealed []byte, err error) {
	sealed, suffix, err := v.Key.encrypt(data)
	sum := sha256.Sum256(sealed)
	return dir + prefix + hex.EncodeToString(sum[:]) + compressedSuffix + suffix, sealed, err
}

// loadFile returns the contents of a file written by storeFile. The error wraps [backup.ErrDamaged] if the
// checksum does not match.
func (v *Repository) loadFile(ctx context.Context, name string) ([]byte, error) {
	if !fs.ValidPath(name) { // names come from manifests and indexes, and must not escape the repository
		return nil, fmt.Errorf("%w: invalid file name %q", backup.ErrDamaged, name)
	}
	data, err := v.Get(ctx, name)
	if err != nil {
		return nil, err
	}
	if err := verifyChecksum(name, data); err != nil {
		return data, err
	}
	return v.Key.decrypt(name, data)
}

// verifyChecksum compares the SHA-256 of data with the one in the file's name.
func verifyChecksum(name string, data []byte) error {
	sum := sha256.Sum256(data)
	base, _, _ := strings.Cut(path.Base(name), ".")
	if !strings.HasSuffix(base, hex.EncodeToString(sum[:])) {
		return fmt.Errorf("%w: %s does not match its checksum", backup.ErrDamaged, name)
	}
	return nil
}

// storedName matches the file names that storeFile generates, without their directory.
var storedName = regexp.MustCompile(`^(?:[^/]+_)?[0-9a-f]{64}\.zst(?:\.age)?$`)

// listFiles returns the files that storeFile wrote to a directory. It omits the files of other programs, such
// as .DS_Store, which must not be read or removed.
func (v *Repository) listFiles(ctx context.Context, dir string) ([]File, error) {
	all, err := v.Backend.List(ctx, dir)
	return selectStored(all, dir), err
}

func selectStored(all []File, dir string) []File {
	return slices.DeleteFunc(all, func(f File) bool { return !storedName.MatchString(strings.TrimPrefix(f.Name, dir)) })
}

// sharedEncoders compresses one file at a time. An encoder takes megabytes, and a follower writes many small files.
var sharedEncoders struct {
	sync.Mutex

	byLevel [zstd.SpeedDefault + 1]*zstd.Encoder
}

// fastCompressionBytes is the size from which compress prefers speed. Such files come from a follower under a heavy load.
const fastCompressionBytes = 1 << 20

// compress compresses the concatenation of the parts.
func compress(parts ...[]byte) []byte {
	size, level := countBytes(parts), zstd.SpeedDefault
	if size >= fastCompressionBytes {
		level = zstd.SpeedFastest
	}
	sharedEncoders.Lock()
	defer sharedEncoders.Unlock()
	var err error
	if sharedEncoders.byLevel[level] == nil {
		sharedEncoders.byLevel[level], err = zstd.NewWriter(nil,
			zstd.WithEncoderConcurrency(1), zstd.WithEncoderLevel(level), zstd.WithWindowSize(fastCompressionBytes))
		if err != nil {
			panic(err) // only invalid options cause an error
		}
	}
	out, stream := bytes.NewBuffer(make([]byte, 0, size/2)), sharedEncoders.byLevel[level]
	stream.ResetContentSize(out, int64(size))
	for i := 0; i < len(parts) && err == nil; i++ {
		_, err = stream.Write(parts[i])
	}
	if err = cmp.Or(err, stream.Close()); err != nil {
		panic(err) // a write to memory cannot fail
	}
	return out.Bytes()
}

func countBytes(parts [][]byte) (size int) {
	for _, part := range parts {
		size += len(part)
	}
	return size
}

// maxWindow limits the buffer that a file can make the decompressor allocate. Backups are
// compressed with a window of up to 8 MiB.
const maxWindow = 32 << 20

// decompress returns a reader for the output of compress. The caller must close it.
func decompress(data []byte) (io.ReadCloser, error) {
	r, err := zstd.NewReader(bytes.NewReader(data), zstd.WithDecoderConcurrency(1), zstd.WithDecoderMaxWindow(maxWindow))
	if err != nil {
		return nil, err
	}
	return r.IOReadCloser(), nil
}

// expandManifest decompresses and decodes a manifest.
func expandManifest(name string, data []byte) (*backup.Manifest, error) {
	r, err := decompress(data)
	if err != nil {
		return nil, err
	}
	defer r.Close() //nolint:errcheck // only read from
	text, err := io.ReadAll(io.LimitReader(r, backup.MaxManifestBytes+1))
	if len(text) > backup.MaxManifestBytes {
		err = fmt.Errorf("it expands beyond the limit of %d MiB for a manifest", backup.MaxManifestBytes>>20)
	}
	if err != nil {
		return nil, fmt.Errorf("%w: %s: %w", backup.ErrDamaged, name, err)
	}
	return backup.DecodeManifest(text)
}

// loadIndex reads the index file for the range of partitions s.
func (v *Repository) loadIndex(ctx context.Context, s backup.Span) (x backup.Index, err error) {
	err = v.expandIndex(ctx, s, func(text io.Reader, fileSize int) (err error) {
		x, err = backup.ReadIndex(text, fileSize)
		return err
	})
	return x, err
}

// scanIndex is like loadIndex, but keeps only the compressed file in memory.
func (v *Repository) scanIndex(ctx context.Context, s backup.Span, onPack func(backup.Pack), onEntry func(backup.Entry)) error {
	return v.expandIndex(ctx, s, func(text io.Reader, fileSize int) error { return backup.ScanIndex(text, fileSize, onPack, onEntry) })
}

// expandIndex calls parse with the text of a span's index file, if it has one.
func (v *Repository) expandIndex(ctx context.Context, s backup.Span, parse func(text io.Reader, fileSize int) error) error {
	if s.Index == "" {
		return nil
	}
	data, err := v.loadFile(ctx, s.Index)
	if err != nil {
		return err
	}
	text, err := decompress(data)
	if err != nil {
		return err
	}
	defer text.Close() //nolint:errcheck // it reads from memory
	if err := parse(text, len(data)); err != nil {
		return fmt.Errorf("%s: %w", s.Index, err)
	}
	return nil
}

// ListEntry is a backup as returned by List. If Err is set, its manifest could not be read.
type ListEntry struct {
	*backup.Manifest

	ID   string
	File string
	Err  error
	// IsDamaged means that a file that the backup needs was found to be lost: see [Repository.MarkDamaged].
	IsDamaged bool

	stored time.Time
}

// List returns all backups, the oldest first.
func (v *Repository) List(ctx context.Context) ([]ListEntry, error) {
	all, _, err := v.listWithMarks(ctx)
	return all, err
}

func (v *Repository) listWithMarks(ctx context.Context) (out []ListEntry, marks damageMarks, _ error) {
	files, err := v.Backend.List(ctx, manifestDir)
	if err != nil {
		return nil, nil, err
	}
	marks = findMarks(files)
	files = selectStored(files, manifestDir)
	sortManifests(files)
	for _, f := range files {
		s := ListEntry{ID: idOf(f.Name), File: f.Name, IsDamaged: marks.hasFile(f.Name), stored: f.Time}
		s.Manifest, s.Err = v.loadManifest(ctx, f.Name)
		if ctx.Err() != nil {
			return nil, nil, ctx.Err()
		}
		if errors.Is(s.Err, errUnavailable) {
			return nil, nil, s.Err
		}
		out = append(out, s)
	}
	return out, marks, nil
}

// FindLast returns the position of the newest readable backup for which match returns true, or -1. It skips undo points.
func FindLast(all []ListEntry, match func(*backup.Manifest) bool) int {
	for i, s := range slices.Backward(all) {
		if s.Err == nil && !s.IsUndoPoint && match(s.Manifest) {
			return i
		}
	}
	return -1
}

// FindLastIntact is like [FindLast], but also skips the backups that are incomplete or known to be damaged. match may be nil.
func FindLastIntact(all []ListEntry, match func(*backup.Manifest) bool) int {
	for i, s := range slices.Backward(all) {
		if s.Err == nil && !s.IsUndoPoint && !s.IsDamaged && s.IsComplete() && (match == nil || match(s.Manifest)) {
			return i
		}
	}
	return -1
}

func idOf(file string) string {
	base := path.Base(file)
	return base[:max(0, strings.LastIndexByte(base, '_'))]
}

// compareIDs orders backup IDs by time and, within one minute, by their numeric suffix.
func compareIDs(a, b string) int {
	minute := func(id string) string { return id[:min(len(id), len(idFormat))] }
	return cmp.Or(cmp.Compare(minute(a), minute(b)), cmp.Compare(len(a), len(b)), cmp.Compare(a, b))
}

// idFormat is the layout of the time in a backup ID.
const idFormat = "2006-01-02T1504"

// nextID returns the ID for a backup that began at the given time. The ID sorts after all existing IDs of
// that minute, and does not fill a gap that pruning has left among them.
func nextID(all []File, began time.Time) string {
	minute, last := began.UTC().Format(idFormat), 0
	for _, f := range all {
		if number, same := strings.CutPrefix(idOf(f.Name), minute); same {
			n, _ := strconv.Atoi(strings.TrimPrefix(number, "-")) // the ID of the first backup in a minute has no numeric suffix
			last = max(last, n, 1)
		}
	}
	if last == 0 {
		return minute
	}
	return fmt.Sprintf("%s-%d", minute, last+1)
}

// listManifests returns the manifest files, oldest first.
func (v *Repository) listManifests(ctx context.Context) ([]File, error) {
	all, err := v.listFiles(ctx, manifestDir)
	sortManifests(all)
	return all, err
}

// findLatest returns the latest undamaged manifest that matches.
func (v *Repository) findLatest(ctx context.Context, matches func(*backup.Manifest) bool) (*backup.Manifest, error) {
	all, err := v.listManifests(ctx)
	if err != nil {
		return nil, err
	}
	for _, f := range slices.Backward(all) {
		if v.Key != nil && !strings.HasSuffix(f.Name, encryptedSuffix) {
			return nil, ErrPlain
		}
		if m, err := v.loadManifest(ctx, f.Name); !IsLost(err) && (err != nil || matches(m)) {
			return m, err
		}
	}
	return nil, ErrNoBackup
}

func (v *Repository) loadManifest(ctx context.Context, name string) (*backup.Manifest, error) {
	data, err := v.loadFile(ctx, name)
	if err != nil {
		return nil, err
	}
	return expandManifest(name, data)
}

// Unfinished is the ID that selects an interrupted backup, as a last resort when no complete one exists.
const Unfinished = unfinished

// Choose returns the backup with the given ID, or if id is empty, the latest one that is not an undo point.
func (v *Repository) Choose(ctx context.Context, id string) (*backup.Manifest, error) {
	if id == Unfinished {
		m, err := v.loadCheckpoint(ctx)
		if err != nil {
			return nil, fmt.Errorf("there is no interrupted backup at %v: %w", v, err)
		}
		m.ID = Unfinished
		return m, nil
	}
	all, err := v.listManifests(ctx)
	if err != nil {
		return nil, err
	}
	for _, f := range slices.Backward(all) {
		if id != "" && idOf(f.Name) != id {
			continue
		}
		m, err := v.loadManifest(ctx, f.Name)
		if IsLost(err) {
			err = fmt.Errorf("%s: %w: choose another backup with --at: see starling backup list", idOf(f.Name), err)
		}
		if err != nil || id != "" || !m.IsUndoPoint {
			return m, err
		}
	}
	if id != "" {
		return nil, fmt.Errorf("%w %s at %v: see starling backup list", ErrNoBackup, id, v)
	}
	return nil, v.noBackupError(ctx)
}

// noBackupError explains why the repository has no backup, and what can still be recovered.
func (v *Repository) noBackupError(ctx context.Context) error {
	if _, err := v.loadCheckpoint(ctx); err == nil {
		return fmt.Errorf("%w at %v that is complete: --at %s selects the data that the interrupted one saved", ErrNoBackup, v, Unfinished)
	}
	if files, err := v.listFiles(ctx, packDir); err != nil || len(files) > 0 {
		gone := fmt.Errorf("%w at %v: the files in %s are missing: restore them from a copy", ErrNoBackup, v, manifestDir)
		return errors.Join(err, gone)
	}
	return fmt.Errorf("%w at %v: make one with starling backup create", ErrNoBackup, v)
}
