package badgerengine

import (
	"errors"
	"io/fs"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/node/storage/engine"
)

// This file defines the events that hooks.go extracts from badger's log and traces. Each event is handled on the
// badger goroutine that caused it, so a handler can delay badger by blocking.

// A compaction is the event that badger is about to merge some tables.
type compaction struct {
	inputs    []levelRange // nil if they are unknown
	ambiguous bool         // several engines are open, and badger does not say which one compacts
	onEnd     []func()     // subscribers add the functions to call when the compaction ends
}

// A levelRange is the keys in [from, to) of one LSM level, or the whole level if to is nil.
type levelRange struct {
	level    int
	from, to []byte
}

// selectInputs returns the tables that the compaction may read.
func (c compaction) selectInputs(tables []tableInfo) []tableInfo {
	if c.inputs == nil {
		return tables
	}
	var selected []tableInfo
	for _, t := range tables {
		overlaps := func(r levelRange) bool { return t.level == r.level && (r.to == nil || t.keys.overlaps(r.from, r.to)) }
		if slices.ContainsFunc(c.inputs, overlaps) {
			selected = append(selected, t)
		}
	}
	return selected
}

// A compactionSubscriber is notified before each compaction in the process, and can abort it.
type compactionSubscriber interface {
	onCompaction(c *compaction) (proceed bool)
}

// eventHandler reacts to the events of one database. It is separate from the engine, because events begin while
// the database is still being opened.
type eventHandler struct {
	alarm     *alarm
	throttle  *throttle
	shortages *shortageWaiter
	dir       string
	dirInfo   fs.FileInfo // of the folder that was opened; nil if it is not checked
}

// onMemtableFull is called just before badger creates the next memtable and its write-ahead log.
func (h eventHandler) onMemtableFull() {
	h.alarm.rotated.Store(true)
	h.alarm.wakeCompactors()
	h.shortages.awaitResources()
}

// onTableWritten is called when a compaction has built an output table, which took the given time. Badger then creates
// the table's file, unless it has no entries.
func (h eventHandler) onTableWritten(entries uint64, took time.Duration) {
	if entries > 0 {
		h.alarm.tablesBuilt.Add(1)
	}
	h.throttle.pauseAfter(took)
	h.shortages.awaitResources()
	if err := h.checkFolder(); err != nil {
		h.alarm.raise(err)
		abandonCompaction()
	}
}

// checkFolder returns an error if the database's folder is not at its path, or if a file has been lost earlier.
func (h eventHandler) checkFolder() error {
	if err := h.alarm.err(); errors.Is(err, engine.ErrFileLost) {
		return err
	}
	if h.dirInfo == nil {
		return nil
	}
	_, err := datadir.StatRequired(h.dir, 0, h.dirInfo)
	return err
}

// abandonCompaction blocks until the process exits, which is the only way to keep a running compaction from deleting its
// input. It prevents this loss:
//
//  1. The folder is moved away, so an output table cannot be created. Badger ignores that error.
//  2. The folder is moved back, and the compaction succeeds without that table.
//  3. Badger deletes the input, which had the only copy of the table's records.
func abandonCompaction() { select {} }

// onFailure is called when a flush or compaction has failed. It stops all writes, because badger would retry
// forever and could block a commit.
func (h eventHandler) onFailure(cause error) { h.alarm.raise(cause) }

// alarm passes events that the logger sees in badger's messages on to the engine. The alarm is raised at most
// once, when a flush or compaction fails.
type alarm struct {
	once   sync.Once
	raised chan struct{}
	cause  error // why the alarm was raised; valid once the "raised" channel is closed

	rotated  atomic.Bool   // set when a memtable fills up; the next commit clears it
	flushing chan struct{} // signaled whenever a memtable fills up

	tablesBuilt atomic.Uint64 // by compactions
}

func newAlarm() *alarm { return &alarm{raised: make(chan struct{}), flushing: make(chan struct{}, 1)} }

func (a *alarm) wakeCompactors() {
	select {
	case a.flushing <- struct{}{}:
	default:
	}
}

func (a *alarm) raise(cause error) {
	a.once.Do(func() {
		a.cause = cause
		close(a.raised)
	})
}

// err returns the background failure of badger that raised the alarm, or nil if there was none.
func (a *alarm) err() error {
	select {
	case <-a.raised:
		return a.cause
	default:
		return nil
	}
}
