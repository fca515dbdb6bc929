package peers

import (
	"context"
	"errors"

	"github.com/starling-kv/starling/bench"
)

// driverConn adapts a store's client library to [bench.Conn]. It is safe for concurrent use.
type driverConn struct {
	get func(ctx context.Context, key []byte) (found bool, err error)
	put func(ctx context.Context, key, value []byte) error
}

// dial gives every caller the same client. It is a [bench.Dial] function.
func (c driverConn) dial(context.Context, int) (bench.Conn, error) { return c, nil }

func (c driverConn) Get(key []byte) (bench.Reply, error) {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	found, err := c.get(ctx, key)
	return bench.Reply{Found: found}, convertError(err)
}

func (c driverConn) Put(key, value, _ []byte) (bench.Reply, error) {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	return bench.Reply{Found: true}, convertError(c.put(ctx, key, value))
}

// Close does nothing, because the client belongs to the cluster.
func (driverConn) Close() error { return nil }

// convertError turns every error except a timeout into a [bench.StatusError]. A library reconnects by itself, so the load
// generator must not pause to dial again.
func convertError(err error) error {
	if err == nil || errors.Is(err, context.DeadlineExceeded) {
		return err
	}
	return &bench.StatusError{Status: err.Error()}
}
