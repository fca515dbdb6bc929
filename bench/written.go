package bench

import (
	"context"
	"errors"
	"strconv"
	"sync"
)

// Written records which keys a load has written, in one bit per key, so that they can be deleted afterwards.
type Written struct {
	mu   sync.Mutex
	bits []uint64
}

// Track returns a Dial whose connections record their writes in w.
func (w *Written) Track(dial Dial) Dial {
	return func(ctx context.Context, i int) (Conn, error) {
		conn, err := dial(ctx, i)
		if err != nil {
			return nil, err
		}
		return trackedConn{conn, w}, nil
	}
}

// Names calls visit with the name of each written key, until it returns false. The load must have ended.
func (w *Written) Names(set byte, keySize int, visit func(name string) bool) {
	for i := range int64(len(w.bits)) * 64 {
		if w.bits[i/64]&(1<<(i%64)) != 0 && !visit(string(appendKey(nil, set, i, keySize))) {
			return
		}
	}
}

func (w *Written) addKey(key []byte) {
	i, _ := strconv.Atoi(string(key[1:])) // cannot fail, because appendKey made the name
	w.mu.Lock()
	defer w.mu.Unlock()
	w.bits = append(w.bits, make([]uint64, max(0, i/64+1-len(w.bits)))...)
	w.bits[i/64] |= 1 << (i % 64)
}

type trackedConn struct {
	Conn

	written *Written
}

// Put records the key unless the server says that the write was not applied.
func (c trackedConn) Put(key, value, token []byte) (Reply, error) {
	reply, err := c.Conn.Put(key, value, token)
	if refused, ok := errors.AsType[*StatusError](err); !ok || refused.maybeApplied {
		c.written.addKey(key)
	}
	return reply, err
}
