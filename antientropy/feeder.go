package antientropy

import (
	"context"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/internal/notify"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

const (
	// feedEvery is for how long news are gathered: a key that is written often is fetched once.
	feedEvery = 100 * time.Millisecond
	// feedKeys is how many keys are named at once, and mostNews how many wait for a node.
	feedKeys = 512
	mostNews = 16 * feedKeys
	// feedTimeout bounds one call.
	feedTimeout = 5 * time.Second
)

// Feeder keeps those up to date who have copied partitions from this node while a layout is
// proposed: requests do not reach them yet, so it has them fetch what clients write. Then
// little is left to find by comparing. Nothing depends on it: what it does not tell, or what
// is not fetched, is found so. It is safe for concurrent use.
type Feeder struct {
	// View returns the view by which nodes compare what they hold.
	View func() ring.View
	// Nudge has a node fetch keys from this one.
	Nudge func(ctx context.Context, to kv.NodeID, keys []kv.Key) error

	busy atomic.Bool // somebody copies
	told atomic.Uint64
	wake chan struct{}

	mu     sync.Mutex
	view   uint64 // the digest of the view under which they copy
	copied map[uint16][]kv.NodeID
	news   map[kv.NodeID]news
}

// news are keys that were written, in their order.
type news struct {
	keys []kv.Key
	told map[kv.Key]struct{}
}

// NewFeeder returns a feeder with those ports. Run it.
func NewFeeder(view func() ring.View, nudge func(ctx context.Context, to kv.NodeID, keys []kv.Key) error) *Feeder {
	return &Feeder{View: view, Nudge: nudge, wake: make(chan struct{}, 1)}
}

// Told returns how many keys nodes were told to fetch.
func (f *Feeder) Told() uint64 { return f.told.Load() }

// Copies notes that a node begins to copy a partition from this one.
func (f *Feeder) Copies(id kv.NodeID, partition uint16) {
	v := f.View()
	if !onlyProposed(v) || !gains(v, ring.Partition(partition), id) {
		return
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.view != v.Digest() {
		f.view, f.copied, f.news = v.Digest(), make(map[uint16][]kv.NodeID), make(map[kv.NodeID]news)
	}
	if !slices.Contains(f.copied[partition], id) {
		f.copied[partition] = append(f.copied[partition], id)
	}
	f.busy.Store(true)
	notify.Set(f.wake)
}

// Changed notes that a record of this node changes. It costs next to nothing while nobody
// copies.
func (f *Feeder) Changed(partition uint16, key kv.Key) {
	if !f.busy.Load() {
		return
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, id := range f.copied[partition] {
		n := f.news[id]
		if _, known := n.told[key]; known || len(n.keys) >= mostNews {
			continue
		}
		if n.told == nil {
			n.told = make(map[kv.Key]struct{})
		}
		n.told[key] = struct{}{}
		n.keys = append(n.keys, key)
		f.news[id] = n
	}
}

// Run tells what is new until ctx ends.
func (f *Feeder) Run(ctx context.Context) {
	for {
		select {
		case <-f.wake:
		case <-ctx.Done():
			return
		}
		for deadline.Sleep(ctx, feedEvery) == nil {
			all, goes := f.take()
			if !goes {
				break
			}
			for _, id := range slices.Sorted(maps.Keys(all)) {
				f.tell(ctx, id, all[id].keys)
			}
		}
	}
}

// take returns what is to be told, and whether anybody still copies.
func (f *Feeder) take() (all map[kv.NodeID]news, goes bool) {
	now := f.View().Digest()
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.view != now {
		f.view, f.copied, f.news = 0, nil, nil
		f.busy.Store(false)
		return nil, false
	}
	all, f.news = f.news, make(map[kv.NodeID]news)
	return all, true
}

// tell has a node fetch keys, until it fails to.
func (f *Feeder) tell(ctx context.Context, id kv.NodeID, keys []kv.Key) {
	for some := range slices.Chunk(keys, feedKeys) {
		err := within(ctx, feedTimeout, func(ctx context.Context) error { return f.Nudge(ctx, id, some) })
		if err != nil {
			return
		}
		f.told.Add(uint64(len(some)))
	}
}
