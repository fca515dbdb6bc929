package client

import (
	"context"
	"time"
)

// Counter accesses the value of a key as a number. Concurrent increments from different clients all count.
// [Client.Get] returns the same number as text.
type Counter struct {
	client *Client
	key    Key
}

// Counter returns a handle for the counter under key. The key does not have to exist.
func (c *Client) Counter(key Key) Counter { return Counter{c, key} }

// Get returns the counter's value, or 0 if the counter does not exist.
func (n Counter) Get(ctx context.Context, r Read) (Number, error) {
	var result struct{ Value Number }
	err := n.client.queryKind(ctx, kindCounter, "get", n.key, nil, r, &result)
	return result.Value, err
}

// Add increments the counter and returns its new value. Concurrent increments may return the same value.
func (n Counter) Add(ctx context.Context, by int64, w Write) (Number, error) {
	return n.AddNumber(ctx, Number{Whole: by}, w)
}

// AddNumber is like [Counter.Add], but also accepts fractions, such as Number{Fraction: 0.5}.
func (n Counter) AddNumber(ctx context.Context, by Number, w Write) (Number, error) {
	return n.applyChange(ctx, "add", changeJSON{Add: by}, w)
}

// Set replaces the counter's value. Concurrent increments by other clients are added to the new value.
func (n Counter) Set(ctx context.Context, to Number, w Write) error {
	_, err := n.applyChange(ctx, "set", changeJSON{Set: to}, w)
	return err
}

func (n Counter) applyChange(ctx context.Context, op string, body changeJSON, w Write) (Number, error) {
	var result struct{ Value Number }
	err := n.client.sendChange(ctx, kindCounter, op, n.key, body, w, &result)
	return result.Value, err
}

// Delete removes the counter and reports whether it existed.
func (n Counter) Delete(ctx context.Context, w Write) (bool, error) {
	removed, err := n.client.deleteKind(ctx, kindCounter, n.key, w)
	return removed > 0, err
}

// expiryJSON is the JSON response that holds a key's expiry time.
type expiryJSON struct{ Expires *time.Time }

func (e expiryJSON) toTime() time.Time {
	if e.Expires == nil {
		return time.Time{}
	}
	return *e.Expires
}

// Expire makes a key, with its value and its collections, expire after the given duration, and returns the
// expiry time. A duration of zero removes the expiry. If the key does not exist, the error satisfies
// [IsNotFound].
func (c *Client) Expire(ctx context.Context, key Key, after time.Duration, w Write) (time.Time, error) {
	ttl := "never"
	if after != 0 {
		ttl = after.String()
	}
	var result expiryJSON
	err := c.sendChange(ctx, kindExpire, "set", key, changeJSON{TTL: ttl}, w, &result)
	return result.toTime(), err
}

// Expires returns the expiry time of a key, or the zero time if the key does not expire. If the key does not
// exist, the error satisfies [IsNotFound].
func (c *Client) Expires(ctx context.Context, key Key, r Read) (time.Time, error) {
	var result expiryJSON
	err := c.queryKind(ctx, kindExpire, "get", key, nil, r, &result)
	return result.toTime(), err
}
