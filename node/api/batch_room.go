package api

import (
	"bytes"
	"encoding/json"
	"net/http"
	"sync"
)

// A batchRoom counts the values that a batch reads against the node's budget as
// they arrive: a thousand reads could otherwise collect gigabytes.
type batchRoom struct {
	mu   sync.Mutex
	x    *exchange
	held int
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
		return overloaded("the values read so far fill the memory set aside for answers: read this key in another batch")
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

// answer encodes the answers one by one, so that only one is held twice. It asks
// for no more room: a refusal now would hide the outcome of the writes.
func (r *batchRoom) answer(answers []batchAnswer) error {
	const usualFields = 128 // bytes of an answer without its values
	out := bytes.NewBuffer(make([]byte, 0, r.held+usualFields*len(answers)))
	encoder := json.NewEncoder(out)
	encoder.SetEscapeHTML(false)
	out.WriteString(`{"answers":[`)
	for i := range answers {
		if i > 0 {
			out.WriteByte(',')
		}
		if err := encoder.Encode(&answers[i]); err != nil {
			return err
		}
		out.Truncate(out.Len() - len("\n"))
		answers[i] = batchAnswer{}
	}
	out.WriteString("]}\n")
	r.x.answerBytes(http.StatusOK, typeJSON, out.Bytes())
	return nil
}
