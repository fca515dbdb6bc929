//go:build linux

package main

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"net/url"
	"time"

	"github.com/starling-kv/starling/bench"
	"github.com/starling-kv/starling/internal/dev/sampledata"
)

const (
	bucket = "shop"
	// Keys are numbered. The filled keys start at 0, and these ranges lie far above them.
	rangeSize       = 1_000_000_000
	firstMissingKey = 1 * rangeSize
	firstNewKey     = 2 * rangeSize
	firstRandomKey  = 3 * rangeSize

	randomKeys      = 5000
	randomValueSize = 12 << 10 // too small for a blob file, which compactions would not rewrite
	requestTimeout  = 30 * time.Second
)

// A request sends one request on a connection, and checks the response.
type request func(*orderConn) error

// orderConn sends one of its requests, chosen at random, whenever the load generator asks for a write.
type orderConn struct {
	bench.Conn

	values             int64
	requests           []request
	key, order, random []byte
}

// newLoad returns a load of 64 connections that send the given requests in equal shares.
func (c *cluster) newLoad(requests ...request) bench.Config {
	h := &bench.HTTP{Endpoints: c.listEndpoints(), Bucket: bucket, Timeout: requestTimeout, WriteQuery: url.Values{"overwrite": {"true"}}}
	load := bench.Config{
		Keys: c.values, Set: bench.DefaultSet, KeySize: 16, ValueSize: randomValueSize, Connections: 64,
		Duration: c.options.Duration, PIDs: c.listPIDs(), Workload: bench.Workload{Keys: bench.Uniform},
		Dial: func(ctx context.Context, i int) (bench.Conn, error) {
			conn, err := h.Dial(ctx, i)
			if err != nil {
				return nil, err
			}
			return &orderConn{Conn: conn, values: c.values, requests: requests}, nil
		},
	}
	load.Workload.Shares[bench.Update] = 1
	return load
}

func (c *orderConn) Put(_, random, _ []byte) (bench.Reply, error) {
	c.random = random
	return bench.Reply{}, c.requests[rand.IntN(len(c.requests))](c)
}

func appendKey(b []byte, number int64) []byte { return fmt.Appendf(b, "order:%010d", number) }

// chooseKey selects one of count keys at random, with its value.
func (c *orderConn) chooseKey(first, count int64) {
	number := first + rand.Int64N(count)
	c.key, c.order = appendKey(c.key[:0], number), sampledata.AppendOrder(c.order[:0], number)
}

func readOrder(c *orderConn) error {
	c.chooseKey(0, c.values)
	reply, err := c.Get(c.key)
	// Concurrent overwrites of a key leave siblings, which come in another format.
	if err == nil && reply.Siblings <= 1 && !bytes.Equal(reply.Value, c.order) {
		return &bench.StatusError{Status: "a wrong or missing value"}
	}
	return err
}

func readMissingKey(c *orderConn) error {
	c.chooseKey(firstMissingKey, rangeSize)
	reply, err := c.Get(c.key)
	if reply.Found {
		return &bench.StatusError{Status: "a value that was never written"}
	}
	return err
}

func insertOrder(c *orderConn) error {
	c.chooseKey(firstNewKey, rangeSize)
	return c.writeValue(c.order)
}

func overwriteOrder(c *orderConn) error {
	c.chooseKey(0, c.values)
	return c.writeValue(c.order)
}

func writeRandomBytes(c *orderConn) error {
	c.chooseKey(firstRandomKey, randomKeys)
	return c.writeValue(c.random)
}

func (c *orderConn) writeValue(value []byte) error {
	_, err := c.Conn.Put(c.key, value, nil)
	return err
}
