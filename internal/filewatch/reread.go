// Package filewatch has at hand what files say that change while a program runs. They may lie on
// a mount whose server is away: who asks for them never waits for that.
package filewatch

import (
	"context"
	"sync/atomic"
	"time"
)

// Files are what some files said last. They are safe for concurrent use.
type Files[T any] struct {
	read  func(last T) T
	last  atomic.Pointer[T]
	since atomic.Pointer[time.Time] // when the read under way has begun; nil: there is none
}

// New returns files that said first, and that read reads. It is given what it returned last.
func New[T any](first T, read func(last T) T) *Files[T] {
	f := &Files[T]{read: read}
	f.last.Store(&first)
	return f
}

// Last returns at once what the files said last.
func (f *Files[T]) Last() T { return *f.last.Load() }

// PendingFor returns for how long the files have not answered, if they are being read.
func (f *Files[T]) PendingFor() time.Duration {
	if since := f.since.Load(); since != nil {
		return time.Since(*since)
	}
	return 0
}

// Read reads the files. If ctx ends first, it returns why; the read ends when the mount
// answers, and counts for nothing. It is called by one goroutine at a time.
func (f *Files[T]) Read(ctx context.Context) error {
	begun, read := time.Now(), make(chan T, 1)
	f.since.Store(&begun)
	defer f.since.Store(nil)
	go func() { read <- f.read(f.Last()) }()
	select {
	case now := <-read:
		f.last.Store(&now)
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// Run reads the files again and again, with so much time between, until ctx ends.
func (f *Files[T]) Run(ctx context.Context, pause time.Duration) {
	for f.Read(ctx) == nil {
		select {
		case <-time.After(pause):
		case <-ctx.Done():
			return
		}
	}
}
