package fileio

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"
)

// Sync makes the contents of f durable, along with the metadata needed to read them.
func Sync(f *os.File) error {
	for {
		err := unix.Fdatasync(int(f.Fd()))
		if !errors.Is(err, unix.EINTR) {
			return os.NewSyscallError("fdatasync", err)
		}
	}
}

// StartWriteback asks the kernel to start writing the dirty pages in a part of f, and does not wait. A length of 0
// means the rest of the file. The next sync reports any error.
func StartWriteback(f *os.File, offset, length int64) {
	_ = unix.SyncFileRange(int(f.Fd()), offset, length, unix.SYNC_FILE_RANGE_WRITE)
}

// Preallocate reserves disk blocks for the first bytes of a sparse file. Without them, a write through a
// memory map kills the process with SIGBUS if another program fills the disk. If Preallocate fails, the
// store's free space check is the only protection.
func Preallocate(f *os.File, bytes int64) {
	_ = unix.Fallocate(int(f.Fd()), unix.FALLOC_FL_KEEP_SIZE, 0, bytes)
}

// MarkDirty marks a byte range of f as dirty without changing its contents, so that the next sync writes the
// range to disk. offset must be a multiple of the page size. MarkDirty does nothing before Linux 5.14.
func MarkDirty(f *os.File, offset int64, length int) {
	memory, err := unix.Mmap(int(f.Fd()), offset, length, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
	if err != nil {
		return
	}
	// Disable read-ahead first. With read-ahead, the kernel would cache the range in multi-page units, and a
	// small write would later dirty a whole unit.
	if unix.Madvise(memory, unix.MADV_RANDOM) == nil {
		_ = unix.Madvise(memory, unix.MADV_POPULATE_WRITE)
	}
	_ = unix.Munmap(memory)
}

// AwaitThaw waits while the file system of f is frozen, as during a snapshot. It writes no bytes, and f must be writable.
func AwaitThaw(f *os.File) { _, _ = unix.Pwrite(int(f.Fd()), nil, 0) }

// PunchHole returns the disk space of a part of f to the file system. That part then reads as zeros. The error
// matches [errors.ErrUnsupported] if the file system cannot do that.
func PunchHole(f *os.File, offset, length int64) error {
	const mode = unix.FALLOC_FL_PUNCH_HOLE | unix.FALLOC_FL_KEEP_SIZE
	for {
		err := unix.Fallocate(int(f.Fd()), mode, offset, length)
		if !errors.Is(err, unix.EINTR) {
			return os.NewSyscallError("fallocate", err)
		}
	}
}

// SkipHole returns the first position in f, at or after offset, that is not in a hole. It returns [io.EOF] if
// there is none.
func SkipHole(f *os.File, offset int64) (int64, error) {
	next, err := f.Seek(offset, unix.SEEK_DATA)
	if errors.Is(err, unix.ENXIO) {
		return 0, io.EOF
	}
	return next, err
}

// FindHole returns the first position in f, at or after offset, that has never been written, and whether that is the end
// of the file. It returns offset and false if f is empty, or after an error.
func FindHole(f *os.File, offset int64) (hole int64, isEnd bool) {
	hole, err := f.Seek(offset, unix.SEEK_HOLE)
	if err != nil {
		return offset, false
	}
	size, err := f.Seek(0, io.SeekEnd)
	return hole, err == nil && hole == size
}

// Prefetch asks the kernel to start reading a part of f into the page cache, and does not wait.
func Prefetch(f *os.File, offset, length int64) {
	// Prefetch in steps, because the kernel truncates each request to the disk's read-ahead size. That size
	// is usually 128 KiB or more.
	const step = 128 << 10
	for end := offset + length; offset < end; offset += step {
		withDescriptor(f, func(fd int) { _ = unix.Fadvise(fd, offset, min(step, end-offset), unix.FADV_WILLNEED) })
	}
}

// SetReadAhead turns the kernel's read-ahead on or off for this process's memory maps of those files in dir
// whose names match. It finds the maps in /proc, because badger does not expose them. Errors are
// ignored, since they cost only speed. For the same reason it does not matter if a map is removed meanwhile.
func SetReadAhead(dir string, on bool, match func(name string) bool) {
	advice := uintptr(unix.MADV_RANDOM)
	if on {
		advice = unix.MADV_NORMAL
	}
	dir, _ = filepath.Abs(dir)
	dir, err := filepath.EvalSymlinks(dir)
	if err != nil {
		return
	}
	maps, err := os.Open("/proc/self/maps")
	if err != nil {
		return
	}
	defer maps.Close() //nolint:errcheck // only read from
	for lines := bufio.NewScanner(maps); lines.Scan(); {
		_, name, inDir := strings.Cut(lines.Text(), " "+dir+"/") // a line ends with the path of the file
		if !inDir || !match(name) {
			continue
		}
		var start, end uintptr
		if _, err := fmt.Sscanf(lines.Text(), "%x-%x", &start, &end); err == nil {
			_, _, _ = unix.Syscall(unix.SYS_MADVISE, start, end-start, advice)
		}
	}
}
