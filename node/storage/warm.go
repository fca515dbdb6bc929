package storage

import (
	"errors"
	"sync"
	"time"
)

const (
	// warmStep is how many records are read at once. A scan keeps old versions
	// and deleted tables, so that none goes on for long.
	warmStep = 512
	// warmRest is the time between two steps, several times what one takes, as a
	// node that was just started has enough to do; and warmYield that while updates
	// wait or the machine does not keep up.
	warmRest  = 10 * time.Millisecond
	warmYield = 20 * time.Millisecond
)

// errStep ends a scan that has read as much as one is to read.
var errStep = errors.New("enough for one step")

// warmer fills the record cache of a store that was just opened with what the
// disk holds: otherwise each record in use would have to be searched for once,
// which costs several times as much as to come across it in a scan. It adds what
// it finds as readers do. Damage it leaves to them, to be told once.
type warmer struct {
	background

	room int // bytes that are still to be filled
}

// background is what a store does beside its requests, and for which it gives way.
type background struct {
	s       *Store
	ended   chan struct{} // closed when the store ends
	running sync.WaitGroup
}

// start begins to fill the cache in the background, with the records of a random
// partition first: nodes that hold the same records and are started together do
// not all know the same part of them.
func (w *warmer) start() {
	if w.room <= 0 || w.s.cache.cache == nil {
		return
	}
	begin, end := spaceRecord.Range()
	first, _ := partitionRange(uint16(w.s.opts.Random() % uint64(max(1, len(w.s.trees.partitions)))))
	w.running.Go(func() {
		if w.fill(first, end) {
			w.fill(begin, first)
		}
	})
}

// end waits until nothing more is done.
func (b *background) end() {
	close(b.ended)
	b.running.Wait()
}

// fill adds the records of a range and reports whether there is room for more.
func (w *warmer) fill(from, to []byte) bool {
	for from != nil {
		if !w.rest() {
			return false
		}
		var err error
		if from, err = w.step(from, to); err != nil || w.room <= 0 {
			return false // readers are told of the error, if they meet it
		}
	}
	return true
}

// rest leaves the machine to others for a while, and reports whether to go on.
func (b *background) rest() bool {
	pause := warmRest
	if waiting, _ := b.s.queue.depth(); waiting > 0 || b.s.opts.Strained != nil && b.s.opts.Strained() {
		pause = warmYield
	}
	timer := time.NewTimer(pause)
	defer timer.Stop()
	select {
	case <-b.ended:
		return false
	case <-timer.C:
		return true
	}
}

// step adds the first records of a range and returns where the others begin, nil
// if there are none.
func (w *warmer) step(from, to []byte) (next []byte, err error) {
	cache, n := &w.s.cache, 0
	commits := cache.lookAll()
	err = w.s.engine.Scan(from, to, func(key, envelope []byte) error {
		if n == warmStep || w.room <= 0 {
			next = key
			return errStep
		}
		n++
		payload, ok := wholeRecord(key, envelope)
		if ok && cache.found(key, commits[stripeOf(key)], payload, reference{}) {
			w.room -= len(key) + len(payload)
			cache.warmed.Add(1)
		}
		return nil
	})
	if errors.Is(err, errStep) {
		err = nil
	}
	return next, err
}

// wholeRecord returns the encoded record that a scan found under key, if it is
// undamaged and all in one piece.
func wholeRecord(key, envelope []byte) (payload []byte, ok bool) {
	payload, err := Unseal(key, envelope)
	if err != nil || !IsWhole(envelope) {
		return nil, false
	}
	_, err = decodeRecord(payload)
	return payload, err == nil
}
