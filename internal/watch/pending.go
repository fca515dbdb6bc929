package watch

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// In a bucket with homes, a write can be acknowledged while it is only pending in a log record. If its home dies then, no
// data record changes until another home takes over, and that happens only when somebody uses the key. Watchers use no key
// before its event arrives, so the replicas of a watched bucket start the takeover themselves.

const (
	// stuckAfter is how long a replica holds the same pending writes before it prompts the home.
	stuckAfter = time.Second
	// maxPendingLogs bounds the log records that are remembered for one bucket.
	maxPendingLogs = 1 << 15
)

// bucketLogs remembers which of this node's log records of one bucket list pending writes. It is safe for concurrent use.
type bucketLogs struct {
	mu       sync.Mutex
	since    map[string]time.Time // by the name of the log record
	overflow bool                 // a log record was left out
}

// note records the latest version of a key's own record.
func (p *bucketLogs) note(name string, r kv.Record) {
	p.mu.Lock()
	defer p.mu.Unlock()
	switch {
	case len(r.Pending()) == 0:
		delete(p.since, name)
	case len(p.since) >= maxPendingLogs:
		p.overflow = true
	default:
		p.since[name] = time.Now()
	}
}

// takeStuck removes and returns up to limit log records that have not changed for stuckAfter. Once none is left, it also
// reports whether some were left out earlier.
func (p *bucketLogs) takeStuck(limit int) (names []string, missedSome bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for name, since := range p.since {
		if time.Since(since) >= stuckAfter {
			names = append(names, name)
		}
	}
	if len(names) == 0 {
		missedSome, p.overflow = p.overflow, false
		return nil, missedSome
	}
	slices.Sort(names)
	names = names[:min(len(names), limit)]
	for _, name := range names {
		delete(p.since, name)
	}
	return names, false
}

// PendingLogs follows this node's log records in the buckets that are watched. The zero value is ready, and safe for concurrent use.
type PendingLogs struct {
	buckets sync.Map // *bucketLogs by name
}

// NoteStored must be called for each record that this node stores. It does not block.
func (p *PendingLogs) NoteStored(key kv.Key, r kv.Record) {
	if r.Home == nil || key.Kind != 0 {
		return
	}
	if logs, watched := p.buckets.Load(key.Bucket); watched {
		logs.(*bucketLogs).note(key.Name, r) //nolint:forcetypeassert,errcheck // the map holds nothing else
	}
}

// promptHomes reads the stuck log records at their homes, which take them over and apply their writes. It tries again
// later if that fails.
func (t *expiryTracker) promptHomes(ctx context.Context) {
	if time.Since(t.prompted) < stuckAfter/4 {
		return
	}
	names, missedSome := t.logs.takeStuck(expiryBatch)
	if t.prompted = time.Now(); missedSome {
		t.unknown = min(t.unknown, t.settled) // a sweep finds them
	}
	var err error
	for _, name := range names {
		key := kv.Key{Bucket: t.bucket, Name: name}
		if err == nil { // after a failure the others wait too, so that a dead quorum does not delay expiries
			_, err = t.reader.Get(ctx, coordinator.Get{Key: key, Exact: true, NoValues: true, Options: coordinator.Options{Timeout: stuckAfter}})
			t.yield()
		}
		if err == nil {
			continue
		}
		if r, unreadable := t.store.Record(key); unreadable == nil {
			t.logs.note(name, r)
		}
	}
}
