// Package fileio wraps the system calls with which the storage engine controls how files reach the disk and
// the page cache: syncs, read-ahead, preallocation and holes.
//
// Only syncs affect durability, and they work on every platform. The other calls are optimizations for Linux.
// Elsewhere they do nothing, or report that they are unsupported.
package fileio

import (
	"errors"
	"os"
)

// Overwrite durably replaces some bytes of the existing file at path.
func Overwrite(path string, offset int64, b []byte) error {
	f, err := os.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	_, err = f.WriteAt(b, offset)
	return errors.Join(err, f.Sync(), f.Close())
}
