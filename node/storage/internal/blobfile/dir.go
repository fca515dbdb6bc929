// Package blobfile stores large values in append-only files, outside the LSM tree, so that compactions do not
// copy them. The caller keeps the [Extent] of each value and decides when the value is garbage.
//
// The package maintains these invariants:
//
//   - A blob is durable when [Dir.Append] returns, so a crash cannot keep an extent but lose its blob.
//   - A blob is never moved, and its place is never reused. An outdated extent therefore reads as damage, and
//     never as another value.
//   - [Dir.Free] returns space to the file system by punching holes. A file is removed only once it holds no
//     data at all, so no count of live blobs has to be right.
//   - Every read verifies a checksum, and repairs a single flipped bit on the disk.
//
// Only the file that is being appended to stays open, so the number of files needs no limit.
package blobfile

import (
	"bytes"
	"cmp"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/internal/bitflip"
	"github.com/starling-kv/starling/node/storage/internal/fileio"
)

const (
	suffix = ".blob"
	// fullFileBytes is the size from which a file gets no more blobs. It bounds the work of one [Dir.Walk].
	fullFileBytes = 32 << 20
)

// Dir is a folder of blob files. Prepare, Append and Close must not be called concurrently with each other.
// All other methods are safe for concurrent use.
type Dir struct {
	path     string
	log      *zap.Logger
	repaired atomic.Uint64
	rotation datadir.Rotation // used only by CheckPresence

	active *os.File // the file that receives new blobs, or nil if there is none yet
	end    uint32   // offset in that file for the next blob
	buffer []byte   // reused by Append

	mu         sync.Mutex
	activeID   uint64 // written only by Prepare
	activeInfo fs.FileInfo
	files      map[uint64]fileState
}

// fileState is what a Dir remembers about one file.
type fileState struct {
	bytes      int64     // disk space in use, which excludes holes
	length     int64     // end of the last blob
	lastWalked time.Time // time of the last scan for garbage; zero if a scan is due, as after a restart
}

// Open returns the blob files in the folder at path. The folder is created when the first file is needed.
func Open(path string, log *zap.Logger) (*Dir, error) {
	d := &Dir{path: path, log: log, files: make(map[uint64]fileState)}
	entries, err := os.ReadDir(path)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	for _, e := range entries {
		name, isBlob := strings.CutSuffix(e.Name(), suffix)
		id, err := strconv.ParseUint(name, 16, 64)
		if !isBlob || err != nil {
			continue
		}
		info, err := e.Info()
		if err != nil {
			return nil, err
		}
		d.files[id] = fileState{bytes: usedBytes(info), length: info.Size()}
	}
	return d, d.checkLostList()
}

// usedBytes returns the disk space that a file occupies.
func usedBytes(info fs.FileInfo) int64 {
	if st, ok := info.Sys().(*syscall.Stat_t); ok {
		return st.Blocks * 512
	}
	return info.Size()
}

func (d *Dir) filePath(id uint64) string {
	return filepath.Join(d.path, fmt.Sprintf("%016x%s", id, suffix))
}

// Size returns the disk space that the files occupy, in bytes.
func (d *Dir) Size() (bytes uint64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, f := range d.files {
		bytes += uint64(f.bytes)
	}
	return bytes
}

// Repaired returns the number of flipped bits that reads have repaired.
func (d *Dir) Repaired() uint64 { return d.repaired.Load() }

// Prepare starts a new file if there is none to append to, or if the current one is full. It must succeed
// before each Append. After an error, nothing has changed. The error matches [errors.ErrUnsupported] if the
// file system cannot punch holes, so that the space of deleted values could not be freed, and [ErrProbeFailed]
// if that is unknown.
func (d *Dir) Prepare() error {
	if d.active != nil && d.end < fullFileBytes {
		return nil
	}
	var random [8]byte
	_, _ = rand.Read(random[:]) // it never fails
	id := binary.BigEndian.Uint64(random[:])
	f, err := d.createFile(id)
	if err != nil {
		return markDiskFull(err)
	}
	info, err := f.Stat()
	if err != nil {
		return errors.Join(err, f.Close())
	}
	_ = d.Close() // closes only the previous file, which is already synced, so an error loses no data
	d.active, d.end = f, 0
	d.mu.Lock()
	defer d.mu.Unlock()
	d.activeID, d.activeInfo, d.files[id] = id, info, fileState{lastWalked: time.Now()}
	return nil
}

