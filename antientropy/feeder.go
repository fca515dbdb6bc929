package antientropy

import (
	"context"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/base/notify"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

const (
	// feedInterval is how long changed keys are collected before a new replica is asked to pull them, so that
	// a hot key is pulled only once per interval.
	feedInterval = 100 * time.Millisecond
	// feedKeys limits the keys that a node is asked to pull in one request. maxQueuedKeys limits the keys
	// queued for one node.
	feedKeys      = 512
	maxQueuedKeys = 16 * feedKeys
	// feedTimeout limits the duration of one repair request.
	feedTimeout = 5 * time.Second
)

// Feeder keeps future replicas up to date during rebalancing. Until a proposed ring layout becomes active,
// client writes do not reach the replicas that it adds. The Feeder therefore asks each node that copies a
// partition from this node, called a follower, to pull the keys that clients write.
//
// This is only an optimization: anti-entropy exchanges find any key that the Feeder misses. A Feeder is safe
// for concurrent use.
type Feeder struct {
	// View returns the active and proposed ring layouts that anti-entropy uses.
	View func() ring.View
	// RequestRepair makes the node "to" pull keys from this node.
	RequestRepair func(ctx context.Context, to kv.NodeID, keys []kv.Key) error
	// RoundTrip returns the network's round-trip time to a node, or 0 if it is unknown. It must not block.
	RoundTrip func(kv.NodeID) time.Duration

	active   atomic.Bool // true while at least one node is copying a partition from this one
	keysSent atomic.Uint64
	wake     chan struct{}

	mu        sync.Mutex
	view      uint64 // digest of the cluster view for which followers and queues are valid
	followers map[uint16][]kv.NodeID
	queues    map[kv.NodeID]keyQueue
}

// keyQueue holds changed keys in the order of their first change, without duplicates.
type keyQueue struct {
	keys   []kv.Key
	queued map[kv.Key]struct{}
}

// NewFeeder returns a Feeder. It sends nothing until [Feeder.Run] is called.
func NewFeeder(
	view func() ring.View, roundTrip func(kv.NodeID) time.Duration, requestRepair func(ctx context.Context, to kv.NodeID, keys []kv.Key) error,
) *Feeder {
	return &Feeder{View: view, RoundTrip: roundTrip, RequestRepair: requestRepair, wake: make(chan struct{}, 1)}
}

// KeysSent returns the number of changed keys that future replicas were asked to pull.
func (f *Feeder) KeysSent() uint64 { return f.keysSent.Load() }

// AddFollower records that another node has started to copy a partition from this node. It has no effect
// unless a proposed ring layout adds that node to the partition's preference list, or moves it up the list.
func (f *Feeder) AddFollower(id kv.NodeID, partition uint16) {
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

// NoteChange queues a changed key for the nodes that are copying its partition. If no node is copying, it
// costs one atomic load.
func (f *Feeder) NoteChange(partition uint16, key kv.Key) {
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

// Run notifies future replicas of changed keys until ctx is canceled. Each node is asked to pull the keys
// that have changed in the partitions that it is copying.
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
			f.sendQueues(ctx, all)
		}
	}
}

// sendQueues sends each node its changed keys. It calls nearby nodes in turn, and distant ones concurrently.
func (f *Feeder) sendQueues(ctx context.Context, all map[kv.NodeID]keyQueue) {
	var distant sync.WaitGroup
	for _, id := range slices.Sorted(maps.Keys(all)) {
		if deadline.IsDistant(f.RoundTrip(id)) {
			distant.Go(func() { f.sendKeys(ctx, id, all[id].keys) })
		} else {
			f.sendKeys(ctx, id, all[id].keys)
		}
	}
	distant.Wait()
}

// takeQueues empties the queues of changed keys and returns their contents, by destination node. If the ring
// layouts have changed, it returns false instead. It then discards the queues, and forgets which nodes are
// copying from this node.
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

// sendKeys asks the node with the given ID to pull keys, in batches. It drops the remaining keys after the
// first error.
func (f *Feeder) sendKeys(ctx context.Context, id kv.NodeID, keys []kv.Key) {
	timeout := deadline.AddDistance(feedTimeout, 2*f.RoundTrip(id)) // the request, and the pull that it causes
	for some := range slices.Chunk(keys, feedKeys) {
		err := withTimeout(ctx, timeout, func(ctx context.Context) error { return f.RequestRepair(ctx, id, some) })
		if err != nil {
			return
		}
		f.keysSent.Add(uint64(len(some)))
	}
}
