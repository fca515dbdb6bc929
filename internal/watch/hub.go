package watch

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/base/fairshare"
	"github.com/starling-kv/starling/kv"
)

// Nodes gives access to the members of the cluster, including this node. Implementations must be safe for
// concurrent use.
type Nodes interface {
	// Members lists all nodes that may hold records.
	Members() []kv.NodeID
	// Partitions returns the number of partitions. Owners returns a partition's replicas at the bucket's
	// replication factor.
	Partitions() int
	Owners(bucket string, partition uint16) []kv.NodeID
	Partition(key kv.Key) uint16
	// PartitionRange returns the partitions [first, end) in which a bucket can have keys.
	PartitionRange(bucket string) (first, end int)
	// LongestRoundTrip returns the network's round-trip time to the most distant member.
	LongestRoundTrip() time.Duration
	// SettledLayout identifies the ring layout. The result is 0 if a rebalancing may be in progress, and never
	// returns to an earlier layout's value after that layout was replaced.
	SettledLayout() uint64
	// Retention returns how long garbage collection spares a bucket's tombstones and expired values at least.
	Retention(bucket string) time.Duration

	Changes(ctx context.Context, to kv.NodeID, req ChangesRequest) (ChangesReply, error)
	Scan(ctx context.Context, to kv.NodeID, req ScanRequest) (ScanReply, error)
}

// Reader performs the quorum reads that fetch the current state of changed keys.
type Reader interface {
	Get(ctx context.Context, g coordinator.Get) (coordinator.GetResult, error)
	Query(ctx context.Context, l coordinator.Query) (coordinator.QueryResult, error)
	KindsOf(ctx context.Context, o coordinator.Options, key kv.Key) ([]kv.ItemKind, error)
	FindReadQuorum(ctx context.Context, bucket string, candidates []kv.NodeID) (nodes []kv.NodeID, view uint64, err error)
}

// Store gives access to this node's records. Implementations must be safe for concurrent use.
type Store interface {
	Changes(ctx context.Context, req ChangesRequest) (ChangesReply, error)
	Scan(ctx context.Context, req ScanRequest) (ScanReply, error)
	// Now returns the hybrid clock's time, which decides when keys expire.
	Now() time.Time
	// Record returns the record of a key, or an empty record if the key does not exist.
	Record(key kv.Key) (kv.Record, error)
	// ListRecords calls fn for up to limit keys of a bucket whose names sort after the given one.
	ListRecords(bucket, after string, limit int, fn func(name string, r kv.Record)) (more bool, err error)
	// Touch notifies watchers that the keys have changed, without modifying their records. It is used when
	// keys expire.
	Touch(ctx context.Context, keys []kv.Key) error
}

// Hub serves all watches on one node. It is safe for concurrent use.
type Hub struct {
	nodes  Nodes
	reader Reader
	store  Store
	logs   *PendingLogs
	yield  func(place uint64)

	mu     sync.Mutex
	feeds  map[string]*feed
	places fairshare.Pool // one for each running feed
	// requested holds, by bucket, the time at which a node last called [Hub.Changes]. This node reports a
	// bucket's expiring keys only as long as such calls keep coming.
	requested map[string]time.Time

	base    context.Context //nolint:containedctx // ends with Close
	cancel  context.CancelFunc
	running sync.WaitGroup
}

// New returns a Hub, which the caller must close. yield is nil except in the simulation, which uses it to
// order goroutines.
func New(nodes Nodes, reader Reader, store Store, logs *PendingLogs, yield func(place uint64)) *Hub {
	w := &Hub{
		nodes: nodes, reader: reader, store: store, logs: logs, yield: yield,
		feeds: make(map[string]*feed), requested: make(map[string]time.Time),
	}
	w.base, w.cancel = context.WithCancel(context.Background())
	return w
}

// Changes returns this node's recent changes in a bucket. Nodes with watching clients poll it. While the
// polls keep coming, this node also reports the bucket's expiring keys as changes.
func (w *Hub) Changes(ctx context.Context, req ChangesRequest) (ChangesReply, error) {
	reply, err := w.store.Changes(ctx, req)
	if err == nil {
		w.trackExpiries(req.Bucket)
	}
	return reply, err
}

// Scan searches this node's records for changes that are too old for [Hub.Changes] to list.
func (w *Hub) Scan(ctx context.Context, req ScanRequest) (ScanReply, error) {
	return w.store.Scan(ctx, req)
}

// addDistance extends a timeout that suits nearby nodes, so that it suits the most distant member.
func (w *Hub) addDistance(nearby time.Duration) time.Duration {
	return deadline.AddDistance(nearby, w.nodes.LongestRoundTrip())
}

// yieldToSim lets the deterministic simulation order goroutines that wake up at the same instant, so that a
// seed always produces the same run. The two arguments together identify the calling goroutine.
func (w *Hub) yieldToSim(step string, number uint64) {
	if w.yield != nil {
		w.yield(xxhash.Sum64String(step) + number*0x9e3779b97f4a7c15)
	}
}

// Close stops the goroutines that poll for changes and track expiries, and waits for them to finish.
func (w *Hub) Close() {
	w.mu.Lock()
	w.cancel()
	w.mu.Unlock()
	w.running.Wait()
}

const (
	// maxFeeds limits the number of buckets watched concurrently on one node. feedLinger is how long the node
	// keeps polling for a bucket's changes after the last client has left, in case clients reconnect.
	maxFeeds   = 128
	feedLinger = time.Minute
)

var (
	errTooManyFeeds = &kv.Error{
		Code: kv.CodeOverloaded, Message: "too many buckets are being watched on this node: try another node", RetryAfter: 5 * time.Second,
	}
	errShuttingDown = &kv.Error{Code: kv.CodeNotReady, Message: "the node is shutting down: try another node"}
)

// acquireFeed returns the feed that collects a bucket's changes for all clients on this node, and starts it
// if necessary. The caller must call releaseFeed.
func (w *Hub) acquireFeed(bucket string, user fairshare.User) (*feed, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.base.Err() != nil {
		return nil, errShuttingDown
	}
	f := w.feeds[bucket]
	if f == nil {
		f = newFeed(w, bucket)
		f.place.SetUser(user)
		if !w.places.Acquire(&f.place, 1, maxFeeds) {
			return nil, errTooManyFeeds
		}
		w.places.Join(&f.place, func() { // runs inside a later call of Acquire above, and so with w.mu held
			delete(w.feeds, bucket)
			f.evict()
		})
		w.feeds[bucket] = f
		w.running.Go(f.run)
	}
	if f.place.User() != user { // evicting the feed would also hit a user who may be small
		f.place.SetUser(fairshare.Everyone)
	}
	f.clients++
	return f, nil
}

func (w *Hub) releaseFeed(f *feed) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if f.clients--; f.clients == 0 {
		f.idleSince = time.Now()
	}
}

// removeIfIdle unregisters a bucket's change feed if it has had no clients for the duration feedLinger, or was
// evicted. It reports whether it did.
func (w *Hub) removeIfIdle(f *feed) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if f.evicted.Err() == nil {
		if f.clients > 0 || time.Since(f.idleSince) < feedLinger {
			return false
		}
		delete(w.feeds, f.bucket)
	}
	w.places.Leave(&f.place)
	return true
}

// errUnavailable means that too few nodes are replying. The operation is retried.
var errUnavailable = errors.New("too few nodes are responding to continue the watch")
