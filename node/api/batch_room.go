package api

import (
	"bytes"
	"encoding/json"
	"io"
	"net/http"
	"os"
	"sync"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/jsontext"
)

// A batchRoom counts the values that a batch reads against the node's budget as
// they arrive: a thousand reads could otherwise collect gigabytes.
type batchRoom struct {
	mu     sync.Mutex
	x      *Exchange
	server *HTTPServer
	held   int
}

// A batchShare is the part of the room that one read holds.
type batchShare struct {
	room *batchRoom
	held int
}

// Reserve implements [coordinator.Room].
func (s *batchShare) Reserve(n int) error {
	s.room.mu.Lock()
	defer s.room.mu.Unlock()
	more := max(0, n-s.held)
	if s.room.x.Reserve(s.room.held+more) != nil {
		return Overloaded("the values read so far fill the memory set aside for answers: read this key in another batch")
	}
	s.held += more
	s.room.held += more
	return nil
}

// release leaves the share of a failed read to the other reads.
func (s *batchShare) release() {
	s.room.mu.Lock()
	defer s.room.mu.Unlock()
	s.room.held -= s.held
	s.held = 0
}

// streamedBatch is the size of the values from which a response is not built in memory first.
const streamedBatch = 1 << 20

// answer responds with the answers of a batch. It asks for no more room: a refusal now would hide the outcome of the writes.
func (r *batchRoom) answer(answers []batchAnswer) error {
	if r.held < streamedBatch {
		const usualFields = 128 // bytes of an answer without its values
		out := bytes.NewBuffer(make([]byte, 0, r.held+usualFields*len(answers)))
		err := writeBatchAnswers(out, answers)
		r.x.RespondBytes(http.StatusOK, TypeJSON, out.Bytes())
		return err
	}
	length := &pacedWriter{to: io.Discard}
	if err := writeBatchAnswers(length, answers); err != nil {
		return err
	}
	r.x.RespondStream(http.StatusOK, TypeJSON, length.written, func(w io.Writer) error {
		return writeBatchAnswers(&pacedWriter{to: w, until: time.Now().Add(r.server.Limits().TransferTime(length.written))}, answers)
	})
	return nil
}

// pacedWriter counts the bytes of a response, and fails after a deadline for all of them. The connection's own deadline
// starts again with every write, which would let a slow client keep the values in memory for hours.
type pacedWriter struct {
	to      io.Writer
	until   time.Time // zero: no deadline
	written int
	checked int // written at the last look at the clock
}

// Write implements [io.Writer].
func (w *pacedWriter) Write(b []byte) (int, error) {
	if err := w.count(len(b)); err != nil {
		return 0, err
	}
	return w.to.Write(b)
}

// WriteString implements [io.StringWriter], which spares a copy of every escape sequence.
func (w *pacedWriter) WriteString(s string) (int, error) {
	if err := w.count(len(s)); err != nil {
		return 0, err
	}
	return io.WriteString(w.to, s)
}

// clockCheckBytes is the number of bytes that a pacedWriter writes between two checks of its deadline.
const clockCheckBytes = 8 << 10

func (w *pacedWriter) count(n int) error {
	if w.written += n; w.until.IsZero() || w.written-w.checked < clockCheckBytes {
		return nil
	}
	if time.Now().After(w.until) {
		return os.ErrDeadlineExceeded
	}
	w.checked = w.written
	return nil
}

// writeBatchAnswers writes the body of the response. Package json encodes all but the values, which it would copy three times.
func writeBatchAnswers(w io.Writer, answers []batchAnswer) error {
	var fields bytes.Buffer
	encoder := json.NewEncoder(&fields)
	encoder.SetEscapeHTML(false)
	separator := `{"answers":[`
	for i := range answers {
		fields.Reset()
		fields.WriteString(separator)
		if err := encoder.Encode(&answers[i]); err != nil {
			return err
		}
		text := bytes.TrimSuffix(fields.Bytes(), []byte("\n"))
		afterStatus := len(separator) + len(`{"status":200`)
		if _, err := w.Write(text[:afterStatus]); err != nil {
			return err
		}
		if err := writeBatchValues(w, answers[i].values); err != nil {
			return err
		}
		if _, err := w.Write(text[afterStatus:]); err != nil {
			return err
		}
		separator = ","
	}
	_, err := io.WriteString(w, "]}\n")
	return err
}

// writeBatchValues writes the field "value" or "siblings", preceded by a comma. Without values it writes nothing.
func writeBatchValues(w io.Writer, values []coordinator.Value) error {
	separator, closing := `,"value":`, ""
	if len(values) > 1 {
		separator, closing = `,"siblings":[`, "]"
	}
	for i := range values {
		if _, err := io.WriteString(w, separator); err != nil {
			return err
		}
		if err := jsontext.Write(w, values[i].Data); err != nil {
			return err
		}
		separator = ","
	}
	_, err := io.WriteString(w, closing)
	return err
}
