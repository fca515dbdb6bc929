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
	"time"

	"github.com/klauspost/compress/zstd"

	"github.com/starling-kv/starling/internal/backup"
)

// The folders of a place, and the file that says how far an interrupted backup came.
const (
	packs      = "packs/"
	indexes    = "index/"
	manifests  = "backups/"
	unfinished = "unfinished"
	compressed = ".zst"
)

// Vault is a place with backups of one cluster.
type Vault struct {
	Place

	// Key encrypts what is written and decrypts what is read, if it is not nil.
	Key *Key
}

// ErrNoBackup says that there is none.
var ErrNoBackup = errors.New("there is no backup")

// Misused reports whether an error asks for another place, or another key.
func Misused(err error) bool {
	return errors.Is(err, ErrKey) || errors.Is(err, ErrMixedKeys) || errors.Is(err, ErrPlain) || errors.Is(err, ErrOtherCluster)
}

// store stores a file under its SHA-256 and returns its name and size.
func (v *Vault) store(ctx context.Context, folder, before string, data []byte) (name string, size uint64, err error) {
	data, ending, err := v.Key.seal(data)
	if err != nil {
		return "", 0, err
	}
	sum := sha256.Sum256(data)
	name = folder + before + hex.EncodeToString(sum[:]) + compressed + ending
	return name, uint64(len(data)), v.Put(ctx, name, data)
}

// load returns the content of a file that store has stored. The error matches
// [backup.ErrDamaged] if it is not what it was.
func (v *Vault) load(ctx context.Context, name string) ([]byte, error) {
	if !fs.ValidPath(name) { // manifests and indexes name files, and none outside the place
		return nil, fmt.Errorf("%w: %q is no name of its files", backup.ErrDamaged, name)
	}
	data, err := v.Get(ctx, name)
	if err != nil {
		return nil, err
	}
	if err := check(name, data); err != nil {
		return data, err
	}
	return v.Key.open(name, data)
}

// check compares a file with its name.
func check(name string, data []byte) error {
	sum := sha256.Sum256(data)
	base, _, _ := strings.Cut(path.Base(name), ".")
	if !strings.HasSuffix(base, hex.EncodeToString(sum[:])) {
		return fmt.Errorf("%w: %s is not what was written", backup.ErrDamaged, name)
	}
	return nil
}

// stored matches the names that store gives to files, without their folder.
var stored = regexp.MustCompile(`^(?:[^/]+_)?[0-9a-f]{64}\.zst(?:\.age)?$`)

// files returns the files that store has stored in a folder. Other programs leave files
// there, such as .DS_Store: these are no backups, and not to be removed.
func (v *Vault) files(ctx context.Context, folder string) ([]File, error) {
	all, err := v.Place.List(ctx, folder)
	return slices.DeleteFunc(all, func(f File) bool { return !stored.MatchString(strings.TrimPrefix(f.Name, folder)) }), err
}

func compress(data []byte) []byte {
	w, err := zstd.NewWriter(nil, zstd.WithEncoderConcurrency(1))
	if err != nil {
		panic(err) // of the options alone
	}
	defer w.Close() //nolint:errcheck // nothing is written by it
	return w.EncodeAll(data, nil)
}

// maxWindow limits the buffer that a file can make the decompressor allocate. Backups are
// compressed with a window of 8 MiB.
const maxWindow = 32 << 20

// decompress returns a reader of what compress made, to be closed.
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
	defer r.Close() //nolint:errcheck // read to its end, or given up
	text, err := io.ReadAll(io.LimitReader(r, backup.MaxManifestBytes+1))
	if len(text) > backup.MaxManifestBytes {
		err = fmt.Errorf("it expands beyond the limit of %d MiB for a manifest", backup.MaxManifestBytes>>20)
	}
	if err != nil {
		return nil, fmt.Errorf("%w: %s: %w", backup.ErrDamaged, name, err)
	}
	return backup.DecodeManifest(text)
}

// index returns the index of a span.
func (v *Vault) index(ctx context.Context, s backup.Span) (backup.Index, error) {
	if s.Index == "" {
		return backup.Index{}, nil
	}
	data, err := v.load(ctx, s.Index)
	if err != nil {
		return backup.Index{}, err
	}
	text, err := decompress(data)
	if err != nil {
		return backup.Index{}, err
	}
	defer text.Close() //nolint:errcheck // it reads from memory
	x, err := backup.ReadIndex(text, len(data))
	if err != nil {
		return backup.Index{}, fmt.Errorf("%s: %w", s.Index, err)
	}
	return x, nil
}

