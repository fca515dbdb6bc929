package schema

import (
	"time"

	"github.com/starling-kv/starling/internal/base/jsontext"
)

// Limits of one request to /backup/rewind.
const (
	RewindTimeout  = 2 * time.Minute
	MaxRewindSteps = 256
)

// RewindResult is the response to PUT /backup/rewind.
type RewindResult struct {
	Atomic bool         `json:"atomic"` // always true; the commands of release 0.8 check it
	Now    int64        `json:"now"`    // the time by which the node judges expiries, in Unix milliseconds
	Steps  []RewindStep `json:"steps"`  // in the order of the request
}

// RewindStep is the outcome of a change to the keys of one group.
type RewindStep struct {
	Changed jsontext.Text `json:"changed,omitempty"` // a key that a client has changed since the undo point
	Error   string        `json:"error,omitempty"`
	// LacksJournal means that the step was refused, because the group's home does not know which keys clients have written.
	LacksJournal bool `json:"lacks_journal,omitempty"`
	// Discarded names the keys in which a forced step has replaced writes that the undo point lacks.
	Discarded []jsontext.Text `json:"discarded,omitempty"`
}
