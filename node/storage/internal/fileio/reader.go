package fileio

import (
	"errors"
	"os"
	"runtime"
	"time"
)

// ErrNotCached means that a read which must not wait needs the disk.
var ErrNotCached = errors.New("the data is not in the page cache")

// A Reader reads small parts of a file at random offsets. It is safe for concurrent use.
type Reader struct {
	path string
	file *os.File // nil if each read opens the file
}

// NewReader returns a Reader, which the caller must close. Without keepOpen, it holds a file descriptor only during a read.
func NewReader(path string, keepOpen bool) (r *Reader, err error) {
	r = &Reader{path: path}
	if keepOpen {
		r.file, err = openForRandomReads(path)
	}
	return r, err
}

// Close releases the file descriptor. Concurrent reads may fail.
func (r *Reader) Close() {
	if r.file != nil {
		_ = r.file.Close() // only read from
	}
}

// Read fills b from the given offset. Without wait, it returns [ErrNotCached] unless the kernel says that all of the
// data is in memory. Any error means that the content of b is undefined.
func (r *Reader) Read(b []byte, offset int64, wait bool) (err error) {
	f := r.file
	if f == nil {
		if f, err = openForRandomReads(r.path); err != nil {
			return err
		}
		defer f.Close() //nolint:errcheck // only read from
	}
	switch err = readCached(f, b, offset); {
	case err == nil:
		return nil
	case !wait:
		return ErrNotCached
	case errors.Is(err, ErrNotCached):
		return awaitRead(f, b, offset)
	}
	_, err = f.ReadAt(b, offset)
	return err
}

// Prefetch starts to read a part of the file into the page cache, if the file is open.
func (r *Reader) Prefetch(offset, length int64) {
	if r.file != nil {
		Prefetch(r.file, offset, length)
	}
}

// kernelTurn is held by the goroutine that waits for the disk in a system call.
var kernelTurn = make(chan struct{}, 1)

// maxTurnWait limits how long one slow read can delay the others.
const maxTurnWait = 5 * time.Millisecond

// awaitRead finishes a read that the kernel has started.
//
// A blocking system call keeps its Go processor until the runtime notices, so a few of them would stop all other work.
// The reads already run concurrently in the kernel, so goroutines take turns to collect them. The others wait without
// a thread, and usually find their data in memory when their turn comes.
func awaitRead(f *os.File, b []byte, offset int64) error {
	runtime.Gosched()
	if readCached(f, b, offset) == nil {
		return nil
	}
	Prefetch(f, offset, int64(len(b))) // before Linux 5.9, readCached starts nothing
	timer := time.NewTimer(maxTurnWait)
	defer timer.Stop()
	select {
	case kernelTurn <- struct{}{}:
		defer func() { <-kernelTurn }()
	case <-timer.C:
	}
	_, err := f.ReadAt(b, offset)
	return err
}
