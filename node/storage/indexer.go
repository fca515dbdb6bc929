package storage

import (
	"encoding/binary"
	"errors"
	"fmt"
	"sync/atomic"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/keys"
	"github.com/starling-kv/starling/node/storage/watermark"
)

const (
	// indexStepRecords is how many records are indexed, and wipeStepEntries how many entries are
	// removed, in one turn among the updates, which wait for it.
	indexStepRecords = 256
	wipeStepEntries  = 1024
	// stepsPerMark is after how many steps it is noted how far the index is: a crash
	// repeats no more.
	stepsPerMark = 64
	// maxIndexedOnOpen is the number of records that are indexed before the store opens.
	maxIndexedOnOpen = 4096
)

// IndexError says that the index of keys is being made, and how far that is.
type IndexError struct{ Done, Records uint64 }

func (e *IndexError) Error() string {
	return fmt.Sprintf("the index of keys is being made: %d of about %d records are in it", e.Done, e.Records)
}

// indexPhase is what is to be done for the index. It is stored.
type indexPhase uint8

const (
	indexStale    indexPhase = 0 // what there is must go
	indexBuilding indexPhase = 1 // the records of leaves before next are in it
	indexComplete indexPhase = 2
)

// indexMark says what holds of the index on this disk. A version that knows of no index
// leaves the mark as it is and counts its starts: so the next one that does finds out.
type indexMark struct {
	starts uint64 // the last start that kept the index
	phase  indexPhase
	next   leafID
}

// indexFormat is that of the entries. Those of another one are made anew.
const indexFormat = 1

// indexMarkBytes is what the mark counts towards a batch.
const indexMarkBytes = engine.OpOverhead + 64

var indexMarkAddress = keys.Address{Space: keys.SpaceStore, Name: "index"}

func (m indexMark) writeOp() engine.Op {
	key := indexMarkAddress.Bytes()
	b := binary.AppendUvarint(append(keys.NewEnvelope(16), indexFormat), m.starts)
	b = binary.BigEndian.AppendUint16(append(b, byte(m.phase)), m.next.partition)
	return engine.Op{Key: key, Value: keys.Seal(key, append(b, m.next.leaf))}
}

func decodeIndexMark(payload []byte) (indexMark, bool) {
	r := wire.NewReader(payload)
	format := r.Byte()
	m := indexMark{starts: r.Uvarint(), phase: indexPhase(r.Byte()), next: leafID{r.Uint16(), r.Byte()}}
	return m, r.Close() == nil && format == indexFormat && m.phase <= indexComplete
}

// indexer makes the index of keys where it is missing or wrong, in the background, a
// few records at a time, each in a turn of the committing goroutine: so it can miss no
// update.
type indexer struct {
	backgroundJob

	wake        chan struct{} // holds a token when the index may have become incomplete
	ready       atomic.Bool
	done, total atomic.Uint64 // records

	// Of the committing goroutine:
	mark    indexMark
	unsaved bool   // the next transaction takes the mark along
	wiped   []byte // entries up to here are gone
	steps   int
}

// readyError returns why the index cannot be read, nil if it can.
func (x *indexer) readyError() error {
	if x.ready.Load() {
		return nil
	}
	return &IndexError{Done: x.done.Load(), Records: x.total.Load()}
}

// loadMark reads what earlier starts left and returns how that is to be noted with the
// count of this one.
func (x *indexer) loadMark(starts uint64) (engine.Op, error) {
	key := indexMarkAddress.Bytes()
	payload, _, err := x.s.loadPayload(indexMarkAddress, key)
	if err != nil && !errors.Is(err, ErrCorrupt) {
		return engine.Op{}, err
	}
	m, ok := decodeIndexMark(payload)
	if !ok || m.starts+1 != starts {
		m = indexMark{}
	}
	m.starts = starts
	x.mark = m
	return m.writeOp(), nil
}

// invalidate makes the index incomplete. The next transaction notes that, whatever it is
// for. It is called by the committing goroutine, or before that runs.
func (x *indexer) invalidate() {
	x.ready.Store(false)
	x.done.Store(0)
	x.mark, x.unsaved, x.wiped = indexMark{starts: x.mark.starts}, true, nil
	select {
	case x.wake <- struct{}{}:
	default:
	}
}

// requestRebuild makes the index incomplete in its turn among the updates: an entry is damaged.
func (x *indexer) requestRebuild() {
	x.ready.Store(false)
	_ = x.s.queue.put(task{done: func(error) {}, run: func(*round) (bool, error) {
		x.invalidate()
		return false, nil
	}})
}

// open indexes a small number of records before the store opens, and has the others
// indexed once it is.
func (x *indexer) open() error {
	x.total.Store(x.s.trees.recordCount())
	r := &round{s: x.s, written: newRoundCache()}
	for x.total.Load() <= maxIndexedOnOpen && x.mark.phase != indexComplete {
		err := x.runStep(r)
		if errors.Is(err, ErrDiskFull) {
			break // later, when there is room
		}
		if err != nil {
			return err
		}
		r.reset()
	}
	if x.unsaved {
		r.flush(true)
	}
	if r.err != nil && !errors.Is(r.err, ErrDiskFull) {
		return r.err
	}
	x.ready.Store(x.mark.phase == indexComplete)
	return nil
}

// start has the index completed in the background whenever it is not, until the end.
func (x *indexer) start() {
	x.running.Go(func() {
		for {
			for !x.ready.Load() {
				if !x.pauseBetweenSteps() || errors.Is(x.submitStep(), ErrFailed) {
					return
				}
			}
			select {
			case <-x.wake:
			case <-x.stopped:
				return
			}
		}
	})
}

// submitStep does one step between the updates.
func (x *indexer) submitStep() error {
	if err := x.s.space.Admit(watermark.ForRecords); err != nil {
		return err
	}
	return x.s.runTask(task{run: func(r *round) (bool, error) { return true, x.runStep(r) }})
}

// runStep removes some entries, or indexes some records. It is on its way to the disk then;
// what failed is done again by the next one.
func (x *indexer) runStep(r *round) error {
	m := &x.mark
	switch m.phase {
	case indexStale:
		left, err := r.wipeIndex()
		if err != nil || left {
			return err
		}
		m.phase, x.unsaved = indexBuilding, true
	case indexBuilding:
		last, records, more := x.s.trees.nextSpan(m.next, indexStepRecords)
		if err := r.reindexLeaves(m.next, last); err != nil {
			return err
		}
		x.steps++
		saves := !more || x.steps%stepsPerMark == 0
		if r.flush(saves); r.err != nil { // what the mark says is on the disk before it
			return r.err
		}
		x.done.Add(records)
		m.next = last.next()
		x.unsaved = saves
		if !more {
			m.phase = indexComplete
			x.ready.Store(true)
		}
	case indexComplete:
		x.ready.Store(true)
	}
	return nil
}