// createFile creates an empty file and makes its name durable.
func (d *Dir) createFile(id uint64) (*os.File, error) {
	// MkdirAll would recreate a data directory that was removed or unmounted.
	if err := os.Mkdir(d.path, 0o700); err != nil && !errors.Is(err, fs.ErrExist) {
		return nil, err
	}
	f, err := os.OpenFile(d.filePath(id), os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return nil, err
	}
	err = errors.Join(f.Sync(), datadir.Sync(d.path), datadir.Sync(filepath.Dir(d.path)))
	if err == nil {
		err = classifyProbeError(fileio.PunchHole(f, 0, blockBytes)) // the file is empty, so this only tests for support
	}
	if err != nil {
		return nil, errors.Join(err, f.Close(), os.Remove(f.Name()))
	}
	return f, nil
}

// ErrProbeFailed means that the test for punching holes has failed for a reason that may pass, such as a full disk.
var ErrProbeFailed = errors.New("cannot test whether the file system can punch holes")

// classifyProbeError wraps an error from punching a hole in [errors.ErrUnsupported] or in [ErrProbeFailed].
func classifyProbeError(err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, errors.ErrUnsupported), datadir.CausedBy(err, syscall.EINVAL, syscall.EPERM): // sandboxes return the last two
		return fmt.Errorf("punching holes: %w: %w", errors.ErrUnsupported, err)
	default:
		return fmt.Errorf("%w: %w", ErrProbeFailed, err)
	}
}

// markDiskFull wraps err in [engine.ErrDiskFull] if it was caused by a lack of space.
func markDiskFull(err error) error {
	if datadir.CausedBy(err, syscall.ENOSPC, syscall.EDQUOT) {
		return fmt.Errorf("%w: %w", engine.ErrDiskFull, err)
	}
	return err
}

// Append durably stores the values of ops, with one write and one sync, and returns their extents. After an
// error that wraps [engine.ErrDiskFull], it may be called again. After any other error, the disk has failed.
func (d *Dir) Append(ops []engine.Op) ([]Extent, error) {
	extents := make([]Extent, len(ops))
	d.buffer = d.buffer[:0]
	for i, op := range ops {
		if len(op.Key) > maxKeyBytes {
			return nil, fmt.Errorf("%w: a blob's key has %d bytes", engine.ErrTooLarge, len(op.Key))
		}
		d.buffer, extents[i] = appendBlob(d.buffer, d.activeID, d.end+uint32(len(d.buffer)), op.Key, op.Value)
	}
	// Writing behind the end of a truncated file would restore its length, and so hide the loss from CheckPresence.
	if size, err := d.active.Seek(0, io.SeekEnd); err == nil && size < int64(d.end) {
		return nil, fmt.Errorf("%w: %s was truncated", engine.ErrFileLost, d.active.Name())
	}
	if _, err := d.active.WriteAt(d.buffer, int64(d.end)); err != nil {
		// Remove the part that was written. Its headers would describe extents that overlap later blobs.
		if cutErr := d.active.Truncate(int64(d.end)); cutErr != nil {
			return nil, errors.Join(err, cutErr)
		}
		return nil, markDiskFull(err)
	}
	if err := fileio.Sync(d.active); err != nil {
		return nil, err
	}
	d.end += uint32(len(d.buffer))
	d.updateState(d.activeID, func(f *fileState) { f.bytes, f.length = f.bytes+int64(len(d.buffer)), int64(d.end) })
	return extents, nil
}

// updateState changes the state of a file, unless the file has been removed.
func (d *Dir) updateState(id uint64, change func(*fileState)) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if f, ok := d.files[id]; ok {
		change(&f)
		d.files[id] = f
	}
}

