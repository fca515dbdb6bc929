//go:build unix && !linux

package datadir

import "golang.org/x/sys/unix"

// blockSize returns the unit of a file system's block counts.
func blockSize(st *unix.Statfs_t) uint64 { return uint64(st.Bsize) }

// IsInMemory reports false, because the type of a file system is examined only on Linux.
func IsInMemory(string) bool { return false }
