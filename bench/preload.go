package bench

import (
	"context"
	"errors"
	"fmt"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/base/splitmix"
)

// Preload fills a store before it is measured.
type Preload struct {
	Keys        int64
	Set         byte // first letter of key names, normally DefaultSet
	KeySize     int  // in bytes
	ValueSize   int  // in bytes
	Overwrites  int  // number of times each key is overwritten, using the context token of the previous write
	Connections int
	Seed        uint64
	Tokens      *Tokens // receives the context token of each key's last write; may be nil
	// Dial must open connections on which a write without a context token overwrites any existing value.
	Dial Dial
	// Report, if set, is called periodically with the number of writes since its last call. It is called
	// concurrently.
	Report func(more int)
}

// reportEvery is the number of writes on one connection between two progress reports.
const reportEvery = 256

// Total returns the number of writes that Run will make.
func (p *Preload) Total() int64 { return p.Keys * int64(p.Overwrites+1) }

// Run writes all keys in scattered order, and then overwrites them as often as configured. It stops at the
// first error.
func (p *Preload) Run(ctx context.Context) error {
	stride := coprimeStride(p.Keys)
	values := randomBytes(p.Seed)
	for range p.Overwrites + 1 {
		workers, ctx := errgroup.WithContext(ctx)
		for i := range p.Connections {
			workers.Go(func() error { return p.writeShare(ctx, i, stride, values) })
		}
		if err := workers.Wait(); err != nil {
			return fmt.Errorf("preload: %w", err)
		}
	}
	return nil
}

// writeShare writes the keys that are assigned to connection i.
func (p *Preload) writeShare(ctx context.Context, i int, stride int64, values []byte) (err error) {
	conn, err := p.Dial(ctx, i)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, conn.Close()) }() // Close may flush buffered writes
	var key, token []byte
	unreported := 0
	for nth := int64(i); nth < p.Keys; nth += int64(p.Connections) {
		if ctx.Err() != nil {
			return ctx.Err()
		}
		index := nth * stride % p.Keys
		key = appendKey(key[:0], p.Set, index, p.KeySize)
		at := int(splitmix.Hash(uint64(index)) % uint64(len(values)-p.ValueSize))
		if p.Tokens != nil {
			token, _ = p.Tokens.get(token[:0], index)
		}
		a, err := putWithRetries(ctx, func() (Reply, error) { return conn.Put(key, values[at:at+p.ValueSize], token) })
		if err != nil {
			return fmt.Errorf("write %s: %w", key, err)
		}
		if p.Tokens != nil {
			p.Tokens.put(index, a.Token, a.Siblings <= 1)
		}
		if unreported++; unreported == reportEvery && p.Report != nil {
			p.Report(unreported)
			unreported = 0
		}
	}
	if p.Report != nil {
		p.Report(unreported)
	}
	return nil
}

// While filling a store, a rejected write is tried up to maxRefusals times, refusalPause apart, because the
// store may still be busy with earlier writes.
const (
	maxRefusals  = 50
	refusalPause = 100 * time.Millisecond
)

// putWithRetries repeats a write while the server responds with an error.
func putWithRetries(ctx context.Context, put func() (Reply, error)) (Reply, error) {
	for tries := 1; ; tries++ {
		a, err := put()
		if _, refused := errors.AsType[*StatusError](err); !refused || tries == maxRefusals {
			return a, err
		}
		if err := deadline.Sleep(ctx, refusalPause); err != nil {
			return a, err
		}
	}
}

// coprimeStride returns a large stride that is coprime to n, so that stepping by it visits each of n
// positions exactly once.
func coprimeStride(n int64) int64 {
	stride := max(1, n*6180/10000) // the golden ratio spreads the positions evenly
	for gcd(stride, n) != 1 {
		stride++
	}
	return stride
}

func gcd(a, b int64) int64 {
	for b != 0 {
		a, b = b, a%b
	}
	return a
}