// Read returns the value that was stored for key in the extent x. It reads into buffer if that has a capacity
// of at least x.Length. The error wraps [engine.ErrCorrupt] if the blob is damaged, unreadable or missing.
func (d *Dir) Read(x Extent, key, buffer []byte) ([]byte, error) {
	path := d.filePath(x.File)
	f, err := os.Open(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("%w: the file %s is missing", engine.ErrCorrupt, path)
	}
	if err != nil {
		return nil, err
	}
	defer f.Close() //nolint:errcheck // only read from
	blob := slices.Grow(buffer[:0], int(x.Length))[:x.Length]
	if _, err := f.ReadAt(blob, int64(x.Offset)); err != nil {
		return nil, fmt.Errorf("%w: %s at byte %d: %w", engine.ErrCorrupt, path, x.Offset, err)
	}
	if bitflip.IsIntact(blob) || d.repairBit(x, blob) {
		if value, ok := parseValue(blob, x, key); ok {
			return value, nil
		}
	}
	return nil, fmt.Errorf("%w: %s at byte %d", engine.ErrCorrupt, path, x.Offset)
}

// repairBit corrects a single flipped bit in blob, which was read from the extent x, and in the file. It
// returns false if the damage is greater.
func (d *Dir) repairBit(x Extent, blob []byte) bool {
	bit, ok := bitflip.Find(blob)
	if !ok {
		return false
	}
	at, path := bit/8, d.filePath(x.File)
	blob[at] ^= 1 << (bit % 8)
	d.repaired.Add(1)
	err := fileio.Overwrite(path, int64(x.Offset)+int64(at), blob[at:at+1])
	d.log.Warn("repaired a flipped bit in a blob file: check the disk for faults", zap.String("file", path), zap.Error(err))
	return true
}

// Free returns the space of the given extents to the file system, and removes the files that become empty.
// Freeing an extent twice is harmless. Free reorders the slice.
func (d *Dir) Free(extents []Extent) error {
	slices.SortFunc(extents, func(a, b Extent) int { return cmp.Or(cmp.Compare(a.File, b.File), cmp.Compare(a.Offset, b.Offset)) })
	var errs []error
	for len(extents) > 0 {
		var merged []Extent
		id := extents[0].File
		for ; len(extents) > 0 && extents[0].File == id; extents = extents[1:] {
			merged = appendMerged(merged, extents[0])
		}
		if err := d.freeInFile(id, merged); err != nil {
			d.ScheduleWalk(id)
			errs = append(errs, err)
		}
	}
	return errors.Join(errs...)
}

// appendMerged appends x to extents, or merges it into the last extent if the two touch. All extents must be
// in the same file, and must be added in order of offset.
func appendMerged(extents []Extent, x Extent) []Extent {
	if n := len(extents); n > 0 && x.Offset <= extents[n-1].paddedEnd() {
		last := &extents[n-1]
		last.Length = max(last.paddedEnd(), x.paddedEnd()) - last.Offset
		return extents
	}
	return append(extents, x)
}

// freeInFile punches a hole for each extent, and removes the file if it then holds no data and will get none.
func (d *Dir) freeInFile(id uint64, extents []Extent) error {
	d.mu.Lock()
	// Check whether the file still receives writes before checking whether it is empty. In the other order,
	// the file could gain data between the two checks and be removed with that data.
	isActive := id == d.activeID
	d.mu.Unlock()
	f, err := os.OpenFile(d.filePath(id), os.O_RDWR, 0)
	if errors.Is(err, fs.ErrNotExist) {
		d.updateState(id, func(f *fileState) { f.bytes = 0 }) // CheckPresence reports the file, unless it was freed
		return nil
	}
	if err != nil {
		return err
	}
	defer f.Close() //nolint:errcheck // holes need not be durable: the walk after a restart finds the garbage again
	for _, x := range extents {
		err := fileio.PunchHole(f, int64(x.Offset), int64(x.paddedEnd()-x.Offset))
		// Tolerate a file system that cannot punch holes. The files may have been copied there from one that
		// can.
		if err != nil && !errors.Is(err, errors.ErrUnsupported) {
			return fmt.Errorf("free space in %s: %w", f.Name(), err)
		}
	}
	info, err := f.Stat()
	if err != nil {
		return err
	}
	// Both the size and the holes must show that the file is empty, because file systems have misreported holes.
	if _, err := fileio.SkipHole(f, 0); errors.Is(err, io.EOF) && usedBytes(info) <= blockBytes && !isActive {
		d.forgetFile(id)
		return os.Remove(f.Name())
	}
	d.updateState(id, func(f *fileState) { f.bytes = usedBytes(info) })
	return nil
}

