//go:build unix && !linux

package datadir

import "golang.org/x/sys/unix"

// blockSize is the unit in which a file system counts its blocks.
func blockSize(st *unix.Statfs_t) uint64 { return uint64(st.Bsize) }
