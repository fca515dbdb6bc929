//go:build !linux

package badgerengine

import "os"

// datasync makes the contents of f durable. On macOS, Go also flushes the drive's cache, which a plain fsync
// does not.
func datasync(f *os.File) error { return f.Sync() }

// startWriteback does nothing, because only Linux can start writing a file without waiting for it.
func startWriteback(*os.File) {}

// preallocate does nothing on this platform. The store's free space check is the only protection against a
// full disk.
func preallocate(*os.File, int64) {}
