package storage

import (
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/internal/bufpool"
	"github.com/starling-kv/starling/node/storage/internal/keyfilter"
	"github.com/starling-kv/starling/node/storage/internal/readcache"
	"github.com/starling-kv/starling/node/storage/keys"
)

const (
	// diskReadTime is the duration above which an engine lookup has probably waited for the disk. In memory it
	// takes a few microseconds.
	diskReadTime = 50 * time.Microsecond
	// prefetchLookups is the number of fast reads that it takes to outweigh one slow lookup.
	prefetchLookups = 128
	// maxPrefetchCredit makes prefetching stop soon after lookups have become fast.
	maxPrefetchCredit = 1024
)

// prefetcher loads the records that queued steps will read, concurrently. A step stays in the queue until its records
// are in memory, and the commit goroutine meanwhile commits the steps before it. Prefetching costs an extra read, so it
// is active only after a start and while lookups are slow. It is safe for concurrent use.
type prefetcher struct {
	credit atomic.Int32 // positive while prefetching is active; races between its updates are harmless

	mu      sync.Mutex
	waiting []slotLoad // bounded by the limits of the queue
	workers int
	running sync.WaitGroup
}

// A stepLoad tracks the records that are being loaded for one step.
type stepLoad struct {
	slots     []kv.Slot
	remaining atomic.Int32
	done      chan struct{}
}

type slotLoad struct {
	slot kv.Slot
	step *stepLoad
}

// isDone reports whether the step can run. A nil stepLoad has nothing to wait for.
func (l *stepLoad) isDone() bool { return l == nil || l.remaining.Load() == 0 }

// observeLookup records how long it took to read a record.
func (p *prefetcher) observeLookup(took time.Duration) {
	if credit := p.credit.Load(); took >= diskReadTime {
		p.credit.Store(min(credit+prefetchLookups, maxPrefetchCredit))
	} else if credit > 0 {
		p.credit.Store(credit - 1)
	}
}

// queueStep queues a task, and starts to load those of its records that are not in memory.
func (s *Store) queueStep(t task) error {
	if t.reads != nil && s.opts.Prefetchers > 0 && s.prefetch.credit.Load() > 0 {
		t.load = s.planLoad(*t.reads)
	}
	if err := s.queue.put(t); err != nil || t.load == nil {
		return err
	}
	p := &s.prefetch
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, slot := range t.load.slots {
		if p.waiting = append(p.waiting, slotLoad{slot, t.load}); p.workers < s.opts.Prefetchers {
			p.workers++
			p.running.Go(s.runLoads)
		}
	}
	return nil
}

// awaitLoad waits until the oldest task can run. A read that hangs counts as a stalled commit.
func (s *Store) awaitLoad() {
	if load := s.queue.firstLoad(); !load.isDone() {
		s.committing.start()
		<-load.done
	}
}

// planLoad returns nil if writing the slots needs no disk read.
func (s *Store) planLoad(slots ...kv.Slot) (l *stepLoad) {
	for _, slot := range slots {
		if slot.Target != 0 || keys.CheckKey(slot.Key) != nil {
			continue
		}
		if needsCheck, err := s.touchRecord(slot, s.loadPayloadNow); !needsCheck && !errors.Is(err, ErrWouldBlock) {
			s.prefetch.observeLookup(0)
			continue
		}
		if l == nil {
			l = &stepLoad{done: make(chan struct{})}
		}
		l.slots = append(l.slots, slot)
		l.remaining.Add(1)
	}
	return l
}

// touchRecord loads a record into the record cache, or at least into the page cache. It reports whether the record is
// missing and a write would check its leaf.
func (s *Store) touchRecord(slot kv.Slot, load payloadLoader) (needsCheck bool, err error) {
	scratch := bufpool.Get(readcache.MaxRecordBytes)
	defer bufpool.Put(scratch)
	at := keys.SlotAddress(slot)
	key := at.Bytes()
	if payload, _, err := s.loadCached(scratch, at, key, load); err != nil || payload != nil {
		return false, err
	}
	may, records := s.mayHaveLost(slot.Partition, key)
	return may && records <= keyfilter.LargeLeaf, nil
}

// runLoads loads records until none is waiting. It ignores errors, because the step will run into them again.
func (s *Store) runLoads() {
	for l, ok := s.prefetch.takeLoad(); ok; l, ok = s.prefetch.takeLoad() {
		if needsCheck, _ := s.touchRecord(l.slot, s.loadPayload); needsCheck {
			begun := time.Now()
			_ = s.checkLeaf(l.slot.Partition, l.slot.Key.Leaf()) // this rebuilds the leaf's filter, which spares the step the check
			s.prefetch.observeLookup(time.Since(begun))
		}
		if l.step.remaining.Add(-1) == 0 {
			close(l.step.done)
		}
	}
}

// takeLoad returns the oldest waiting load. If there is none, the calling worker must exit.
func (p *prefetcher) takeLoad() (l slotLoad, ok bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.waiting) == 0 {
		p.workers--
		return slotLoad{}, false
	}
	l, p.waiting = p.waiting[0], p.waiting[1:]
	return l, true
}
