package badgerengine

import (
	"errors"
	"os"

	"golang.org/x/sys/unix"
)

// datasync makes the contents of f durable, along with the metadata needed to read them.
func datasync(f *os.File) error {
	for {
		err := unix.Fdatasync(int(f.Fd()))
		if !errors.Is(err, unix.EINTR) {
			return os.NewSyscallError("fdatasync", err)
		}
	}
}

// startWriteback asks the kernel to start writing the dirty pages of f, and does not wait. The next datasync
// reports any error.
func startWriteback(f *os.File) {
	_ = unix.SyncFileRange(int(f.Fd()), 0, 0, unix.SYNC_FILE_RANGE_WRITE)
}

// preallocate reserves disk blocks for the first bytes of a sparse file. Without them, a write through a
// memory map kills the process with SIGBUS if another program fills the disk. If preallocate fails, the
// store's free space check is the only protection.
func preallocate(f *os.File, bytes int64) {
	_ = unix.Fallocate(int(f.Fd()), unix.FALLOC_FL_KEEP_SIZE, 0, bytes)
}
