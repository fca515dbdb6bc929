package watch

import (
	"context"
	"errors"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// Event says what a key is now.
type Event struct {
	Key string
	// Got has its values and their context. Values of more than [kv.InlineLimit] are not read.
	Got coordinator.Got
	// Kinds of items stand under the key.
	Kinds []kv.ItemKind
	// Reset says that what was told before is void: all that there is follows. Nothing else is set then.
	Reset bool
}

// Gone reports whether nothing stands under the key.
func (e *Event) Gone() bool { return !e.Reset && len(e.Got.Values) == 0 && len(e.Kinds) == 0 }

// size is about what it takes in memory.
func (e *Event) size() int {
	n := 256 + len(e.Key)
	for _, v := range e.Got.Values {
		n += 256 + len(v.Data)
	}
	return n
}

const (
	readsAtOnce = 32
	readTime    = 5 * time.Second
	// mostParts is up to how many changed items under one key each are read for themselves: then a
	// quorum shows all that the reporting nodes hold.
	mostParts = 16
)

// tell reads what keys are now, some at a time, in their order.
func (w *Watches) tell(ctx context.Context, changes []*change) ([]*Event, error) {
	events := make([]*Event, len(changes))
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(readsAtOnce)
	for i, c := range changes {
		group.Go(func() (err error) {
			w.takeTurn(c.key.Name, 0)
			events[i], err = w.read(ctx, c)
			return err
		})
	}
	return events, group.Wait()
}

// read returns what a monotonic read shows of a key, which includes what was reported: no event takes
// back what an earlier one has said.
func (w *Watches) read(ctx context.Context, c *change) (*Event, error) {
	e := &Event{Key: c.key.Name}
	own, items := kv.News{Key: c.key}, len(c.records)
	for _, r := range c.records {
		if r.Key.Kind == 0 {
			own, items = r, items-1
		}
	}
	for _, r := range c.records {
		if r.Key.Kind != 0 && c.whole() {
			if _, err := w.get(ctx, r); err != nil {
				return nil, err
			}
		}
	}
	var err error
	if e.Got, err = w.get(ctx, own); err != nil || items == 0 && len(e.Got.Values) > 0 {
		return e, err
	}
	return e, w.look(ctx, own, e)
}

// reading returns how a record is read. One that was written with more copies than the bucket has is always
// read among all of them: two reads that count among others need not show the same.
func (w *Watches) reading(n kv.News) coordinator.Options {
	o := coordinator.Options{R: coordinator.Quorum, Timeout: readTime}
	if copies := int(n.NMax); copies > len(w.nodes.Owners(n.Key.Bucket, w.nodes.Partition(n.Key))) {
		o.N = copies
	}
	return o
}

func (w *Watches) get(ctx context.Context, n kv.News) (coordinator.Got, error) {
	g := coordinator.Get{
		Key: n.Key, Options: w.reading(n), Floor: n.Clock, Monotonic: true, NoValues: true,
	}
	got, err := w.reader.Get(ctx, g)
	if e, ok := errors.AsType[*kv.Error](err); ok && e.Code == kv.CodeStale && n.NMax > 0 {
		g.N = int(n.NMax) // it was written with fewer copies than the bucket has
		got, err = w.reader.Get(ctx, g)
	}
	return got, err
}

// look adds what a read of the record alone does not show: numbers that were only added to, and items.
func (w *Watches) look(ctx context.Context, own kv.News, e *Event) error {
	looked, err := w.reader.Look(ctx, coordinator.Look{Key: own.Key, Options: w.reading(own), NoValues: true, Kinds: true})
	if err != nil {
		return err
	}
	if own := looked.Own; own.There && len(e.Got.Values) == 0 {
		v := coordinator.Value{Data: own.Data}
		v.Value = kv.Sibling{
			Kind: kv.KindValue, ContentType: own.ContentType, Meta: own.Meta, Stamp: own.Stamp, Expires: looked.Ends,
			Length: uint64(len(own.Data)),
		}
		e.Got.Values = []coordinator.Value{v}
	}
	e.Kinds = looked.Kinds
	return nil
}
