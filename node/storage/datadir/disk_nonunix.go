//go:build !unix

package datadir

import (
	"errors"
	"fmt"
	"os"
)

// errNeedsUnix is returned on systems that support only in-memory stores, which are all that
// client/clienttest needs.
var errNeedsUnix = fmt.Errorf("%w: a data directory needs Linux, macOS or FreeBSD", errors.ErrUnsupported)

// DiskSpace always fails, because this system does not support data directories.
func DiskSpace(string) (free, total uint64, err error) { return 0, 0, errNeedsUnix }

// DiskUsed always returns 0, because this system does not support data directories.
func DiskUsed(string) uint64 { return 0 }

// FindHardLink always returns "", because this system does not support data directories.
func FindHardLink(string) string { return "" }

func checkAccess(string) error { return errNeedsUnix }

func tryLock(*os.File) error { return errNeedsUnix }

// IsOwnedBy reports false, because this system has no numeric user IDs.
func IsOwnedBy(string, int) bool { return false }

// IsInMemory reports false, because the type of a file system is examined only on Linux.
func IsInMemory(string) bool { return false }
