package watch

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/base/deadline"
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
	// (the replica that orders its writes) to apply them, if all members are nearby.
	stuckAfter = time.Second
	// maxPendingLogs limits how many write-ahead log records one bucketLogs tracks.
	maxPendingLogs = 1 << 15
)

// bucketLogs helps to detect stuck writes in one linearizable bucket. Such a bucket commits a write to a log
// record first, and applies it to the key afterwards. bucketLogs lists this node's log records that still
// hold unapplied writes. It is safe for concurrent use.
type bucketLogs struct {
	mu       sync.Mutex
	since    map[string]time.Time // when each tracked record last changed, by key name
	overflow bool                 // whether a record went untracked because the limit maxPendingLogs was reached
}

// noteRecord starts tracking the record r if it holds writes that are committed but not yet applied to their
// keys. Otherwise it stops tracking the record.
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

// takeStuck finds writes that were committed at least age ago, but have not been applied to their
// keys. It returns the names of up to limit records that hold such writes, and stops tracking those records.
//
// missedSome is true if there were too many records to track, so that some stuck writes may have gone
// unnoticed. It is reported only once there are no more names to return.
func (p *bucketLogs) takeStuck(age time.Duration, limit int) (names []string, missedSome bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for name, since := range p.since {
		if time.Since(since) >= age {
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

// PendingLogs detects writes that watchers cannot see yet, because a linearizable bucket has committed them
// but has not applied them to their keys. It tracks this node's records that hold such writes, in watched
// buckets only. The zero value is ready to use, and safe for concurrent use.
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

// promptHomes gets stuck writes moving, so that watchers see them. A write in a linearizable bucket is stuck
// if it was committed but not applied to its key, for example because the leader replica (home) died.
// promptHomes sends a linearizable read, which makes the current leader apply the write first. Failed reads
// are retried later.
func (t *expiryTracker) promptHomes(ctx context.Context) {
	if time.Since(t.prompted) < stuckAfter/4 {
		return
	}
	names, missedSome := t.logs.takeStuck(deadline.AddDistance(stuckAfter, t.roundTrip), expiryBatch)
	if t.prompted = time.Now(); missedSome {
		// There were too many unapplied writes to track, so some may be stuck unnoticed. Schedule a pass over
		// all keys of the bucket to find them.
		t.unknownFrom = min(t.unknownFrom, t.settled)
	}
	// The read may have to wait for the failed home, call the next one, and wait for its takeover.
	timeout := min(deadline.AddDistance(stuckAfter, 3*t.roundTrip), coordinator.MaxTimeout)
	var err error
	for _, name := range names {
		key := kv.Key{Bucket: t.bucket, Name: name}
		// After one read fails, postpone the remaining reads. Otherwise their timeouts would delay the expiry
		// events, which this goroutine also produces.
		if err == nil {
			_, err = t.reader.Get(ctx, coordinator.Get{Key: key, Exact: true, NoValues: true, Options: coordinator.Options{Timeout: timeout}})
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
