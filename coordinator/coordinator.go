package coordinator

import (
	"context"
	"fmt"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/internal/home"
	"github.com/starling-kv/starling/coordinator/internal/list"
	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/internal/write"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// Coordinator executes the requests of clients on the replicas of their keys. It is safe for concurrent use.
type Coordinator struct {
	pool      *fanout.Pool
	reader    *read.Reader
	lister    *list.Lister
	writer    *write.Writer
	sequencer *home.Sequencer
}

// New returns a coordinator, which the caller must close. runner runs procedures; if it is nil, they are
// refused.
func New(cfg Config, runner Runner) *Coordinator {
	c := &Coordinator{pool: fanout.NewPool(cfg)}
	c.reader = read.NewReader(c.pool, c.readAtHome)
	c.lister = list.NewLister(c.pool, c.reader)
	c.writer = write.NewWriter(c.pool, c.reader)
	c.sequencer = home.NewSequencer(c.pool, c.reader, c.writer, runner)
	return c
}

// readAtHome is the only call from a lower part to a higher one. The reader makes it if a quorum cannot serve a read.
func (c *Coordinator) readAtHome(ctx context.Context, pl quorum.Plan, key kv.Key, items *message.ItemQuery) (read.Result, error) {
	return c.sequencer.ReadAtHome(ctx, pl, key, items)
}

// CheckEmpty returns an error that matches [bucket.ErrRefused] if a bucket has a visible key. Such a bucket must not be
// deleted.
func (c *Coordinator) CheckEmpty(ctx context.Context, name string) error {
	begun := time.Now()
	l := List{Bucket: name, Limit: 1, Sweep: &Sweep{Alternative: "skip the check with --keep-keys (keep_keys=true)"}}
	found, err := c.List(ctx, l)
	for err == nil && len(found.Keys) == 0 && found.Next != "" {
		if end, ok := ctx.Deadline(); ok && time.Until(end) < time.Since(begun) { // leave the caller time for its change
			return fmt.Errorf("%w: it has too many tombstones to check it for keys in time; wait for their garbage collection, "+
				"which a lower reap_after hastens, or skip the check with keep_keys=true", bucket.ErrRefused)
		}
		l.After = found.Next
		found, err = c.List(ctx, l)
	}
	if err != nil || len(found.Keys) == 0 {
		return err
	}
	return fmt.Errorf("%w: it holds keys, such as %v; leave them under the cluster's defaults with keep_keys=true, or delete them first "+
		"with starling bucket delete --with-keys",
		bucket.ErrRefused, kv.Key{Bucket: name, Name: found.Keys[0].Name})
}
