//go:build unix

package datadir

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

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

// DiskUsed returns the disk space that the files under a directory occupy, which is less than their length if
// they are sparse. It skips files that it cannot examine, such as those that a compaction has just deleted.
func DiskUsed(dir string) (bytes uint64) {
	// The trailing separator makes the walk follow dir if it is a symbolic link.
	_ = filepath.WalkDir(dir+string(filepath.Separator), func(path string, _ fs.DirEntry, _ error) error {
		var st unix.Stat_t
		if unix.Lstat(path, &st) == nil {
			bytes += uint64(st.Blocks) * 512
		}
		return nil
	})
	return bytes
}

// FindHardLink returns the path of a file under dir that has a second hard link, or "" if it finds none. The storage engine changes
// its files in place, so opening either of two directories that share files, as after cp -al, ruins the other one.
func FindHardLink(dir string) (found string) {
	_ = filepath.WalkDir(dir+string(filepath.Separator), func(path string, entry fs.DirEntry, err error) error {
		var st unix.Stat_t
		if err == nil && entry.Type().IsRegular() && unix.Lstat(path, &st) == nil && st.Nlink > 1 {
			found = path
			return fs.SkipAll
		}
		return nil
	})
	return found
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

// IsOwnedBy reports whether the files of a data directory belong to a user. It looks at the marker, because the directory
// itself may be a mount point that belongs to root.
func IsOwnedBy(path string, uid int) bool {
	var stat unix.Stat_t
	return unix.Stat(filepath.Join(path, markerName), &stat) == nil && int(stat.Uid) == uid
}
