package storage

import (
	"context"
	"errors"
	"sort"
	"time"

	"github.com/starling-kv/starling/kv"
)

const (
	// maxChangeLogLen is how many changes of a watched bucket are kept in memory, maxWatchedBuckets of how
	// many buckets, and changeLogIdle for how long after somebody asked for them.
	maxChangeLogLen   = 8192
	maxWatchedBuckets = 256
	changeLogIdle     = time.Minute
)

// ErrWatched says that too many buckets are watched at once.
var ErrWatched = errors.New("too many buckets are watched at once")

// changeLog are the last changes in a bucket, in the order of their moments.
type changeLog struct {
	from     kv.Moment // all that came after it are there
	changes  []kv.News
	lastRead time.Time
	wake     chan struct{} // closed with the next change; nil: nobody waits
}

func (r *changeLog) add(n kv.News) {
	if len(r.changes) >= maxChangeLogLen {
		half := len(r.changes) / 2
		r.from = r.changes[half-1].At
		r.changes = append(make([]kv.News, 0, maxChangeLogLen), r.changes[half:]...)
	}
	r.changes = append(r.changes, n)
	if r.wake != nil {
		close(r.wake)
		r.wake = nil
	}
}

// News returns the changes in a bucket after a moment, in their order, and up to when these are all.
// If there are none yet, it waits for the next one until ctx ends; since zero it waits for nothing. whole is false if memory does not
// reach back so far: then the records tell.
func (s *Store) News(ctx context.Context, bucket string, since kv.Moment) (changes []kv.News, until kv.Moment, complete bool, err error) {
	for {
		if err := s.startChangeLog(bucket); err != nil {
			return nil, 0, false, err
		}
		if since == 0 {
			return nil, s.Moment(), true, nil
		}
		found, until, complete, wake := s.changes.changesAfter(bucket, &since, s.opts.Now())
		if !complete || len(found) > 0 {
			return found, until, complete, nil
		}
		select {
		case <-wake:
		case <-ctx.Done():
			return nil, until, true, nil
		}
	}
}

// changesAfter returns the changes after a moment, or what is closed when there is one.
func (t *changeTracker) changesAfter(bucket string, since *kv.Moment, now time.Time) (changes []kv.News, until kv.Moment, complete bool, wake chan struct{}) {
	t.mu.Lock()
	defer t.mu.Unlock()
	r, known := t.logs[bucket], kv.Moment(t.committed.Load())
	if r == nil {
		return nil, known, false, nil
	}
	r.lastRead = now
	if *since >= known { // moments that were given and not committed leave a gap
		*since = max(*since, r.from)
	}
	if *since < r.from {
		return nil, known, false, nil
	}
	first := sort.Search(len(r.changes), func(i int) bool { return r.changes[i].At > *since })
	if changes = r.changes[first:len(r.changes):len(r.changes)]; len(changes) == 0 && r.wake == nil {
		r.wake = make(chan struct{})
	}
	return changes, known, true, r.wake
}

// startChangeLog has the last changes of a bucket kept from now on.
func (s *Store) startChangeLog(bucket string) error {
	t := &s.changes
	t.mu.RLock()
	exists := t.logs[bucket] != nil
	t.mu.RUnlock()
	if exists {
		return nil
	}
	return s.runTask(task{run: func(*round) (bool, error) {
		t.mu.Lock()
		defer t.mu.Unlock()
		if t.logs[bucket] != nil {
			return false, nil
		}
		now := s.opts.Now()
		for name, r := range t.logs {
			if now.Sub(r.lastRead) > changeLogIdle && r.wake == nil {
				delete(t.logs, name)
			}
		}
		if len(t.logs) >= maxWatchedBuckets {
			return false, ErrWatched
		}
		t.logs[bucket] = &changeLog{from: t.assigned, lastRead: now}
		t.hasLogs.Store(true)
		return false, nil
	}})
}
