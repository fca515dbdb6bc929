package lua

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	glua "github.com/yuin/gopher-lua"
)

// Limits bound one run of a script.
type Limits struct {
	Instructions int64
	Bytes        int64 // of all strings and tables that it makes
	Depth        int   // of calls within calls
	Time         time.Duration
}

// DefaultLimits leave usual scripts a hundred times what they need.
var DefaultLimits = Limits{Instructions: 5_000_000, Bytes: 32 << 20, Depth: 200, Time: time.Second}

// BoundError says that a script has passed one of its [Limits].
type BoundError struct{ Bound string }

// Error names the bound.
func (e *BoundError) Error() string {
	return "the script was ended, it may not take more than " + e.Bound + "; nothing was written"
}

// Memory bounds what all scripts of a process take together. It is safe for concurrent use.
type Memory struct{ left atomic.Int64 }

// memoryStep is how much a run reserves at once. The first is free.
const memoryStep = 1 << 20

// NewMemory returns room for so many bytes.
func NewMemory(bytes int64) *Memory {
	m := new(Memory)
	m.left.Store(bytes)
	return m
}

// ErrMemory ends a script while others take all the memory that there is for them.
var ErrMemory = errors.New("the scripts of this node take too much memory together, nothing was written: try again in a moment")

// bounds is the context of a run. The interpreter asks for its end before each
// instruction, and thereby counts them.
type bounds struct {
	context.Context //nolint:containedctx // it is one

	limits Limits
	steps  int64         // left
	bytes  int64         // left
	late   atomic.Bool   // the time is up; checked at every instruction, because one on a long string can take milliseconds
	timer  *time.Timer   // sets late
	ends   time.Time     // when the time is up; every command postpones it
	over   chan struct{} // nil while the script may go on
	err    error         // why it may not

	memory   *Memory
	reserved int64 // of it, in bytes
}

// stepsBetweenLooks is how many steps a run takes between two checks of its context.
const stepsBetweenLooks = 1 << 10

var closed = func() chan struct{} {
	c := make(chan struct{})
	close(c)
	return c
}()

func newBounds(ctx context.Context, l Limits) *bounds {
	return &bounds{Context: ctx, limits: l, steps: l.Instructions, bytes: l.Bytes, ends: time.Now().Add(l.Time)}
}

// Done implements [context.Context].
func (b *bounds) Done() <-chan struct{} {
	if b.steps--; b.steps%stepsBetweenLooks == 0 || b.steps < 0 || b.late.Load() {
		b.look()
	}
	return b.over
}

// Err implements [context.Context].
func (b *bounds) Err() error { return b.err }

func (b *bounds) look() {
	switch {
	case b.err != nil:
	case b.steps < 0:
		b.end(&BoundError{fmt.Sprintf("%d instructions", b.limits.Instructions)})
	case b.Context.Err() != nil:
		b.end(b.Context.Err())
	case b.late.Load() && time.Until(b.ends) > 0:
		b.late.Store(false)
		b.timer.Reset(time.Until(b.ends))
	case b.late.Load():
		b.end(&BoundError{b.limits.Time.String()})
	}
}

// end lets no further instruction run, whatever the script catches.
func (b *bounds) end(err error) {
	if b.err == nil {
		b.err, b.over = err, closed
	}
}

// spend counts what a function of the library does as instructions.
func (b *bounds) spend(ls *glua.LState, steps int) {
	before := b.steps / stepsBetweenLooks
	if b.steps -= int64(steps); b.steps < 0 || b.steps/stepsBetweenLooks != before || b.late.Load() {
		b.look()
	}
	b.check(ls)
}

// take counts bytes before they are allocated. What is freed is not counted back: so the
// bound holds whatever the garbage collector does.
func (b *bounds) take(ls *glua.LState, bytes int) {
	if b.bytes -= int64(bytes); b.bytes < 0 {
		b.passed()
	}
	if more := b.limits.Bytes - b.bytes - b.reserved - memoryStep; more > 0 && b.err == nil && b.memory != nil {
		b.reserve(more + memoryStep)
	}
	b.check(ls)
}

func (b *bounds) reserve(bytes int64) {
	b.reserved += bytes
	if b.memory.left.Add(-bytes) < 0 {
		b.end(ErrMemory)
	}
}

// release gives back what was reserved.
func (b *bounds) release() {
	if b.memory != nil {
		b.memory.left.Add(b.reserved)
	}
}

// passed ends the run because it takes too much memory.
func (b *bounds) passed() {
	b.end(&BoundError{fmt.Sprintf("%d MiB of strings and tables", b.limits.Bytes>>20)})
}

func (b *bounds) check(ls *glua.LState) {
	if b.err != nil {
		ls.RaiseError("%v", b.err)
	}
}