// Saved is a backup in the list of them. Err says why it cannot be read.
type Saved struct {
	*backup.Manifest

	ID   string
	File string
	Err  error
}

// List returns all backups, the oldest first.
func (v *Vault) List(ctx context.Context) ([]Saved, error) {
	files, err := v.manifests(ctx)
	if err != nil {
		return nil, err
	}
	var out []Saved
	for _, f := range files {
		s := Saved{ID: idOf(f.Name), File: f.Name}
		s.Manifest, s.Err = v.manifest(ctx, f.Name)
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
		if errors.Is(s.Err, errNoStore) {
			return nil, s.Err
		}
		out = append(out, s)
	}
	return out, nil
}

func idOf(file string) string {
	base := path.Base(file)
	return base[:max(0, strings.LastIndexByte(base, '_'))]
}

// compareIDs orders backups by time, and those of one minute by their numbers.
func compareIDs(a, b string) int {
	minute := func(id string) string { return id[:min(len(id), len(idFormat))] }
	return cmp.Or(cmp.Compare(minute(a), minute(b)), cmp.Compare(len(a), len(b)), cmp.Compare(a, b))
}

// idFormat is that of the time in an id.
const idFormat = "2006-01-02T1504"

// nextID returns the id of a backup that began at a time. It comes after all of that minute,
// some of which may have been pruned.
func nextID(all []File, began time.Time) string {
	minute, last := began.UTC().Format(idFormat), 0
	for _, f := range all {
		if number, same := strings.CutPrefix(idOf(f.Name), minute); same {
			n, _ := strconv.Atoi(strings.TrimPrefix(number, "-")) // the first has none
			last = max(last, n, 1)
		}
	}
	if last == 0 {
		return minute
	}
	return fmt.Sprintf("%s-%d", minute, last+1)
}

// manifests returns the files of all manifests, the oldest first.
func (v *Vault) manifests(ctx context.Context) ([]File, error) {
	all, err := v.files(ctx, manifests)
	slices.SortFunc(all, func(a, b File) int { return compareIDs(idOf(a.Name), idOf(b.Name)) })
	return all, err
}

// last returns the latest backup that is not damaged, on which the next one builds.
func (v *Vault) last(ctx context.Context) (*backup.Manifest, error) {
	all, err := v.manifests(ctx)
	if err != nil {
		return nil, err
	}
	for _, f := range slices.Backward(all) {
		if v.Key != nil && !strings.HasSuffix(f.Name, encrypted) {
			return nil, ErrPlain
		}
		if m, err := v.manifest(ctx, f.Name); !Lost(err) {
			return m, err
		}
	}
	return nil, ErrNoBackup
}

func (v *Vault) manifest(ctx context.Context, name string) (*backup.Manifest, error) {
	data, err := v.load(ctx, name)
	if err != nil {
		return nil, err
	}
	return expandManifest(name, data)
}

// Unfinished is the id of a backup that was interrupted, for who has no other.
const Unfinished = unfinished

// Choose returns the backup of an id, the latest one if that is empty.
func (v *Vault) Choose(ctx context.Context, id string) (*backup.Manifest, error) {
	if id == Unfinished {
		m, err := v.interrupted(ctx)
		if err != nil {
			return nil, fmt.Errorf("no backup was interrupted at %v: %w", v, err)
		}
		m.ID = Unfinished
		return m, nil
	}
	all, err := v.manifests(ctx)
	if err != nil {
		return nil, err
	}
	for _, f := range slices.Backward(all) {
		if id == "" || idOf(f.Name) == id {
			m, err := v.manifest(ctx, f.Name)
			if Lost(err) {
				err = fmt.Errorf("%s: %w: choose another backup with --at: see starling backup list", idOf(f.Name), err)
			}
			return m, err
		}
	}
	if id != "" {
		return nil, fmt.Errorf("%w %s at %v: see starling backup list", ErrNoBackup, id, v)
	}
	return nil, v.nothing(ctx)
}

// nothing says why a place has no backup, and what may be had of it all the same.
func (v *Vault) nothing(ctx context.Context) error {
	if _, err := v.interrupted(ctx); err == nil {
		return fmt.Errorf("%w at %v that came to its end: --at %s has what the first one had got to", ErrNoBackup, v, Unfinished)
	}
	if files, err := v.files(ctx, packs); err != nil || len(files) > 0 {
		gone := fmt.Errorf("%w at %v: the files in its folder %s are gone: bring them back from a copy", ErrNoBackup, v, manifests)
		return errors.Join(err, gone)
	}
	return fmt.Errorf("%w at %v: make one with starling backup create", ErrNoBackup, v)
}
