// Package filewatch caches the contents of files that may change while the program runs, and rereads them
// periodically. The files may be on a network mount whose server is down, so getting the cached contents
// never waits for a read.
package filewatch

import (
	"context"
	"sync/atomic"
	"time"
)

// Files holds the value that was most recently read from a set of files. It is safe for concurrent use.
type Files[T any] struct {
	read      func(last T) T
	last      atomic.Pointer[T]
	readStart atomic.Pointer[time.Time] // start of the read in progress, or nil if there is none
}

// New returns a Files whose initial value is the argument first. The function read must read the files and
// return the new value. It receives the previous value.
func New[T any](first T, read func(last T) T) *Files[T] {
	f := &Files[T]{read: read}
	f.last.Store(&first)
	return f
}

// Last returns the most recently read value without blocking.
func (f *Files[T]) Last() T { return *f.last.Load() }

// PendingFor returns how long the current read has been running, or 0 if no read is in progress.
func (f *Files[T]) PendingFor() time.Duration {
	if since := f.readStart.Load(); since != nil {
		return time.Since(*since)
	}
	return 0
}

// Read reads the files and updates the value. If ctx ends first, Read returns its cause; the read then
// continues in the background, and its result is discarded. Only one goroutine at a time may call Read.
func (f *Files[T]) Read(ctx context.Context) error {
	start, read := time.Now(), make(chan T, 1)
	f.readStart.Store(&start)
	defer f.readStart.Store(nil)
	go func() { read <- f.read(f.Last()) }()
	select {
	case now := <-read:
		f.last.Store(&now)
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// Run rereads the files until ctx ends, with the given pause between reads.
func (f *Files[T]) Run(ctx context.Context, pause time.Duration) {
	for f.Read(ctx) == nil {
		select {
		case <-time.After(pause):
		case <-ctx.Done():
			return
		}
	}
}
