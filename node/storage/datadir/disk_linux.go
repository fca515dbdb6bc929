package datadir

import (
	"cmp"

	"golang.org/x/sys/unix"
)

// blockSize returns the unit of a file system's block counts, which is Frsize. Bsize is the preferred I/O
// size and may be larger, for example with FUSE.
func blockSize(st *unix.Statfs_t) uint64 { return uint64(cmp.Or(st.Frsize, st.Bsize)) }

// IsInMemory reports whether path is on a file system that a reboot erases.
func IsInMemory(path string) bool {
	var st unix.Statfs_t
	return unix.Statfs(path, &st) == nil && (uint32(st.Type) == unix.TMPFS_MAGIC || uint32(st.Type) == unix.RAMFS_MAGIC)
}
