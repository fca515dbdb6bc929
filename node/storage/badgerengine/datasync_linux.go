package badgerengine

import (
	"errors"
	"os"

	"golang.org/x/sys/unix"
)

// datasync makes what was written to a file durable, and of its metadata what is
// needed to read that.
func datasync(f *os.File) error {
	for {
		err := unix.Fdatasync(int(f.Fd()))
		if !errors.Is(err, unix.EINTR) {
			return os.NewSyscallError("fdatasync", err)
		}
	}
}

// beginWriting has the kernel write what it keeps of a file, and does not wait for it. What
// goes wrong is told by the next datasync.
func beginWriting(f *os.File) { _ = unix.SyncFileRange(int(f.Fd()), 0, 0, unix.SYNC_FILE_RANGE_WRITE) }

// allocate gives a sparse file its first blocks. Without them a write through a memory map ends the process with
// SIGBUS when another program fills the disk. If allocate fails, the store's check of free space is the only guard.
func allocate(f *os.File, bytes int64) {
	_ = unix.Fallocate(int(f.Fd()), unix.FALLOC_FL_KEEP_SIZE, 0, bytes)
}
