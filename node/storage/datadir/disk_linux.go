package datadir

import (
	"cmp"

	"golang.org/x/sys/unix"
)

// blockSize is the unit in which a file system counts its blocks: Frsize. Bsize is
// the size that it likes to be read in, which may be larger, as in FUSE.
func blockSize(st *unix.Statfs_t) uint64 { return uint64(cmp.Or(st.Frsize, st.Bsize)) }
