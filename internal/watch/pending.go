package watch

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// In a linearizable bucket, one replica (the key's home) orders the writes. It may acknowledge a write that
// is so far only listed in a log record, which acts as a write-ahead log. If the home then dies, the key's
// own record does not change until another replica takes over, and that happens only when the key is next
// used. Watching clients do not use a key before its event arrives, so the replicas of a watched bucket
// trigger the takeover themselves.

const (
	// stuckAfter is how long committed writes may remain unapplied before a replica prompts the key's home
	// (the replica that orders its writes) to apply them.
	stuckAfter = time.Second
	// maxPendingLogs limits how many records with committed but unapplied writes are tracked for one bucket.
	maxPendingLogs = 1 << 15
)

// bucketLogs tracks this node's log records in one bucket that list pending writes: writes that are committed
// but not yet applied to their keys. It is safe for concurrent use.
type bucketLogs struct {
	mu       sync.Mutex
	since    map[string]time.Time // when each tracked record last changed, by key name
	overflow bool                 // whether a record went untracked because the limit maxPendingLogs was reached
}

// noteRecord starts tracking the record r if it lists committed writes that are not yet applied, and
// otherwise stops tracking it.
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

// takeStuck stops tracking up to limit log records that have listed the same unapplied writes for stuckAfter,
// and returns their names. If there are none, missedSome reports whether any records went untracked because
// of the limit maxPendingLogs.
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

// PendingLogs tracks, in watched buckets, this node's records that list committed but unapplied writes. The
// zero value is ready to use, and safe for concurrent use.
type PendingLogs struct {
	buckets sync.Map // maps bucket names to *bucketLogs
}

// NoteStored checks whether a record lists committed but unapplied writes, and tracks it if its bucket is
// watched. It must be called for each record that this node stores. It does not block.
func (p *PendingLogs) NoteStored(key kv.Key, r kv.Record) {
	if r.Home == nil || key.Kind != 0 {
		return
	}
	if logs, watched := p.buckets.Load(key.Bucket); watched {
		logs.(*bucketLogs).noteRecord(key.Name, r) //nolint:forcetypeassert,errcheck // the map holds nothing else
	}
}

// promptHomes sends a linearizable read for each record whose committed writes have remained unapplied for
// too long. The read makes the key's current home (the replica that orders its writes) apply them. Failed
// reads are retried later.
func (t *expiryTracker) promptHomes(ctx context.Context) {
	if time.Since(t.prompted) < stuckAfter/4 {
		return
	}
	names, missedSome := t.logs.takeStuck(expiryBatch)
	if t.prompted = time.Now(); missedSome {
		// Some records with unapplied writes went untracked because there were too many. Trigger a pass over
		// the whole bucket to find them.
		t.unknownFrom = min(t.unknownFrom, t.settled)
	}
	var err error
	for _, name := range names {
		key := kv.Key{Bucket: t.bucket, Name: name}
		// After one read fails, postpone the remaining reads. Otherwise their timeouts would delay the expiry
		// events, which this goroutine also produces.
		if err == nil {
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
