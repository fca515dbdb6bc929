package deadline

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"
)

// Err must report each cause of cancellation, whether the lazily created inner context is created before the
// cancellation, after it, or by Err itself.
func TestContextEnds(t *testing.T) {
	for _, test := range []struct {
		name string
		end  func(c *Context, parent, also context.CancelFunc)
		want error
	}{
		{"never", func(*Context, context.CancelFunc, context.CancelFunc) {}, nil},
		{"by Cancel", func(c *Context, _, _ context.CancelFunc) { c.Cancel() }, context.Canceled},
		{"with its parent", func(_ *Context, parent, _ context.CancelFunc) { parent() }, context.Canceled},
		{"with Also", func(_ *Context, _, also context.CancelFunc) { also() }, context.Canceled},
		{"at the deadline", func(*Context, context.CancelFunc, context.CancelFunc) { time.Sleep(time.Minute) }, context.DeadlineExceeded},
	} {
		for _, made := range []string{"early", "late", "by Err"} {
			synctest.Test(t, func(t *testing.T) {
				c, parent, also := newTestContext(t)
				if made == "early" {
					_ = c.Done()
				}
				test.end(c, parent, also)
				synctest.Wait()
				if made == "late" {
					_ = c.Done()
				}
				if err := c.Err(); !errors.Is(err, test.want) {
					t.Errorf("canceled %s, standard context created %s: %v, want %v", test.name, made, err, test.want)
				}
				if test.want != nil {
					<-c.Done()
				}
			})
		}
	}
}

// newTestContext returns a context with a one-minute deadline, and the cancel functions of its two parents.
// The test's cleanup cancels all three.
func newTestContext(t *testing.T) (c *Context, endParent, endAlso context.CancelFunc) {
	t.Helper()
	parent, endParent := context.WithCancel(t.Context())
	also, endAlso := context.WithCancel(t.Context())
	c = &Context{Parent: parent, Also: also, At: time.Now().Add(time.Minute)}
	t.Cleanup(func() {
		c.Cancel()
		c.Cancel()
		endAlso()
		endParent()
	})
	return c, endParent, endAlso
}

func TestCancelReachesChildren(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, _, _ := newTestContext(t)
		child, cancel := context.WithTimeout(c, time.Hour)
		defer cancel()
		if at, _ := child.Deadline(); !at.Equal(c.At) {
			t.Errorf("the child's deadline is %v", at)
		}
		c.Cancel()
		<-child.Done()
	})
}

// The error of a canceled context does not change when its deadline passes.
func TestErrDoesNotChange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, _, _ := newTestContext(t)
		c.Cancel()
		before := c.Err()
		time.Sleep(time.Hour)
		if after := c.Err(); !errors.Is(after, before) {
			t.Errorf("first %v, then %v", before, after)
		}
	})
}

func TestErrCreatesNoTimer(t *testing.T) {
	c, _, _ := newTestContext(t)
	if err := c.Err(); err != nil || c.inner != nil {
		t.Errorf("got error %v and standard context %v, want neither", err, c.inner)
	}
}

func BenchmarkContext(b *testing.B) {
	parent, cancel := context.WithCancel(b.Context())
	defer cancel()
	at := time.Now().Add(time.Hour)
	b.Run("Err", func(b *testing.B) {
		b.ReportAllocs()
		for b.Loop() {
			c := &Context{Parent: parent, Also: parent, At: at}
			_ = c.Err()
			c.Cancel()
		}
	})
	b.Run("Done", func(b *testing.B) {
		b.ReportAllocs()
		for b.Loop() {
			c := &Context{Parent: parent, Also: parent, At: at}
			_ = c.Done()
			c.Cancel()
		}
	})
}
