package schema

import (
	"encoding/json"
	"strconv"
	"time"

	"github.com/starling-kv/starling/internal/jsontext"
)

// Bucket is a bucket as clients see it, and as they give it.
type Bucket struct {
	Bucket      string         `json:"bucket"`
	Policy      string         `json:"policy"`
	N           int            `json:"n,omitempty"`
	R           NumberOrString `json:"r,omitempty"`
	W           NumberOrString `json:"w,omitempty"`
	TTL         NumberOrString `json:"ttl,omitempty"`
	MaxValue    int            `json:"max_value,omitempty"`
	MaxSiblings int            `json:"max_siblings,omitempty"`
	Home        *bool          `json:"home,omitempty"`

	// What follows is told, and passed over where clients send it back.

	// Strict says that a read sees what was written before, where both choose no n, r or w.
	Strict bool `json:"strict"`
	// NInUse are the n among whose owners requests count that choose none, where there are
	// several.
	NInUse []int `json:"n_in_use,omitempty"`
	// NPending are the nodes that have yet to bring their values to the present n. Then
	// requests count by that one alone.
	NPending []string  `json:"n_pending,omitempty"`
	Modified time.Time `json:"modified,omitzero"`
	// Unheard are the nodes that have not heard of the change yet.
	Unheard []string `json:"unheard,omitempty"`
}

// NumberOrString is a number or a text, which JSON may give either way.
type NumberOrString string

// UnmarshalJSON implements [json.Unmarshaler].
func (n *NumberOrString) UnmarshalJSON(b []byte) error {
	if string(b) == "null" {
		return nil
	}
	if b[0] != '"' {
		*n = NumberOrString(b)
		return nil
	}
	return json.Unmarshal(b, (*string)(n))
}

// MarshalJSON implements [json.Marshaler].
func (n NumberOrString) MarshalJSON() ([]byte, error) {
	if _, err := strconv.Atoi(string(n)); err == nil {
		return []byte(n), nil
	}
	return json.Marshal(string(n))
}

// CopyTime bounds the copying of one page of keys.
const CopyTime = time.Minute

// CopiedJSON is what became of a page of keys. Next, if there may be more, is the parameter after of the page
// that follows.
type CopiedJSON struct {
	Copied  int           `json:"copied"`
	Same    int           `json:"same"` // or there, if only missing keys are copied
	Deleted int           `json:"deleted"`
	Failed  []FailedKey   `json:"failed"`
	Next    jsontext.Text `json:"next,omitempty"`
}

// FailedKey names a key that was not copied, and says why.
type FailedKey struct {
	Key   jsontext.Text `json:"key"`
	Error string        `json:"error"`
}
