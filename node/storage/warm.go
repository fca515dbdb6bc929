package storage

import (
	"errors"
	"sync"
	"time"

	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/internal/readcache"
	"github.com/starling-kv/starling/node/storage/keys"
)

const (
	// warmStepRecords is the number of records that one scan of the cache warmer reads. Scans must be short,
	// because a running scan keeps the engine from freeing old versions and compacted tables.
	warmStepRecords = 512
	// maxWarmedRatio is how many times larger than the cache a store may be and still be warmed. In a larger store few
	// requests would want the warmed records, and the scans would compete with the others for the disk.
	maxWarmedRatio = 4
	// stepPause is the pause between two steps of a background job, such as cache warming. It is several
	// times as long as a step, because these jobs run after a start, when the node is busy. busyStepPause
	// replaces it while updates are waiting or the machine is overloaded.
	stepPause     = 10 * time.Millisecond
	busyStepPause = 20 * time.Millisecond
)

// errStopScan stops a scan that has read enough.
var errStopScan = errors.New("scan stopped early")

// warmer fills the record cache from disk after Open. Otherwise the first read of each record would need an
// engine lookup, which costs several times as much as reading the record in a scan. Like a reader, the warmer
// does not cache a record that a concurrent commit may have replaced. It skips damaged records silently, so
// that each is counted only once, when a reader finds it.
type warmer struct {
	backgroundJob

	remaining int // number of bytes still to be loaded
}

// start begins to fill the cache in the background. It starts at a random partition, so that replicas which
// start together do not all cache the same records.
func (w *warmer) start() {
	if w.remaining <= 0 || w.s.cache.Backend == nil {
		return
	}
	if e, ok := w.s.engine.(engine.Sizer); ok && e.Size() > maxWarmedRatio*uint64(w.remaining) {
		return
	}
	begin, end := keys.SpaceRecord.Range()
	first, _ := keys.PartitionRange(uint16(w.s.opts.Random() % uint64(max(1, len(w.s.trees.partitions)))))
	w.running.Go(func() {
		if w.fillRange(first, end) {
			w.fillRange(begin, first)
		}
	})
}

// fillRange caches the records in a key range, and reports whether warming should continue.
func (w *warmer) fillRange(from, to []byte) bool {
	for from != nil {
		if !w.pauseBetweenSteps() {
			return false
		}
		var err error
		if from, err = w.warmStep(from, to); err != nil || w.remaining <= 0 {
			return false // a reader that hits the same error will report it
		}
	}
	return true
}

// warmStep caches the first records of a key range. It returns the key at which to continue, or nil at the
// end of the range.
func (w *warmer) warmStep(from, to []byte) (next []byte, err error) {
	cache, n := &w.s.cache, 0
	commits := cache.BeginScan()
	err = w.s.engine.Scan(from, to, func(key, envelope []byte) error {
		if n == warmStepRecords || w.remaining <= 0 {
			next = key
			return errStopScan
		}
		n++
		payload, ok := intactPayload(key, envelope)
		if ok && cache.AddIfCurrent(key, commits[readcache.StripeOf(key)], payload, keys.Reference{}) {
			w.remaining -= len(key) + len(payload)
			cache.Warmed.Add(1)
		}
		return nil
	})
	if errors.Is(err, errStopScan) {
		err = nil
	}
	return next, err
}

// intactPayload returns the encoded record in an envelope. ok is false if the record is damaged or stored in
// parts.
func intactPayload(key, envelope []byte) (payload []byte, ok bool) {
	payload, err := keys.Unseal(key, envelope)
	if err != nil || !keys.IsWhole(envelope) {
		return nil, false
	}
	_, err = decodeRecord(payload)
	return payload, err == nil
}

// backgroundJob is the common part of the cache warmer, the indexer and the filter builder: a goroutine that works in
// small steps and yields to requests.
type backgroundJob struct {
	s       *Store
	stopped chan struct{} // closed when the store is closed
	running sync.WaitGroup
}

// stop ends the job and waits for its goroutine to exit.
func (b *backgroundJob) stop() {
	close(b.stopped)
	b.running.Wait()
}

// isNodeBusy reports whether updates are waiting or the machine is overloaded.
func (b *backgroundJob) isNodeBusy() bool {
	waiting, _ := b.s.queue.depth()
	return waiting > 0 || (b.s.opts.Overloaded != nil && b.s.opts.Overloaded())
}

// pauseBetweenSteps sleeps to leave the machine to other work. It returns false if the job has been stopped.
func (b *backgroundJob) pauseBetweenSteps() bool {
	pause := stepPause
	if b.isNodeBusy() {
		pause = busyStepPause
	}
	return b.sleepFor(pause)
}

// checkStopped returns [ErrClosed] once the job has been stopped.
func (b *backgroundJob) checkStopped() error {
	select {
	case <-b.stopped:
		return ErrClosed
	default:
		return nil
	}
}

// sleepFor returns true after the pause, or false as soon as the job is stopped.
func (b *backgroundJob) sleepFor(pause time.Duration) bool {
	timer := time.NewTimer(pause)
	defer timer.Stop()
	select {
	case <-b.stopped:
		return false
	case <-timer.C:
		return true
	}
}
