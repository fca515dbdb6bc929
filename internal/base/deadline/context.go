// Package deadline provides a request context that costs almost nothing unless a goroutine waits on it.
//
// Most requests finish long before their deadline. Their handlers check the deadline or the error, but never
// wait for cancellation. A standard context would still cost each request a timer and an entry in its
// parent's list of children, which all requests share under one lock.
//
// The package also has [Backoff] and [Sleep], for the pauses between retries.
package deadline

import (
	"context"
	"sync"
	"time"
)

// Context is a context that ends at a deadline, when another context ends, or through [Context.Cancel]. It
// creates a standard context, with its timer, only when one is needed. A Context is safe for concurrent use,
// and must not be copied. Its exported fields must be set before its first use and must not change.
type Context struct {
	// Parent supplies the context's values, and cancels the context when it ends.
	Parent context.Context
	// Also is an optional second context that cancels this context when it ends.
	Also context.Context
	// At is the deadline. It must not be later than the deadline of Parent.
	At time.Time

	mu       sync.Mutex
	canceled bool
	inner    context.Context // the underlying context from package context; nil until it is needed
	cancel   context.CancelFunc
}

var _ context.Context = (*Context)(nil)

// standardContext returns the underlying standard context, and creates it on the first call. Value delegates
// to it, so child contexts attach to it directly and need no goroutine.
func (c *Context) standardContext() context.Context {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.inner != nil {
		return c.inner
	}
	c.inner, c.cancel = context.WithDeadline(c.Parent, c.At)
	switch {
	case c.canceled || c.Also != nil && c.Also.Err() != nil:
		c.cancel()
	case c.Also != nil:
		cancel, unhook := c.cancel, context.AfterFunc(c.Also, c.cancel)
		c.cancel = func() {
			unhook()
			cancel()
		}
	}
	return c.inner
}

// Cancel cancels the context and releases its resources. It is idempotent.
func (c *Context) Cancel() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.canceled = true
	if c.cancel != nil {
		c.cancel()
	}
}

// Deadline implements [context.Context].
func (c *Context) Deadline() (time.Time, bool) { return c.At, true }

// Done implements [context.Context]. It allocates the underlying standard context and its timer, so a caller
// that already has its own timer should avoid it.
func (c *Context) Done() <-chan struct{} { return c.standardContext().Done() }

// RecorderKey is the context key of a request's trace recorder. Every request looks it up, so [Context.Value] must find it
// without allocating.
type RecorderKey struct{}

// Value implements [context.Context].
func (c *Context) Value(key any) any {
	if _, ok := key.(RecorderKey); ok {
		return c.Parent.Value(key)
	}
	return c.standardContext().Value(key)
}

// Err implements [context.Context]. While the context has not ended, Err avoids allocating the underlying
// standard context.
func (c *Context) Err() error {
	c.mu.Lock()
	live := c.inner == nil && !c.canceled
	c.mu.Unlock()
	if live && c.Parent.Err() == nil && (c.Also == nil || c.Also.Err() == nil) && time.Until(c.At) > 0 {
		return nil
	}
	return c.standardContext().Err()
}

// Sleep waits until d has passed or ctx has ended, and returns ctx.Err().
func Sleep(ctx context.Context, d time.Duration) error {
	if d <= 0 {
		return ctx.Err()
	}
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-ctx.Done():
	}
	return ctx.Err()
}
