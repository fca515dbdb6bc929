package client

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"time"

	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/kv"
)

const derivePath = "/tokens/derive"

// Grant describes what a derived token allows. See [Client.DeriveToken].
type Grant struct {
	Role   string // "read" or "write"
	Bucket string
	// Prefix is the text with which the keys must begin. End it with a separator, as in "ann/". If it ends in a letter
	// or digit, the token covers only the key of that name.
	Prefix string
	TTL    time.Duration // at most an hour; the default is 15 minutes
	Rate   uint32        // requests per second at each node; the parent's limit applies too

	MaxValue    uint32 // size of the largest value that may be written, in bytes
	ByteRate    uint32 // bytes per second at each node, for requests and responses together; at least 1024
	NoOverrides bool   // refuse requests that choose their own quorums, durability or TTL
}

// DerivedToken is a short-lived access token for one end user.
type DerivedToken struct {
	Token string    `json:"token"`
	Until time.Time `json:"until"`
}

// DeriveToken returns a token that can only read, write, list and watch the values with one key prefix. The client's own
// token is its parent, and must have the role for the bucket. Revoking the parent revokes the derived token too.
func (c *Client) DeriveToken(ctx context.Context, g Grant) (token DerivedToken, err error) {
	fields := map[string]any{
		"role": g.Role, "bucket": g.Bucket, "prefix": jsontext.Text(g.Prefix), "rate": g.Rate,
		"max_value": g.MaxValue, "byte_rate": g.ByteRate, "no_overrides": g.NoOverrides,
	}
	if g.TTL != 0 {
		fields["ttl"] = g.TTL.String()
	}
	req := request{
		op: "derive token", method: http.MethodPost, key: kv.Key{Bucket: g.Bucket}, path: derivePath,
		timeout: attemptTimeout(0),
	}
	if req.body, err = json.Marshal(fields); err != nil {
		return token, err
	}
	res, err := c.do(ctx, req)
	if err != nil {
		return token, err
	}
	if err := res.decodeJSON(&token); err != nil {
		return token, &Error{Op: req.op, Key: req.key, Attempts: 1, Err: fmt.Errorf("read the token: %w", err)}
	}
	return token, nil
}
