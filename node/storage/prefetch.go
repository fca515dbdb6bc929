package storage

import (
	"sync"
	"sync/atomic"
	"time"
)

const (
	// diskReadTime is the duration above which an engine lookup has probably waited for the disk. In memory it
	// takes about 10 µs.
	diskReadTime = 50 * time.Microsecond
	// prefetchLookups is the number of fast lookups that it takes to outweigh one slow lookup.
	prefetchLookups = 8
	// maxPrefetchCredit caps the score that measures how slow recent lookups were, so that prefetching stops
	// soon after they become fast. Prefetching is on while the score is at least half of the cap.
	maxPrefetchCredit = 256
)

// prefetcher loads the records that a batch will update, concurrently, so that the commit goroutine need not
// wait for each in turn. Prefetching helps only if lookups wait for the disk, so the prefetcher times them
// and is active only while they are slow. It is safe for concurrent use.
type prefetcher struct {
	credit atomic.Int32 // measures how slow recent lookups were; races between its updates are harmless
}

// observeLookup records how long the engine took to look up a record.
func (p *prefetcher) observeLookup(took time.Duration) {
	if credit := p.credit.Load(); took >= diskReadTime {
		p.credit.Store(min(credit+prefetchLookups, maxPrefetchCredit))
	} else if credit > 0 {
		p.credit.Store(credit - 1)
	}
}

// prefetchRecords loads the records that the tasks will read into the record cache, or at least into the page
// cache, if recent lookups were slow. It ignores errors, because the task will run into them again.
func (s *Store) prefetchRecords(tasks []task) {
	if len(tasks) < 2 || s.prefetch.credit.Load() < maxPrefetchCredit/2 {
		return
	}
	var next atomic.Int64
	var readers sync.WaitGroup
	for range min(s.opts.Prefetchers, len(tasks)) {
		readers.Go(func() {
			for i := next.Add(1) - 1; i < int64(len(tasks)); i = next.Add(1) - 1 {
				if slot := tasks[i].reads; slot != nil {
					_, _, _ = s.GetIfChanged(*slot, 0)
				}
			}
		})
	}
	readers.Wait()
}
