package watch

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// This file ensures that watchers see every acknowledged write in a linearizable bucket.
//
// In such a bucket, one replica (the key's home) orders the writes. The home commits a write in a write-ahead
// log record, and may acknowledge the write before it updates the key. If the home dies in between, the key
// stays unchanged until the next request for it makes another replica take over. A watcher sends no such
// request: it only waits for an event. So in a watched bucket, the replicas look for stuck writes and trigger
// the takeover themselves.

const (
	// stuckAfter is how long committed writes may remain unapplied before a replica prompts the key's home
	// (the replica that orders its writes) to apply them.
	stuckAfter = time.Second
	// maxPendingLogs limits how many write-ahead log records one bucketLogs tracks.
	maxPendingLogs = 1 << 15
)

// bucketLogs tracks the unfinished write-ahead log records of one bucket on this node. Such a record holds
// committed writes that have not been applied to their keys yet. bucketLogs is safe for concurrent use.
type bucketLogs struct {
	mu       sync.Mutex
	since    map[string]time.Time // when each tracked record last changed, by key name
	overflow bool                 // whether a record went untracked because the limit maxPendingLogs was reached
}

// noteRecord updates the tracking of r, a write-ahead log record. It tracks r as long as r holds writes that
// have not been applied to their keys.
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

// takeStuck returns the names of up to limit write-ahead log records whose writes have been waiting to be
// applied for at least stuckAfter. It stops tracking those records.
//
// missedSome warns that stuck records may have gone unnoticed, because the tracker has overflowed (see
// maxPendingLogs). takeStuck delays that warning until a call in which it returns no names.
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

// PendingLogs helps to find stuck writes in watched, linearizable buckets. It tracks this node's write-ahead
// log records whose writes have not been applied to their keys yet. The zero value is ready to use, and safe
// for concurrent use.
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

// promptHomes completes writes that are stuck in a write-ahead log record: committed, but not applied to
// their keys. It sends a linearizable read for each such record. The read makes the replica that now orders
// the key's writes (its home) apply them. Failed reads are retried later.
func (t *expiryTracker) promptHomes(ctx context.Context) {
	if time.Since(t.prompted) < stuckAfter/4 {
		return
	}
	names, missedSome := t.logs.takeStuck(expiryBatch)
	if t.prompted = time.Now(); missedSome {
		// The tracker overflowed, so it may have missed stuck writes. Lowering unknownFrom schedules a pass
		// over the whole bucket, which finds them.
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
