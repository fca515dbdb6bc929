package storage

import (
	"errors"
	"sync"
	"time"

	"github.com/starling-kv/starling/node/storage/internal/readcache"
	"github.com/starling-kv/starling/node/storage/keys"
)

const (
	// warmStepRecords is how many records are read at once. A scan keeps old versions
	// and deleted tables, so that none goes on for long.
	warmStepRecords = 512
	// stepPause is the time between two steps, several times what one takes, as a
	// node that was just started has enough to do; and busyStepPause that while updates
	// wait or the machine does not keep up.
	stepPause     = 10 * time.Millisecond
	busyStepPause = 20 * time.Millisecond
)

// errStopScan ends a scan that has read as much as one is to read.
var errStopScan = errors.New("enough for one step")

// warmer fills the record cache of a store that was just opened with what the
// disk holds: otherwise each record in use would have to be searched for once,
// which costs several times as much as to come across it in a scan. It adds what
// it finds as readers do. Damage it leaves to them, to be told once.
type warmer struct {
	backgroundJob

	remaining int // bytes that are still to be filled
}

// start begins to fill the cache in the background, with the records of a random
// partition first: nodes that hold the same records and are started together do
// not all know the same part of them.
func (w *warmer) start() {
	if w.remaining <= 0 || w.s.cache.Backend == nil {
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

// fillRange adds the records of a range and reports whether there is room for more.
func (w *warmer) fillRange(from, to []byte) bool {
	for from != nil {
		if !w.pauseBetweenSteps() {
			return false
		}
		var err error
		if from, err = w.warmStep(from, to); err != nil || w.remaining <= 0 {
			return false // readers are told of the error, if they meet it
		}
	}
	return true
}

// warmStep adds the first records of a range and returns where the others begin, nil
// if there are none.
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

// intactPayload returns the encoded record that a scan found under key, if it is
// undamaged and all in one piece.
func intactPayload(key, envelope []byte) (payload []byte, ok bool) {
	payload, err := keys.Unseal(key, envelope)
	if err != nil || !keys.IsWhole(envelope) {
		return nil, false
	}
	_, err = decodeRecord(payload)
	return payload, err == nil
}

// backgroundJob is what a store does beside its requests, and for which it gives way.
type backgroundJob struct {
	s       *Store
	stopped chan struct{} // closed when the store ends
	running sync.WaitGroup
}

// stop waits until nothing more is done.
func (b *backgroundJob) stop() {
	close(b.stopped)
	b.running.Wait()
}

// pauseBetweenSteps leaves the machine to others for a while, and reports whether to go on.
func (b *backgroundJob) pauseBetweenSteps() bool {
	pause := stepPause
	if waiting, _ := b.s.queue.depth(); waiting > 0 || b.s.opts.Strained != nil && b.s.opts.Strained() {
		pause = busyStepPause
	}
	timer := time.NewTimer(pause)
	defer timer.Stop()
	select {
	case <-b.stopped:
		return false
	case <-timer.C:
		return true
	}
}
