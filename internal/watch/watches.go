package watch

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// Nodes reaches the members of the cluster, this node included. It is safe for concurrent use.
type Nodes interface {
	// Members lists all nodes that may hold records.
	Members() []kv.NodeID
	// Partitions is how many there are, and Owners lists the nodes that keep what is written with the
	// n of the bucket.
	Partitions() int
	Owners(bucket string, partition uint16) []kv.NodeID
	Partition(key kv.Key) uint16

	News(ctx context.Context, to kv.NodeID, req NewsRequest) (NewsReply, error)
	Scan(ctx context.Context, to kv.NodeID, req ScanRequest) (ScanReply, error)
}

// Reader reads keys for events.
type Reader interface {
	Get(ctx context.Context, g coordinator.Get) (coordinator.Got, error)
	Look(ctx context.Context, l coordinator.Look) (coordinator.Looked, error)
}

// Store is the records of this node. It is safe for concurrent use.
type Store interface {
	News(ctx context.Context, req NewsRequest) (NewsReply, error)
	Scan(ctx context.Context, req ScanRequest) (ScanReply, error)
	// Now returns the hybrid time, by which keys expire.
	Now() time.Time
	// Record returns the record of a key, which is absent if there is none.
	Record(key kv.Key) (kv.Record, error)
	// ListRecords calls fn for up to limit keys of a bucket whose names sort after the given one.
	ListRecords(bucket, after string, limit int, fn func(name string, r kv.Record)) (more bool, err error)
	// Touch reports the records of the keys as changed, without changing them.
	Touch(ctx context.Context, keys []kv.Key) error
}

// Watches has the clients of one node that watch buckets. It is safe for concurrent use.
type Watches struct {
	nodes  Nodes
	reader Reader
	store  Store
	logs   *PendingLogs
	pause  func(place uint64)

	mu    sync.Mutex
	feeds map[string]*feed
	// requested has the buckets whose expiries this node tracks, and when a feed last requested their news.
	requested map[string]time.Time

	base    context.Context //nolint:containedctx // ends with Close
	end     context.CancelFunc
	running sync.WaitGroup
}

// New returns watches. Close them. turn is nil outside of the simulation: see [coordinator.Config].
func New(nodes Nodes, reader Reader, store Store, logs *PendingLogs, turn func(place uint64)) *Watches {
	w := &Watches{
		nodes: nodes, reader: reader, store: store, logs: logs, pause: turn,
		feeds: make(map[string]*feed), requested: make(map[string]time.Time),
	}
	w.base, w.end = context.WithCancel(context.Background())
	return w
}

// News answers the feed of any node with the changes on this node. As long as such requests keep coming, expiries in the
// bucket count as changes.
func (w *Watches) News(ctx context.Context, req NewsRequest) (NewsReply, error) {
	reply, err := w.store.News(ctx, req)
	if err == nil {
		w.trackExpiries(req.Bucket)
	}
	return reply, err
}

// Scan answers the scan of any node from the records of this node.
func (w *Watches) Scan(ctx context.Context, req ScanRequest) (ScanReply, error) {
	return w.store.Scan(ctx, req)
}

// takeTurn lets the simulation order goroutines that one event has woken together. Without it one seed would have
// several histories. The step and the number together tell the caller from the other goroutines.
func (w *Watches) takeTurn(step string, number uint64) {
	if w.pause != nil {
		w.pause(xxhash.Sum64String(step) + number*0x9e3779b97f4a7c15)
	}
}

// Close ends all watching, and waits for it.
func (w *Watches) Close() {
	w.mu.Lock()
	w.end()
	w.mu.Unlock()
	w.running.Wait()
}

const (
	// mostFeeds is how many buckets clients of one node watch at once, and lingers for how long one is
	// followed once nobody watches it: clients that lost their connection come back.
	mostFeeds = 128
	lingers   = time.Minute
)

var (
	errFeeds = &kv.Error{
		Code: kv.CodeOverloaded, Message: "too many buckets are watched at this node: ask another", RetryAfter: 5 * time.Second,
	}
	errEnding = &kv.Error{Code: kv.CodeNotReady, Message: "the node stops: ask another"}
)

// enter returns the feed of a bucket, which leave gives back.
func (w *Watches) enter(bucket string) (*feed, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.base.Err() != nil {
		return nil, errEnding
	}
	f := w.feeds[bucket]
	if f == nil {
		if len(w.feeds) >= mostFeeds {
			return nil, errFeeds
		}
		f = newFeed(w, bucket)
		w.feeds[bucket] = f
		w.running.Go(f.run)
	}
	f.clients++
	return f, nil
}

func (w *Watches) leave(f *feed) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if f.clients--; f.clients == 0 {
		f.left = time.Now()
	}
}

// idle ends a feed that nobody has used for a while.
func (w *Watches) idle(f *feed) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if f.clients > 0 || time.Since(f.left) < lingers {
		return false
	}
	delete(w.feeds, f.bucket)
	return true
}

// errAway says that too few nodes answer at the moment: it is tried again.
var errAway = errors.New("too few nodes answer to go on watching")
