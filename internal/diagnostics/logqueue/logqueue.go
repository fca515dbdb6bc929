// Package logqueue separates the writers of a log from its reader, so that a reader that stalls cannot stop a node.
//
// Invariants:
//
//   - Lines are written whole and in order. A line that is not written is counted.
//   - Each [Class] of lines has its own memory limit, so ordinary lines cannot displace audit lines.
//   - Only [Queue.Flush] and its writer wait for the output, and only for a limited time.
package logqueue

import (
	"bytes"
	"errors"
	"io"
	"sync"
	"time"
)

// A Class is a kind of line.
type Class int

// The classes of lines.
const (
	Ordinary Class = iota
	Audit
	final // may be the last line before the process exits
	numClasses
)

// maxBytes limits the waiting lines of each class.
const maxBytes = 1 << 20

// stallTime is how long one write may take before the output counts as stalled.
const stallTime = time.Second

var errStalled = errors.New("the reader of standard error is stalled or too slow")

// Drops counts the lines that were not written.
type Drops struct{ Ordinary, Audit uint64 }

// A Queue holds lines until its output accepts them. It is safe for concurrent use.
//
// Its goroutine runs only while lines are waiting. A blocked write cannot be canceled, so that goroutine may
// last until the process exits.
type Queue struct {
	out         io.Writer
	formatDrops func(Drops) []byte

	mu         sync.Mutex
	lines      []line
	bytes      [numClasses]int
	drained    chan struct{} // closed when the goroutine ends; nil while there is none
	writeBegan time.Time     // zero between writes
	writeErr   error         // of the latest write
	dropped    Drops
	announced  Drops // the part of dropped that the log itself has reported
}

type line struct {
	class Class
	text  []byte
}

// New returns a queue that writes to out. Once the output has caught up after dropping lines, the queue writes
// the line that formatDrops returns.
func New(out io.Writer, formatDrops func(Drops) []byte) *Queue {
	return &Queue{out: out, formatDrops: formatDrops}
}

type writerFunc func([]byte)

func (f writerFunc) Write(b []byte) (int, error) {
	f(b)
	return len(b), nil
}

// Writer returns a writer that never blocks or fails. Each call of Write must pass one line.
func (q *Queue) Writer(c Class) io.Writer {
	return writerFunc(func(b []byte) { q.addLine(c, b) })
}

// FlushingWriter returns a writer for lines after which the process may exit. It calls [Queue.Flush] after each.
func (q *Queue) FlushingWriter(timeout time.Duration) io.Writer {
	return writerFunc(func(b []byte) {
		q.addLine(final, b)
		q.Flush(timeout)
	})
}

func (q *Queue) addLine(c Class, text []byte) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.bytes[c] >= maxBytes {
		q.countDrop(c)
		return
	}
	q.bytes[c] += len(text)
	q.lines = append(q.lines, line{c, bytes.Clone(text)})
	if q.drained == nil {
		q.drained = make(chan struct{})
		go q.writeLines()
	}
}

func (q *Queue) countDrop(c Class) {
	if c == Audit {
		q.dropped.Audit++
	} else {
		q.dropped.Ordinary++
	}
}

func (q *Queue) writeLines() {
	q.mu.Lock()
	defer q.mu.Unlock()
	for len(q.lines) > 0 {
		next := q.lines[0]
		q.lines[0] = line{}
		q.lines = q.lines[1:]
		if !q.writeText(next.text) {
			q.countDrop(next.class)
		}
		q.bytes[next.class] -= len(next.text)
		if all := q.dropped; len(q.lines) == 0 && q.writeErr == nil && all != q.announced {
			if q.writeText(q.formatDrops(Drops{all.Ordinary - q.announced.Ordinary, all.Audit - q.announced.Audit})) {
				q.announced = all
			}
		}
	}
	close(q.drained)
	q.drained = nil
}

// writeText releases q.mu during the write.
func (q *Queue) writeText(text []byte) (ok bool) {
	q.writeBegan = time.Now()
	q.mu.Unlock()
	_, err := q.out.Write(text)
	q.mu.Lock()
	q.writeBegan, q.writeErr = time.Time{}, err
	return err == nil
}

func (q *Queue) isStalled() bool {
	return !q.writeBegan.IsZero() && time.Since(q.writeBegan) >= stallTime
}

// Flush waits until all lines are written or the timeout passes. It does not wait for an output that has already stalled.
func (q *Queue) Flush(timeout time.Duration) {
	q.mu.Lock()
	drained, stalled := q.drained, q.isStalled()
	q.mu.Unlock()
	if drained == nil || stalled {
		return
	}
	select {
	case <-drained:
	case <-time.After(timeout):
	}
}

// Status returns the number of lines dropped so far, and an error if the output is currently failing or not keeping up.
// A nil queue reports neither.
func (q *Queue) Status() (Drops, error) {
	if q == nil {
		return Drops{}, nil
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.writeErr == nil && (q.isStalled() || q.dropped != q.announced) {
		return q.dropped, errStalled
	}
	return q.dropped, q.writeErr
}
