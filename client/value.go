package client

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/starling-kv/starling/kv"
)

// Key identifies a value by its bucket and a name, which may contain any bytes.
type Key = kv.Key

// MaxValue is the size in bytes of the largest value that a cluster can be configured to accept. The default
// limit is 4 MiB.
const MaxValue = 16 << 20

// ErrSiblings is wrapped by the error that [Client.GetOne] returns for a key with several values.
var ErrSiblings = errors.New("concurrent writes left several values: use Get to read all, or GetMerged or Update to merge them")

// GetOne returns the only value of key. If the key has several values, the error wraps [ErrSiblings]. If it
// has none, the error satisfies [IsNotFound].
func (c *Client) GetOne(ctx context.Context, key Key, r Read) (Sibling, error) {
	o, err := c.Get(ctx, key, r)
	switch {
	case err != nil:
		return Sibling{}, err
	case len(o.Siblings) != 1:
		return Sibling{}, &Error{Op: "get", Key: key, Attempts: 1, Err: fmt.Errorf("%d siblings: %w", len(o.Siblings), ErrSiblings)}
	}
	return o.Siblings[0], nil
}

// GetMerged returns the value of key. If the key has several values, it calls merge and returns its result
// and error unchanged. The merged value is not stored; use [Client.Update] for that.
func (c *Client) GetMerged(ctx context.Context, key Key, merge func([]Sibling) (Value, error), r Read) (Value, error) {
	o, err := c.Get(ctx, key, r)
	switch {
	case err != nil:
		return Value{}, err
	case len(o.Siblings) != 1:
		return merge(o.Siblings)
	}
	return o.Siblings[0].Value, nil
}

// ReadValue reads r until EOF and returns the data as a Value. The data is held in memory, so that a write
// can be retried. It returns an error if r has more than [MaxValue] bytes.
func ReadValue(r io.Reader) (Value, error) {
	data, err := io.ReadAll(io.LimitReader(r, MaxValue+1))
	switch {
	case err != nil:
		return Value{}, fmt.Errorf("read the value: %w", err)
	case len(data) > MaxValue:
		return Value{}, fmt.Errorf("the value is larger than %d bytes: store it in parts", MaxValue)
	}
	return Value{Data: data}, nil
}

// Reader returns a reader for v.Data.
func (v Value) Reader() *bytes.Reader { return bytes.NewReader(v.Data) }
