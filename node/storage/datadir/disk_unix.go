//go:build unix

package datadir

import (
	"errors"
	"fmt"
	"os"

	"golang.org/x/sys/unix"
)

// DiskSpace returns the bytes available to this process on the file system that contains path, and the file
// system's total size.
func DiskSpace(path string) (free, total uint64, err error) {
	var st unix.Statfs_t
	if err := unix.Statfs(path, &st); err != nil {
		return 0, 0, fmt.Errorf("free space of %s: %w", path, err)
	}
	size := blockSize(&st)
	// On FreeBSD the count is signed, and negative while root uses the reserved blocks.
	available := uint64(max(int64(st.Bavail), 0))
	return available * size, st.Blocks * size, nil
}

// checkAccess returns an error unless the process may list, enter and change a directory.
func checkAccess(dir string) error { return unix.Access(dir, unix.R_OK|unix.W_OK|unix.X_OK) }

// tryLock takes an exclusive lock on f without waiting. It returns [ErrInUse] if the file
// is already locked.
func tryLock(f *os.File) error {
	err := unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB)
	if errors.Is(err, unix.EWOULDBLOCK) {
		return ErrInUse
	}
	return err
}