func (d *Dir) forgetFile(id uint64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	delete(d.files, id)
}

// ScheduleWalk marks the file with the given id as due for a garbage scan, so that [Dir.TakeOverdue] returns
// it soon. Call it when the file holds unused blobs that were not freed.
func (d *Dir) ScheduleWalk(id uint64) {
	d.updateState(id, func(f *fileState) { f.lastWalked = time.Time{} })
}

// TakeOverdue picks the next file to scan for garbage with [Dir.Walk], and marks it as scanned now. It picks
// the file whose last scan is oldest, provided that at least the given interval has passed. It never picks
// the file that receives new blobs.
func (d *Dir) TakeOverdue(every time.Duration) (id uint64, ok bool) {
	return d.TakeWalkedBefore(time.Now().Add(-every))
}

// TakeWalkedBefore is like [Dir.TakeOverdue] for the files that have not been scanned after the given time.
func (d *Dir) TakeWalkedBefore(oldest time.Time) (id uint64, ok bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	now := time.Now()
	for candidate, f := range d.files {
		if candidate != d.activeID && !f.lastWalked.After(oldest) {
			id, oldest, ok = candidate, f.lastWalked, true
		}
	}
	if ok {
		d.files[id] = fileState{bytes: d.files[id].bytes, length: d.files[id].length, lastWalked: now}
	}
	return id, ok
}

// Walk calls fn with the key and extent of every blob in a file. id must come from [Dir.TakeOverdue]. Walk
// reads only the headers, and skips a blob whose header is damaged. The key is valid only during the call.
//
// Walk also frees the disk space of zero-filled blocks between blobs. Such blocks appear when a copy of a
// sparse file fills its holes with zeros. They also appear if the file system's blocks are too large to free
// a single blob.
func (d *Dir) Walk(id uint64, fn func(key []byte, x Extent) error) error {
	f, err := os.Open(d.filePath(id))
	if errors.Is(err, fs.ErrNotExist) {
		d.updateState(id, func(f *fileState) { f.bytes = 0 }) // CheckPresence reports the file, unless it was freed
		return nil
	}
	if err != nil {
		return err
	}
	defer f.Close() //nolint:errcheck // only read from
	var zeros []Extent
	for x := (Extent{File: id}); ; x = (Extent{File: id, Offset: x.paddedEnd()}) {
		var block []byte
		if x.Offset, block, err = readNextBlock(f, x.Offset); errors.Is(err, io.EOF) {
			return d.freeInFile(id, zeros)
		} else if err != nil {
			return err
		}
		key, blob, isBlob := parseHeader(block, id, x.Offset)
		x.Length = blockBytes
		switch {
		case isBlob:
			if err := fn(key, blob); err != nil {
				return err
			}
			x = blob
		case bytes.Equal(block, zeroBlock[:len(block)]):
			zeros = appendMerged(zeros, x)
		}
	}
}

// readNextBlock returns the first block of f, at or after offset, that is not a hole. A crash may have cut the
// last block short. The error is [io.EOF] if there is no such block.
func readNextBlock(f *os.File, offset uint32) (at uint32, block []byte, err error) {
	next, err := fileio.SkipHole(f, int64(offset))
	if err != nil {
		return 0, nil, err
	}
	next -= next % blockBytes
	block = make([]byte, blockBytes)
	n, err := f.ReadAt(block, next)
	if n > 0 && errors.Is(err, io.EOF) {
		err = nil
	}
	return uint32(next), block[:n], err
}

// Close closes the file that receives new blobs.
func (d *Dir) Close() error {
	if d.active == nil {
		return nil
	}
	f := d.active
	d.active = nil
	return f.Close()
}
