package coordinator

import (
	"context"
	"errors"
	"fmt"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/internal/home"
	"github.com/starling-kv/starling/coordinator/internal/list"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// Coordinator executes the requests of clients on the replicas of their keys. It is safe for concurrent use.
type Coordinator struct {
	*home.Sequencer

	lister list.Lister
}

// New returns a coordinator, which the caller must close. runner runs procedures; if it is nil, they are
// refused.
func New(cfg Config, runner Runner) *Coordinator {
	s := home.NewSequencer(fanout.NewPool(cfg), runner)
	return &Coordinator{Sequencer: s, lister: list.Lister{Reader: s.Reader}}
}

// List returns a page of the keys of a bucket: see [list.Lister.List]. The error is a [kv.Error].
func (c *Coordinator) List(ctx context.Context, l List) (ListResult, error) {
	return c.lister.List(ctx, l)
}

// CheckEmpty returns an error that matches [bucket.ErrRefused] if a bucket has a visible key. Such a bucket must not be
// deleted.
func (c *Coordinator) CheckEmpty(ctx context.Context, name string) error {
	found, err := c.List(ctx, List{Bucket: name, Limit: 1})
	if err == nil && len(found.Keys) == 0 && found.Next != "" {
		err = errors.New("checking the bucket for keys timed out: try again")
	}
	if err != nil || len(found.Keys) == 0 {
		return err
	}
	return fmt.Errorf("%w: it holds keys, such as %v; leave them under the cluster's defaults with keep_keys=true, or delete them first "+
		"with starling bucket delete --with-keys",
		bucket.ErrRefused, kv.Key{Bucket: name, Name: found.Keys[0].Name})
}
