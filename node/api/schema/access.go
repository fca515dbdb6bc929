package schema

import (
	"time"

	"github.com/starling-kv/starling/internal/base/jsontext"
)

// Propagation says how far a change to the access settings has spread. Known names the nodes that have
// confirmed the change, and Unheard those that have not.
type Propagation struct {
	Known   []string `json:"known"`
	Unheard []string `json:"unheard,omitempty"`
}

// AccessState is the request and response body of PUT /access. Closed is true if clients need an access
// token.
type AccessState struct {
	Propagation

	Closed *bool `json:"closed"`
}

// AccessToken describes an access token in the responses under /tokens.
type AccessToken struct {
	Token   string     `json:"token,omitempty"` // the secret text, returned only when the token is created
	Name    string     `json:"name,omitempty"`
	Role    string     `json:"role"`
	Buckets []string   `json:"buckets,omitempty"` // buckets that the token may access; empty means all
	Until   *time.Time `json:"until,omitempty"`   // expiry time; nil if the token never expires
	Rate    uint32     `json:"rate,omitempty"`    // rate limit in requests per second, applied at each node; 0 for no limit
	Made    *time.Time `json:"made,omitempty"`
	Label   string     `json:"label,omitempty"` // a name for people
	// LastUsed is the start of the last hour in which a client presented the token, or one derived from it.
	LastUsed *time.Time `json:"last_used,omitempty"`
}

// ExpiringToken is an access token in use that expires within two weeks, or has just expired.
type ExpiringToken struct {
	Name  string    `json:"name"`
	Label string    `json:"label,omitempty"`
	Until time.Time `json:"until"` // expiry time
}

// TokenLimits are the optional restrictions of a derived token.
type TokenLimits struct {
	MaxValue    uint32 `json:"max_value,omitempty"`    // size of the largest value that may be written, in bytes
	ByteRate    uint32 `json:"byte_rate,omitempty"`    // bytes per second at each node, for requests and responses together
	NoOverrides bool   `json:"no_overrides,omitempty"` // requests may not choose their own quorums, durability or TTL
}

// DerivedToken is the response of POST /tokens/derive.
type DerivedToken struct {
	TokenLimits

	Token  string        `json:"token"` // the secret text
	Role   string        `json:"role"`
	Bucket string        `json:"bucket"`
	Prefix jsontext.Text `json:"prefix"`
	Until  time.Time     `json:"until"`          // expiry time
	Rate   uint32        `json:"rate,omitempty"` // rate limit in requests per second, applied at each node
}
