//go:build !linux

package badgerengine

import "os"

// datasync makes what was written to a file durable. On macOS Go has the drive
// empty its own cache too, which a plain fsync there does not.
func datasync(f *os.File) error { return f.Sync() }

// beginWriting does nothing: only Linux writes a part of a file without waiting.
func beginWriting(*os.File) {}

// allocate does nothing: the store's check of free space is the only guard against a full disk.
func allocate(*os.File, int64) {}
