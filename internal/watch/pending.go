package watch

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// In a linearizable bucket, one replica (the key's home) orders the writes, and may acknowledge a write that
// is only pending in a log record. If the home then dies, no data record changes until another home takes
// over, which happens only when the key is next used. Watchers do not use a key before its event arrives, so
// the replicas of a watched bucket trigger the takeover themselves.

const (
	// stuckAfter is how long a replica holds the same pending writes before it prompts the key's home to
	// apply them.
	stuckAfter = time.Second
	// maxPendingLogs bounds the log records that are remembered for one bucket.
	maxPendingLogs = 1 << 15
)

// bucketLogs remembers which of this node's log records of one bucket list pending writes. It is safe for concurrent use.
type bucketLogs struct {
	mu       sync.Mutex
	since    map[string]time.Time // time of the last change, by name of the log record
	overflow bool                 // a log record was left out because the map was full
}

// noteRecord starts or stops tracking a log record, depending on whether r lists pending writes.
func (p *bucketLogs) noteRecord(name string, r kv.Record) {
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

// PendingLogs tracks this node's log records with pending writes in watched buckets. The zero value is ready
// to use, and safe for concurrent use.
type PendingLogs struct {
	buckets sync.Map // maps bucket names to *bucketLogs
}

// NoteStored must be called for each record that this node stores. It does not block.
func (p *PendingLogs) NoteStored(key kv.Key, r kv.Record) {
	if r.Home == nil || key.Kind != 0 {
		return
	}
	if logs, watched := p.buckets.Load(key.Bucket); watched {
		logs.(*bucketLogs).noteRecord(key.Name, r) //nolint:forcetypeassert,errcheck // the map holds nothing else
	}
}

// promptHomes sends a linearizable read for each stuck log record, which makes the key's current home take
// the log over and apply its writes. Failed reads are retried later.
func (t *expiryTracker) promptHomes(ctx context.Context) {
	if time.Since(t.prompted) < stuckAfter/4 {
		return
	}
	names, missedSome := t.logs.takeStuck(expiryBatch)
	if t.prompted = time.Now(); missedSome {
		t.unknownFrom = min(t.unknownFrom, t.settled) // trigger a sweep to find the log records that were left out
	}
	var err error
	for _, name := range names {
		key := kv.Key{Bucket: t.bucket, Name: name}
		if err == nil { // after a failure, postpone the rest, so that a lost quorum does not delay expiries
			_, err = t.reader.Get(ctx, coordinator.Get{Key: key, Exact: true, NoValues: true, Options: coordinator.Options{Timeout: stuckAfter}})
			t.yield()
		}
		if err == nil {
			continue
		}
		if r, unreadable := t.store.Record(key); unreadable == nil {
			t.logs.noteRecord(name, r)
		}
	}
}
