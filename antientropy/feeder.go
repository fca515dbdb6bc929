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
	// feedInterval is for how long news are gathered: a key that is written often is fetched once.
	feedInterval = 100 * time.Millisecond
	// feedKeys is how many keys are named at once, and maxQueuedKeys how many wait for a node.
	feedKeys      = 512
	maxQueuedKeys = 16 * feedKeys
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
	// RequestRepair has a node fetch keys from this one.
	RequestRepair func(ctx context.Context, to kv.NodeID, keys []kv.Key) error

	active   atomic.Bool // somebody copies
	keysSent atomic.Uint64
	wake     chan struct{}

	mu        sync.Mutex
	view      uint64 // the digest of the view under which they copy
	followers map[uint16][]kv.NodeID
	queues    map[kv.NodeID]keyQueue
}

// keyQueue are keys that were written, in their order.
type keyQueue struct {
	keys   []kv.Key
	queued map[kv.Key]struct{}
}

// NewFeeder returns a feeder with those ports. Run it.
func NewFeeder(view func() ring.View, requestRepair func(ctx context.Context, to kv.NodeID, keys []kv.Key) error) *Feeder {
	return &Feeder{View: view, RequestRepair: requestRepair, wake: make(chan struct{}, 1)}
}

// Told returns how many keys nodes were told to fetch.
func (f *Feeder) Told() uint64 { return f.keysSent.Load() }

// Copies notes that a node begins to copy a partition from this one.
func (f *Feeder) Copies(id kv.NodeID, partition uint16) {
	v := f.View()
	if !onlyProposed(v) || !gainsRecords(v, ring.Partition(partition), id) {
		return
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.view != v.Digest() {
		f.view, f.followers, f.queues = v.Digest(), make(map[uint16][]kv.NodeID), make(map[kv.NodeID]keyQueue)
	}
	if !slices.Contains(f.followers[partition], id) {
		f.followers[partition] = append(f.followers[partition], id)
	}
	f.active.Store(true)
	notify.Set(f.wake)
}

// Changed notes that a record of this node changes. It costs next to nothing while nobody
// copies.
func (f *Feeder) Changed(partition uint16, key kv.Key) {
	if !f.active.Load() {
		return
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, id := range f.followers[partition] {
		n := f.queues[id]
		if _, known := n.queued[key]; known || len(n.keys) >= maxQueuedKeys {
			continue
		}
		if n.queued == nil {
			n.queued = make(map[kv.Key]struct{})
		}
		n.queued[key] = struct{}{}
		n.keys = append(n.keys, key)
		f.queues[id] = n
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
		for deadline.Sleep(ctx, feedInterval) == nil {
			all, active := f.takeQueues()
			if !active {
				break
			}
			for _, id := range slices.Sorted(maps.Keys(all)) {
				f.sendKeys(ctx, id, all[id].keys)
			}
		}
	}
}

// takeQueues returns what is to be told, and whether anybody still copies.
func (f *Feeder) takeQueues() (all map[kv.NodeID]keyQueue, active bool) {
	now := f.View().Digest()
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.view != now {
		f.view, f.followers, f.queues = 0, nil, nil
		f.active.Store(false)
		return nil, false
	}
	all, f.queues = f.queues, make(map[kv.NodeID]keyQueue)
	return all, true
}

// sendKeys has a node fetch keys, until it fails to.
func (f *Feeder) sendKeys(ctx context.Context, id kv.NodeID, keys []kv.Key) {
	for some := range slices.Chunk(keys, feedKeys) {
		err := withTimeout(ctx, feedTimeout, func(ctx context.Context) error { return f.RequestRepair(ctx, id, some) })
		if err != nil {
			return
		}
		f.keysSent.Add(uint64(len(some)))
	}
}
