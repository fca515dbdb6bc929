//go:build !linux

package fileio

import (
	"bufio"
	"errors"
	"io"
	"os"
)

// Sync makes the contents of f durable. On macOS, Go also flushes the drive's cache, which a plain fsync does
// not.
func Sync(f *os.File) error { return f.Sync() }

// Syncer syncs files. On this platform it blocks a thread while it does so.
type Syncer struct{}

// NewSyncer returns a Syncer.
func NewSyncer() *Syncer { return &Syncer{} }

// Sync makes the contents of f durable.
func (*Syncer) Sync(f *os.File) error { return Sync(f) }

// Close does nothing on this platform.
func (*Syncer) Close() error { return nil }

// StartWriteback does nothing, because only Linux can start writing a file without waiting for it.
func StartWriteback(*os.File, int64, int64) {}

// Preallocate does nothing on this platform. The store's free space check is the only protection against a
// full disk.
func Preallocate(*os.File, int64) {}

// MarkDirty does nothing on this platform.
func MarkDirty(*os.File, int64, int) {}

// AwaitThaw does nothing on this platform.
func AwaitThaw(*os.File) {}

// PunchHole returns [errors.ErrUnsupported] on this platform.
func PunchHole(*os.File, int64, int64) error { return errors.ErrUnsupported }

// SkipHole returns offset unchanged on this platform. The caller then reads any hole as zeros.
func SkipHole(_ *os.File, offset int64) (int64, error) { return offset, nil }

// FindHole returns offset and false on this platform.
func FindHole(_ *os.File, offset int64) (hole int64, isEnd bool) { return offset, false }

// Prefetch does nothing on this platform, where the kernel's own read-ahead stays on.
func Prefetch(*os.File, int64, int64) {}

// SetReadAhead does nothing on this platform.
func SetReadAhead(string, bool, func(string) bool) {}

func openForRandomReads(path string) (*os.File, error) { return os.Open(path) }

func readCached(*os.File, []byte, int64) error { return errors.ErrUnsupported }

// ReadUncached calls read with the content of a file. On this platform it uses the page cache.
func ReadUncached(path string, read func(io.Reader) error) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	return errors.Join(read(bufio.NewReaderSize(f, 256<<10)), f.Close())
}

// Evict does nothing on this platform.
func Evict(string, int64, int64) {}
