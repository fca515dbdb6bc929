package data

import (
	"bytes"
	"context"
	"io"
	"net/http"
	"os"
	"sync"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/node/api/httpd"
)

// A batchBudget charges the values that a batch or a listing reads to the server's memory budget, as each value arrives.
// Otherwise a batch of a thousand reads could use gigabytes.
type batchBudget struct {
	mu     sync.Mutex
	x      *httpd.Exchange
	server *httpd.Server
	held   int
}

// readWithin reads a key, and charges its values to the budget. Their times are those of the wall clock.
func (s *Service) readWithin(ctx context.Context, budget *batchBudget, g coordinator.Get) (coordinator.GetResult, error) {
	share := &batchShare{budget: budget}
	g.Memory = share
	result, err := s.KV.Get(ctx, g)
	if err == nil {
		err = share.Reserve(measureValues(result.Values))
	}
	if err != nil {
		share.releaseBytes()
		return coordinator.GetResult{}, err
	}
	s.convertToWallTime(result.Values)
	return result, nil
}

// A batchShare is the part of a batch's memory that one read has reserved.
type batchShare struct {
	budget *batchBudget
	held   int
}

// Reserve raises the memory reserved for this read's values to n bytes in total. It implements
// [coordinator.MemoryBudget].
func (s *batchShare) Reserve(n int) error {
	s.budget.mu.Lock()
	defer s.budget.mu.Unlock()
	more := max(0, n-s.held)
	if s.budget.x.Reserve(s.budget.held+more) != nil {
		return httpd.Overloaded("the node has no memory left for these values: read this key in another batch or page")
	}
	s.held += more
	s.budget.held += more
	return nil
}

// releaseBytes makes the memory of a failed read available to the other reads of the batch.
func (s *batchShare) releaseBytes() {
	s.budget.mu.Lock()
	defer s.budget.mu.Unlock()
	s.budget.held -= s.held
	s.held = 0
}

// batchStreamThreshold is the total size of values, in bytes, at which a batch response starts to be streamed
// instead of built in memory.
const batchStreamThreshold = 1 << 20

// respondJSON sends a document with the given number of results. It deliberately bypasses the server's memory limit.
// An error at this point would keep the client from learning which writes succeeded.
func (r *batchBudget) respondJSON(results int, write func(*jsonWriter)) error {
	if r.held < batchStreamThreshold {
		const usualFields = 128 // typical size in bytes of a result without its values
		out := bytes.NewBuffer(make([]byte, 0, r.held+usualFields*results))
		err := writeJSON(out, write)
		r.x.RespondBytes(http.StatusOK, httpd.TypeJSON, out.Bytes())
		return err
	}
	length := &deadlineWriter{to: io.Discard}
	if err := writeJSON(length, write); err != nil {
		return err
	}
	r.x.RespondStream(http.StatusOK, httpd.TypeJSON, length.written, func(w io.Writer) error {
		return writeJSON(&deadlineWriter{to: w, deadline: time.Now().Add(r.server.Limits().TransferTime(length.written))}, write)
	})
	return nil
}

// deadlineWriter counts the bytes of a response, and fails once a deadline for the whole response has passed.
// The connection's own deadline is extended with every write, which would let a slow client keep the values
// in memory for hours.
type deadlineWriter struct {
	to       io.Writer
	deadline time.Time // zero if there is no deadline
	written  int
	checked  int // number of bytes that had been written when the deadline was last checked
}

// Write implements [io.Writer].
func (w *deadlineWriter) Write(b []byte) (int, error) {
	if err := w.countBytes(len(b)); err != nil {
		return 0, err
	}
	return w.to.Write(b)
}

// WriteString implements [io.StringWriter], so that JSON escape sequences can be written without copying each
// to a byte slice.
func (w *deadlineWriter) WriteString(s string) (int, error) {
	if err := w.countBytes(len(s)); err != nil {
		return 0, err
	}
	return io.WriteString(w.to, s)
}

// clockCheckBytes is the number of bytes that a deadlineWriter writes between two checks of its deadline.
const clockCheckBytes = 8 << 10

func (w *deadlineWriter) countBytes(n int) error {
	if w.written += n; w.deadline.IsZero() || w.written-w.checked < clockCheckBytes {
		return nil
	}
	if time.Now().After(w.deadline) {
		return os.ErrDeadlineExceeded
	}
	w.checked = w.written
	return nil
}
